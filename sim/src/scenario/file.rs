//! Scenarios as TOML.

use super::check::NODES_MAX;
use super::{Defaults, Fault, FaultKind, Scenario, Tuning};

/// Why a scenario file was refused.
#[derive(Debug, thiserror::Error)]
pub enum ScenarioError {
    /// The text is not TOML, or has an unknown key or a value of the wrong type.
    #[error("{0}")]
    Toml(#[from] Box<toml::de::Error>),
    /// The file parses but breaks a rule. The text names the entry.
    #[error("{0}")]
    Invalid(String),
}

impl ScenarioError {
    /// Adds the line to an error of a parsed table, if reading its `text` directly meets the same error.
    pub(crate) fn with_line_in(self, text: &str) -> Self {
        match (&self, toml::from_str::<Scenario>(text)) {
            (Self::Toml(error), Err(located)) if located.message() == error.message() => Box::new(located).into(),
            _ => self,
        }
    }
}

impl Scenario {
    /// Parses and validates a scenario.
    ///
    /// # Errors
    /// Syntax errors name the line; validation errors name the entry.
    pub fn from_toml(text: &str) -> Result<Self, ScenarioError> {
        let scenario = Self::parse(text)?;
        scenario.check().map_err(ScenarioError::Invalid)?;
        Ok(scenario)
    }

    /// Parses a scenario and rejects unknown keys, but does not validate the values.
    pub(crate) fn parse(text: &str) -> Result<Self, ScenarioError> {
        Self::from_table(text.parse().map_err(Box::new)?, |_| Vec::new()).map_err(|error| error.with_line_in(text))
    }

    /// Like [`Self::parse`]. `removed_keys` gives the keys that the caller has taken out of a fault of this kind.
    pub(super) fn from_table(
        mut file: toml::Table,
        removed_keys: fn(&FaultKind) -> Vec<&'static str>,
    ) -> Result<Self, ScenarioError> {
        if file.contains_key("swarm") {
            let why = "it has the table [swarm]; run such a file with `knot-sim replay FILE --seed N`";
            return Err(ScenarioError::Invalid(why.to_owned()));
        }

        expand_groups(&mut file).map_err(ScenarioError::Invalid)?;
        let faults = file.get("faults").and_then(toml::Value::as_array).into_iter().flatten();
        for (index, entry) in faults.enumerate() {
            let in_entry = |why| ScenarioError::Invalid(format!("[[faults]] number {index}: {why}"));
            check_fault_keys(entry, removed_keys).map_err(in_entry)?;
        }

        let mut scenario: Self = file.try_into().map_err(Box::new)?;
        scenario.operations.sort_by_key(|operation| operation.at_us);
        Ok(scenario)
    }

