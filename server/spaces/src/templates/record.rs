//! Templates, template variables and their validation errors.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use knot_records::{records, zones};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::tree;

/// The size limit of the names of templates, variables, custom fields and ports.
pub const NAME_BYTES_MAX: usize = 64;
/// The size limit of descriptions and of `health_check_config`.
pub const DESCRIPTION_BYTES_MAX: usize = 4 << 10;
/// The size limit of `job` and of `volumes`, before variables are substituted.
pub const JOB_BYTES_MAX: usize = 128 << 10;
/// The size limit of `icon_url`.
pub const URL_BYTES_MAX: usize = 2 << 10;
/// The size limit of template variables and custom fields.
pub const VALUE_BYTES_MAX: usize = 16 << 10;
/// The most groups, ports and custom fields.
pub const LIST_MAX: usize = 64;

/// The runtime that a template needs, or that a server has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Platform {
    /// Docker only.
    Docker,
    /// Podman only.
    Podman,
    /// Docker or Podman.
    Container,
    /// Started by the owner, outside knot.
    Manual,
}

impl Platform {
    /// Each platform with its name in files and in the API.
    pub const NAMES: [(&str, Self); 4] =
        [("container", Self::Container), ("docker", Self::Docker), ("manual", Self::Manual), ("podman", Self::Podman)];

    /// The platform with exactly this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::NAMES.iter().find(|(known, _)| *known == name).map(|(_, platform)| *platform)
    }
}

/// The description from which spaces are created. Its JSON names match the HTTP API.
///
/// knot keeps and returns the fields marked "Stored only", but does not act on them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Template {
    /// The document's key; empty in a template that was read from a file.
    #[serde(rename = "template_id")]
    pub id: String,
    /// The name that the author has chosen. If two templates get one name concurrently, one is shown with a suffix.
    pub name: String,
    /// Free text for users who choose a template.
    #[serde(deserialize_with = "with_unix_lines")]
    pub description: String,
    /// One of [`Platform::NAMES`] or `nomad`, unless a newer version wrote it.
    pub platform: String,
    /// A picture for clients. It does not affect containers.
    pub icon_url: String,
    /// The container, in YAML.
    #[serde(deserialize_with = "with_unix_lines")]
    pub job: String,
    /// Persistent volumes, in YAML.
    #[serde(deserialize_with = "with_unix_lines")]
    pub volumes: String,
    /// Whether users may create new spaces from it.
    pub active: bool,
    /// Names or ids of the allowed groups; empty allows all users.
    pub groups: Vec<String>,
    /// Where spaces may run; empty for all zones. See [`zones::allows`].
    pub zones: Vec<String>,
    /// What each running space costs of its owner's compute quota. Placement also counts it as load.
    pub compute_units: u32,
    /// What each space, running or not, costs of its owner's storage quota.
    pub storage_units: u32,
    /// The values that a user supplies for each space.
    pub custom_fields: Vec<CustomField>,
    /// Passed to the container in `KNOT_HTTP_PORT`, `KNOT_HTTPS_PORT` and `KNOT_TCP_PORT`. Only the job's `ports` are
    /// published. Those with the protocol `http` or `https` are web ports.
    pub ports: Vec<Port>,
    /// Whether spaces offer terminals. The stored value has no effect, because earlier releases wrote it without acting
    /// on it. What an author sets here is stored apart, as `Rules::without_terminal`.
    pub with_terminal: bool,
    /// Would offer a VS Code tunnel. Stored only.
    pub with_vscode_tunnel: bool,
    /// Would offer code-server. Stored only.
    pub with_code_server: bool,
    /// As `with_terminal`, for SSH.
    pub with_ssh: bool,
    /// As `with_terminal`, for commands.
    pub with_run_command: bool,
    /// Whether a later start may choose another server, where the space has empty volumes.
    pub allow_node_migration: bool,
    /// Whether spaces may run only in the periods of `schedule`.
    pub schedule_enabled: bool,
    /// Would start spaces without a request. Stored only.
    pub auto_start: bool,
    /// One period for each weekday, from Sunday. Times are local to the server that runs a space.
    pub schedule: Vec<ScheduleDay>,
    /// Limits each run, in `max_uptime_unit`s; 0 for no limit.
    pub max_uptime: u32,
    /// `disabled`, `minute`, `hour` or `day`.
    pub max_uptime_unit: String,
    /// `none`, `agent`, `tcp`, `http`, `program` or `custom`. knot stores the health check and does not run it.
    pub health_check_type: String,
    /// The check's settings as free text. Stored only.
    #[serde(deserialize_with = "with_unix_lines")]
    pub health_check_config: String,
    /// Would let the check accept any certificate. Stored only.
    pub health_check_skip_ssl_verify: bool,
    /// The time that one check could take, in seconds. Stored only.
    pub health_check_timeout: u32,
    /// The time between two checks, in seconds. Stored only.
    pub health_check_interval: u32,
    /// The failures that the check would tolerate. Stored only.
    pub health_check_max_failures: u32,
    /// Would restart an unhealthy space. Stored only.
    pub health_check_auto_restart: bool,
    /// Would turn off the tracking of user activity. Stored only.
    pub disable_user_activity: bool,
}

