//! The page of the template editor. [`form`](super::form) reads what it submits.
//!
//! The form's *baseline* (`was`) records the values that it first showed, so that a save can merge with concurrent
//! ones. A `Complaint` is a validation error in one field.

use axum::http::StatusCode;
use axum::response::Response;
use knot_domain::accounts::Directory;
use knot_domain::templates::definition::{Definition, NOMAD};
use knot_domain::templates::{Complaint, CustomField, Platform, Port, ScheduleDay, Template};
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;

use crate::form::Fields;
use crate::page::{Problem, Shell, sentence, show_as};
use crate::record::{Draft, Record};
use crate::templates::preview::Preview;
use crate::users::Checkbox;
use crate::zones::ZonePreview;

pub(super) const DAYS: usize = 7;
pub(super) const DAY_NAMES: [&str; DAYS] =
    ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];
const UNITS: [&str; 4] = ["disabled", "minute", "hour", "day"];
const PROTOCOLS: [&str; 3] = ["http", "https", "tcp"];
/// The fields whose errors appear beside their inputs.
const VALIDATED_FIELDS: [&str; 14] = [
    "name",
    "platform",
    "description",
    "zones",
    "groups",
    "job",
    "volumes",
    "custom_fields",
    "ports",
    "compute_units",
    "storage_units",
    "max_uptime",
    "idle_timeout",
    "schedule",
];

/// The result of a check or preview, if the user has asked for one.
pub(super) enum Outcome {
    None,
    Checked,
    /// The example values produce no valid container.
    NoPreview,
    Preview(Preview),
}

#[derive(askama::Template)]
#[template(path = "template.html")]
pub(super) struct Editor {
    shell: Shell,
    problem: Option<Problem>,
    draft: Draft<Definition>,
    path: String,
    groups: Vec<Checkbox>,
    zone_preview: ZonePreview,
    /// The rows of the form, including blank ones.
    custom_fields: Vec<CustomField>,
    ports: Vec<Port>,
    pub(super) outcome: Outcome,
    /// The hash of the baseline with which the editor opened.
    opened: String,
    /// Whether the template has changed since then.
    is_stale: bool,
}

impl Editor {
    pub(super) async fn new(api: &Shared, shell: Shell, draft: Draft<Definition>) -> Result<Self, ApiError> {
        let template = &draft.record;
        let zone_preview = ZonePreview::new(api, &template.zones).await?;
        let path = match &draft.id {
            Some(id) => format!("{}/{id}", Definition::PATH),
            None => Definition::PATH.to_owned(),
        };

        let mut editor = Self {
            shell: shell.watching(&[("watch", "templates")]),
            problem: draft.problem.clone(),
            path,
            groups: groups(&api.accounts.directory(), template),
            zone_preview,
            custom_fields: template.custom_fields.clone(),
            ports: template.ports.clone(),
            outcome: Outcome::None,
            opened: short_hash(&draft.was),
            is_stale: false,
            draft,
        };

        // Each table ends with a blank row for a new entry.
        editor.custom_fields.push(CustomField::default());
        editor.ports.push(Port::default());
        Ok(editor)
    }

    pub(super) fn show(&self) -> Response {
        show_as(self.problem.as_ref().map_or(StatusCode::OK, |problem| problem.status), self)
    }

    /// Marks the editor as stale if a live refresh names another baseline than the current one.
    pub(super) fn was_opened_with(&mut self, opened: &str) {
        if !opened.is_empty() && opened != self.opened {
            self.is_stale = true;
            opened.clone_into(&mut self.opened);
        }
    }

    /// Preserves blank rows and handles "Add a row".
    pub(super) fn add_rows(&mut self, fields: &Fields) {
        let action = fields.get("action");
        let custom_fields = fields.list("custom_fields.name").len() + usize::from(action == "more-custom_fields");
        let ports = fields.list("ports.name").len() + usize::from(action == "more-ports");

        self.custom_fields.resize(custom_fields.max(self.custom_fields.len()), CustomField::default());
        self.ports.resize(ports.max(self.ports.len()), Port::default());
    }

