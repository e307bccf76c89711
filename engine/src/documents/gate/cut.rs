//! A [`Cut`] replaces the first changes of a [`Log`] to bound memory. It marks how far a snapshot reaches. After a
//! compaction, the replaced changes are still on disk. After a trim, they are gone.
//!
//! It keeps their heads, each author's last change and the dependencies of later changes. Existing changes may be
//! concurrent with the cut, since continuous edits on several servers leave no clean split. Future changes must descend
//! from the whole cut, or need the full log: see [`Log::suffices_for`].
//!
//! ```text
//!   a1 -- a2 -- a3 --|-- a4      The cut after a3 keeps a3, which is its head, and a2, on which b1 depends.
//!           '--------|-- b1      It drops a1. a4 descends from the cut, and b1 is concurrent with it.
//! ```
//!
//! A cut does not change the [indexes](super) of changes. It does change their ordinals, among which the kept changes
//! come first.
//!
//! In the example, `Log::dropped` is 1 and `Log::kept` is 2. So a2 and a3 have the ordinals 1 and 2, and a4 has
//! ordinal 3 and index 3. `ordinal_of` converts an offset into `Log::entries`, by adding 1.
//!
//! `Log::cut` chooses a cut, and `Log::since` shortens a log in memory to it. After a restart, `Log::from_cut` begins a
//! log at the stored cut. A cut also carries [`Landmark`]s, a few hashes of replaced changes, with which repair can
//! still find the history that a peer shares.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{DeadlineEffect, Log, LogEntry, OPERATION_COUNTER_MAX, OrdinalSet, advance_heads, ordinal_of, to_u32};
use crate::documents::{Actor, ChangeHeader, ChangeKind};
use crate::identity::ChangeHash;

/// The metadata that replaces the first changes of a log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cut {
    changes: u32,
    /// Changes that are not heads, then the heads.
    kept: Vec<Kept>,
    landmarks: Vec<Landmark>,
}

/// An earlier change that repair requests name to find common history. Landmarks are sparser further back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Landmark {
    /// Log length including this change.
    changes: u32,
    hash: ChangeHash,
}

const GENESIS_ORDINAL: u32 = 0;

/// Distance of the first in-memory landmark from the end.
const FIRST_LANDMARK_DISTANCE: usize = 16;
/// Each further landmark is this many times as far from the end.
const LANDMARKS_GROWTH: usize = 4;
/// Adjacent changes may be concurrent, so several are named.
const LANDMARKS_PER_DISTANCE: usize = 3;
/// Limits of a cut that comes from a peer.
const KEPT_MAX: usize = 16_384;
const LANDMARKS_MAX: usize = 256;
const CHANGES_MAX: u32 = 1 << 31;

/// A change before the cut that later changes may name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Kept {
    pub(crate) hash: ChangeHash,
    pub(crate) actor: Bytes,
    pub(crate) seq: u64,
    pub(crate) last_op: u64,
    pub(crate) deletes: bool,
    is_head: bool,
}

impl Cut {
    /// The number of replaced changes.
    #[must_use]
    pub const fn changes(&self) -> u32 {
        self.changes
    }

    /// The same cut, which claims to replace at least this many changes.
    pub(crate) fn with_changes_min(self, changes_min: u32) -> Self {
        Self { changes: self.changes.max(changes_min), ..self }
    }

    pub(crate) fn heads(&self) -> impl Iterator<Item = &ChangeHash> {
        self.kept.iter().filter(|kept| kept.is_head).map(|kept| &kept.hash)
    }

    /// The actor, sequence number and hash of each kept change.
    pub(crate) fn known(&self) -> impl Iterator<Item = (&Bytes, u64, &ChangeHash)> {
        self.kept.iter().map(|kept| (&kept.actor, kept.seq, &kept.hash))
    }

    pub(crate) fn kept(&self) -> &[Kept] {
        &self.kept
    }

