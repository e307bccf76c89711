//! *Stability rounds*: which of a node's changes every member holds, so that no concurrent change can arrive any more.
//!
//! A node has *collected* round `r` from a member once it holds all that the member held on entering `r`. It enters
//! round `r + 1` once it has collected `r` from every expected member.
//!
//! It need not sync with each of them. Peers send *reports* of what they have collected, and a node that holds all of a
//! peer's data has collected the same.
//!
//! Let `p` be the node's latest index position on entering round `r`.
//!
//! | when the node enters | it knows |
//! |---|---|
//! | `r + 2` | Every member has entered `r + 1`, so it holds `p` and builds on it. Its earlier changes are here. |
//! | `r + 3` | The same for members that only another member knows of. `p` is *stable*. |
//! | `r + 5` | `p` is stable on every member. |
//!
//! A restored, retired or joining server is outside this argument. The recovery part handles its changes.
//!
//! A report lists the members one by one, or sums them up in a *tally* of fixed size. Both say the same: the sender
//! holds what those members held on entering a round. Large clusters add tallies up along a spanning tree, and send the
//! total down.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use crate::faults::{Faults, planted};
use crate::identity::NodeId;

const STABLE_AFTER_ROUNDS: usize = 3;
const STABLE_EVERYWHERE_AFTER_ROUNDS: usize = 5;
/// On overflow the two oldest intervals merge.
const UNCONFIRMED_MAX: usize = 16;

/// For each member, the last round whose initial state on that member the sender holds.
pub(crate) type RoundList = Vec<(NodeId, u64)>;

/// The sender holds what each of some members held on entering `round`.
///
/// Ids are hashes, so their sum identifies the members. It differs if one of them is left out, or is counted twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    pub(crate) members: u128,
    pub(crate) round: u64,
}

/// What a peer has collected.
#[derive(Clone, Debug, Default)]
pub(crate) struct Report {
    pub(crate) list: RoundList,
    /// A child in the tree of rounds sends this tally of itself and its descendants.
    pub(crate) subtree: Option<Tally>,
    /// The parent sends this tally of all members that it expects.
    pub(crate) all: Option<Tally>,
}

/// This node's progress through the rounds of one scope.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Rounds {
    round: u64,
    /// The uptime at which this node entered the round.
    entered_ms: u64,
    /// Index positions on entering the latest rounds, the latest first.
    positions: VecDeque<u64>,
    /// The greatest stable index position.
    stable: u64,
    /// The other expected members.
    members: BTreeSet<NodeId>,
    /// Intervals of positions that were not stable when a member was retired: that member may lack them.
    unconfirmed: VecDeque<(u64, u64)>,
    /// The last round that was collected from each member. It is not stored: a node that was restored from a backup
    /// must hear from its peers before it purges anything.
    #[serde(skip)]
    collected: BTreeMap<NodeId, u64>,
    /// The last round that was collected from every member. A tally raises it without an update of `collected`.
    #[serde(skip)]
    collected_from_all: Option<u64>,
    /// The last tally of each child that this node has collected.
    #[serde(skip)]
    subtrees: BTreeMap<NodeId, Tally>,
    /// The sum of the ids in `members`. `None` until this run has set them.
    #[serde(skip)]
    members_sum: Option<u128>,
    #[serde(skip)]
    first_report: FirstReport,
}

/// Whether this run has collected a report from any member.
#[derive(Clone, Debug)]
enum FirstReport {
    /// `retired` has the members that this run has retired meanwhile.
    Awaited {
        retired: BTreeSet<NodeId>,
    },
    Collected,
}

impl Default for FirstReport {
    fn default() -> Self {
        Self::Awaited { retired: BTreeSet::new() }
    }
}

impl Rounds {
    /// Replaces the expected members, at this index position. Returns whether a member was retired.
    pub(super) fn set_members(&mut self, members: BTreeSet<NodeId>, position: u64) -> bool {
        let has_shrunk = !self.members.is_subset(&members);
        if let FirstReport::Awaited { retired } = &mut self.first_report {
            retired.extend(self.members.difference(&members));
        }
        self.collected.retain(|node, _| members.contains(node));
        self.subtrees.retain(|node, _| members.contains(node));
        if !members.is_subset(&self.members) {
            // Nothing is collected from a new member yet.
            self.collected_from_all = None;
        }
        self.members_sum = Some(members.iter().copied().map(number_of).fold(0, u128::wrapping_add));
        self.members = members;

        if has_shrunk {
            self.unconfirmed.push_back((self.stable, position));
        }
        if self.unconfirmed.len() > UNCONFIRMED_MAX
            && let Some((oldest_start, _)) = self.unconfirmed.pop_front()
            && let Some((next_start, _)) = self.unconfirmed.front_mut()
        {
            *next_start = oldest_start;
        }
        has_shrunk
    }