impl Default for Template {
    fn default() -> Self {
        Self {
            id: String::new(),
            name: String::new(),
            description: String::new(),
            platform: "container".to_owned(),
            icon_url: String::new(),
            job: String::new(),
            volumes: String::new(),
            active: true,
            groups: Vec::new(),
            zones: Vec::new(),
            compute_units: 0,
            storage_units: 0,
            custom_fields: Vec::new(),
            ports: Vec::new(),
            with_terminal: false,
            with_vscode_tunnel: false,
            with_code_server: false,
            with_ssh: false,
            with_run_command: false,
            allow_node_migration: false,
            schedule_enabled: false,
            auto_start: false,
            schedule: Vec::new(),
            max_uptime: 0,
            max_uptime_unit: "disabled".to_owned(),
            health_check_type: "none".to_owned(),
            health_check_config: String::new(),
            health_check_skip_ssl_verify: false,
            health_check_timeout: 0,
            health_check_interval: 0,
            health_check_max_failures: 0,
            health_check_auto_restart: false,
            disable_user_activity: false,
        }
    }
}

/// A per-space value: `${{ .custom.name }}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CustomField {
    /// Unique within the template.
    pub name: String,
    /// Tells the user what to enter.
    #[serde(deserialize_with = "with_unix_lines")]
    pub description: String,
}

/// A service inside the container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Port {
    /// A label, such as `Web`.
    pub name: String,
    /// The port inside the container; not 0.
    pub port: u16,
    /// `http`, `https` or `tcp`.
    pub protocol: String,
}

/// The period of one weekday in which spaces may run. Times have the form `9:00am`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScheduleDay {
    /// Whether the day has a period.
    pub enabled: bool,
    /// The start of the period; empty for midnight.
    pub from: String,
    /// The end of the period; empty for midnight. Unless it is later than `from`, it lies in the next day.
    pub to: String,
}

/// Normalizes line endings, because browsers send CRLF.
fn with_unix_lines<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    String::deserialize(from).map(|text| unix_lines(&text).into_owned())
}

pub(super) fn unix_lines(text: &str) -> Cow<'_, str> {
    if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n").into() } else { text.into() }
}

impl Template {
    /// Reads a stored template. A missing or mistyped field takes its default.
    #[must_use]
    pub fn read(document: &Value) -> Self {
        records::read(document)
    }

    /// The merge patch that turns `document` into this template, or `None` if nothing differs.
    #[must_use]
    pub fn patch(&self, document: &Value) -> Option<Value> {
        records::patch(document, self)
    }

    /// `None` for a Nomad job file, and for a platform that this release does not know.
    #[must_use]
    pub fn platform(&self) -> Option<Platform> {
        Platform::named(&self.platform)
    }

    /// Whether the template's `zones` allow spaces in `zone`.
    #[must_use]
    pub fn is_allowed_in(&self, zone: &str) -> bool {
        zones::allows(&self.zones, zone)
    }
}

/// A shared value: `${{ .var.name }}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TemplateVariable {
    /// The document's key.
    #[serde(rename = "templatevar_id")]
    pub id: String,
    /// Several variables may share a name; [`effective`] picks one for each zone.
    pub name: String,
    /// Where the value applies; empty for all zones. See [`zones::allows`].
    pub zones: Vec<String>,
    /// Up to [`VALUE_BYTES_MAX`] bytes, stored in clear text.
    pub value: String,
    /// The value is never shown.
    pub protected: bool,
    /// Only the servers of its zones hold the variable.
    pub restricted: bool,
    /// Only this server holds the variable.
    pub local: bool,
}

impl TemplateVariable {
    /// Reads a stored variable. A missing or mistyped field takes its default.
    #[must_use]
    pub fn read(document: &Value) -> Self {
        records::read(document)
    }

    /// The merge patch that turns `document` into this variable, or `None` if nothing differs.
    #[must_use]
    pub fn patch(&self, document: &Value) -> Option<Value> {
        records::patch(document, self)
    }
}