    /// Whether the cut replaces the change `seq` of `actor`.
    pub(crate) fn replaces(&self, actor: &Actor, seq: u64) -> bool {
        self.kept.iter().any(|kept| kept.seq >= seq && kept.actor == actor.0)
    }

    /// Whether `log` has all the changes that the cut replaces, judging by sequence numbers.
    pub(crate) fn is_within(&self, log: &Log) -> bool {
        self.kept.iter().all(|kept| log.greatest_seq(&Actor(kept.actor.clone())) >= kept.seq)
    }

    /// Checks an untrusted cut.
    pub(crate) fn is_valid(&self, genesis: &ChangeHash) -> bool {
        let is_within_limits = self.changes <= CHANGES_MAX
            && self.kept.len() <= KEPT_MAX.min(self.changes as usize)
            && self.landmarks.len() <= LANDMARKS_MAX
            && (1..=super::CHANGE_DEPS_MAX).contains(&self.heads().count());
        if !is_within_limits {
            return false;
        }

        let hashes: BTreeSet<&ChangeHash> = self.kept.iter().map(|kept| &kept.hash).chain([genesis]).collect();
        let are_hashes_distinct = hashes.len() == self.kept.len() + 1;
        are_hashes_distinct
            && self.kept.iter().all(|kept| kept.is_valid(self.changes))
            && self.kept.is_sorted_by_key(|kept| kept.is_head)
            && self.landmarks.iter().all(|landmark| landmark.changes <= self.changes)
    }

    /// Whether `ordinal`, in a log that begins at this cut, is one of the cut's heads.
    fn is_head_at(&self, ordinal: u32) -> bool {
        let Some(index) = (ordinal as usize).checked_sub(1) else { return false };
        self.kept.get(index).is_some_and(|kept| kept.is_head)
    }
}

impl Kept {
    fn is_valid(&self, changes_in_cut: u32) -> bool {
        let is_bound_to_node = Actor(self.actor.clone()).node().is_some();
        is_bound_to_node && self.last_op <= OPERATION_COUNTER_MAX && (1..=u64::from(changes_in_cut)).contains(&self.seq)
    }

    /// The entry that stands for this change in a log. A cut holds only valid changes, and not their effect on the
    /// deadline. The log fills in the dependencies.
    fn to_entry(&self, author: u32) -> LogEntry {
        LogEntry {
            hash: self.hash,
            seq: self.seq,
            last_op: self.last_op,
            wall: super::UNKNOWN_TIME,
            deps_start: 0,
            deps_len: 0,
            author,
            kind: if self.deletes { ChangeKind::Delete } else { ChangeKind::Edit },
            effect: DeadlineEffect::default(),
            decision: GENESIS_ORDINAL,
            work: 0,
            // The change claims its actor and sequence number, as every valid change does.
            contends: true,
            quarantined: None,
        }
    }
}

impl Log {
    /// The latest possible new cut, or `None` if it would replace no more changes than the present one.
    ///
    /// The last `lag` changes are recent. They must descend from the whole cut, and so must all changes concurrent
    /// with them, because reads compare them. In a chain of nine changes, a lag of 3 thus cuts after the sixth. If the
    /// ninth depends only on the fourth instead, the cut ends after the fourth.
    #[must_use]
    pub fn cut(&self, lag: usize) -> Option<Cut> {
        // The live heads leave out quarantined changes, which a cut cannot represent.
        if self.heads != self.live_heads {
            return None;
        }

        // A change that is no ancestor of all recent changes is itself recent, or is concurrent with a recent one.
        let last_before_recent = to_u32(self.entries.len().checked_sub(lag)?);
        let seen_by_all_recent = self.common_ancestors(|ordinal| ordinal > last_before_recent);
        let must_follow_cut = |ordinal: u32| !seen_by_all_recent.has(ordinal);
        let replaceable = self.common_ancestors(must_follow_cut);

        // A cut is a prefix of the log, and must be longer than the present one.
        let last = (1..ordinal_of(self.entries.len())).take_while(|ordinal| replaceable.has(*ordinal)).last()?;
        if last as usize <= self.kept {
            return None;
        }
        Some(self.cut_after(last, &self.heads_at(last)))
    }

