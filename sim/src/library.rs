//! The built-in scenarios.

use crate::scenario::{Scenario, ScenarioError};

/// A scenario that is compiled into the simulator.
#[derive(Clone, Copy, Debug)]
pub struct Named {
    /// The file name without its extension.
    pub name: &'static str,
    /// The TOML source.
    pub text: &'static str,
}

macro_rules! library {
    ($($name:literal),* $(,)?) => {
        /// All built-in scenarios, sorted by name.
        pub const LIBRARY: &[Named] = &[$(Named {
            name: $name,
            text: include_str!(concat!("../scenarios/", $name, ".toml")),
        }),*];
    };
}

library! {
    "backup-restored",
    "brief-outage",
    "clock-in-2099",
    "clocks-drift",
    "disk-full",
    "documents-imported",
    "evicted-server",
    "few-streams",
    "flapping-link",
    "folder-copied",
    "forty-minutes-down",
    "forty-servers",
    "gateway-killed",
    "gray-link",
    "half-upgraded",
    "hears-but-cannot-speak",
    "hostile-member",
    "laptop-asleep",
    "lists-edited-everywhere",
    "long-gone",
    "machine-replaced",
    "mass-restart",
    "no-udp",
    "no-way-between",
    "nothing-wrong",
    "region-lost",
    "rolling-restart",
    "seeds-gone",
    "set-up-alone",
    "slow-disk",
    "thundering-herd",
    "trimmed-by-many",
    "trimmed-history",
    "trimmed-while-away",
    "uplink-lost",
    "zone-split",
}

/// Finds a built-in scenario by its exact name.
#[must_use]
pub fn named(name: &str) -> Option<&'static Named> {
    LIBRARY.iter().find(|known| known.name == name)
}

impl Named {
    /// The description from the file's leading comment.
    #[must_use]
    pub fn about(&self) -> String {
        about(self.text)
    }

    /// Parses the scenario.
    ///
    /// # Errors
    /// If the file is invalid.
    pub fn scenario(&self) -> Result<Scenario, ScenarioError> {
        Scenario::from_toml(self.text)
    }
}

/// A scenario file's leading comment, as one line.
#[must_use]
pub fn about(text: &str) -> String {
    let lines = text.lines().map_while(|line| line.strip_prefix('#')).map(str::trim);
    lines.collect::<Vec<&str>>().join(" ").trim().to_owned()
}

#[cfg(test)]
mod tests {
    use knot_engine::Faults;

    use super::*;
    use crate::observation::watch::Kind;
    use crate::results::recording::record;
    use crate::scenario::FaultKind;

    /// Gateways depend on node ids, and therefore on the seed.
    #[test]
    fn gateway_killed_crashes_actual_gateways() {
        let scenario = named("gateway-killed").unwrap().scenario().unwrap();
        let report = record(scenario.clone(), Faults::default(), None, None, false);
        assert_eq!(report.violations.len(), 0, "{:?}", report.violations);
        for fault in &scenario.faults {
            let FaultKind::Crash { node, .. } = fault.kind else { panic!("{fault:?} is not a crash") };
            let is_brought = |message: &&crate::results::recording::Message| {
                let before_ms = fault.at_ms.checked_sub(message.sent.as_micros() / 1_000);
                let is_from_afar = scenario.nodes[message.from].zone != scenario.nodes[node].zone;
                message.kind == Kind::Relay
                    && message.to == node
                    && is_from_afar
                    && before_ms.is_some_and(|ms| ms < 10_000)
            };
            assert!(
                report.recording.messages.iter().any(|message| is_brought(&message)),
                "{} is not a gateway",
                scenario.nodes[node].name
            );
        }
    }

    #[test]
    fn every_file_has_a_name_and_a_description_and_is_a_scenario() {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios");
        let mut files: Vec<String> = std::fs::read_dir(folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|found| found == "toml"))
            .map(|path| path.file_stem().unwrap().to_string_lossy().into_owned())
            .collect();
        files.sort_unstable();
        let names: Vec<&str> = LIBRARY.iter().map(|named| named.name).collect();
        assert_eq!(files, names, "each file is in the list above, in order");
        for named in LIBRARY {
            assert!(!named.about().is_empty(), "{} needs a leading comment", named.name);
            assert!(named.scenario().is_ok(), "{}: {:?}", named.name, named.scenario().err());
        }
    }
}
