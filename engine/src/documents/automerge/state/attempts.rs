//! Records the concurrent attempts of each request, so that a [correction](crate::documents::automerge::corrections)
//! can search them for duplicated array elements.
//!
//! 1. `handle_change` records each attempt, and pairs it with the concurrent attempts of the same request.
//! 2. `pop_unchecked` hands each new pair out for one search, which may yield a correction. Most yield none, so a job
//!    that has applied many changes first takes those off the queue.
//! 3. `handle_removal` queues a pair again if a later removal may have changed the result of that search.
//!
//! Two replays of one late change are not paired here, because their elements have the same identities.
//! [`replays`](super::replays) records those.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::documents::ChangeHeader;
use crate::documents::automerge::format::{Author, ByOperation, CORRECTION, Id, Note, OpRole, Original, Receipt};
use crate::documents::automerge::trees::{Serial, Stamp, TreeRef};
use crate::documents::lineage::{DERIVED_KEY, EditHash, KeyHash};
use crate::time::Wall;

/// Identifies a request: the hashes of its idempotency key and of its edit.
type RequestHashes = (KeyHash, EditHash);

/// The attempts since the snapshot. A change that is concurrent with a snapshot is applied to an earlier one, so
/// two concurrent attempts are both here when they meet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ConcurrentAttempts {
    by_request: BTreeMap<RequestHashes, Vec<Arc<Attempt>>>,
    by_operation: ByOperation<DatedAttempt>,
    /// Every two concurrent attempts of one request.
    pub(crate) pairs: Vec<[Arc<Attempt>; 2]>,
    /// The first operation of each correction. What a correction removes, no client has removed.
    corrections: BTreeSet<Id>,
    /// The indexes of the pairs that have to be searched.
    unchecked: BTreeSet<usize>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct DatedAttempt {
    attempt: Arc<Attempt>,
    /// When the first of the concurrent attempts was made.
    earliest: Wall,
}

/// Two concurrent attempts of one request, to be searched for duplicates.
#[derive(Clone, Debug)]
pub(crate) struct AttemptPair {
    pub(crate) attempts: [Arc<Attempt>; 2],
}

/// A change that carries out a request with an idempotency key.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Attempt {
    /// Its author and sequence number, and the changes that it has seen.
    pub(crate) stamp: Arc<Stamp>,
    /// Its first operation, which also identifies the attempt.
    first: Id,
    /// The request of its client, or of its original's client.
    request: RequestHashes,
    /// When it was made, by its author's clock.
    pub(crate) wall: Wall,
    /// The number of its insertions into arrays that existed.
    insertions: usize,
    /// The author and sequence number of the late change that it replays, with the same identity for each element.
    original: Option<(Author, u64)>,
    /// Whether the server derived the insertions by comparing the client's array with its own, as for a PUT. They may
    /// then be duplicates of elements that it had not received yet.
    pub(crate) is_diff: bool,
}

/// Orders duplicated values so that the first comes before those that a PUT has added again. The lowest stays. Fields
/// compare in this order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Precedence {
    /// The time of the PUT that may have added the value again, if any. A later PUT is more likely to have done so.
    put_at: Option<Wall>,
    /// Of two attempts of one request, the one with fewer insertions ran on the server that held more of the array.
    insertions: usize,
    tie_break: Reverse<Id>,
}

impl ConcurrentAttempts {
    /// Records a change if it is an attempt, and pairs it with the concurrent attempts of the same request.
    ///
    /// `first` is its first operation. `seen` tells whether its author had seen an operation.
    pub(crate) fn handle_change(
        &mut self,
        note: &Note,
        original: Option<Original>,
        stamp: &Arc<Stamp>,
        first: Id,
        wall: Wall,
        seen: &impl Fn(Id) -> bool,
    ) {
        let mut requests = note.requests().peekable();
        let Some(&own_request) = requests.peek() else { return };

        let request = original.map_or(own_request, |original| original.request.hashes());
        let attempt = Arc::new(Attempt::new(note, original, request, stamp, first, wall));
        let mut concurrent_attempts = BTreeMap::new();
        for (key, edit) in requests {
            if edit == CORRECTION {
                self.corrections.insert(first);
                continue;
            }
            let attempts = self.by_request.entry((key, edit)).or_default();
            let concurrent = attempts.iter().filter(|other| !seen(other.first) && attempt.may_duplicate(other));
            concurrent_attempts.extend(concurrent.map(|other| (other.first, Arc::clone(other))));
            attempts.push(Arc::clone(&attempt));
        }
        self.pair_with_concurrent(attempt, concurrent_attempts);
    }

    /// Queues a new attempt for a search with each concurrent one, and lets them share their earliest time.
    fn pair_with_concurrent(&mut self, attempt: Arc<Attempt>, concurrent_attempts: BTreeMap<Id, Arc<Attempt>>) {
        let mut earliest = attempt.wall;
        for other in concurrent_attempts.into_values() {
            if let Some(theirs) = self.by_operation.get_mut(other.first) {
                theirs.earliest = theirs.earliest.min(attempt.wall);
                earliest = earliest.min(theirs.earliest);
            }
            self.unchecked.insert(self.pairs.len());
            self.pairs.push([other, Arc::clone(&attempt)]);
        }

        self.by_operation.insert(attempt.first, DatedAttempt { attempt, earliest });
    }

