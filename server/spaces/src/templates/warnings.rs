//! Finds what a valid template says to no effect. `docs/spaces/upstream.md` lists the cases.

use serde_json::{Value, json};

use super::definition::{Definition, SWITCHES};
use super::record::{Complaint, Platform};
use super::tree::{self, Node};
use super::variables::{ALWAYS_EMPTY, names_in};
use super::volumes::has_unenforced_capacity;

const NO_HEALTH_CHECKS: &str = "knot runs no health checks";

/// The keys that knot stores and does not act on, each with its hint.
const STORED_ONLY_KEYS: [(&str, &str); 12] = [
    ("icon_url", "knot's pages show no icons"),
    ("auto_start", "a schedule only stops spaces"),
    ("disable_user_activity", "knot keeps no statistics of activity"),
    ("with_vscode_tunnel", "run the tunnel in the job"),
    ("with_code_server", "run code-server in the job, and name its port in `ports`"),
    ("health_check_type", NO_HEALTH_CHECKS),
    ("health_check_config", NO_HEALTH_CHECKS),
    ("health_check_skip_ssl_verify", NO_HEALTH_CHECKS),
    ("health_check_timeout", NO_HEALTH_CHECKS),
    ("health_check_interval", NO_HEALTH_CHECKS),
    ("health_check_max_failures", NO_HEALTH_CHECKS),
    ("health_check_auto_restart", NO_HEALTH_CHECKS),
];

/// Every export of upstream has these keys, even if their values are the defaults.
const KEYS_OF_UPSTREAM_EXPORTS: [&str; 3] = ["platform", "active", "compute_units"];

impl Definition {
    /// The keys and variables that have no effect. They do not prevent saving the template.
    #[must_use]
    pub fn warnings(&self) -> Vec<Complaint> {
        let fields = json!(self);
        let defaults = json!(Self::default());
        let is_set = |key: &str| fields[key] != defaults[key];
        let stored_only = STORED_ONLY_KEYS.iter().filter(|(key, _)| is_set(key));
        let mut warnings: Vec<Complaint> =
            stored_only.map(|(key, hint)| Complaint::of(key, "has no effect", hint)).collect();

        warnings.extend(empty_variables("job", &self.job));
        warnings.extend(empty_variables("volumes", &self.volumes));
        if self.platform() != Some(Platform::Manual) && has_volume_size(&self.volumes) {
            warnings.push(Complaint::of("volumes", "`size` has no effect", "knot does not limit disk usage"));
        }
        if has_unenforced_capacity(&self.volumes) {
            warnings.push(Complaint::of(
                "volumes",
                "a capacity has no effect",
                "the plugin mkdir does not limit disk usage",
            ));
        }
        warnings
    }
}

/// Warns of the switches that a file omits, if it may mean them to be off. `fields` are the file's own, without defaults.
pub(super) fn omitted_switches(fields: &Value) -> Vec<Complaint> {
    let lists_what_is_on = SWITCHES.iter().any(|switch| fields[switch] == true);
    let may_be_from_upstream = KEYS_OF_UPSTREAM_EXPORTS.iter().all(|key| !fields[key].is_null());
    if !lists_what_is_on && !may_be_from_upstream {
        return Vec::new();
    }

    let omitted = SWITCHES.iter().filter(|switch| fields[switch].is_null());
    let hint = "upstream's exports omit what is off, so write `true` or `false`";
    omitted.map(|switch| Complaint::of(&format!("features.{switch}"), "is missing, and therefore on", hint)).collect()
}

/// One warning for each variable that is always empty, at its first use.
fn empty_variables(field: &str, text: &str) -> impl Iterator<Item = Complaint> {
    let used = names_in(text);
    ALWAYS_EMPTY.into_iter().filter(move |name| used.contains(name)).map(move |name| {
        let hint = match name {
            "user.service_password" => {
                "a service would have no password, so use a custom field or a protected variable"
            }
            _ => "remove it, or use a variable of your own",
        };
        let line = text.lines().position(|line| names_in(line).contains(name)).map(|index| index + 1);
        Complaint { line, ..Complaint::of(field, &format!("`.{name}` is always empty"), hint) }
    })
}

fn has_volume_size(volumes: &str) -> bool {
    let Ok(root) = tree::yaml(volumes) else { return false };
    let Some(Node { value: tree::Value::Map(by_name), .. }) = tree::value(&root, "volumes") else { return false };
    by_name.iter().any(|(_, settings)| tree::value(settings, "size").is_some())
}
