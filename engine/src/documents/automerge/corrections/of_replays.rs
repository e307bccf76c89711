//! Removes what only a second replay of one late change keeps alive.
//!
//! The duplicates of two replays read as one value, but a write that has seen only one of them leaves the other, which
//! is then stale. For example, B and C both hold the late change `x = 1`, and only C holds its successor `x = 2`. C's
//! replays overwrite C's 1, and B's 1 remains as a conflict. A merge of the late changes themselves would have none.
//!
//! The search looks for six things. In each example, B and C hold the same late change, and do not see each other's
//! replays.
//!
//! - **A stale value.** Both replay the addition of `x`. B then removes its `x`, and C's stays.
//! - **A [misplaced element](misplaced).** Both replay a move of `x`. B then moves `x` again, but C's move can still
//!   decide where it shows.
//! - **A stale life.** Both replay the creation of the document. B then deletes the document and creates it again. The
//!   fields of C's creation still show, beside the new ones.
//! - **A skipped write.** The late change sets `x`. B also holds later changes that delete the document and create it
//!   again, so it does not replay `x`. C does, and its `x` stays.
//! - **A needless conflict.** Both replay an edit inside `x`. B then removes `x`. The removal has not seen C's replay,
//!   so reads report `x` as a conflict.
//! - **A duplicate rival.** The late change edits a value that the cluster has removed. Both replays write that value
//!   as a rival, so reads report it twice.
//!
//! If a stale value holds a write that the removal had not seen, in any replay, the correction writes the value again
//! as a rival. If two servers do that concurrently, the next correction removes the duplicate rival.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::misplaced;
use crate::documents::automerge::format::{Digest, Id};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::state::{DocumentState, ReplayedChange};
use crate::documents::automerge::trees::{Flag, Life, Serial, TreeRef, VectorClock};
use crate::documents::automerge::write::{Draft, Drafted, Plan};
use crate::documents::{Actor, Correction, Edit};
use crate::time::Wall;

struct ReplaySearch<'a> {
    state: &'a DocumentState,
    tree: TreeRef<'a>,
    /// The values to remove.
    found: BTreeMap<Serial, Leftover>,
}

/// What a correction leaves of a value that it removes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Leftover {
    Nothing,
    Conflict,
}

/// One step of the path that duplicates share.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SlotName<'a> {
    Field(&'a str),
    Element(Digest),
}

/// Removes what only a second replay of a late change keeps alive.
pub(super) fn next_correction(state: &mut DocumentState, may_correct: &dyn Fn(&Actor) -> bool) -> Option<Correction> {
    let drafted = draft_correction(state, |value| may_correct(&Actor(value.author.to_vec().into())))?;
    let plan = Some(Plan::from_draft(drafted));
    Some(Correction { edit: Edit::empty(), plan, key: None, editor: None, wall: Wall::default() })
}

/// Returns the correction that is due, as far as it removes values that `may_remove` selects. It searches only if
/// something has changed since the last call.
fn draft_correction(state: &mut DocumentState, may_remove: impl Fn(Id) -> bool) -> Option<Drafted> {
    let searches_left = std::mem::take(&mut state.replays.searches_due).checked_sub(1)?;

    let tree = state.trees.merged();
    let mut search = ReplaySearch { state, tree, found: BTreeMap::new() };
    search.find_stale_values();
    search.find_stale_lives();
    search.find_skipped_writes();
    search.find_needless_conflicts();
    search.find_duplicate_rivals();

    let mut misplaced = misplaced::find(state);
    misplaced.retain(|found| search.is_in_shown_container(found.stale) && may_remove(tree.id(found.stale)));
    let mut found = search.found;
    found.retain(|value, _| may_remove(tree.id(*value)));
    if found.is_empty() && misplaced.is_empty() {
        return None;
    }

    let mut draft = Draft::new(state);
    for (&value, &leftover) in &found {
        draft.overwrite(value);

        // The rival of a container has all its contents.
        let is_in_rival = tree.ancestors(value).any(|around| found.get(&around) == Some(&Leftover::Conflict));
        if leftover == Leftover::Conflict && !is_in_rival {
            // Concurrent corrections must write equal rivals in every release, so each keeps all that the value holds.
            draft.keep_as_rival(&[value], &mut |_| true);
        }
    }
    for element in misplaced {
        element.correct(tree, &mut draft);
    }
    let correction = draft.finish().into_correction();

    if !found.is_empty() {
        state.replays.searches_due = searches_left;
    }
    Some(correction)
}