    /// The earliest cut that replaces at least `changes_min` changes, that all later changes descend from, and at which
    /// the document is not deleted. A tombstone would keep the deleted values, because an edit can revive them.
    pub(crate) fn first_clean_cut(&self, changes_min: usize) -> Option<Cut> {
        if self.entries.iter().any(|entry| entry.quarantined.is_some()) {
            return None;
        }

        let ordinals = 1..ordinal_of(self.entries.len());
        let mut by_last_dep: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for ordinal in ordinals.clone() {
            let last_dep = self.deps_at(ordinal).iter().copied().max().unwrap_or(GENESIS_ORDINAL);
            by_last_dep.entry(last_dep).or_default().push(ordinal);
        }

        // `next` has the changes after `last` that depend only on changes up to it. All others descend from those.
        let mut heads = vec![GENESIS_ORDINAL];
        let mut next = by_last_dep.remove(&GENESIS_ORDINAL).unwrap_or_default();
        for last in ordinals {
            advance_heads(&mut heads, self.deps_at(last), last);
            next.retain(|ordinal| *ordinal != last);
            next.extend(by_last_dep.remove(&last).unwrap_or_default());

            let is_clean = next.iter().all(|ordinal| heads.iter().all(|head| self.deps_at(*ordinal).contains(head)));
            let is_live = heads.iter().filter_map(|head| self.entry(*head)).any(|head| head.kind != ChangeKind::Delete);
            if last as usize + self.dropped >= changes_min && is_clean && is_live {
                return Some(self.cut_after(last, &heads));
            }
        }
        None
    }

    /// The ordinals from which all selected changes descend.
    fn common_ancestors(&self, is_selected: impl Fn(u32) -> bool) -> OrdinalSet {
        // Only the earliest of the selected changes matter: the others inherit their ancestors.
        let mut earliest_deps: Vec<&[u32]> = Vec::new();
        for ordinal in 1..ordinal_of(self.entries.len()) {
            let deps = self.deps_at(ordinal);
            if is_selected(ordinal) && !deps.iter().any(|dep| is_selected(*dep)) {
                earliest_deps.push(deps);
            }
        }

        earliest_deps.sort_unstable();
        earliest_deps.dedup();
        earliest_deps.into_iter().map(|deps| self.ancestors(deps)).fold(OrdinalSet::All, OrdinalSet::intersection)
    }

    /// The ordinals that a cut after `last` keeps, in the order of its `kept`.
    fn ordinals_to_keep(&self, last: u32, heads: &[u32]) -> Vec<u32> {
        let mut last_of_author = vec![GENESIS_ORDINAL; self.authors.len()];
        for (ordinal, entry) in (1..=last).zip(&self.entries) {
            if let Some(last) = last_of_author.get_mut(entry.author as usize) {
                *last = ordinal;
            }
        }

        let later = last + 1..ordinal_of(self.entries.len());
        let mut kept: Vec<u32> = later.flat_map(|ordinal| self.deps_at(ordinal)).copied().collect();
        kept.extend(last_of_author);
        kept.retain(|ordinal| (1..=last).contains(ordinal) && !heads.contains(ordinal));
        kept.sort_unstable();
        kept.dedup();
        kept.extend(heads);
        kept
    }

    /// The cut that replaces the ordinals up to `last`, whose heads are `heads`.
    fn cut_after(&self, last: u32, heads: &[u32]) -> Cut {
        let kept = self.ordinals_to_keep(last, heads).into_iter().filter_map(|ordinal| {
            let entry = self.entry(ordinal)?;
            Some(Kept {
                hash: entry.hash,
                actor: self.authors.get(entry.author as usize)?.actor.0.clone(),
                seq: entry.seq,
                last_op: entry.last_op,
                deletes: entry.kind == ChangeKind::Delete,
                is_head: heads.contains(&ordinal),
            })
        });

        let changes = last + u32::try_from(self.dropped).unwrap_or(u32::MAX);
        let mut landmarks = self.landmarks.clone();
        landmarks.push(Landmark { changes, hash: *self.hash_at(last) });
        Cut { changes, kept: kept.collect(), landmarks: thinned(landmarks) }
    }

