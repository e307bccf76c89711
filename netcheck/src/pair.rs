//! The input of a diagnosis.

use serde::{Deserialize, Serialize};

use crate::observation::Observation;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pair {
    pub from: Party,
    pub to: Party,
    pub forward: Vec<Observation>,
    pub backward: Vec<Observation>,
    /// Whether other servers reach `to`.
    pub alive: Option<bool>,
    pub relayed: bool,
    pub limits: Limits,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Party {
    pub name: String,
    pub zone: String,
    pub id: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// The failure detector's longest timeout. Jitter may use half of it.
    pub round_trip_ms: u32,
    pub loss_percent: u32,
    /// One repair window per pull timeout.
    pub bytes_per_s: u64,
    pub clock_ms: u64,
}

impl Party {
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