impl<'a> ReplaySearch<'a> {
    fn find_stale_values(&mut self) {
        let Self { state, tree, .. } = *self;
        let mut by_place: BTreeMap<_, Vec<Serial>> = BTreeMap::new();
        for replay in state.replays.duplicated() {
            for value in values_of(tree, replay).filter(|value| !tree.is_written_as_rival(*value)) {
                by_place.entry((replay.original, path(tree, value))).or_default().push(value);
            }
        }

        for duplicates in by_place.values() {
            for &value in duplicates {
                if !tree.is_live(value) || !self.is_in_shown_container(value) {
                    continue;
                }

                // A writer that has seen both duplicates and left this one has done so on purpose.
                let equal = duplicates.iter().filter(|duplicate| tree.literal(**duplicate) == tree.literal(value));
                let mut removers: Vec<_> = equal.flat_map(|duplicate| self.removers(*duplicate)).collect();
                removers.retain(|clock| !state.history.sees(clock, tree.id(value)));
                if !removers.is_empty() {
                    self.remove(value, &removers);
                }
            }
        }
    }

    fn find_stale_lives(&mut self) {
        let Self { state, tree, .. } = *self;
        for life in &state.roots.lives {
            let Some(root) = tree.pool.serial(life.root).filter(|root| state.roots.shown.contains(root)) else {
                continue;
            };

            // Two replays of one creation know each other.
            let replaces = |later: &Life| self.knows_creation(later, life) && !self.knows_creation(life, later);
            let Some(later) = state.roots.lives.iter().find(|later| replaces(later)) else { continue };

            // A field that was written after the later creation stays, although it may be stored in the earlier life.
            let creation = Id { counter: later.root.counter.max(1), author: later.root.author };
            for field in tree.children(root).filter(|field| tree.is_live(*field)) {
                if !state.history.has_seen(tree.id(field), creation) {
                    self.remove(field, &[&later.clock]);
                }
            }
        }
    }

    /// A creation that has joined a life ends none, so it must remove the discarded writes one by one.
    fn find_skipped_writes(&mut self) {
        let Self { state, tree, .. } = *self;
        let replays = &state.replays;
        for creation in replays.joining_creations.iter().filter_map(|first| replays.replay_with(*first)) {
            let Some(clock) = state.history.clock_of(creation.first) else { continue };
            let skipped = replays.by_operation.values().filter(|replay| has_skipped(state, creation, clock, replay));
            for value in skipped.flat_map(|replay| values_of(tree, replay)) {
                if tree.is_live(value) && self.is_in_shown_container(value) {
                    self.remove(value, &[clock]);
                }
            }
        }
    }

    fn find_needless_conflicts(&mut self) {
        let Self { state, tree, .. } = *self;
        let written = state.replays.duplicated().flat_map(|replay| {
            values_of(tree, replay).chain(replay.incremented.and_then(|counter| tree.find(counter)))
        });
        let removed: BTreeSet<Serial> = written.filter_map(|value| self.outermost_removed(value)).collect();

        for value in removed.into_iter().filter(|value| !tree.is_written_as_rival(*value)) {
            let mut removers = self.recreations_of(tree.container(value));
            let is_listed = self.has_write(value, |id| removers.iter().any(|clock| state.history.sees(clock, id)));
            if !is_listed {
                continue;
            }

            removers.extend(self.removers(value));
            if !self.has_write(value, |id| self.is_known(id, &removers)) {
                self.found.insert(value, Leftover::Nothing);
            }
        }
    }

    /// Such rivals do not read as one, so a client that restores each listed element would insert it twice. Every
    /// server keeps those of the greatest author.
    fn find_duplicate_rivals(&mut self) {
        let Self { state, tree, .. } = *self;
        let mut rivals = Vec::new();
        for replay in state.replays.duplicated() {
            rivals.extend(values_of(tree, replay).map(|value| (Some(replay.request), value)));
        }
        for &(first, last_op) in &state.replays.corrections {
            rivals.extend(tree.values_from(first, last_op).map(|value| (None, value)));
        }
        rivals.retain(|&(_, value)| {
            tree.is_written_as_rival(value) && tree.is_stranded(value) && self.is_in_shown_container(value)
        });
        rivals.sort_by_key(|(_, rival)| Reverse(tree.id(*rival).author));

        let mut keepers = BTreeMap::new();
        for (request, rival) in rivals {
            // The rival of a removed element has a position of its own in each replay.
            let slot = tree.slot_of(rival);
            let has_own_position = request.is_some() && tree.is_position(slot) && !tree.has_live_value(slot);
            let place = path(tree, if has_own_position { tree.container(rival) } else { rival });

            let author = tree.id(rival).author;
            let keeper = keepers.entry((request, place, Shown::new(tree, &[rival]).shape())).or_insert(author);
            if *keeper != author {
                self.found.insert(rival, Leftover::Nothing);
            }
        }
    }