    /// Earlier changes at growing distances from the end, for a repair request; see [`Landmark`].
    pub(crate) fn landmarks(&self) -> Vec<ChangeHash> {
        let mut landmarks = Vec::new();
        let mut back = FIRST_LANDMARK_DISTANCE;
        while let Some(last) = self.entries.len().checked_sub(back).filter(|last| *last > self.kept) {
            let beside = self.entries.get(last - LANDMARKS_PER_DISTANCE.min(last)..last).unwrap_or_default();
            landmarks.extend(beside.iter().map(|entry| entry.hash));
            back *= LANDMARKS_GROWTH;
        }

        landmarks.extend(
            self.cut_heads().into_iter().filter(|head| *head != GENESIS_ORDINAL).map(|head| *self.hash_at(head)),
        );
        landmarks.extend(self.landmarks.iter().map(|landmark| landmark.hash));
        landmarks
    }

    /// Indexes that a peer with `heads` lacks, or `None` if that needs the full log.
    pub(crate) fn lacking(&self, heads: &[ChangeHash]) -> Option<Vec<u32>> {
        let known = self.ordinals(heads);
        if known.is_empty() || self.is_cut() && !self.follows_cut(&known) {
            return None;
        }
        Some(self.unreachable_from(&known))
    }

    /// The changes after the cut that are no ancestors of the `known` ordinals, as indexes into the whole history.
    pub(super) fn unreachable_from(&self, known: &[u32]) -> Vec<u32> {
        let ancestors = self.ancestors(known);
        let ordinals = ordinal_of(self.kept)..ordinal_of(self.entries.len());
        let dropped = u32::try_from(self.dropped).unwrap_or(u32::MAX);
        ordinals.filter(|ordinal| !ancestors.has(*ordinal)).map(|ordinal| ordinal - 1 + dropped).collect()
    }

    /// Creates a log that holds only `cut`.
    pub(crate) fn from_cut(genesis: &ChangeHash, cut: &Cut) -> Self {
        let mut log = Self::new(genesis);
        for kept in &cut.kept {
            // A cut stores no dependencies, so invent some that give the log the right heads. The non-heads come first,
            // and the first head depends on them all. This suffices, since future changes descend from all heads.
            let is_first_head = kept.is_head && !log.heads.iter().any(|ordinal| cut.is_head_at(*ordinal));
            let deps = if is_first_head { log.heads.clone() } else { vec![GENESIS_ORDINAL] };
            let author = log.intern_author(&Actor(kept.actor.clone()));
            log.append_if_new(kept.to_entry(author), deps);
        }

        log.landmarks.clone_from(&cut.landmarks);
        log.kept = cut.kept.len();
        log.last_concurrent = to_u32(log.kept);
        log.dropped = (cut.changes as usize).saturating_sub(log.kept);
        log
    }

    /// A copy that begins at `cut`.
    #[must_use]
    pub fn since(&self, cut: &Cut) -> Self {
        let mut log = Self::from_cut(&self.genesis, cut);
        let first = (cut.changes as usize).saturating_sub(self.dropped);
        for (ordinal, entry) in (1..).zip(&self.entries).skip(first) {
            let deps = self.deps_at(ordinal).iter().filter_map(|dep| log.ordinal(self.hash_at(*dep))).collect();
            let actor = self.authors.get(entry.author as usize).map(|author| &author.actor);
            let author = actor.map_or(entry.author, |actor| log.intern_author(actor));
            if log.append_if_new(LogEntry { author, ..entry.clone() }, deps) {
                // `LogEntry::decision` is the ordinal of the change that last set or removed the deadline. Ordinals
                // have shifted, so derive it again.
                log.record_effect(entry.effect);
            }
        }
        log
    }

