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
use super::op::Id;
use crate::documents::lineage::{EditHash, KeyHash};

type Request = (KeyHash, EditHash);

/// What a correction records as the hash of its edit.
const CORRECTION: EditHash = [0xff; size_of::<EditHash>()];

/// The keyed changes since the snapshot. A change that is concurrent with a snapshot is applied to an earlier one, so
/// two concurrent attempts are both here when they meet.
#[derive(Clone, Debug, Default)]
pub(super) struct Repeats {
    attempts: BTreeMap<Request, Vec<Arc<Attempt>>>,
    pairs: Vec<(Request, [Arc<Attempt>; 2])>,
    /// Their first operations. What a correction removes, no client has removed.
    corrections: BTreeSet<Id>,
    /// With the index of the pair.
    unchecked: BTreeSet<(Surplus, usize)>,
}

/// Revived elements are removed first, because a doubled element needs an equal one that stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Surplus {
    Revived,
    Doubled,
}

/// Two concurrent attempts of one request, to be searched for one kind of surplus elements.
#[derive(Clone, Debug)]
pub(super) struct Repeat {
    surplus: Surplus,
    /// In the order of [`Attempt::rank`].
    pair: [Arc<Attempt>; 2],
    /// All attempts of the request.
    attempts: Vec<Arc<Attempt>>,
}

#[derive(Debug)]
struct Attempt {
    stamp: Arc<Stamp>,
    first: Id,
    /// Its insertions into arrays that existed.
    inserted: BTreeSet<Id>,
    /// A client's difference inserted the elements, because its server lacked them.
    is_difference: bool,
    /// Two replays can create an array with different elements. Two attempts of a client's request cannot.
    is_replay: bool,
}

impl Repeats {
    /// Call for each change with a note. `first` is its first operation.
    pub(super) fn note(&mut self, note: &Note, stamp: &Arc<Stamp>, first: Id, seen: &impl Fn(Id) -> bool) {
        let replayed = note.replays.iter().flat_map(|record| &record.keys).copied();
        let mut requests = note.receipt.map(|receipt| receipt.hashes()).into_iter().chain(replayed).peekable();
        if requests.peek().is_none() {
            return;
        }
        let insertions = note.roles.iter().filter(|(_, role)| matches!(role, Role::Follows(_) | Role::Identity(_)));
        let is_difference = note.replays.is_none() && note.roles.iter().all(|(_, it)| !matches!(it, Role::Identity(_)));
        let is_replay = note.replays.is_some();
        let inserted = insertions.filter_map(|(index, _)| first.plus(*index)).collect();
        let attempt = Arc::new(Attempt { stamp: Arc::clone(stamp), first, inserted, is_difference, is_replay });
        let mut rivals = BTreeMap::new();
        for request in requests {
            if request.1 == CORRECTION {
                self.corrections.insert(first);
                continue;
            }
            let attempts = self.attempts.entry(request).or_default();
            let concurrent = attempts.iter().filter(|other| !seen(other.first));
            rivals.extend(concurrent.map(|other| (other.first, (request, Arc::clone(other)))));
            attempts.push(Arc::clone(&attempt));
        }
        for (request, other) in rivals.into_values() {
            let mut pair = [other, Arc::clone(&attempt)];
            pair.sort_by_key(|attempt| attempt.rank());
            self.unchecked.extend([Surplus::Revived, Surplus::Doubled].map(|surplus| (surplus, self.pairs.len())));
            self.pairs.push((request, pair));
        }
    }

    /// Call for each change that removes or replaces a value. It can arrive after the attempt that it has not seen.
    pub(super) fn note_removal(&mut self, seen: &impl Fn(Id) -> bool) {
        let missed = self.pairs.iter().enumerate().filter(|(_, (_, pair))| pair.iter().any(|it| !seen(it.first)));
        self.unchecked.extend(missed.map(|(index, _)| (Surplus::Revived, index)));
    }

    pub(super) fn pop_unchecked(&mut self) -> Option<Repeat> {
        let (surplus, index) = self.unchecked.pop_first()?;
        let (request, pair) = self.pairs.get(index)?;
        Some(Repeat { surplus, pair: pair.clone(), attempts: self.attempts.get(request)?.clone() })
    }

    pub(super) fn weight(&self) -> usize {
        const ATTEMPT_BYTES: usize = 200;
        (self.attempts.len() + self.pairs.len() + self.corrections.len()) * ATTEMPT_BYTES
    }
}

impl Repeat {
    pub(super) fn stamps(&self) -> impl Iterator<Item = &Stamp> {
        self.pair.iter().map(|attempt| &*attempt.stamp)
    }
}

impl Attempt {
    /// Of a doubled element, that of the attempt with the lowest rank stays.
    fn rank(&self) -> (usize, Reverse<Id>) {
        (self.inserted.len(), Reverse(self.first))
    }

    fn wrote(&self, id: Id) -> bool {
        id.author == self.first.author && (self.first.counter..=self.stamp.progress.last_op).contains(&id.counter)
    }
}
