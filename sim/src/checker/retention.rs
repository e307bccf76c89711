//! What a short retention changes for the other checkers.

use std::collections::BTreeMap;

use knot_engine::ChangeHash;

use super::Invariant;
use crate::scenario::Scenario;

/// Rounds add traffic, and a change that meets a purge does not spread.
const OFF_WITH_RETENTION: [Invariant; 3] =
    [Invariant::Amplification, Invariant::SpreadInTime, Invariant::RepairsNeeded];
/// An outsider receives bases, which the tap cannot read. Its own edits are hidden until it has repeated them.
const OFF_WITH_OUTSIDER: [Invariant; 4] =
    [Invariant::LogClosed, Invariant::DurableBeforeShown, Invariant::CausalReads, Invariant::ReadsOwnWrites];

#[derive(Debug)]
pub(crate) struct Trimmed {
    /// Whether some server is outside the stability rounds for a while: it joins late, is restored or was force-left.
    pub(crate) has_outsider: bool,
    /// The heads of the tombstones purged from each server's current disk.
    pub(crate) purged: BTreeMap<usize, Vec<ChangeHash>>,
}

impl Trimmed {
    /// None if the scenario has no retention.
    pub(crate) fn of(scenario: &Scenario) -> Option<Self> {
        scenario.bounds.history_ms.map(|_| Self { has_outsider: scenario.has_outsider(), purged: BTreeMap::new() })
    }

    pub(super) fn turns_off(&self, invariant: Invariant) -> bool {
        OFF_WITH_RETENTION.contains(&invariant) || self.has_outsider && OFF_WITH_OUTSIDER.contains(&invariant)
    }
}
