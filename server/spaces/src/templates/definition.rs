//! A template with the keys that the released [`Template`] has no field for.
//!
//! Earlier releases stored `with_terminal` and its siblings without acting on them, so a stored `false` means nothing.
//! A feature is off only if the document has `without_terminal` or a sibling of that. Users never see those fields: in
//! a [`Definition`], the `with_` fields tell the truth, and are true by default.

use std::ops::Deref;

use knot_records::records;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::record::Template;

/// The fields that turn terminals, SSH and commands on or off.
pub const SWITCHES: [&str; 3] = ["with_terminal", "with_ssh", "with_run_command"];
/// The field that lets owners open web ports. It is no part of [`SWITCHES`], because earlier releases never write it.
pub const OWN_PORTS_SWITCH: &str = "with_own_ports";
/// The fields of a [`Definition`] that earlier releases refuse.
pub const IDLE_FIELDS: [&str; 2] = ["idle_timeout", "idle_timeout_unit"];
/// The platform of a template whose job is a Nomad job file.
pub const NOMAD: &str = "nomad";

/// The fields of a template's document that [`Template`] lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rules {
    pub without_terminal: bool,
    pub without_ssh: bool,
    pub without_run_command: bool,
    pub without_own_ports: bool,
    pub idle_timeout: u32,
    pub idle_timeout_unit: String,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            without_terminal: false,
            without_ssh: false,
            without_run_command: false,
            without_own_ports: false,
            idle_timeout: 0,
            idle_timeout_unit: "minute".to_owned(),
        }
    }
}

/// A template as files, the API and the pages have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    #[serde(flatten)]
    pub template: Template,
    /// In `idle_timeout_unit`s; 0 for none.
    pub idle_timeout: u32,
    pub idle_timeout_unit: String,
    /// Whether the owner of a space may open web ports that `ports` omits.
    pub with_own_ports: bool,
}

impl Definition {
    /// Combines the two parts of a stored template.
    #[must_use]
    pub fn new(template: Template, rules: Rules) -> Self {
        let template = Template {
            with_terminal: !rules.without_terminal,
            with_ssh: !rules.without_ssh,
            with_run_command: !rules.without_run_command,
            ..template
        };
        Self {
            template,
            idle_timeout: rules.idle_timeout,
            idle_timeout_unit: rules.idle_timeout_unit,
            with_own_ports: !rules.without_own_ports,
        }
    }

    /// Reads the fields that a client has sent. A missing or mistyped field takes its default.
    #[must_use]
    pub fn read(mut fields: Map<String, Value>) -> Self {
        Self::drop_unmeant_switches(&mut fields);
        Self::from_fields(&Value::Object(fields))
    }

    /// Lays `fields` over the defaults.
    pub(super) fn from_fields(fields: &Value) -> Self {
        let mut all = json!(Self::default());
        for (name, value) in fields.as_object().into_iter().flatten() {
            all[name] = value.clone();
        }
        records::read(&all)
    }

    /// Removes the switches that are `false` if an earlier release has written `fields`. Its CLI, API and JSON exports
    /// spell out every field that it knows, with `false` for a switch that no user has set.
    pub fn drop_unmeant_switches(fields: &mut Map<String, Value>) {
        let released = json!(Template::default());
        let mut names = released.as_object().into_iter().flat_map(Map::keys).filter(|name| *name != "template_id");
        let is_from_earlier_release =
            names.all(|name| fields.contains_key(name)) && !IDLE_FIELDS.iter().any(|name| fields.contains_key(*name));

        if is_from_earlier_release {
            fields.retain(|name, value| !SWITCHES.contains(&name.as_str()) || *value != false);
        }
    }

    /// Applies `change` to a stored template.
    pub fn edit<E>(
        stored: Template,
        rules: Rules,
        change: impl FnOnce(Self) -> Result<Self, E>,
    ) -> Result<(Template, Rules), E> {
        let Template { with_terminal, with_ssh, with_run_command, .. } = stored;
        let Self { template, idle_timeout, idle_timeout_unit, with_own_ports } = change(Self::new(stored, rules))?;

        // The switches go into the rules. The stored `with_` fields keep their values.
        let rules = Rules {
            without_terminal: !template.with_terminal,
            without_ssh: !template.with_ssh,
            without_run_command: !template.with_run_command,
            without_own_ports: !with_own_ports,
            idle_timeout,
            idle_timeout_unit,
        };
        Ok((Template { with_terminal, with_ssh, with_run_command, ..template }, rules))
    }
}

impl Default for Definition {
    fn default() -> Self {
        Self::new(Template::default(), Rules::default())
    }
}

impl Deref for Definition {
    type Target = Template;

    fn deref(&self) -> &Template {
        &self.template
    }
}
