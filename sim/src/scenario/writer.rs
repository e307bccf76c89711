//! Writes a scenario file, with one line for each node, client, fault and operation.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde::ser::Error as _;
use toml::ser::Error;
use toml::{Spanned, Table, Value};

use super::{Scenario, Tuning};

/// What a file does with the keys that have their default value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defaults {
    /// They show what a user can edit.
    Written,
    /// The file shows only what is special about the run.
    Omitted,
}

pub(super) fn write(scenario: &Scenario, tuning: &Tuning, defaults: Defaults) -> Result<String, Error> {
    let mut settings = scenario.clone();
    let nodes = entries(&std::mem::take(&mut settings.nodes), defaults)?;
    let clients = entries(&std::mem::take(&mut settings.clients), defaults)?;
    let operations = entries(&std::mem::take(&mut settings.operations), defaults)?;
    let mut faults = entries(&std::mem::take(&mut settings.faults), defaults)?;
    for (fields, fault) in faults.iter_mut().zip(&scenario.faults) {
        fields.0.extend(Fields::new(tuning.options(fault))?.0);
    }

    let tables = [
        ("network", Fields::with_defaults(&scenario.network, defaults)?),
        ("disk", Fields::with_defaults(&scenario.disk, defaults)?),
        ("bounds", Fields::with_defaults(&scenario.bounds, defaults)?),
        ("promises", Fields::with_defaults(&scenario.promises, defaults)?),
        ("knobs", Fields::new(&tuning.knobs)?),
    ];
    let lists = [("nodes", nodes), ("clients", clients), ("faults", faults), ("operations", operations)];

    // A file always states its format, because that default changes with the reader's version.
    let mut text = format!("format = {}\n", scenario.format);
    let mut rest = Fields::with_defaults(&settings, defaults)?;
    rest.remove("format");
    for name in lists.iter().map(|(name, _)| name).chain(tables.iter().map(|(name, _)| name)) {
        rest.remove(name);
    }
    text.push_str(&rest.to_lines());

    for (name, entries) in lists.iter().filter(|(name, entries)| *name == "nodes" || !entries.is_empty()) {
        text.push_str(&Fields::list(name, entries));
    }
    for (name, fields) in tables.iter().filter(|(_, fields)| !fields.0.is_empty()) {
        text.push_str(&format!("\n[{name}]\n{}", fields.to_lines()));
    }
    Ok(text)
}

fn entries<T: Serialize + DeserializeOwned + PartialEq>(list: &[T], defaults: Defaults) -> Result<Vec<Fields>, Error> {
    list.iter().map(|entry| Fields::with_defaults(entry, defaults)).collect()
}

/// The value that a file gives if it lacks this key, or `None` if the key is required.
pub(crate) fn without_key<T: Serialize + DeserializeOwned>(value: &T, key: &str) -> Option<T> {
    let mut table = Table::try_from(value).ok()?;
    table.remove(key);
    table.try_into().ok()
}

/// The keys and values of a struct, in the order of its fields.
#[derive(Debug)]
pub(crate) struct Fields(Vec<(String, Value)>);

impl Fields {
    pub(crate) fn new(value: &impl Serialize) -> Result<Self, Error> {
        // A `Table` sorts its keys. Their positions in the serialized text give the original order.
        let table: BTreeMap<Spanned<String>, Value> =
            toml::from_str(&toml::to_string(value)?).map_err(Error::custom)?;
        let mut fields: Vec<_> = table.into_iter().collect();
        fields.sort_by_key(|(key, _)| key.span().start);
        Ok(Self(fields.into_iter().map(|(key, value)| (key.into_inner(), value)).collect()))
    }

    fn with_defaults<T: Serialize + DeserializeOwned + PartialEq>(
        value: &T,
        defaults: Defaults,
    ) -> Result<Self, Error> {
        let mut fields = Self::new(value)?;
        if defaults == Defaults::Omitted {
            fields.0.retain(|(key, _)| without_key(value, key).as_ref() != Some(value));
        }
        Ok(fields)
    }

    pub(crate) fn into_keys(self) -> Vec<String> {
        self.0.into_iter().map(|(key, _)| key).collect()
    }

    /// One line for each key.
    pub(crate) fn to_lines(&self) -> String {
        self.pairs().map(|pair| pair + "\n").collect()
    }

    /// An array with one line for each entry.
    pub(crate) fn list(name: &str, entries: &[Self]) -> String {
        let mut text = format!("{name} = [\n");
        for entry in entries {
            text.push_str(&format!("  {{ {} }},\n", entry.pairs().collect::<Vec<_>>().join(", ")));
        }
        text + "]\n"
    }

    fn remove(&mut self, name: &str) {
        self.0.retain(|(key, _)| key != name);
    }

    fn pairs(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(key, value)| format!("{key} = {value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: &str = r#"format = 1
seed = 7
quiet_at_ms = 5000
nodes = [
  { name = "a", zone = "gb" },
  { name = "b", zone = "us", start_at_ms = 20 },
]
faults = [
  { at_ms = 900, for_ms = 500, kind = "partition", left = [0], right = [1], at_mark = "repair started" },
]
operations = [
  { id = 1, at_us = 3500000, node = 0, action = "put", target = { collection = "c", key = "k" } },
]

[bounds]
orphans = 4

[knobs]
push_bytes = 300
"#;

    #[test]
    fn a_file_without_defaults_has_one_line_for_each_entry() {
        let (scenario, tuning) = Tuning::parse(SHORT).unwrap();
        assert_eq!(write(&scenario, &tuning, Defaults::Omitted).unwrap(), SHORT);

        let long = write(&scenario, &tuning, Defaults::Written).unwrap();
        assert!(long.contains("one_way = false") && long.contains("[network]"), "{long}");
        assert_eq!(Tuning::parse(&long).unwrap(), (scenario, tuning));
    }
}
