//! Removes the values that only a second replay of one late change keeps alive.
//!
//! Two nodes that hold the same late change can replay it at once. Each of its values then has a *double*. Doubles read
//! as one value, but a write that has seen only one of them leaves the other.
//!
//! For example, B and C both hold the late change `x = 1`, and only C holds its successor `x = 2`. C's replays
//! overwrite C's 1, and B's 1 remains as a conflict. A merge of the originals has none, so a server removes that
//! *stale* double with a [correction](crate::documents::Correction).
//!
//! The copies that two replays write for one conflict do not read as one. The correction removes those of all replays
//! but one, or a client that restores each listed element would insert it twice.

use std::collections::BTreeMap;

use super::identity::Digest;
use super::op::{Author, Id};
use super::pool::Serial;
use super::read::Shown;
use super::state::DocumentState;
use super::tree::{Flag, TreeRef};
use crate::documents::lineage::KeyHash;

/// The replays since the snapshot.
#[derive(Clone, Debug, Default)]
pub(super) struct Doubles {
    /// The first replay of each late change, by the key of its receipt.
    first: BTreeMap<KeyHash, (Id, u32)>,
    /// The replays that have a concurrent one, by their author and first counter, each with its last counter and key.
    doubled: BTreeMap<(Author, u32), (u32, KeyHash)>,
    is_unchecked: bool,
}

/// One step of the path that doubles share.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SlotName<'a> {
    Field(&'a str),
    Element(Digest),
}

impl Doubles {
    /// Records a replay with the operations from `first` to `last_op`.
    pub(super) fn handle_replay(&mut self, key: KeyHash, first: Id, last_op: u32, has_seen: &impl Fn(Id) -> bool) {
        let (earlier, earlier_last_op) = *self.first.entry(key).or_insert((first, last_op));
        if !has_seen(earlier) {
            self.doubled.insert((earlier.author, earlier.counter), (earlier_last_op, key));
            self.doubled.insert((first.author, first.counter), (last_op, key));
        }
    }

    /// Call for each change that has not seen all others, because only such a change can make a double stale.
    pub(super) fn handle_concurrent_change(&mut self) {
        self.is_unchecked = !self.doubled.is_empty();
    }

    pub(super) const fn is_unchecked(&self) -> bool {
        self.is_unchecked
    }

    pub(super) fn weight(&self) -> usize {
        const REPLAY_BYTES: usize = 80;
        (self.first.len() + self.doubled.len()) * REPLAY_BYTES
    }

    /// The values of the replays that have a concurrent one, by ascending author, each with the key of its request.
    fn values(&self, tree: TreeRef<'_>) -> impl Iterator<Item = (KeyHash, Serial)> {
        self.doubled.iter().flat_map(move |(&(author, first), &(last, key))| {
            (first..=last).filter_map(move |counter| Some((key, tree.find(Id { counter, author })?)))
        })
    }

    fn contains(&self, Id { author, counter }: Id) -> bool {
        self.doubled.range((author, 0)..=(author, counter)).next_back().is_some_and(|(_, (last, _))| counter <= *last)
    }
}

/// Searches for stale doubles, unless nothing has changed since the last search.
pub(super) fn take_stale(state: &mut DocumentState) -> Vec<Serial> {
    if !std::mem::take(&mut state.doubles.is_unchecked) {
        return Vec::new();
    }

    let tree = state.trees.merged();
    let (losers, others): (Vec<_>, Vec<_>) = state.doubles.values(tree).partition(|(_, value)| tree.is_loser(*value));
    let mut by_place: BTreeMap<_, Vec<Serial>> = BTreeMap::new();
    for (key, value) in others {
        by_place.entry((key, path(tree, value))).or_default().push(value);
    }

    let mut stale = repeated_copies(state, &losers);
    for doubles in by_place.values() {
        stale.extend(doubles.iter().filter(|value| is_stale(state, **value, doubles)));
    }
    stale
}

/// The losers that a replay by a greater author lists too. Every server thus keeps the same ones.
fn repeated_copies(state: &DocumentState, losers: &[(KeyHash, Serial)]) -> Vec<Serial> {
    let tree = state.trees.merged();
    let is_listed = |copy: Serial| tree.is_stranded(copy) && is_in_shown_container(state, copy);

    let mut keepers = BTreeMap::new();
    let mut repeated = Vec::new();
    for &(key, copy) in losers.iter().rev().filter(|(_, copy)| is_listed(*copy)) {
        // The copy of a removed element has a position of its own in each replay.
        let slot = tree.slot_of(copy);
        let is_removed_element = tree.is_position(slot) && !tree.has_live_value(slot);
        let place = path(tree, if is_removed_element { tree.container(copy) } else { copy });

        let author = tree.id(copy).author;
        let keeper = keepers.entry((key, place, Shown::new(tree, &[copy]).shape())).or_insert(author);
        if *keeper != author {
            repeated.push(copy);
        }
    }
    repeated
}

fn is_in_shown_container(state: &DocumentState, value: Serial) -> bool {
    let tree = state.trees.merged();
    let is_in_shown_life = tree.ancestors(value).last().is_some_and(|root| state.roots.shown.contains(&root));
    is_in_shown_life && !tree.has(tree.container(value), Flag::Hidden)
}

fn is_stale(state: &DocumentState, value: Serial, doubles: &[Serial]) -> bool {
    let tree = state.trees.merged();
    let is_read = |value: Serial| tree.is_live(value) || tree.is_stranded(value);
    if !is_read(value) || !is_in_shown_container(state, value) {
        return false;
    }

    // A writer that has seen both doubles and left this one has done so on purpose.
    let removed = doubles.iter().filter(|double| !is_read(**double) && tree.literal(**double) == tree.literal(value));
    let mut removals = removed.flat_map(|double| tree.removers(*double));
    let is_overwritten = removals.any(|by| !state.history.has_seen(by, tree.id(value)));

    // The removal loses nothing only if each write inside the value has a double too.
    is_overwritten && tree.uncovered_at(value, true, &|id| state.doubles.contains(id)).is_none()
}

fn path(tree: TreeRef<'_>, value: Serial) -> Vec<SlotName<'_>> {
    let name = |slot: Serial| {
        if tree.is_position(slot) { SlotName::Element(tree.identity(slot)) } else { SlotName::Field(tree.name(slot)) }
    };
    tree.slots_around(value).map(name).collect()
}
