//! Finds the array elements that a second replay shows in the wrong place.
//!
//! If B and C both replay the insertion or move of an element, it has two positions in the list, and reads show it at
//! the first. That is right as long as neither server has gone further. Otherwise:
//!
//! | B has then | Without a correction |
//! |---|---|
//! | moved the element again | The move replaces only B's position. C's is stale, and may still show the element. |
//! | put another element before it | C's position may come before both, and so reverse their order. |
//!
//! Only a move can replace a position, so a correction moves the element to where B has it. No client has meant that
//! move, so the correction [marks](crate::documents::automerge::format::links::CORRECTED_MOVES) it. A later replay then
//! treats the new position as the old one.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::automerge::format::{Author, Id, OpKey, Target};
use crate::documents::automerge::state::{DocumentState, ReplayedChange};
use crate::documents::automerge::trees::{ElementKey, Flag, Serial, TreeRef, VectorClock};
use crate::documents::automerge::write::Draft;

/// An element that a correction must move.
pub(super) struct Misplaced {
    /// The place that it must lose.
    pub(super) stale: Serial,
    right: Serial,
    positions: ElementPositions,
}

/// The positions of one element in a list, in list order.
#[derive(Default)]
struct ElementPositions {
    /// The live insertions that no move has named.
    unmoved: Vec<Serial>,
    /// The positions to which moves have taken it, unless a later move has superseded them.
    markers: Vec<Serial>,
}

struct PlacedElement {
    positions: ElementPositions,
    /// The place that ought to show it.
    right: Serial,
    stale: Option<Serial>,
}

/// The search in one list.
struct ListSearch<'a> {
    state: &'a DocumentState,
    tree: TreeRef<'a>,
    /// The positions that two concurrent replays have written.
    duplicated: &'a BTreeSet<Serial>,
    index_of: BTreeMap<Serial, usize>,
}

pub(super) fn find(state: &DocumentState) -> Vec<Misplaced> {
    let tree = state.trees.merged();
    let duplicated: BTreeSet<Serial> =
        state.replays.duplicated().flat_map(|replay| positions_of(tree, replay)).collect();
    let lists: BTreeSet<Serial> = duplicated.iter().map(|position| tree.container(*position)).collect();

    let mut found = Vec::new();
    for list in lists {
        let search = ListSearch { state, tree, duplicated: &duplicated, index_of: tree.slots(list).zip(0..).collect() };
        let mut elements: Vec<PlacedElement> =
            elements_of(tree, list).map(|positions| search.place(positions)).collect();
        search.restore_order(&mut elements);

        for PlacedElement { positions, right, stale } in elements {
            found.extend(stale.map(|stale| Misplaced { stale, right, positions }));
        }
    }
    found
}

impl Misplaced {
    pub(super) fn correct(&self, tree: TreeRef<'_>, draft: &mut Draft<'_>) {
        let ElementPositions { unmoved, markers } = &self.positions;
        let insertions = if markers.is_empty() { unmoved } else { &live_insertions(tree, self.right).collect() };

        let list = tree.id(tree.container(self.right));
        let to = Target { container: list, key: OpKey::After(Some(tree.id(self.right))) };
        draft.correct_place(insertions, markers, to);
    }
}

impl ElementPositions {
    /// The positions that can show the element. There is at least one.
    fn places(&self) -> &[Serial] {
        if self.markers.is_empty() { &self.unmoved } else { &self.markers }
    }
}

impl<'a> ListSearch<'a> {
    /// Chooses the first place that is not stale.
    fn place(&self, positions: ElementPositions) -> PlacedElement {
        let is_stale = |place: &Serial| {
            self.duplicated.contains(place) && positions.markers.iter().any(|later| self.knows(*later, *place))
        };
        let (stale, current): (Vec<Serial>, Vec<Serial>) = positions.places().iter().copied().partition(is_stale);

        let right = current.first().copied().unwrap_or(positions.places()[0]);
        PlacedElement { positions, right, stale: stale.first().copied() }
    }