    /// Appends the entry unless the log has its change. Returns whether it did.
    fn append_if_new(&mut self, entry: LogEntry, deps: Vec<u32>) -> bool {
        let is_new = !self.contains(&entry.hash);
        if is_new {
            self.append(entry, deps);
        }
        is_new
    }

    /// Call it for each appended change. All changes after `last_concurrent` then descend from the whole cut.
    pub(super) fn track_concurrent(&mut self, ordinal: u32, deps: &[u32]) {
        if self.is_cut() && !self.follows_cut(deps) {
            self.last_concurrent = ordinal;
        }
    }

    /// Whether a change with these dependencies descends from all heads of the cut.
    fn follows_cut(&self, deps: &[u32]) -> bool {
        if deps.iter().any(|dep| *dep > self.last_concurrent) {
            return true;
        }

        let ancestors = self.ancestors(deps);
        self.cut_heads().iter().all(|head| ancestors.has(*head))
    }

    /// Like [`Log::follows_cut`], for dependencies that are given by hash.
    pub(crate) fn descend_from_cut(&self, deps: &[ChangeHash]) -> bool {
        self.follows_cut(&self.ordinals(deps))
    }

    /// The changes after the cut that do not descend from all of its heads.
    pub(crate) fn concurrent_with_cut(&self) -> impl Iterator<Item = ChangeHash> {
        let follows = self.descendants_of_all(&self.cut_heads());
        let after = (ordinal_of(self.kept)..=self.last_concurrent).filter(move |ordinal| !follows.has(*ordinal));
        after.map(|ordinal| *self.hash_at(ordinal))
    }

    /// Whether all changes from index `first` descend from `cut`.
    pub(crate) fn follow_from(&self, first: usize, cut: &Cut) -> bool {
        let follows = self.descendants_of_all(&self.ordinals(&cut.heads().copied().collect::<Vec<_>>()));
        (first.saturating_sub(self.dropped)..self.entries.len()).all(|index| follows.has(ordinal_of(index)))
    }

    fn descendants_of_all(&self, heads: &[u32]) -> OrdinalSet {
        heads.iter().map(|head| self.descendants(*head)).fold(OrdinalSet::All, OrdinalSet::intersection)
    }

    /// The ordinal `head`, and all that descend from it.
    fn descendants(&self, head: u32) -> OrdinalSet {
        let mut marked = vec![head == GENESIS_ORDINAL];
        for ordinal in 1..ordinal_of(self.entries.len()) {
            let descends = self.deps_at(ordinal).iter().any(|dep| marked.get(*dep as usize) == Some(&true));
            marked.push(descends || ordinal == head);
        }
        OrdinalSet::Marked(marked)
    }

    /// Counts the leading changes whose operation counters are below `op`, up to `changes_max`. Also returns the
    /// greatest of those counters.
    pub(crate) fn below_op(&self, op: u64, changes_max: usize) -> (usize, u64) {
        let leading = self.entries.iter().take(changes_max.saturating_sub(self.dropped));
        let mut count = self.dropped;
        let mut greatest = 0;
        for entry in leading.take_while(|entry| entry.last_op < op) {
            count += 1;
            greatest = entry.last_op.max(greatest);
        }
        (count, greatest)
    }

    /// The first index after the cut.
    pub(crate) const fn start(&self) -> usize {
        self.dropped + self.kept
    }

    pub(crate) fn is_cut(&self) -> bool {
        self.kept > 0
    }

    /// The number of changes after the cut.
    pub(crate) fn changes_after_cut(&self) -> usize {
        self.entries.len() - self.kept
    }