    /// Handles a change that removes or replaces a value. An attempt that the change has not `seen` may revive that
    /// value, so its pairs need another search.
    pub(super) fn handle_removal(&mut self, seen: &impl Fn(Id) -> bool) {
        for (index, pair) in self.pairs.iter().enumerate() {
            if pair.iter().any(|attempt| !seen(attempt.first)) {
                self.unchecked.insert(index);
            }
        }
    }

    /// Whether the change that begins with the operation `first` is a correction.
    pub(crate) fn is_correction(&self, first: Id) -> bool {
        self.corrections.contains(&first)
    }

    pub(crate) fn has_unchecked(&self) -> bool {
        !self.unchecked.is_empty()
    }

    /// The queued pairs, each with the index by which [`Self::set_unchecked`] names it.
    pub(crate) fn unchecked(&self) -> impl Iterator<Item = (usize, AttemptPair)> {
        self.unchecked.iter().map(|index| (*index, AttemptPair { attempts: self.pairs[*index].clone() }))
    }

    pub(crate) fn set_unchecked(&mut self, indexes: BTreeSet<usize>) {
        self.unchecked = indexes;
    }

    pub(crate) fn pop_unchecked(&mut self) -> Option<AttemptPair> {
        let index = self.unchecked.pop_first()?;
        Some(AttemptPair { attempts: self.pairs.get(index)?.clone() })
    }

    /// The attempts of the same request that are concurrent with each attempt, by its first operation.
    pub(crate) fn concurrent_attempts(&self) -> BTreeMap<Id, Vec<Arc<Stamp>>> {
        let mut others: BTreeMap<Id, Vec<_>> = BTreeMap::new();
        for [one, other] in &self.pairs {
            others.entry(one.first).or_default().push(Arc::clone(&other.stamp));
            others.entry(other.first).or_default().push(Arc::clone(&one.stamp));
        }
        others
    }

    /// The request of the attempt that has written a value, if that attempt follows the snapshot.
    pub(crate) fn request_of(&self, value: Id) -> Option<Receipt> {
        let (key, edit) = self.attempt_of(value)?.attempt.request;
        Some(Receipt::from_hashes(key, edit))
    }

    fn attempt_of(&self, operation: Id) -> Option<&DatedAttempt> {
        self.by_operation.last_up_to(operation).filter(|found| found.attempt.wrote(operation))
    }

    /// Ranks a duplicated value. A value that no attempt has written gets `None`, which sorts first.
    pub(crate) fn precedence(&self, value: Id) -> Option<Precedence> {
        let DatedAttempt { attempt, earliest } = self.attempt_of(value)?;

        // All releases must rank alike, and 0.1.2 never takes a replay for a diff.
        let may_be_duplicate = attempt.is_diff && attempt.original.is_none();
        Some(Precedence {
            put_at: may_be_duplicate.then_some(*earliest),
            insertions: attempt.insertions,
            tie_break: Reverse(attempt.first),
        })
    }

    /// Estimates the memory in use, in bytes.
    pub(crate) fn weight(&self) -> usize {
        const ATTEMPT_BYTES: usize = 140;
        (self.by_request.len() + self.by_operation.len() + self.pairs.len() + self.corrections.len()) * ATTEMPT_BYTES
    }
}

impl AttemptPair {
    /// Whether the change is one of the two attempts.
    pub(crate) fn has_attempt(&self, header: &ChangeHeader) -> bool {
        let mut stamps = self.attempts.iter().map(|attempt| &attempt.stamp);
        stamps.any(|stamp| header.seq == stamp.progress.seq && header.actor.0[..] == stamp.author)
    }
}

impl Attempt {
    fn new(
        note: &Note,
        original: Option<Original>,
        request: RequestHashes,
        stamp: &Arc<Stamp>,
        first: Id,
        wall: Wall,
    ) -> Self {
        // The note gives each inserted element an identity: derived from its left neighbour, or stated explicitly.
        let insertions = note.roles.iter().filter(|(_, role)| matches!(role, OpRole::Follows(_) | OpRole::Identity(_)));

        // A replay by release 0.1.1 or 0.1.2 does not show what kind of request it stands for.
        let is_of_client =
            note.replays.is_none() || original.is_some_and(|original| original.request.hashes().1 != DERIVED_KEY);
        let is_diff = is_of_client && !note.pairs_elements();

        let original = original.map(|original| original.name);
        Self { stamp: Arc::clone(stamp), first, request, wall, insertions: insertions.count(), original, is_diff }
    }

    /// The elements of two replays of one change unite, so only other attempts can insert one twice.
    fn may_duplicate(&self, other: &Self) -> bool {
        self.original.is_none() || self.original != other.original
    }

    /// The values that it has written into arrays.
    pub(crate) fn elements(&self, tree: TreeRef<'_>) -> impl Iterator<Item = Serial> {
        let written = tree.values_from(self.first, self.stamp.progress.last_op);
        written.filter(move |value| tree.is_position(tree.slot_of(*value)))
    }

    pub(crate) fn wrote(&self, id: Id) -> bool {
        id.author == self.first.author && (self.first.counter..=self.stamp.progress.last_op).contains(&id.counter)
    }
}