    /// The inverse of [`Scenario::from_toml`].
    ///
    /// # Errors
    /// If a number exceeds TOML's limit of 2^63 - 1.
    pub fn to_toml(&self) -> Result<String, toml::ser::Error> {
        Tuning::default().to_toml(self, Defaults::Written)
    }
}

/// Replaces each node that has a `count` with that many nodes.
fn expand_groups(file: &mut toml::Table) -> Result<(), String> {
    let Some(toml::Value::Array(nodes)) = file.get_mut("nodes") else { return Ok(()) };
    for (index, mut node) in std::mem::take(nodes).into_iter().enumerate() {
        let Some(count) = node.as_table_mut().and_then(|node| node.remove("count")) else {
            nodes.push(node);
            continue;
        };
        let room = NODES_MAX.saturating_sub(nodes.len());
        let Some(group) = expand_group(&node, &count, room) else {
            return Err(format!(
                "[[nodes]] number {index}: count is a number, 1 to {NODES_MAX} in all, and needs a name"
            ));
        };
        nodes.extend(group);
    }
    Ok(())
}

/// Returns `count` numbered copies of `template`, or `None` if it has no name or `count` is not within `1..=room`.
fn expand_group(template: &toml::Value, count: &toml::Value, room: usize) -> Option<Vec<toml::Value>> {
    let name = template.get("name")?;
    let count = usize::try_from(count.as_integer()?).ok()?;
    if !(1..=room).contains(&count) {
        return None;
    }

    let mut group = vec![template.clone(); count];
    // A name of another type stays as it is, and serde reports it later.
    if let Some(name) = name.as_str() {
        for (number, node) in group.iter_mut().enumerate() {
            node["name"] = format!("{name}{number}").into();
        }
    }
    Some(group)
}

/// Rejects an entry that is no fault, or has an unknown key. Serde cannot find those in a flattened enum.
pub(super) fn check_fault_keys(
    entry: &toml::Value,
    removed_keys: fn(&FaultKind) -> Vec<&'static str>,
) -> Result<(), String> {
    const COMMON_KEYS: [&str; 5] = ["at_ms", "for_ms", "every_ms", "times", "kind"];

    let Fault { kind, .. } = entry.clone().try_into().map_err(|error: toml::de::Error| error.message().to_owned())?;

    // Serializing the parsed fault shows which keys its kind has.
    let Ok(toml::Value::Table(serialized)) = toml::Value::try_from(&kind) else { return Ok(()) };
    let mut known = COMMON_KEYS.to_vec();
    known.extend(serialized.keys().map(String::as_str).filter(|key| *key != "kind"));
    known.extend(kind.optional_keys().iter().filter(|key| !serialized.contains_key(**key)));
    known.extend(removed_keys(&kind));

    let mut keys = entry.as_table().into_iter().flat_map(toml::Table::keys);
    match keys.find(|key| !known.contains(&key.as_str())) {
        Some(unknown) => Err(format!("unknown key `{unknown}`; {} has {}", kind.name(), known.join(", "))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Shape;

    #[test]
    fn generated_scenarios_round_trip() {
        for seed in 0..knot_measure::sampled(50) {
            let scenario = Scenario::generate(seed, &Shape::default());
            let text = scenario.to_toml().unwrap();
            assert_eq!(Scenario::from_toml(&text).unwrap(), scenario, "{text}");

            let short = Tuning::default().to_toml(&scenario, Defaults::Omitted).unwrap();
            assert_eq!(Scenario::from_toml(&short).unwrap(), scenario, "{short}");
        }
    }

    #[test]
    fn the_files_in_the_manual_are_scenarios() {
        let manual = include_str!("../../../docs/reference/scenarios.md");
        let blocks = manual.split("\n\n").filter(|block| block.starts_with("    "));
        let text: Vec<&str> = blocks.flat_map(str::lines).filter_map(|line| line.strip_prefix("    ")).collect();
        let scenario = Scenario::from_toml(&text.join("\n")).unwrap();
        assert_eq!((scenario.nodes.len(), scenario.faults.len(), scenario.clients.len()), (2, 1, 1));
    }

    const SMALL: &str = r#"
quiet_at_ms = 5000
nodes = [{ name = "a", zone = "gb" }, { name = "b", zone = "us" }]
faults = [{ at_ms = 3000, for_ms = 1000, kind = "partition", left = [0], right = [1], one_way = false }]
operations = [{ id = 1, at_us = 3500000, node = 0, action = "put", target = { collection = "c", key = "k" } }]
"#;

    #[test]
    fn a_short_file_is_a_whole_scenario() {
        let scenario = Scenario::from_toml(SMALL).unwrap();
        assert_eq!((scenario.faults.len(), scenario.operations.len()), (1, 1));
    }

    #[test]
    fn a_count_stands_for_up_to_a_thousand_nodes() {
        let read = |count: i64| {
            let nodes = format!("{{ name = 'a', zone = 'gb' }}, {{ name = 'b', zone = 'us', count = {count} }}");
            Scenario::from_toml(&format!("quiet_at_ms = 9\nnodes = [{nodes}]"))
        };
        let nodes = read(999).unwrap().nodes;
        assert_eq!((nodes.len(), &*nodes[999].name, &*nodes[999].zone), (1_000, "b998", "us"));
        assert!([1_000, 0, -1].into_iter().all(|count| read(count).unwrap_err().to_string().contains("1 to 1000")));
    }

    #[test]
    fn clone_faults_are_validated() {
        let check = |clone: &str, more: &str| {
            let nodes = r#"[{ name = "a", zone = "gb" }, { name = "b", zone = "gb" }, { name = "c", zone = "us" }]"#;
            let fault = format!("[[faults]]\nat_ms = 1000\nfor_ms = 2000\nkind = \"clone\"\n{clone}\n");
            let read = Scenario::from_toml(&format!("quiet_at_ms = 9000\nnodes = {nodes}\n{fault}\n{more}"));
            read.map(drop).map_err(|error| error.to_string())
        };
        let lost = |at_ms| format!("[[faults]]\nat_ms = {at_ms}\nfor_ms = 9\nkind = \"disk_lost\"\nnode = 1\n");
        assert_eq!(check("node = 0\nto = 1", &lost(3_001)), Ok(()));
        let cases = [
            ("node = 0\nto = 0", String::new(), "node and to must differ"),
            ("node = 0\nto = 2", String::new(), "in one zone"),
            ("node = 0\nto = 7", String::new(), "there is no node 7"),
            ("node = 1\nto = 0", lost(2_000), "number 1 replaces one of these disks"),
        ];
        for (clone, more, expected) in cases {
            let error = check(clone, &more).unwrap_err();
            assert!(error.contains(expected), "{expected:?} is not in {error}");
        }
    }

    #[test]
    fn errors_name_the_invalid_entry() {
        let cases = [
            ("left = [0]", "left = [7]", "there is no node 7"),
            ("for_ms = 1000, ", "", "for_ms is missing"),
            ("for_ms = 1000", "for_ms = 9000", "ends after quiet_at_ms"),
            ("node = 0,", "node = 2,", "there is no node 2"),
            ("key = \"k\"", "key = \"\"", "id 1"),
            ("at_us = 3500000", "at_us = 9500000", "ms after quiet_at_ms"),
            ("zone = \"gb\" }, { name = \"b\", zone = \"us\" }", "zone = \"gb\" }", "there are 1 [[nodes]]"),
            ("quiet_at_ms = 5000", "quiet_at_ms = 5000\nquite = 1", "unknown field `quite`"),
            ("kind = \"partition\"", "kind = \"partion\"", "unknown variant `partion`"),
            ("one_way = false", "one_wayy = true", "unknown key `one_wayy`; partition has at_ms, for_ms"),
            ("left = [0]", "left = []", "at least one server each"),
            ("left = [0]", "left = [0, 1]", "none on both sides"),
            ("kind = ", "times = 3, kind = ", "times requires every_ms"),
            (
                "quiet_at_ms = 5000",
                "quiet_at_ms = 5000\nnetwork = { far_us = 2000000 }",
                "far_us must be at most 571428",
            ),
            ("quiet_at_ms = 5000", "quiet_at_ms = 5000\nnetwork = { loss_per_mille = 5000 }", "at most 500"),
            (
                "quiet_at_ms = 5000",
                "quiet_at_ms = 5000\nbounds = { window_bytes = 0 }",
                "window_bytes must be at least 1",
            ),
            ("name = \"a\"", "name = \"../a\"", "is not a valid name"),
            (
                "quiet_at_ms = 5000",
                "quiet_at_ms = 5000\nclients = [{ every_ms = 9, zone = \"gbb\" }]",
                "no server is in zone \"gbb\"; there are gb, us",
            ),
            (
                "quiet_at_ms = 5000",
                "quiet_at_ms = 5000\nclients = [{ every_ms = 9, key_bytes = 70000 }]",
                "key_bytes must be at most 512",
            ),
            ("zone = \"us\" }", "zone = \"us\", start_at_ms = 9000 }", "it starts after quiet_at_ms"),
        ];
        for (from, to, expected) in cases {
            let error = Scenario::from_toml(&SMALL.replacen(from, to, 1)).unwrap_err().to_string();
            assert!(error.contains(expected), "{expected:?} is not in {error}");
        }
    }
}