    /// Whether this log is enough to validate a change: [`judge`](super::judge) gives the same verdict as with the full
    /// log. Otherwise the caller must load that.
    #[must_use]
    pub fn suffices_for(&self, header: &ChangeHeader) -> bool {
        if !self.is_cut() || self.contains(&header.hash) {
            return true;
        }
        // It may repeat a change before the cut, or be another change with the same actor and sequence number.
        if header.seq <= self.greatest_seq(&header.actor) {
            return false;
        }

        let deps = self.ordinals(&header.deps);
        let has_unknown_dependency = deps.len() < header.deps.len();
        if has_unknown_dependency {
            // The cut has dropped that dependency, or it has yet to arrive. A change numbers its operations on from the
            // greatest counter among its ancestors. If that lies beyond the cut, assume the second case.
            let kept = self.entries.get(..self.kept).unwrap_or_default();
            let last_op_of_cut = kept.iter().map(|entry| entry.last_op).max().unwrap_or_default();
            return header.start_op.saturating_sub(1) > last_op_of_cut;
        }
        self.follows_cut(&deps)
    }

    fn cut_heads(&self) -> Vec<u32> {
        self.heads_at(to_u32(self.kept))
    }

    /// The heads that the log had when `last` was its last ordinal.
    pub(super) fn heads_at(&self, last: u32) -> Vec<u32> {
        let mut heads = vec![GENESIS_ORDINAL];
        for ordinal in 1..=last {
            advance_heads(&mut heads, self.deps_at(ordinal), ordinal);
        }
        heads
    }
}

/// Thins out old landmarks, so that their number grows only logarithmically with the log.
///
/// One stays in each section of the log. Sections have 8 changes at a distance of 16 to 31 from the end, 16 changes
/// at 32 to 63, and so on.
fn thinned(landmarks: Vec<Landmark>) -> Vec<Landmark> {
    let end = landmarks.last().map_or(0, |landmark| landmark.changes);
    let section = |landmark: &Landmark| {
        let length = 1_u32 << ((end - landmark.changes).max(2).ilog2() - 1);
        (length, landmark.changes / length)
    };

    let mut left: Vec<Landmark> = Vec::new();
    for landmark in landmarks {
        if left.last().is_none_or(|last| section(last) != section(&landmark)) {
            left.push(landmark);
        }
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::{DocumentId, Scope};
    use crate::identity::{Boot, NodeId};
    use crate::time::Wall;

    /// Pushes changes of one chain, in which every fourth sets a deadline.
    fn extended(mut log: Log, numbers: std::ops::RangeInclusive<u8>) -> Log {
        let id = DocumentId::new(Scope::Global, "notes", "a").expect("a valid name");
        for number in numbers {
            let header = ChangeHeader {
                hash: ChangeHash([number; 32]),
                deps: vec![ChangeHash([number - 1; 32])],
                actor: Actor::new(NodeId([1; 16]), &Boot([1; 16]), &id, 0),
                seq: number.into(),
                start_op: number.into(),
                ops: 1,
                wall: Wall(0),
                kind: ChangeKind::Edit,
                refers_to: Vec::new(),
            };
            log.push(&header, None);
            log.record_effect(if number.is_multiple_of(4) {
                DeadlineEffect::Sets(9)
            } else {
                DeadlineEffect::Continues(5)
            });
        }
        log
    }

    #[test]
    fn a_log_cut_in_memory_has_the_decisions_of_one_loaded_from_the_cut() {
        let genesis = ChangeHash([0; 32]);
        let whole = extended(Log::new(&genesis), 1..=9);
        let cut = whole.cut(3).expect("a chain can be cut");
        assert_eq!(cut.changes(), 6);

        let loaded = extended(Log::from_cut(&genesis, &cut), 7..=9);
        for log in [loaded, whole.since(&cut)] {
            let decisions: Vec<u32> = log.entries.iter().map(|entry| entry.decision).collect();
            assert_eq!(decisions, [0, 0, 3, 3]);
        }
    }

    #[test]
    fn a_cut_log_names_missing_changes_by_their_indexes_in_the_whole_history() {
        let whole = extended(Log::new(&ChangeHash([0; 32])), 1..=9);
        let cut = whole.cut(3).expect("a chain can be cut");
        assert_eq!(whole.since(&cut).missing_from(&[]), [6, 7, 8]);
    }
}
