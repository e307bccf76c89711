//! What a short retention changes for the other checkers.
//!
//! Servers agree in *stability rounds* on the history that they may drop. A *trim* replaces old changes with a *base*,
//! and a *purge* removes a tombstone. An *outsider* misses some rounds, so its changes may arrive after the history on
//! which they build is gone.

use std::collections::BTreeMap;

use knot_engine::ChangeHash;

use super::Invariant;
use super::awaited::Awaited;
use super::lasting::Lasting;
use crate::scenario::Scenario;

/// Rounds add traffic, and a change that meets a purge does not spread.
const OFF_WITH_RETENTION: [Invariant; 3] =
    [Invariant::Amplification, Invariant::SpreadInTime, Invariant::RepairsNeeded];
/// An outsider receives bases, which the simulator's record of stored changes does not cover. Its own edits are hidden
/// until it has replayed them.
const OFF_WITH_OUTSIDER: [Invariant; 4] =
    [Invariant::LogClosed, Invariant::DurableBeforeShown, Invariant::CausalReads, Invariant::ReadsOwnWrites];

/// The additional facts of a run with a retention.
#[derive(Debug)]
pub(crate) struct Trimmed {
    /// Whether some server is outside the stability rounds for a while: it joins late, is restored or was force-left.
    pub(crate) has_outsider: bool,
    /// The heads of the tombstones purged from each server's current disk.
    pub(crate) purged: BTreeMap<usize, Vec<ChangeHash>>,
    pub(crate) awaited: Awaited,
    pub(crate) lasting: Lasting,
}

impl Trimmed {
    /// None if the scenario has no retention.
    pub(crate) fn from_scenario(scenario: &Scenario) -> Option<Self> {
        Some(Self {
            has_outsider: scenario.has_outsider(),
            purged: BTreeMap::new(),
            awaited: Awaited::default(),
            lasting: Lasting::new(scenario.bounds.retention()?, scenario),
        })
    }

    /// Whether an invariant cannot be checked in this run.
    pub(super) fn turns_off(&self, invariant: Invariant) -> bool {
        OFF_WITH_RETENTION.contains(&invariant) || self.has_outsider && OFF_WITH_OUTSIDER.contains(&invariant)
    }
}
