//! Scenarios in which a user's program is the client, and can order faults of its own.

use super::check::LENGTH_MAX_MS;
use super::file::check_fault_keys;
use super::{Fault, Scenario, ScenarioError};

impl Scenario {
    /// Parses and validates a scenario, without its clients. It may omit `quiet_at_ms`, which is then the end of its
    /// last fault.
    pub(crate) fn for_program(text: &str) -> Result<Self, ScenarioError> {
        let mut file: toml::Table = text.parse().map_err(Box::new)?;
        let has_end = file.contains_key("quiet_at_ms");
        file.entry("quiet_at_ms").or_insert(LENGTH_MAX_MS.cast_signed().into());
        let parsed = Self::from_table(file, |_| Vec::new()).map_err(|error| error.with_line_in(text))?;

        // Whole servers always seal their datagrams.
        let mut scenario = Self { sealed: true, clients: Vec::new(), operations: Vec::new(), ..parsed };
        scenario.check().map_err(ScenarioError::Invalid)?;
        if !scenario.core.is_empty() || scenario.administrators || scenario.tenants {
            let why = "core, administrators and tenants do not apply to your own program";
            return Err(ScenarioError::Invalid(why.to_owned()));
        }

        if !has_end {
            let ends_ms = scenario.faults.iter().map(|fault| fault.ends_at_ms().unwrap_or(fault.at_ms));
            let starts_ms = scenario.nodes.iter().map(|node| node.start_at_ms);
            scenario.quiet_at_ms = ends_ms.chain(starts_ms).max().unwrap_or_default();
        }
        Ok(scenario)
    }

    /// The server with this name, or else the servers of this zone.
    pub(crate) fn servers_named(&self, name: &str) -> Result<Vec<usize>, String> {
        if let Some(node) = self.nodes.iter().position(|node| node.name == name) {
            return Ok(vec![node]);
        }

        let in_zone: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].zone == name).collect();
        if in_zone.is_empty() {
            let known: Vec<String> = self.nodes.iter().map(|node| format!("{} in {}", node.name, node.zone)).collect();
            return Err(format!("no server or zone is called {name:?}; there are {}", known.join(", ")));
        }
        Ok(in_zone)
    }

    /// Like [`Self::servers_named`], but a zone must have only one server.
    pub(crate) fn server_named(&self, name: &str) -> Result<usize, String> {
        match self.servers_named(name)?[..] {
            [node] => Ok(node),
            _ => Err(format!("zone {name} has several servers, so name one")),
        }
    }

    /// Validates a fault that a program orders. It has the keys of an entry of `[[faults]]`, but no `at_ms`.
    pub(crate) fn ordered_fault(&self, mut entry: toml::Table) -> Result<Fault, String> {
        if let Some(key) = ["at_ms", "every_ms", "times"].into_iter().find(|key| entry.contains_key(*key)) {
            return Err(format!("an ordered fault happens once and at once, so it has no `{key}`"));
        }
        let is_timed = entry.contains_key("for_ms");
        entry.entry("for_ms").or_insert(1.into());
        entry.insert("at_ms".to_owned(), 0.into());
        self.replace_names(&mut entry)?;

        let entry = toml::Value::Table(entry);
        check_fault_keys(&entry, |_| Vec::new())?;
        let mut fault: Fault = entry.try_into().map_err(|error: toml::de::Error| error.message().to_owned())?;
        Self { quiet_at_ms: LENGTH_MAX_MS, ..self.clone() }.check_fault(0, &fault)?;

        if !is_timed {
            fault.for_ms = None;
        }
        Ok(fault)
    }

    /// Replaces the names of servers and zones with indices.
    fn replace_names(&self, entry: &mut toml::Table) -> Result<(), String> {
        let index = |node: usize| toml::Value::from(i64::try_from(node).expect("a scenario has few servers"));
        if let Some(node) = entry.get_mut("node")
            && let Some(name) = node.as_str()
        {
            *node = index(self.server_named(name)?);
        }

        for key in ["left", "right"] {
            let Some(toml::Value::Array(side)) = entry.get_mut(key) else { continue };
            for server in std::mem::take(side) {
                match server.as_str() {
                    Some(name) => side.extend(self.servers_named(name)?.into_iter().map(index)),
                    None => side.push(server),
                }
            }
        }
        Ok(())
    }
}
