//! Makes two concurrent attempts of one request insert each array element once.
//!
//! A PUT inserts the elements that its server lacks. Suppose that server A holds `[a, b]`, server B only `[a]`, and both
//! receive `[a, b, c]` with one idempotency key. A inserts `c`, and B inserts `b` and `c`. Two things can go wrong:
//!
//! - The elements are *doubled*: the servers merge to `[a, b, c, b, c]`. The same happens if a replay and a retry each
//!   append one element.
//! - An element is *revived*: a client removes `c` on A, and B's `c` stays.
//!
//! The merge cannot drop such elements, because earlier releases would read other values from the same changes. So a
//! server removes them with a change of its own, before it serves the document again.
//!
//! This module finds the pairs of attempts, and [`search`] the elements.

mod search;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::history::Stamp;
use super::note::{Note, Role};
use super::op::{Author, Id};
use super::tree::Tree;
use crate::documents::lineage::{EditHash, KeyHash};
use crate::time::Wall;

type Request = (KeyHash, EditHash);

/// What a correction records as the hash of its edit.
const CORRECTION: EditHash = [0xff; size_of::<EditHash>()];

/// The keyed changes since the snapshot. A change that is concurrent with a snapshot is applied to an earlier one, so
/// two concurrent attempts are both here when they meet.
#[derive(Clone, Debug, Default)]
pub(super) struct Repeats {
    attempts: BTreeMap<Request, Vec<Arc<Attempt>>>,
    /// The attempts by their first operation. The time is when the first of the concurrent attempts was made.
    by_operation: BTreeMap<(Author, u32), (Arc<Attempt>, Wall)>,
    pairs: Vec<[Arc<Attempt>; 2]>,
    /// Their first operations. What a correction removes, no client has removed.
    corrections: BTreeSet<Id>,
    /// Indexes of pairs.
    unchecked: BTreeSet<usize>,
}

/// Two concurrent attempts of one request, to be searched for surplus elements.
#[derive(Clone, Debug)]
pub(super) struct Repeat {
    pair: [Arc<Attempt>; 2],
}

#[derive(Debug)]
struct Attempt {
    stamp: Arc<Stamp>,
    first: Id,
    wall: Wall,
    /// Its insertions into arrays that existed.
    inserted: Vec<Id>,
    /// A client's difference inserted the elements, because its server lacked them.
    is_difference: bool,
}

impl Repeats {
    /// Call for each change with a note. `first` is its first operation.
    pub(super) fn note(&mut self, note: &Note, stamp: &Arc<Stamp>, first: Id, wall: Wall, seen: &impl Fn(Id) -> bool) {
        let replayed = note.replays.iter().flat_map(|record| &record.keys).copied();
        let mut requests = note.receipt.map(|receipt| receipt.hashes()).into_iter().chain(replayed).peekable();
        if requests.peek().is_none() {
            return;
        }
        let insertions = note.roles.iter().filter(|(_, role)| matches!(role, Role::Follows(_) | Role::Identity(_)));
        let is_difference = note.replays.is_none() && note.roles.iter().all(|(_, it)| !matches!(it, Role::Identity(_)));
        let inserted = insertions.filter_map(|(index, _)| first.plus(*index)).collect();
        let attempt = Arc::new(Attempt { stamp: Arc::clone(stamp), first, wall, inserted, is_difference });
        let mut rivals = BTreeMap::new();
        for request in requests {
            if request.1 == CORRECTION {
                self.corrections.insert(first);
                continue;
            }
            let attempts = self.attempts.entry(request).or_default();
            let concurrent = attempts.iter().filter(|other| !seen(other.first));
            rivals.extend(concurrent.map(|other| (other.first, Arc::clone(other))));
            attempts.push(Arc::clone(&attempt));
        }
        let mut earliest = wall;
        for other in rivals.into_values() {
            if let Some((_, theirs)) = self.by_operation.get_mut(&(other.first.author, other.first.counter)) {
                *theirs = wall.min(*theirs);
                earliest = earliest.min(*theirs);
            }
            self.unchecked.insert(self.pairs.len());
            self.pairs.push([other, Arc::clone(&attempt)]);
        }
        self.by_operation.insert((first.author, first.counter), (attempt, earliest));
    }