/// The variables of a zone. Precedence: local, zone-specific, global; the lowest id breaks ties.
#[must_use]
pub fn effective(variables: &[TemplateVariable], zone: &str) -> BTreeMap<String, String> {
    // The lowest rank wins, and `false` sorts before `true`.
    let rank = |variable: &TemplateVariable| (!variable.local, variable.zones.is_empty(), variable.id.clone());

    let mut best: BTreeMap<&str, &TemplateVariable> = BTreeMap::new();
    for variable in variables.iter().filter(|variable| zones::allows(&variable.zones, zone)) {
        let held = best.entry(&variable.name).or_insert(variable);
        if rank(variable) < rank(held) {
            *held = variable;
        }
    }
    best.into_iter().map(|(name, variable)| (name.to_owned(), variable.value.clone())).collect()
}

/// A validation error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Complaint {
    /// Such as `zones[1]`.
    pub field: String,
    /// One-based line within a multi-line field.
    pub line: Option<usize>,
    /// Path within that field; may be empty.
    pub path: String,
    /// What is wrong, worded to follow the field's name.
    pub message: String,
    /// How to correct it.
    pub hint: Option<String>,
}

impl Complaint {
    /// A complaint about a whole field, without a line or path.
    pub fn of(field: &str, message: &str, hint: &str) -> Self {
        Self {
            field: field.to_owned(),
            line: None,
            path: String::new(),
            message: message.to_owned(),
            hint: Some(hint.to_owned()),
        }
    }

    /// A complaint about the line of `text`, the value of `field`, at which the diagnostic begins.
    pub(super) fn in_text(field: &str, text: &str, diagnostic: tree::Diagnostic) -> Self {
        let before = text.get(..diagnostic.span.start).unwrap_or(text);
        Self {
            field: field.to_owned(),
            line: Some(before.matches('\n').count() + 1),
            path: diagnostic.path,
            message: diagnostic.message,
            hint: diagnostic.hint,
        }
    }
}

impl fmt::Display for Complaint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.field)?;
        if let Some(line) = self.line {
            write!(f, " line {line}")?;
        }
        if !self.path.is_empty() {
            write!(f, ", {}", self.path)?;
        }
        write!(f, ": {}", self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "; {hint}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_fields_are_preserved() {
        let document = json!({
            "template_id": "t1", "name": "php", "platform": "podman", "zones": ["!gb"], "compute_units": "many",
            "custom_fields": [{"name": "branch"}], "startup_script_id": "s1", "health": {"a": 1},
        });
        let mut template = Template::read(&document);
        assert_eq!((template.id.as_str(), template.platform()), ("t1", Some(Platform::Podman)));
        assert!(template.active && template.is_allowed_in("us") && !template.is_allowed_in("gb"));
        assert_eq!((template.compute_units, template.custom_fields[0].name.as_str()), (0, "branch"));
        assert_eq!(template.patch(&document), None);
        template.description = "a".to_owned();
        template.zones.clear();
        assert_eq!(template.patch(&document), Some(json!({"description": "a", "zones": []})));
        let new = Template { id: "t2".to_owned(), name: "a".to_owned(), ..Template::default() };
        assert_eq!(new.patch(&json!({})), Some(json!({"template_id": "t2", "name": "a"})));
    }

    #[test]
    fn line_endings_are_normalized() {
        let document = json!({"name": "php", "job": "image: php\r\nports:\r\n  - 80:80\r\n", "description": "a\rb"});
        let template = Template::read(&document);
        assert_eq!((template.job.as_str(), template.description.as_str()), ("image: php\nports:\n  - 80:80\n", "a\nb"));
    }

    #[test]
    fn most_specific_variable_wins() {
        let variable = |id: &str, zones: &[&str], local| TemplateVariable {
            id: id.to_owned(),
            name: "registry".to_owned(),
            zones: zones.iter().map(|&zone| zone.to_owned()).collect(),
            value: id.to_owned(),
            local,
            ..TemplateVariable::default()
        };
        let all = [
            variable("for-all", &[], false),
            variable("in-gb", &["gb"], false),
            variable("also-for-all", &[], false),
            variable("not-in-us", &["!us"], false),
        ];
        for (zone, value) in [("gb", "in-gb"), ("us", "also-for-all"), ("de", "not-in-us")] {
            assert_eq!(effective(&all, zone)["registry"], value, "{zone}");
        }
        assert_eq!(effective(&[all[1].clone(), variable("own", &[], true)], "gb")["registry"], "own");
        assert!(effective(&all[1..2], "us").is_empty());
    }
}
