//! Records the concurrent replays of each late change, so that a [correction](crate::documents::automerge::corrections)
//! can remove what only a second replay keeps alive.
//!
//! The rule is that **a change that has seen one replay of a late change counts as having seen all its replays**. The
//! methods say that it "knows" them. The merge does not follow that rule, so the correction searches for the places
//! where it makes a difference.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::documents::automerge::format::{Author, ByOperation, Id, links};
use crate::documents::lineage::{KeyHash, ReplayRecord, Replayed};

/// If a search removes the first duplicate of an element, reads show the element at another place. Only a second search
/// can check that place.
const SEARCHES_MAX: u8 = 2;

/// The replays since the snapshot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConcurrentReplays {
    pub(crate) by_operation: ByOperation<ReplayedChange>,
    /// The latest replay of each request.
    latest: BTreeMap<KeyHash, Id>,
    /// The replays that have a concurrent one.
    duplicated: BTreeSet<Id>,
    /// By late actor, and then by replaying author.
    first_replays: BTreeMap<Author, BTreeMap<Author, FirstReplays>>,
    /// The replays that create the document, by the root of their life.
    pub(crate) creations: BTreeMap<Id, Id>,
    /// The replays of creations that have written into a concurrent life instead.
    pub(crate) joining_creations: Vec<Id>,
    /// The first operation and the last counter of each correction that has written rivals.
    pub(crate) corrections: Vec<(Id, u32)>,
    /// How many searches may still find something.
    pub(crate) searches_due: u8,
}

/// A change that replays one late change.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReplayedChange {
    pub(crate) first: Id,
    pub(crate) last_op: u32,
    pub(crate) request: KeyHash,
    /// The actor and sequence number of the late change.
    pub(crate) original: (Author, u64),
    /// The counter that it adds to.
    pub(crate) incremented: Option<Id>,
}

/// For each sequence number of a late actor, the first replay whose replay record has reached it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct FirstReplays {
    fields: BTreeMap<u64, Id>,
    increments: BTreeMap<u64, Id>,
}

impl ConcurrentReplays {
    pub(super) fn handle_replay(
        &mut self,
        replay: ReplayedChange,
        record: &ReplayRecord,
        has_seen: &impl Fn(Id) -> bool,
    ) {
        let first = replay.first;
        self.by_operation.insert(first, replay);

        // The replay record of a write with a base leaves out its own original.
        let (actor, seq) = replay.original;
        let original = [(actor, Replayed { fields: seq, increments: seq, conflicts: 0 })];
        let recorded = if record.changes.is_empty() { &original[..] } else { &record.changes };
        for (actor, progress) in recorded {
            let first_replays = self.first_replays.entry(*actor).or_default().entry(first.author).or_default();
            first_replays.fields.entry(progress.fields).or_insert(first);
            first_replays.increments.entry(progress.increments).or_insert(first);
        }

        if let Some(earlier) = self.latest.insert(replay.request, first)
            && !has_seen(earlier)
        {
            self.duplicated.extend([earlier, first]);
        }
    }

    /// Records that the replay with the operation `first` has begun a life.
    pub(super) fn handle_creation(&mut self, root: Id, first: Id) {
        self.creations.insert(root, first);
    }

    /// Records that the replay with the operation `first` has put a late creation into an existing life.
    pub(super) fn handle_joining_creation(&mut self, first: Id) {
        self.joining_creations.push(first);
    }

    /// Records a correction that has written rivals.
    pub(super) fn handle_correction(&mut self, first: Id, last_op: u32) {
        self.corrections.push((first, last_op));
    }

    /// Call for each change that has not seen all others, because only such a change can make a duplicate stale.
    pub(super) fn handle_concurrent_change(&mut self) {
        let has_two_replayers = || self.first_replays.values().any(|authors| authors.len() > 1);
        let may_have_skipped = !self.joining_creations.is_empty() && has_two_replayers();
        let may_be_stale =
            may_have_skipped || !self.duplicated.is_empty() || self.creations.len() > 1 || self.corrections.len() > 1;
        self.searches_due = if may_be_stale { SEARCHES_MAX } else { 0 };
    }

    /// Whether the operation belongs to a write with a base, and `has_seen` selects another attempt of that.
    pub(super) fn is_known_by_other_attempt(&self, id: Id, has_seen: impl Fn(Id) -> bool) -> bool {
        let has_base = self.replay_with(id).is_some_and(|replay| links::is_branch_actor(&replay.original.0));
        has_base && self.is_known_by_other_replay(id, has_seen)
    }

    pub(crate) fn weight(&self) -> usize {
        /// A replay has an entry in most of the maps.
        const REPLAY_BYTES: usize = 400;
        (self.by_operation.len() + self.corrections.len()) * REPLAY_BYTES
    }

    pub(crate) fn duplicated(&self) -> impl Iterator<Item = &ReplayedChange> {
        self.duplicated.iter().filter_map(|first| self.replay_with(*first))
    }

    /// For an operation of a replay: whether `has_seen` selects another author's replay that records the same late
    /// change.
    pub(crate) fn is_known_by_other_replay(&self, id: Id, has_seen: impl Fn(Id) -> bool) -> bool {
        let Some(replay) = self.replay_with(id) else { return false };
        let (actor, seq) = replay.original;
        let mut others =
            self.first_replays.get(&actor).into_iter().flatten().filter(|(author, _)| **author != id.author);
        others.any(|(_, first_replays)| {
            let by_seq = if replay.incremented.is_some() { &first_replays.increments } else { &first_replays.fields };
            by_seq.range(seq..).next().is_some_and(|(_, first)| has_seen(*first))
        })
    }

    pub(crate) fn replay_with(&self, operation: Id) -> Option<&ReplayedChange> {
        self.by_operation.last_up_to(operation).filter(|replay| operation.counter <= replay.last_op)
    }
}
