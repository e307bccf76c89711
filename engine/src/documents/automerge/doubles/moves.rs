//! Finds the moves that only a second replay keeps in force.
//!
//! For example, B and C both replay a move of `x`, and B then moves `x` again. That supersedes only B's *marker*, the
//! position to which the first move has taken `x`. C's marker is *stale*, and may still show the element.

use std::collections::{BTreeMap, BTreeSet};

use super::ReplayedChange;
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::{Id, OpKey, Target};
use crate::documents::automerge::pool::Serial;
use crate::documents::automerge::replay::Draft;
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::tree::TreeRef;

/// An element with a stale marker.
pub(super) struct StaleMove {
    pub(super) stale: Serial,
    /// The marker of the later move.
    later: Serial,
    insertions: Vec<Serial>,
}

impl StaleMove {
    /// Only a move can supersede a marker, so this moves the element to where the later move has put it.
    pub(super) fn correct(&self, tree: TreeRef<'_>, draft: &mut Draft<'_>) {
        let to =
            Target { container: tree.id(tree.container(self.later)), key: OpKey::After(Some(tree.id(self.later))) };
        draft.move_element(&self.insertions, &[self.stale, self.later], to);
    }
}

pub(super) fn find(state: &DocumentState) -> Vec<StaleMove> {
    let tree = state.trees.merged();
    let doubled = state.doubles.doubled().flat_map(|replay| current_markers(tree, replay));
    let doubled: BTreeSet<Serial> = doubled.collect();
    let lists: BTreeSet<Serial> = doubled.iter().map(|marker| tree.container(*marker)).collect();

    let mut found = Vec::new();
    for list in lists {
        for markers in markers_by_element(tree, list).values() {
            for &stale in markers.iter().filter(|marker| doubled.contains(marker)) {
                let Some(&later) = markers.iter().find(|later| knows(state, **later, stale)) else { continue };
                found.push(StaleMove { stale, later, insertions: live_insertions(tree, later).collect() });
            }
        }
    }
    found
}

fn is_current_marker(tree: TreeRef<'_>, position: Serial) -> bool {
    tree.marker(position).is_some() && tree.superseded_by(position).is_empty()
}

fn current_markers(tree: TreeRef<'_>, replay: &ReplayedChange) -> impl Iterator<Item = Serial> {
    let Id { author, counter: first } = replay.first;
    let operations = (first..=replay.last_op).filter_map(move |counter| tree.pool.serial(Id { counter, author }));
    operations.filter_map(move |operation| tree.position_of(operation)).filter(move |at| is_current_marker(tree, *at))
}

fn live_insertions(tree: TreeRef<'_>, marker: Serial) -> impl Iterator<Item = Serial> {
    let named = tree.tree.marker(marker).unwrap_or_default().iter();
    named.filter_map(move |named| tree.position_of(*named)).filter(move |insertion| tree.has_live_value(*insertion))
}

/// The current markers in a list, by the identity of their element.
fn markers_by_element(tree: TreeRef<'_>, list: Serial) -> BTreeMap<Digest, Vec<Serial>> {
    let mut markers: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for marker in tree.slots(list).filter(|position| is_current_marker(tree, *position)) {
        if let Some(insertion) = live_insertions(tree, marker).next() {
            markers.entry(tree.identity(insertion)).or_default().push(marker);
        }
    }
    markers
}

/// Whether `later` comes from another request, which has seen a double of the marker `earlier`.
fn knows(state: &DocumentState, later: Serial, earlier: Serial) -> bool {
    let DocumentState { doubles, history, trees, .. } = state;
    let [later, earlier] = [later, earlier].map(|marker| trees.merged().id(marker));
    let original = |id: Id| doubles.replay_with(id).map(|replay| replay.original);
    if original(later) == original(earlier) {
        return false;
    }

    history.clock_of(later).is_some_and(|clock| doubles.is_known_by_other_replay(earlier, |id| history.sees(clock, id)))
}
