//! The three simulation levels, and what each supports.
//!
//! The names in this file are fields of `Scenario`. `administrators` and `tenants` are the workloads on accounts and
//! spaces, `hasty` speeds up membership timers, and a `core` names the only servers whose faults end.

use super::{Bounds, FaultKind, NodeSpec, Scenario, Tuning, marks};
use crate::draw::Draw;

/// How much of the server is real. All levels share the scenario format; see [`Level::cannot_play`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Level {
    /// Engines only: thousands of simulated seconds per second.
    #[default]
    #[value(name = "1")]
    Engines,
    /// Whole servers with HTTP, sessions and storage: about 100 simulated seconds per second with ten servers.
    #[value(name = "2")]
    Servers,
    /// The real binary on the kernel's network, in real time.
    #[value(name = "3")]
    Processes,
}

impl Level {
    /// 1, 2 or 3, as `--level` takes it.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Engines => 1,
            Self::Servers => 2,
            Self::Processes => 3,
        }
    }

    /// Whether this build includes the level. Level 2 needs the feature `l2`; level 3 needs `l3` and Linux.
    #[must_use]
    pub fn is_built(self) -> bool {
        match self {
            Self::Engines => true,
            Self::Servers => cfg!(feature = "l2"),
            Self::Processes => cfg!(all(feature = "l3", target_os = "linux")),
        }
    }

    /// The scenario's keys and fault kinds that this level does not support.
    #[must_use]
    pub fn cannot_play(self, scenario: &Scenario) -> Vec<&'static str> {
        let mut missing = self.unsupported_settings(scenario);
        for fault in &scenario.faults {
            if !self.supports_fault(&fault.kind, scenario) {
                missing.push(fault.kind.name());
            }
        }
        missing.sort_unstable();
        missing.dedup();
        missing
    }

    /// Like [`Self::cannot_play`], with knobs and the options of faults.
    pub(crate) fn cannot_play_tuned(self, scenario: &Scenario, tuning: &Tuning) -> Vec<&'static str> {
        let mut missing = self.cannot_play(scenario);
        let mut awaited = scenario.faults.iter().filter_map(|fault| tuning.options(fault).at_mark.as_deref());
        let is_reachable = |name: &str| match self {
            Self::Engines => marks::of_servers().all(|mark| mark.name != name),
            Self::Servers => true,
            Self::Processes => false,
        };

        if !awaited.all(is_reachable) {
            missing.push(if self == Self::Engines { "at_mark with a mark outside the engine" } else { "at_mark" });
        }
        if self == Self::Processes && !tuning.knobs.is_empty() {
            missing.push("knobs");
        }
        if self != Self::Servers {
            let keys = scenario.faults.iter().flat_map(|fault| tuning.options(fault).disk_keys());
            missing.extend(std::collections::BTreeSet::from_iter(keys.map(|(key, _)| key)));
        }
        missing
    }

    fn supports_fault(self, kind: &FaultKind, scenario: &Scenario) -> bool {
        match self {
            // Level 1 disks are key-value maps, not files.
            Self::Engines => !matches!(kind, FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. }),
            // A duplicate process would run its spaces twice.
            Self::Servers if matches!(kind, FaultKind::Clone { .. }) => !scenario.tenants,
            // Only commits take time on a simulated server.
            Self::Servers => !matches!(kind, FaultKind::SlowCpu { .. }),
            Self::Processes => kind.suits_processes(),
        }
    }

    /// The settings that the scenario uses and this level lacks.
    fn unsupported_settings(self, scenario: &Scenario) -> Vec<&'static str> {
        let at_level_3 = self == Self::Processes;
        let above_level_1 = self != Self::Engines;
        let any_node = |predicate: fn(&NodeSpec) -> bool| scenario.nodes.iter().any(predicate);

        let settings = [
            ("bounds", at_level_3 && scenario.bounds != Bounds::default()),
            ("hasty", at_level_3 && scenario.hasty),
            ("more than 250 nodes", at_level_3 && scenario.nodes.len() > 250),
            ("core", at_level_3 && !scenario.core.is_empty()),
            ("clock_offset_s", at_level_3 && any_node(|node| node.clock_offset_s != 0)),
            ("clock_drift_ppm", above_level_1 && any_node(|node| node.clock_drift_ppm != 0)),
            ("everywhere_within_ms", above_level_1 && scenario.promises.everywhere_within_ms.is_some()),
            ("noticed_within_ms", above_level_1 && scenario.promises.noticed_within_ms.is_some()),
            ("administrators", self != Self::Servers && scenario.administrators),
            ("tenants", self != Self::Servers && scenario.tenants),
            ("later_version", at_level_3 && any_node(|node| node.later_version)),
            ("batches_max", above_level_1 && scenario.disk.batches_max != 0),
            ("hostile", above_level_1 && any_node(|node| node.hostile)),
            ("own_cluster", above_level_1 && !can_join_separate_clusters(scenario)),
        ];
        settings.into_iter().filter(|(_, is_unsupported)| *is_unsupported).map(|(name, _)| name).collect()
    }

    /// Adapts a generated scenario to this level: removes unsupported features, and may add the workloads of level 2.
    pub(crate) fn adapt(self, mut scenario: Scenario) -> Scenario {
        if self == Self::Processes {
            scenario.bounds = Bounds::default();
            scenario.hasty = false;
            scenario.core.clear();
            // Only a scenario with a core may have faults that outlast `quiet_at_ms`.
            let mut faults = std::mem::take(&mut scenario.faults);
            faults.retain(|fault| scenario.check_fault_times(fault).is_ok());
            scenario.faults = faults;

            for fault in &mut scenario.faults {
                if let FaultKind::Crash { moves, .. } | FaultKind::Stop { moves, .. } = &mut fault.kind {
                    *moves = false;
                }
            }
            for node in &mut scenario.nodes {
                node.clock_offset_s = 0;
            }
        }

        scenario.administrators = self == Self::Servers && Draw::new(scenario.seed, "administrators come").chance(500);
        scenario.tenants = self == Self::Servers && Draw::new(scenario.seed, "tenants come").chance(300);
        if self != Self::Engines {
            scenario.disk.batches_max = 0;
        }

        // This must follow the choice of workloads, because tenants rule out clones.
        let missing = self.cannot_play(&scenario);
        scenario.faults.retain(|fault| !missing.contains(&fault.kind.name()));

        for node in &mut scenario.nodes {
            node.clock_drift_ppm = 0;
            node.hostile = false;
            node.later_version &= self == Self::Servers;
        }
        if self != Self::Engines && !can_join_separate_clusters(&scenario) {
            for node in &mut scenario.nodes {
                node.own_cluster = false;
            }
        }

        // Only level 1 can judge a server that stays in a cluster of its own.
        if self != Self::Engines {
            let nodes = &scenario.nodes;
            scenario.operations.retain(|operation| nodes[operation.node].takes_writes_at(operation.at_us));
        }
        scenario
    }
}

/// Whether the servers with `own_cluster` can join at levels 2 and 3. At most one can, because peers have only one
/// extra key. Administrators and tenants would write data that prevents the join.
fn can_join_separate_clusters(scenario: &Scenario) -> bool {
    match scenario.nodes.iter().filter(|node| node.own_cluster).count() {
        0 => true,
        1 => !(scenario.administrators || scenario.tenants),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::{Length, Shape};

    #[test]
    fn a_scenario_stays_valid_when_level_3_removes_its_core() {
        let shape = Shape { length: Some(Length::Tiny), ..Shape::default() };
        let mut outlasting = 0;
        for seed in 0..200 {
            let drawn = Scenario::generate(seed, &shape);
            outlasting += drawn.faults.iter().filter(|fault| fault.ends_at_ms() > Some(drawn.quiet_at_ms)).count();
            assert_eq!(Level::Processes.adapt(drawn).check(), Ok(()), "seed {seed}");
        }
        assert!(outlasting > 0, "no seed has drawn the case");
    }
}
