//! The input of a diagnosis.

use serde::{Deserialize, Serialize};

use crate::observation::Observation;

/// Everything known about the paths between two servers.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pair {
    /// The server that began the check.
    pub from: Party,
    /// The server that it meant to reach.
    pub to: Party,
    /// The probes from `from`, one for each address of `to`.
    pub forward: Vec<Observation>,
    /// The probes from `to`. Empty if it did not probe back.
    pub backward: Vec<Observation>,
    /// Whether other servers reach `to`.
    pub alive: Option<bool>,
    /// Whether the two servers talk through a third. That keeps the pair from being unreachable.
    pub relayed: bool,
    /// Measurements beyond these become findings.
    pub limits: Limits,
}

/// One end of a [`Pair`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Party {
    /// What reports call it: the server's name, or its address if the name is unknown.
    pub name: String,
    /// Its zone, which is empty if unknown. A report groups findings by zone.
    pub zone: String,
    /// The [`Identity::id`](crate::Identity::id) that must answer. `None` accepts any server.
    pub id: Option<String>,
}

/// The worst path that still counts as healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The failure detector's longest timeout. Jitter may use half of it.
    pub round_trip_ms: u32,
    /// The share of lost pings from which loss is reported.
    pub loss_percent: u32,
    /// The lowest acceptable bandwidth, which carries one repair window per pull timeout.
    pub bytes_per_s: u64,
    /// How far the two clocks may differ.
    pub clock_ms: u64,
}

impl Party {
    /// A party of unknown zone and id.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self { round_trip_ms: 2_000, loss_percent: 3, bytes_per_s: 64 << 10, clock_ms: 60_000 }
    }
}