    fn errors(&self, field: &str) -> Vec<String> {
        self.draft.complaints.iter().filter(|complaint| root(complaint) == field).map(message).collect()
    }

    fn invalid_fields(&self) -> Vec<&'static str> {
        VALIDATED_FIELDS.into_iter().filter(|field| !self.errors(field).is_empty()).collect()
    }

    /// Errors in fields absent from the form.
    fn other_errors(&self) -> Vec<String> {
        let complaints = self.draft.complaints.iter().filter(|complaint| !VALIDATED_FIELDS.contains(&root(complaint)));
        complaints.map(|complaint| format!("{}: {}", root(complaint), message(complaint))).collect()
    }

    /// The CSS selectors of the elements that hold errors and warnings, which a check refreshes.
    fn error_selectors() -> String {
        format!("{},#n-elsewhere,#n-warnings", VALIDATED_FIELDS.map(|field| format!("#n-{field}")).join(","))
    }

    fn platforms(&self) -> Vec<&str> {
        let mut known = Platform::NAMES.map(|(name, _)| name).to_vec();
        known.push(NOMAD);
        choices(&known, &self.draft.record.platform)
    }

    fn units(stored: &str) -> Vec<&str> {
        choices(&UNITS, stored)
    }

    fn days(&self) -> Vec<(&'static str, ScheduleDay)> {
        let days = self.draft.record.schedule.iter().cloned().chain(std::iter::repeat(ScheduleDay::default()));
        DAY_NAMES.into_iter().zip(days).collect()
    }

    fn protocols(port: &Port) -> Vec<&str> {
        choices(&PROTOCOLS, &port.protocol)
    }
}

/// The options of a drop-down list. They include the stored value even if this version does not know it.
fn choices<'a>(known: &[&'a str], stored: &'a str) -> Vec<&'a str> {
    let mut options = known.to_vec();
    if !stored.is_empty() && !known.contains(&stored) {
        options.push(stored);
    }
    options
}

/// A checkbox for each group, including unknown groups that the template references.
fn groups(directory: &Directory, template: &Template) -> Vec<Checkbox> {
    let mut choices = Vec::new();
    for group in directory.groups() {
        // A template lists a group by name or by id, and the checkbox keeps that form.
        let name = directory.group_name(group).into_owned();
        let id = if template.groups.contains(&group.id) { group.id.clone() } else { name.clone() };
        choices.push(Checkbox { is_chosen: template.groups.contains(&id), id, name });
    }

    let unknown = template.groups.iter().filter(|named| choices.iter().all(|choice| choice.id != **named));
    let unknown: Vec<Checkbox> =
        unknown.map(|name| Checkbox { is_chosen: true, id: name.clone(), name: name.clone() }).collect();
    choices.extend(unknown);

    choices.sort_by_cached_key(|choice| choice.name.to_lowercase());
    choices
}

fn short_hash(was: &str) -> String {
    blake3::hash(was.as_bytes()).to_hex().chars().take(16).collect()
}

/// The top-level field of a complaint: `ports` for `ports[0].port`.
fn root(complaint: &Complaint) -> &str {
    complaint.field.split(['[', '.']).next().unwrap_or_default()
}

/// Words a complaint for display beside its top-level field.
fn message(complaint: &Complaint) -> String {
    let location = location(complaint);
    let separator = if location.is_empty() { "" } else { ": " };
    let error = sentence(&format!("{location}{separator}{}", complaint.message));
    match complaint.hint.as_deref() {
        Some(hint) => format!("{error} {}", sentence(hint)),
        None => error,
    }
}