    /// Removes a live value as the changes with these clocks would have.
    fn remove(&mut self, value: Serial, removers: &[&VectorClock]) {
        let has_unknown_write = self.has_write(value, |id| self.is_known(id, removers));
        self.found.insert(value, if has_unknown_write { Leftover::Conflict } else { Leftover::Nothing });
    }

    /// Whether a value is or holds a write that nothing has overwritten, apart from the `ignored` ones.
    fn has_write(&self, value: Serial, ignored: impl Fn(Id) -> bool) -> bool {
        let counts_legacy = true;
        self.tree.uncovered_at(value, counts_legacy, &ignored).is_some()
    }

    /// Whether a change with one of these clocks has seen an operation, or another replay of its original.
    fn is_known(&self, id: Id, clocks: &[&VectorClock]) -> bool {
        let has_seen = |id: Id| clocks.iter().any(|clock| self.state.history.sees(clock, id));
        has_seen(id) || self.state.replays.is_known_by_other_replay(id, has_seen)
    }

    /// Whether a replay has begun `other`, and the creator of `life` knew that.
    fn knows_creation(&self, life: &Life, other: &Life) -> bool {
        self.state.replays.creations.get(&other.root).is_some_and(|first| self.is_known(*first, &[&life.clock]))
    }

    /// What reads would list as a conflict for a write: a removed value around it, or its field of a replaced life.
    fn outermost_removed(&self, write: Serial) -> Option<Serial> {
        let tree = self.tree;
        let root = tree.ancestors(write).last()?;
        let around = std::iter::once(write).chain(tree.ancestors(write)).filter(|value| tree.is_value(*value));
        if self.state.roots.shown.contains(&root) {
            around.filter(|value| !tree.is_live(*value)).last()
        } else if self.recreations_of(root).is_empty() {
            None
        } else {
            around.last()
        }
    }

    /// The clocks of the changes that have overwritten a value.
    fn removers(&self, value: Serial) -> Vec<&'a VectorClock> {
        self.tree.removers(value).filter_map(|by| self.state.history.clock_of(by)).collect()
    }

    /// The clocks of the creations that have replaced a life. Empty for any other container.
    fn recreations_of(&self, root: Serial) -> Vec<&'a VectorClock> {
        let replaced = self.state.roots.replaced.iter().filter(|life| life.root == root);
        replaced.flat_map(|life| &life.recreations).map(|recreation| &recreation.clock).collect()
    }

    fn is_in_shown_container(&self, value: Serial) -> bool {
        self.state.roots.show_life_of(self.tree, value) && !self.tree.has(self.tree.container(value), Flag::Hidden)
    }
}

fn values_of(tree: TreeRef<'_>, replay: &ReplayedChange) -> impl Iterator<Item = Serial> {
    tree.values_from(replay.first, replay.last_op)
}

fn path(tree: TreeRef<'_>, value: Serial) -> Vec<SlotName<'_>> {
    let name = |slot: Serial| {
        if tree.is_position(slot) { SlotName::Element(tree.identity(slot)) } else { SlotName::Field(tree.name(slot)) }
    };
    tree.slots_around(value).map(name).collect()
}

/// Whether a replayed creation, which has this clock, records the original of another replay without having seen any
/// replay of it.
fn has_skipped(state: &DocumentState, creation: &ReplayedChange, clock: &VectorClock, replay: &ReplayedChange) -> bool {
    let is_recorded = state.replays.is_known_by_other_replay(replay.first, |id| id == creation.first);
    if !is_recorded || replay.original == creation.original {
        return false;
    }

    let is_earlier = |id: Id| id != creation.first && state.history.sees(clock, id);
    !is_earlier(replay.first) && !state.replays.is_known_by_other_replay(replay.first, is_earlier)
}
