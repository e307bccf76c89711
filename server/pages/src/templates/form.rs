//! Reads the form of the template editor, and saves it as a [`Record`].

use knot_domain::accounts::{AccountError, Accounts, Caller, Directory, Refusal};
use knot_domain::templates::definition::{Definition, OWN_PORTS_SWITCH, SWITCHES};
use knot_domain::templates::{CustomField, Port, ScheduleDay, template_index};
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;
use serde_json::json;

use super::editor::{DAYS, Editor};
use crate::form::Fields;
use crate::merge::{Values, to_values};
use crate::page::Shell;
use crate::record::{Draft, Record};
use crate::zones::entries;

/// Unused settings: absent from the form, but preserved and accepted if submitted.
pub(super) const UNUSED_TEXTS: [&str; 3] = ["icon_url", "health_check_type", "health_check_config"];
pub(super) const UNUSED_COUNTS: [&str; 3] =
    ["health_check_timeout", "health_check_interval", "health_check_max_failures"];
pub(super) const UNUSED_FLAGS: [&str; 6] = [
    "with_code_server",
    "with_vscode_tunnel",
    "auto_start",
    "health_check_skip_ssl_verify",
    "health_check_auto_restart",
    "disable_user_activity",
];

impl Record for Definition {
    const PATH: &'static str = "/templates";
    const KIND: &'static str = "template";

    fn find(directory: &Directory, id: &str) -> Option<Self> {
        let index = template_index(directory);
        index.get(id).map(|template| index.definition(template.clone()))
    }

    fn submitted(fields: &Fields) -> Values {
        let mut values = to_values(&json!({
            "name": fields.text("name"),
            "description": fields.multiline("description"),
            "platform": fields.text("platform"),
            "job": fields.multiline("job"),
            "volumes": fields.multiline("volumes"),
            "groups": fields.all("groups"),
            "zones": entries(fields.get("zones")),
            "compute_units": fields.count("compute_units"),
            "storage_units": fields.count("storage_units"),
            "custom_fields": custom_fields(fields),
            "ports": ports(fields),
            "active": fields.has("active"),
            "allow_node_migration": fields.has("allow_node_migration"),
        }));

        add_unused_settings(fields, &mut values);
        add_limits(fields, &mut values);
        values
    }

    /// Pads the schedule, because forms submit all seven days.
    fn shown(&self) -> Values {
        let mut padded = self.clone();
        padded.template.schedule = all_days(self.schedule.clone());
        to_values(&padded).into_iter().filter(|(name, _)| name != "template_id").collect()
    }

    async fn page(api: &Shared, shell: Shell, draft: Draft<Self>) -> Result<impl askama::Template + Send, ApiError> {
        Editor::new(api, shell, draft).await
    }

    async fn put(
        accounts: &Accounts,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Self) -> Result<Self, Refusal> + Send,
    ) -> Result<String, AccountError> {
        accounts.library().save(by, id, change).await
    }

    async fn delete(accounts: &Accounts, by: &Caller, id: &str) -> Result<(), AccountError> {
        accounts.delete_template(by, id).await
    }
}

/// Adds those unused settings that the form has.
fn add_unused_settings(fields: &Fields, values: &mut Values) {
    for name in UNUSED_TEXTS.into_iter().filter(|name| fields.has(name)) {
        values.insert(name.to_owned(), fields.multiline(name).into());
    }
    for name in UNUSED_COUNTS.into_iter().filter(|name| fields.has(name)) {
        values.insert(name.to_owned(), fields.count(name));
    }
    for name in UNUSED_FLAGS.into_iter().filter(|name| fields.has(name)) {
        values.insert(name.to_owned(), true.into());
    }
}

/// Adds the limits and switches that the form has. That of an earlier release lacks them, and must not clear them.
fn add_limits(fields: &Fields, values: &mut Values) {
    if fields.has("max_uptime") {
        values.insert("max_uptime".to_owned(), fields.count("max_uptime"));
    }
    if fields.has("max_uptime_unit") {
        values.insert("max_uptime_unit".to_owned(), fields.multiline("max_uptime_unit").into());
    }

    // Browsers omit an unchecked box, so a text input tells whether the form has the checkboxes.
    if fields.has("idle_timeout") {
        values.insert("idle_timeout".to_owned(), fields.count("idle_timeout"));
        values.insert("idle_timeout_unit".to_owned(), fields.multiline("idle_timeout_unit").into());
        values.extend(SWITCHES.map(|name| (name.to_owned(), fields.has(name).into())));
        values.insert(OWN_PORTS_SWITCH.to_owned(), fields.has(OWN_PORTS_SWITCH).into());
    }

    if fields.has("schedule.from") {
        values.insert("schedule".to_owned(), json!(schedule(fields)));
    }
    if fields.has("schedule.from") || fields.has("schedule_enabled") {
        values.insert("schedule_enabled".to_owned(), fields.has("schedule_enabled").into());
    }
}

/// Reads the table of custom fields, and skips blank rows.
fn custom_fields(fields: &Fields) -> Vec<CustomField> {
    let columns = fields.list("custom_fields.name").into_iter().zip(fields.list("custom_fields.description"));
    let rows = columns.map(|(name, description)| CustomField {
        name: name.trim().to_owned(),
        description: description.trim().to_owned(),
    });
    rows.filter(|row| *row != CustomField::default()).collect()
}

/// Reads the table of ports, and skips blank rows. Even a blank row has a protocol.
fn ports(fields: &Fields) -> Vec<Port> {
    let columns =
        fields.list("ports.name").into_iter().zip(fields.list("ports.port")).zip(fields.list("ports.protocol"));
    let rows = columns.map(|((name, port), protocol)| Port {
        name: name.trim().to_owned(),
        port: port.trim().parse().unwrap_or(0),
        protocol: protocol.to_owned(),
    });
    rows.filter(|row| row.port != 0 || !row.name.is_empty()).collect()
}

fn schedule(fields: &Fields) -> Vec<ScheduleDay> {
    let enabled = fields.all("schedule.enabled");
    let times = fields.list("schedule.from").into_iter().zip(fields.list("schedule.to")).zip(0..DAYS);
    let days = times.map(|((from, to), day)| ScheduleDay {
        enabled: enabled.contains(&day.to_string()),
        from: from.trim().to_owned(),
        to: to.trim().to_owned(),
    });
    all_days(days.collect())
}

/// Normalizes to seven days, or none if all are blank.
fn all_days(mut schedule: Vec<ScheduleDay>) -> Vec<ScheduleDay> {
    if schedule.iter().all(|day| *day == ScheduleDay::default()) {
        return Vec::new();
    }
    schedule.resize(DAYS, ScheduleDay::default());
    schedule
}