    /// Once no member is left, returns those that this run has retired without having synced with any. If the disk is
    /// an old copy, it lacks updates that this node has confirmed to them.
    pub(super) fn take_retired_unheard(&mut self) -> BTreeSet<NodeId> {
        match &mut self.first_report {
            FirstReport::Awaited { retired } if self.members.is_empty() => std::mem::take(retired),
            FirstReport::Awaited { .. } | FirstReport::Collected => BTreeSet::new(),
        }
    }

    /// Whether this node, or a member that it has synced with, has left round 0.
    pub(crate) fn has_begun(&self) -> bool {
        self.round > 0 || self.collected_from_all > Some(0) || self.collected.values().any(|round| *round > 0)
    }

    pub(crate) const fn round(&self) -> u64 {
        self.round
    }

    pub(super) const fn members(&self) -> &BTreeSet<NodeId> {
        &self.members
    }

    /// The members whose data this node has fetched in this run: those from which it has collected any round.
    pub(super) fn fetched(&self) -> impl Iterator<Item = NodeId> {
        self.members.iter().copied().filter(|node| self.collected_from(node).is_some())
    }

    pub(crate) fn is_alone(&self) -> bool {
        self.members.is_empty()
    }

    /// The member with the lowest id.
    pub(crate) fn first(&self, me: NodeId) -> NodeId {
        self.members.first().map_or(me, |first| me.min(*first))
    }

    /// This node's report as a list.
    pub(crate) fn list(&self, me: NodeId) -> RoundList {
        let collected = self.members.iter().filter_map(|node| Some((*node, self.collected_from(node)?)));
        collected.chain([(me, self.round)]).collect()
    }

    /// Sums up this node and what it has collected from its children.
    pub(crate) fn subtree(&self, me: NodeId, children: impl Iterator<Item = NodeId>) -> Tally {
        let mut tally = Tally { members: number_of(me), round: self.round };
        for child in children.filter_map(|child| self.subtrees.get(&child)) {
            tally.members = tally.members.wrapping_add(child.members);
            tally.round = tally.round.min(child.round);
        }
        tally
    }

    /// The last round that this node has collected from all members.
    pub(crate) fn all(&self, me: NodeId) -> Option<Tally> {
        Some(Tally {
            members: self.members_sum?.wrapping_add(number_of(me)),
            round: self.collected_from_all?.min(self.round),
        })
    }

    /// Whether collecting the report is worth a full sync. Unless this node `needs_lists`, a list is worth one only for
    /// a member that it has never fetched from, or if it has been left behind.
    pub(crate) fn is_news(&self, from: NodeId, report: &Report, me: NodeId, needs_lists: bool) -> bool {
        for &(node, round) in &report.list {
            let known = self.collected_from(&node);
            let is_needed = needs_lists || known.is_none() || self.is_left_behind_by(node, round, me);
            if is_needed && known < Some(round) && self.members.contains(&node) {
                return true;
            }
        }

        if let Some(subtree) = &report.subtree
            && self.members.contains(&from)
            && self.subtrees.get(&from) != Some(subtree)
        {
            return true;
        }
        report.all.is_some_and(|all| self.is_of_all(&all, me) && self.collected_from_all < Some(all.round))
    }

    /// Collects all that the peer `from` has collected. This node must hold everything that the peer held when it sent
    /// `report`. Returns whether it has now [fetched](Rounds::fetched) from more members.
    pub(super) fn collect(&mut self, from: NodeId, report: &Report, me: NodeId, clock_ms: u64) -> bool {
        self.first_report = FirstReport::Collected;

        let had_fetched_all = self.collected_from_all.is_some();
        let collected_before = self.collected.len();

        for &(node, round) in &report.list {
            if self.members.contains(&node) {
                let known = self.collected.entry(node).or_default();
                *known = round.max(*known);
            }
            self.catch_up(node, round, me, clock_ms);
        }
        if let Some(subtree) = report.subtree
            && self.members.contains(&from)
        {
            self.subtrees.insert(from, subtree);
        }
        if let Some(all) = report.all
            && self.is_of_all(&all, me)
        {
            self.collected_from_all = self.collected_from_all.max(Some(all.round));
            self.catch_up(me, all.round, me, clock_ms);
        }

        !had_fetched_all && (self.collected_from_all.is_some() || self.collected.len() > collected_before)
    }