    /// Call for each change that removes or replaces a value. It can arrive after the attempt that it has not seen.
    pub(super) fn note_removal(&mut self, seen: &impl Fn(Id) -> bool) {
        let missed = self.pairs.iter().enumerate().filter(|(_, pair)| pair.iter().any(|it| !seen(it.first)));
        self.unchecked.extend(missed.map(|(index, _)| index));
    }

    /// Takes the first operation of a change.
    pub(super) fn is_correction(&self, first: Id) -> bool {
        self.corrections.contains(&first)
    }

    pub(super) fn has_unchecked(&self) -> bool {
        !self.unchecked.is_empty()
    }

    pub(super) fn pop_unchecked(&mut self) -> Option<Repeat> {
        Some(Repeat { pair: self.pairs.get(self.unchecked.pop_first()?)?.clone() })
    }

    /// The requests that have inserted an element which is now removed, each with its author and sequence number.
    pub(super) fn undone(&self, tree: &Tree) -> impl Iterator<Item = (KeyHash, (Author, u64))> {
        let is_removed = |id: &Id| tree.node(*id).is_some_and(|node| !node.is_live());
        self.attempts.iter().flat_map(move |((key, _), attempts)| {
            let undone = attempts.iter().filter(move |attempt| attempt.inserted.iter().any(is_removed));
            undone.map(|attempt| (*key, (attempt.stamp.author, attempt.stamp.progress.seq)))
        })
    }

    /// Groups the items by the key of the request that has made their operation.
    pub(super) fn by_request<T: Ord>(&self, operations: Vec<(Id, T)>) -> BTreeMap<KeyHash, BTreeSet<T>> {
        if operations.is_empty() {
            return BTreeMap::new();
        }
        let mut by_attempt: BTreeMap<Id, BTreeSet<T>> = BTreeMap::new();
        for (id, item) in operations {
            if let Some((attempt, _)) = self.attempt_of(id) {
                by_attempt.entry(attempt.first).or_default().insert(item);
            }
        }
        let mut keys: BTreeMap<Id, Vec<KeyHash>> = BTreeMap::new();
        for ((key, _), attempts) in &self.attempts {
            attempts.iter().for_each(|attempt| keys.entry(attempt.first).or_default().push(*key));
        }
        // A replay carries several keys, and does not say which of them has written what.
        let single = |(first, items)| match keys.get(&first)?[..] {
            [key] => Some((key, items)),
            _ => None,
        };
        by_attempt.into_iter().filter_map(single).collect()
    }

    fn attempt_of(&self, operation: Id) -> Option<&(Arc<Attempt>, Wall)> {
        let (_, found) = self.by_operation.range(..=(operation.author, operation.counter)).next_back()?;
        found.0.wrote(operation).then_some(found)
    }

    /// Orders doubled values; the lowest stays. An original comes before its copies: a PUT may have copied the value,
    /// and a later PUT more likely than an earlier one. Between attempts of one request, the one that inserted fewer
    /// elements comes first, because its server held more of the array.
    fn precedence(&self, value: Id) -> Option<(Option<Wall>, usize, Reverse<Id>)> {
        let (attempt, earliest) = self.attempt_of(value)?;
        Some((attempt.is_difference.then_some(*earliest), attempt.inserted.len(), Reverse(attempt.first)))
    }

    pub(super) fn weight(&self) -> usize {
        const ATTEMPT_BYTES: usize = 140;
        (self.attempts.len() + self.by_operation.len() + self.pairs.len() + self.corrections.len()) * ATTEMPT_BYTES
    }
}

impl Repeat {
    pub(super) fn stamps(&self) -> impl Iterator<Item = &Stamp> {
        self.pair.iter().map(|attempt| &*attempt.stamp)
    }
}

impl Attempt {
    fn wrote(&self, id: Id) -> bool {
        id.author == self.first.author && (self.first.counter..=self.stamp.progress.last_op).contains(&id.counter)
    }
}
