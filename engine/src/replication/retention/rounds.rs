//! Stability rounds: which of a node's changes every member holds, so that no concurrent change can arrive any more.
//!
//! A node enters round `r + 1` once it holds everything that each expected member held on entering round `r`. It learns that
//! from its neighbours' reports: a node that holds all of a neighbour's data also holds all that the neighbour has collected.
//!
//! Let `p` be a node's index position on entering round `r`.
//!
//! | when the node enters | it knows |
//! |---|---|
//! | `r + 2` | Every member has entered `r + 1`, so it holds `p` and builds on it. Its earlier changes are here. |
//! | `r + 3` | The same for members that only another member knows of. `p` is *stable*. |
//! | `r + 5` | `p` is stable on every member. |
//!
//! A restored, retired or joining server is outside this argument. The recovery part handles its changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::faults::{Faults, planted};
use crate::identity::NodeId;

const STABLE_AFTER_ROUNDS: usize = 3;
const STABLE_EVERYWHERE_AFTER_ROUNDS: usize = 5;
/// On overflow the two oldest intervals merge.
const UNCONFIRMED_MAX: usize = 16;

/// For each member, the last round whose initial state on that member the sender holds.
pub(crate) type Report = Vec<(NodeId, u64)>;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Rounds {
    round: u64,
    entered_ms: u64,
    /// Index positions on entering the latest rounds, the latest first.
    positions: VecDeque<u64>,
    stable: u64,
    /// The other expected members.
    members: BTreeSet<NodeId>,
    /// Intervals of positions that were not stable when a member was retired: that member may lack them.
    unconfirmed: VecDeque<(u64, u64)>,
    /// Not stored: a node that was restored from a backup must hear from its peers before it purges anything.
    #[serde(skip)]
    collected: BTreeMap<NodeId, u64>,
}

impl Rounds {
    /// Returns whether a member was retired.
    pub(super) fn set_members(&mut self, members: BTreeSet<NodeId>, position: u64) -> bool {
        let has_shrunk = !self.members.is_subset(&members);
        self.collected.retain(|node, _| members.contains(node));
        self.members = members;
        if has_shrunk {
            self.unconfirmed.push_back((self.stable, position));
        }
        if self.unconfirmed.len() > UNCONFIRMED_MAX
            && let (Some((start, _)), Some(next)) = (self.unconfirmed.pop_front(), self.unconfirmed.front_mut())
        {
            next.0 = start;
        }
        has_shrunk
    }

    /// Whether this node, or a member that it has synced with, has left round 0.
    pub(crate) fn has_begun(&self) -> bool {
        self.round > 0 || self.collected.values().any(|round| *round > 0)
    }

    pub(super) const fn members(&self) -> &BTreeSet<NodeId> {
        &self.members
    }

    /// The members whose data this node has fetched in this run.
    pub(super) fn fetched(&self) -> impl Iterator<Item = NodeId> {
        self.collected.keys().copied()
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn is_first(&self, me: NodeId) -> bool {
        self.members.first().is_none_or(|first| me < *first)
    }

    pub(crate) fn report(&self, me: NodeId) -> Report {
        self.collected.iter().map(|(node, round)| (*node, *round)).chain([(me, self.round)]).collect()
    }

    pub(crate) fn is_news(&self, report: &Report) -> bool {
        report.iter().any(|(node, round)| self.members.contains(node) && self.collected.get(node) < Some(round))
    }

    /// This node must hold everything that the peer held when it sent `report`.
    pub(super) fn collect(&mut self, report: &Report, me: NodeId, clock_ms: u64) {
        for (node, round) in report {
            if self.members.contains(node) {
                let known = self.collected.entry(*node).or_default();
                *known = (*known).max(*round);
            }
            // No member gets further ahead while it waits for this node. So this node is new, restored or was retired.
            if *round > self.round.saturating_add(u64::from(*node != me)) {
                (self.round, self.entered_ms) = (*round, clock_ms);
                self.positions.clear();
            }
        }
    }

    pub(crate) fn awaited(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|node| self.collected.get(node) < Some(&self.round))
    }

    pub(super) fn advance(&mut self, position: u64, clock_ms: u64, faults: Faults) -> bool {
        let awaited = self.awaited().count();
        planted!(faults, TrimmedEarly, let awaited = awaited.saturating_sub(1));
        if awaited > 0 {
            return false;
        }
        (self.round, self.entered_ms) = (self.round.saturating_add(1), clock_ms);
        self.positions.push_front(position);
        self.positions.truncate(STABLE_EVERYWHERE_AFTER_ROUNDS + 1);
        let stable = self.positions.get(STABLE_AFTER_ROUNDS).copied().unwrap_or(0);
        planted!(faults, LateChangeBeforeCut, let stable = position);
        self.stable = self.stable.max(stable);
        true
    }

    pub(super) const fn entered_ms(&self) -> u64 {
        self.entered_ms
    }

    /// The index position up to which changes may be trimmed.
    pub(super) const fn stable(&self) -> u64 {
        self.stable
    }

    /// The index position up to which tombstones may be purged.
    pub(super) fn stable_everywhere(&self) -> u64 {
        self.positions.get(STABLE_EVERYWHERE_AFTER_ROUNDS).copied().unwrap_or(0)
    }

    /// Whether every server that was a member at the time received the update at `position`.
    pub(super) fn is_confirmed(&self, position: u64) -> bool {
        position <= self.stable && !self.unconfirmed.iter().any(|(start, end)| *start < position && position <= *end)
    }

    /// Call after data loss.
    pub(super) fn forget_collected(&mut self) {
        self.collected.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId([1; 16]);
    const PEER: NodeId = NodeId([2; 16]);

    #[test]
    fn a_position_is_stable_three_rounds_later_and_each_round_waits_for_every_member() {
        let mut rounds = Rounds::default();
        rounds.set_members(BTreeSet::from([PEER]), 0);
        let mut stable = Vec::new();
        for round in 0..6 {
            assert!(!rounds.advance(0, 0, Faults::default()));
            rounds.collect(&vec![(PEER, round)], ME, 0);
            assert!(rounds.advance(10 * (round + 1), 0, Faults::default()));
            stable.push((rounds.stable(), rounds.stable_everywhere()));
        }
        assert_eq!(stable, [(0, 0), (0, 0), (0, 0), (10, 0), (20, 0), (30, 10)]);
    }

    #[test]
    fn a_retired_member_never_confirms_what_was_not_stable() {
        let mut rounds = Rounds::default();
        rounds.set_members(BTreeSet::from([PEER]), 0);
        assert!(rounds.set_members(BTreeSet::new(), 10));
        (0..4).for_each(|_| assert!(rounds.advance(20, 0, Faults::default())));
        assert!(!rounds.is_confirmed(10) && rounds.is_confirmed(11));
    }
}
