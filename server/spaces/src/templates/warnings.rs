//! Finds what a valid template says to no effect. `docs/spaces/upstream.md` lists the cases.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::definition::{Definition, SWITCHES};
use super::job::{COMPLAINTS_MAX, without_whitespace};
use super::record::{Complaint, Platform};
use super::tree::{self, Node};
use super::variables::{ALWAYS_EMPTY, names_in};
use super::volumes::{has_unenforced_capacity, text_of, written_names};
use crate::auto_stop::limit_ms;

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

/// The keys that describe how a space runs.
const KEYS_OF_RUNS: [&str; 5] = ["job", "volumes", "max_uptime", "idle_timeout", "schedule_enabled"];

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

        if self.platform() == Some(Platform::Manual) {
            let of_runs = KEYS_OF_RUNS.iter().filter(|key| is_set(key));
            warnings.extend(of_runs.map(|key| Complaint::of(key, "has no effect", "knot starts no manual space")));
            return warnings;
        }

        warnings.extend(self.limits_without_effect());
        warnings.extend(empty_variables("job", &self.job));
        warnings.extend(empty_variables("volumes", &self.volumes));
        warnings.extend(self.volumes_without_effect());
        if has_ports_without_network(&self.job) {
            let hint = "`network: none` publishes nothing; a web port or `knot space forward` still works";
            warnings.push(Complaint::of("job", "`ports` has no effect", hint));
        }
        warnings
    }

    /// The warnings for a template that has been read from the fields `sent`.
    #[doc(hidden)]
    #[must_use]
    pub fn warnings_for_request(&self, sent: &Map<String, Value>) -> Vec<Complaint> {
        [self.warnings(), unknown_keys_in_lists(sent, &json!(self))].concat()
    }

    /// The limits that look set, but stop no space.
    fn limits_without_effect(&self) -> Vec<Complaint> {
        let mut warnings = Vec::new();
        for (key, count, unit) in [
            ("max_uptime", self.max_uptime, &self.max_uptime_unit),
            ("idle_timeout", self.idle_timeout, &self.idle_timeout_unit),
        ] {
            if count > 0 && limit_ms(count, unit).is_none() {
                warnings.push(Complaint::of(key, "has no effect", &format!("set `{key}_unit` to minute, hour or day")));
            }
        }

        let has_enabled_day = self.schedule.iter().any(|day| day.enabled);
        if has_enabled_day && !self.schedule_enabled {
            warnings.push(Complaint::of("schedule", "has no effect", "set `schedule_enabled: true`"));
        }
        if self.schedule_enabled && !has_enabled_day {
            warnings.push(Complaint::of(
                "schedule_enabled",
                "has no effect",
                "give a day of `schedule` `enabled: true`",
            ));
        }
        warnings
    }

    fn volumes_without_effect(&self) -> Vec<Complaint> {
        let mut warnings = Vec::new();
        if has_volume_size(&self.volumes) {
            warnings.push(Complaint::of("volumes", "`size` has no effect", "knot does not limit disk usage"));
        }
        if has_unenforced_capacity(&self.volumes) {
            let hint = "the plugin mkdir does not limit disk usage";
            warnings.push(Complaint::of("volumes", "a capacity has no effect", hint));
        }

        for name in unmounted_volumes(&self.volumes, &self.job) {
            let message = format!("the job does not mount the volume \"{name}\"");
            warnings.push(Complaint::of("volumes", &message, "mount it, or the files are lost at each start"));
        }
        warnings
    }
}

/// Warns of the unknown keys in the entries of lists. A file cannot have such keys, but the API accepts them.
fn unknown_keys_in_lists(sent: &Map<String, Value>, read: &Value) -> Vec<Complaint> {
    let mut warnings = Vec::new();
    for (field, list) in sent {
        let Some(known) = read[field][0].as_object() else { continue };
        let entries = list.as_array().into_iter().flatten().filter_map(Value::as_object);
        let unknown: BTreeSet<&String> = entries.flat_map(Map::keys).filter(|key| !known.contains_key(*key)).collect();

        let hint = format!("an entry has the keys {}", known.keys().cloned().collect::<Vec<_>>().join(", "));
        for key in unknown.into_iter().take(COMPLAINTS_MAX) {
            warnings.push(Complaint::of(field, &format!("the key {key:?} is unknown, and is dropped"), &hint));
        }
    }
    warnings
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

fn has_ports_without_network(job: &str) -> bool {
    let Ok(root) = tree::yaml(job) else { return false };
    let ports = tree::value(&root, "ports").map(|node| &node.value);
    text_of(&root, "network") == Some("none") && matches!(ports, Some(tree::Value::List(ports)) if !ports.is_empty())
}

/// The declared volumes that a container's job does not mount. For a job file, the start checks that.
fn unmounted_volumes(volumes: &str, job: &str) -> Vec<String> {
    let (Ok(volumes), Ok(job)) = (tree::yaml(volumes), tree::yaml(job)) else { return Vec::new() };
    if text_of(&job, "image").is_none() {
        return Vec::new();
    }

    let mut sources = BTreeSet::new();
    if let Some(Node { value: tree::Value::List(binds), .. }) = tree::value(&job, "volumes") {
        for bind in binds {
            let tree::Value::Scalar { text, .. } = &bind.value else { continue };
            sources.extend(text.split(':').next().map(without_whitespace));
        }
    }
    written_names(&volumes).into_iter().filter(|name| !sources.contains(&without_whitespace(name))).collect()
}