    /// If a writer would not find its order in the list, gives each duplicated element the place that this writer has
    /// seen.
    fn restore_order(&self, elements: &mut [PlacedElement]) {
        elements.sort_by_key(|element| self.index_of[&element.right]);
        let is_reordered = |writer: &&VectorClock| {
            let seen = elements.iter().filter_map(|element| self.place_seen_by(writer, element));
            !seen.map(|place| self.index_of[&place]).is_sorted()
        };
        let Some(writer) = self.last_writers(elements).find(is_reordered) else { return };

        for element in elements {
            if let Some(seen) = self.place_seen_by(writer, element)
                && seen != element.right
            {
                element.stale = Some(element.right);
                element.right = seen;
            }
        }
    }

    /// The clock of each author's last change that has placed an element, the latest first.
    fn last_writers(&self, elements: &[PlacedElement]) -> impl Iterator<Item = &'a VectorClock> + use<'a> {
        let places = elements.iter().flat_map(|element| element.positions.places());
        let mut ids: Vec<Id> = places.map(|place| self.tree.id(*place)).collect();
        ids.sort_unstable();

        let history = &self.state.history;
        let mut authors: BTreeSet<Author> = BTreeSet::new();
        ids.into_iter().rev().filter(move |id| authors.insert(id.author)).filter_map(|id| history.clock_of(id))
    }

    /// The element's right place, or else a duplicate of it, if a change with this clock has seen that.
    fn place_seen_by(&self, clock: &VectorClock, element: &PlacedElement) -> Option<Serial> {
        let is_seen = |place: &Serial| self.state.history.sees(clock, self.tree.id(*place));
        if is_seen(&element.right) {
            return Some(element.right);
        }

        let original = self.original_of(element.right)?;
        let places = element.positions.places().iter().copied();
        places.filter(is_seen).find(|place| self.original_of(*place) == Some(original))
    }

    /// Whether `later` comes from another request, which has seen a duplicate of the place `earlier`.
    fn knows(&self, later: Serial, earlier: Serial) -> bool {
        if self.original_of(later) == self.original_of(earlier) {
            return false;
        }

        let DocumentState { replays, history, .. } = self.state;
        let Some(clock) = history.clock_of(self.tree.id(later)) else { return false };
        replays.is_known_by_other_replay(self.tree.id(earlier), |id| history.sees(clock, id))
    }

    /// The late change whose replay has written a position.
    fn original_of(&self, position: Serial) -> Option<(Author, u64)> {
        self.state.replays.replay_with(self.tree.id(position)).map(|replay| replay.original)
    }
}

fn positions_of(tree: TreeRef<'_>, replay: &ReplayedChange) -> impl Iterator<Item = Serial> {
    let Id { author, counter: first } = replay.first;
    let operations = (first..=replay.last_op).filter_map(move |counter| tree.pool.serial(Id { counter, author }));
    operations.filter_map(move |operation| tree.position_of(operation))
}

fn elements_of(tree: TreeRef<'_>, list: Serial) -> impl Iterator<Item = ElementPositions> {
    let mut by_key: BTreeMap<ElementKey, ElementPositions> = BTreeMap::new();
    for position in tree.slots(list) {
        if tree.has_live_value(position) && !tree.has(position, Flag::Moved) {
            by_key.entry(tree.key(position)).or_default().unmoved.push(position);
        } else if tree.superseded_by(position).is_empty()
            && let Some(insertion) = live_insertions(tree, position).next()
        {
            by_key.entry(tree.key(insertion)).or_default().markers.push(position);
        }
    }
    by_key.into_values()
}

/// The live insertions that a marker moves. Any other position has none.
fn live_insertions(tree: TreeRef<'_>, marker: Serial) -> impl Iterator<Item = Serial> {
    let named = tree.tree.marker(marker).unwrap_or_default().iter();
    named.filter_map(move |named| tree.position_of(*named)).filter(move |insertion| tree.has_live_value(*insertion))
}