/// Says where a complaint lies within its top-level field: "entry 1, port" for `ports[0].port`.
fn location(complaint: &Complaint) -> String {
    let rest = complaint.field.get(root(complaint).len()..).unwrap_or_default();
    let (index, column) = rest.strip_prefix('[').and_then(|rest| rest.split_once(']')).unwrap_or(("", rest));
    let column = column.trim_start_matches('.');

    let mut parts = Vec::new();
    if let Ok(index) = index.parse::<usize>() {
        parts.push(format!("entry {}", index + 1));
    }
    if !column.is_empty() {
        parts.push(column.to_owned());
    }
    if let Some(line) = complaint.line {
        parts.push(format!("line {line}"));
    }
    if !complaint.path.is_empty() {
        parts.push(complaint.path.clone());
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::merge::{Baseline, Merged, to_values, with_changes};
    use crate::templates::form::{UNUSED_COUNTS, UNUSED_FLAGS, UNUSED_TEXTS};
    use knot_routes::api::path::encode;

    fn fields(text: &str) -> Fields {
        Fields::from_query(&format!("/templates?{text}").parse().unwrap())
    }

    #[test]
    fn parses_the_form_and_skips_blank_rows() {
        let values = Definition::submitted(&fields(&format!(
            "name=php&platform=docker&active&zones=!gb,us&groups=web&groups=db&job={}&ports.name=Web&ports.port=80\
             &ports.protocol=http&ports.name=&ports.port=&ports.protocol=http&custom_fields.name=&custom_fields.description=\
             &with_ssh&idle_timeout=5&schedule.enabled=1&schedule.from=&schedule.from=9:00am&schedule.to=&schedule.to=5:00pm",
            encode("image: php\r\n")
        )));
        let template: Definition = with_changes(&Definition::default(), values).unwrap();
        assert_eq!((template.name.as_str(), template.job.as_str()), ("php", "image: php\n"));
        assert_eq!((template.zones.len(), template.groups.len(), template.custom_fields.len()), (2, 2, 0));
        assert_eq!((template.ports.len(), template.ports[0].port), (1, 80));
        assert!(template.active && template.with_ssh && !template.with_terminal);
        assert_eq!((template.schedule.len(), template.schedule[1].to.as_str()), (7, "5:00pm"));
        assert!(template.schedule[1].enabled && !template.schedule[0].enabled);
    }

    #[test]
    fn every_field_of_a_template_that_does_something_is_on_the_form() {
        let all = to_values(&Definition::default());
        let on_form =
            Definition::submitted(&fields("max_uptime=0&max_uptime_unit=disabled&idle_timeout=0&schedule.from="));
        let unused = [&UNUSED_TEXTS[..], &UNUSED_COUNTS, &UNUSED_FLAGS].concat();
        let lacking: Vec<&String> =
            all.keys().filter(|name| !on_form.contains_key(*name) && !unused.contains(&name.as_str())).collect();
        assert_eq!(lacking, ["template_id"]);
        assert!(VALIDATED_FIELDS.iter().all(|field| on_form.contains_key(*field)));
    }

    #[test]
    fn unchanged_form_writes_nothing() {
        let day = ScheduleDay { enabled: true, from: "9:00am".to_owned(), to: String::new() };
        for schedule in [Vec::new(), vec![ScheduleDay::default()], vec![day.clone()]] {
            let mut template = Definition::default();
            template.template.schedule.clone_from(&schedule);
            let mine = template.shown();
            let merged = Merged::new(&Baseline::new(&mine), &mine, &template.shown(), &to_values(&template));
            assert_eq!(merged, Merged::default(), "{schedule:?}");
        }
    }

    #[test]
    fn errors_appear_at_their_field() {
        let complaint = |field: &str, line, path: &str| {
            let complaint = Complaint::of(field, "is no port", "write one from 1 to 65535");
            let complaint = Complaint { line, path: path.to_owned(), ..complaint };
            (root(&complaint).to_owned(), message(&complaint))
        };
        let hint = "Write one from 1 to 65535.";
        for ((field, line, path), expected) in [
            (("ports[0].port", None, ""), ("ports", "Entry 1, port: is no port.")),
            (("job", Some(3), "ports[0]"), ("job", "Line 3, ports[0]: is no port.")),
            (("zones[1]", None, ""), ("zones", "Entry 2: is no port.")),
            (("name", None, ""), ("name", "Is no port.")),
        ] {
            assert_eq!(complaint(field, line, path), (expected.0.to_owned(), format!("{} {hint}", expected.1)));
        }
    }
}
