//! The three simulation levels, and what each supports.

use super::{Bounds, FaultKind, NodeSpec, Scenario};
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

    /// Level 2 needs the feature `l2`; level 3 needs `l3` and Linux.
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
        let is_played = |kind: &FaultKind| match self {
            // Level 1 disks are key-value maps, not files.
            Self::Engines => !matches!(kind, FaultKind::BitRot { .. } | FaultKind::MisdirectedWrite { .. }),
            // turmoil advances all hosts together, and a duplicate process would run its spaces twice.
            Self::Servers => {
                let is_twice = matches!(kind, FaultKind::Clone { .. });
                !(matches!(kind, FaultKind::Pause { .. } | FaultKind::SlowCpu { .. }) || is_twice && scenario.tenants)
            }
            Self::Processes => kind.suits_processes(),
        };
        let faults = scenario.faults.iter().map(|fault| &fault.kind);
        let mut missing: Vec<&str> = faults.filter(|kind| !is_played(kind)).map(FaultKind::name).collect();
        let (not_simulated, not_engines) = (self == Self::Processes, self != Self::Engines);
        let any = |is_so: fn(&NodeSpec) -> bool| scenario.nodes.iter().any(is_so);
        let knobs = [
            ("bounds", not_simulated && scenario.bounds != Bounds::default()),
            ("hasty", not_simulated && scenario.hasty),
            ("more than 250 nodes", not_simulated && scenario.nodes.len() > 250),
            ("core", not_simulated && !scenario.core.is_empty()),
            ("clock_offset_s", not_simulated && any(|node| node.clock_offset_s != 0)),
            ("clock_drift_ppm", not_engines && any(|node| node.clock_drift_ppm != 0)),
            ("everywhere_within_ms", not_engines && scenario.promises.everywhere_within_ms.is_some()),
            ("noticed_within_ms", not_engines && scenario.promises.noticed_within_ms.is_some()),
            ("administrators", self != Self::Servers && scenario.administrators),
            ("tenants", self != Self::Servers && scenario.tenants),
            ("later_version", not_simulated && any(|node| node.later_version)),
            ("batches_max", not_engines && scenario.disk.batches_max != 0),
            ("hostile", not_engines && any(|node| node.hostile)),
            ("own_cluster", not_engines && !whole_servers_join(scenario)),
        ];
        missing.extend(knobs.into_iter().filter(|(_, used)| *used).map(|(name, _)| name));
        missing.sort_unstable();
        missing.dedup();
        missing
    }

    /// Removes unsupported features.
    pub(crate) fn cut_to_size(self, mut scenario: Scenario) -> Scenario {
        if self == Self::Processes {
            (scenario.bounds, scenario.hasty) = (Bounds::default(), false);
            scenario.core.clear();
            for fault in &mut scenario.faults {
                if let FaultKind::Crash { moves, .. } | FaultKind::Stop { moves, .. } = &mut fault.kind {
                    *moves = false;
                }
            }
            scenario.nodes.iter_mut().for_each(|node| node.clock_offset_s = 0);
        }
        scenario.administrators = self == Self::Servers && Draw::new(scenario.seed, "administrators come").chance(500);
        scenario.tenants = self == Self::Servers && Draw::new(scenario.seed, "tenants come").chance(300);
        if self != Self::Engines {
            scenario.disk.batches_max = 0;
        }
        let missing = self.cannot_play(&scenario);
        scenario.faults.retain(|fault| !missing.contains(&fault.kind.name()));
        for node in &mut scenario.nodes {
            (node.clock_drift_ppm, node.hostile) = (0, false);
            node.later_version &= self == Self::Servers;
        }
        if self != Self::Engines && !whole_servers_join(&scenario) {
            scenario.nodes.iter_mut().for_each(|node| node.own_cluster = false);
        }
        scenario
    }
}

/// At most one separately created server can join, because peers have only one extra key. Administrators and tenants
/// would write data that prevents the join.
fn whole_servers_join(scenario: &Scenario) -> bool {
    match scenario.nodes.iter().filter(|node| node.own_cluster).count() {
        0 => true,
        1 => !(scenario.administrators || scenario.tenants),
        _ => false,
    }
}