    /// Jumps to a reported round that has left this node behind. No member has waited for its earlier positions, so
    /// they must not become stable.
    fn catch_up(&mut self, node: NodeId, round: u64, me: NodeId, clock_ms: u64) {
        if self.is_left_behind_by(node, round, me) {
            self.round = round;
            self.entered_ms = clock_ms;
            self.positions.clear();
        }
    }

    /// The members from which this node has yet to collect the current round.
    pub(crate) fn awaited(&self) -> impl Iterator<Item = NodeId> {
        // If this round is collected from all, there is no need to look at each member.
        let candidates = (self.collected_from_all < Some(self.round)).then_some(&self.members);
        candidates.into_iter().flatten().copied().filter(|node| self.collected.get(node) < Some(&self.round))
    }

    /// Enters the next round at this index position, unless a member is awaited. Returns whether it did.
    pub(super) fn advance(&mut self, position: u64, clock_ms: u64, faults: Faults) -> bool {
        // Counting to two suffices, even for the planted bug that overlooks one member.
        let awaited = self.awaited().take(2).count();
        planted!(faults, TrimmedEarly, let awaited = awaited.saturating_sub(1));
        if awaited > 0 {
            return false;
        }

        self.round = self.round.saturating_add(1);
        self.entered_ms = clock_ms;
        self.collected_from_all = self.collected_from_all.max(Some(self.round - 1));
        self.positions.push_front(position);
        self.positions.truncate(STABLE_EVERYWHERE_AFTER_ROUNDS + 1);

        let stable = self.positions.get(STABLE_AFTER_ROUNDS).copied().unwrap_or(0);
        planted!(faults, LateChangeBeforeCut, let stable = position);
        self.stable = self.stable.max(stable);
        true
    }

    pub(crate) const fn entered_ms(&self) -> u64 {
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
        self.collected_from_all = None;
        self.subtrees.clear();
    }

    fn collected_from(&self, node: &NodeId) -> Option<u64> {
        self.collected.get(node).copied().max(self.collected_from_all)
    }

    /// Whether the tally counts this node and each expected member exactly once.
    fn is_of_all(&self, tally: &Tally, me: NodeId) -> bool {
        self.members_sum.is_some_and(|others| others.wrapping_add(number_of(me)) == tally.members)
    }

    /// Whether `node` cannot have reached `round` while this node took part. No member gets more than one round ahead
    /// while it waits for this node, so this node is then new, restored or was retired.
    fn is_left_behind_by(&self, node: NodeId, round: u64, me: NodeId) -> bool {
        let possible_round = if node == me { self.round } else { self.round.saturating_add(1) };
        round > possible_round
    }
}

const fn number_of(node: NodeId) -> u128 {
    u128::from_le_bytes(node.0)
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
            rounds.collect(PEER, &Report { list: vec![(PEER, round)], ..Report::default() }, ME, 0);
            assert!(rounds.advance(10 * (round + 1), 0, Faults::default()));
            stable.push((rounds.stable(), rounds.stable_everywhere()));
        }
        assert_eq!(stable, [(0, 0), (0, 0), (0, 0), (10, 0), (20, 0), (30, 10)]);
    }

    #[test]
    fn a_tally_counts_only_if_it_has_each_member_once_and_only_for_those_members() {
        let (third, mut rounds) = (NodeId([7; 16]), Rounds::default());
        rounds.set_members(BTreeSet::from([PEER, third]), 0);
        let collect = |rounds: &mut Rounds, nodes: &[NodeId]| {
            let members = nodes.iter().copied().map(number_of).fold(0, u128::wrapping_add);
            rounds.collect(PEER, &Report { all: Some(Tally { members, round: 0 }), ..Report::default() }, ME, 0);
            rounds.awaited().count()
        };
        assert_eq!(collect(&mut rounds, &[ME, PEER]), 2);
        assert_eq!(collect(&mut rounds, &[ME, PEER, PEER]), 2);
        assert_eq!(collect(&mut rounds, &[ME, PEER, third]), 0);
        rounds.set_members(BTreeSet::from([PEER, third, NodeId([9; 16])]), 0);
        assert_eq!(collect(&mut rounds, &[ME, PEER, third]), 3);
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
