//! Finds the elements of an array, from the positions of its list, or of several lists that unite.
//!
//! In an ordinary list, each position with a live value is one element, and nothing has to be computed. Otherwise these
//! rules turn the positions into elements, and [`resolved`] keeps the result up to date:
//!
//! - Insertions with one identity are one element.
//! - An element is shown at the first of its markers in list order, or else at the first of its live insertions. Taking
//!   the first keeps the order of an array that several servers have written alike.
//!
//! For example, A and B both PUT `[x, y]` over `[y]`, and A then moves `x` to the end. The positions are A's `x`, B's
//! `x`, `y` and the marker. They give `y`, and one `x` with two insertions.

mod resolved;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use self::resolved::{KeptArrays, ResolvedArray};
use super::sequence::Cursor;
use super::{Flag, LivePositions, Memo, Tree, TreeRef};
use crate::documents::automerge::format::Id;
use crate::documents::automerge::trees::pool::{Pool, Serial, Serials};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Moves {
    /// The marker of each move. It has a serial of its own, because the operation may also write a value elsewhere.
    by_operation: BTreeMap<Serial, Serial>,
    markers: BTreeMap<Serial, Vec<Serial>>,
    /// The later moves of each marker's element.
    superseded_by: BTreeMap<Serial, Vec<Id>>,
    #[serde(skip)]
    resolved: Memo<KeptArrays>,
}

/// The elements of an array.
#[derive(Clone, Debug)]
pub(crate) struct Layout<'a> {
    tree: TreeRef<'a>,
    order: ElementOrder<'a>,
}

#[derive(Clone, Debug)]
enum ElementOrder<'a> {
    Ordinary(LivePositions<'a>),
    Resolved(Arc<ResolvedArray>, Cursor),
}

/// The positions of one element.
#[derive(Clone, Debug, Default)]
pub(crate) struct ElementParts {
    /// All its insertions, which are the slots of its values.
    pub(crate) slots: Serials,
    /// The insertions that have a live value. The one that is shown or moved comes first.
    pub(crate) insertions: Serials,
    /// The markers that no later move has superseded.
    pub(crate) markers: Serials,
}

impl Moves {
    pub(super) fn weight(&self) -> usize {
        const MARKER_BYTES: usize = 200;
        self.markers.len() * MARKER_BYTES + self.resolved.lock().weight()
    }
}

impl Tree {
    /// Adds the position to which `operation` moves the element of these `insertions`, and returns it. Call
    /// [`Tree::mark_moved`] once they all exist.
    pub(crate) fn add_marker(
        &mut self,
        pool: &mut Pool,
        operation: Serial,
        insertions: &[Id],
        list: Serial,
        after: Option<Serial>,
    ) -> Option<Serial> {
        if self.position_of(operation).is_some() {
            return None;
        }
        let insertions = insertions.iter().map(|id| pool.intern(*id)).collect();
        let marker = pool.add_extra_serial(pool.id(operation));
        self.grow(pool);
        self.add_position(pool, marker, list, after)?;

        self.moves.by_operation.insert(operation, marker);
        self.moves.markers.insert(marker, insertions);
        self.tangle(marker);
        Some(marker)
    }

    pub(crate) fn mark_moved(&mut self, marker: Serial) {
        self.set(marker, Flag::Moved);
        self.outdate_layout(marker);
        for insertion in Serials::from(self.marker(marker).unwrap_or_default()) {
            if self.position_of(insertion) == Some(insertion) {
                self.set(insertion, Flag::Moved);
                self.outdate_layout(insertion);
            }
        }
    }

    /// Records that a marker no longer shows its element.
    pub(crate) fn supersede(&mut self, marker: Serial, by: Id) {
        self.moves.superseded_by.entry(marker).or_default().push(by);
        self.touch(marker);
    }

    pub(crate) fn superseded_by(&self, marker: Serial) -> &[Id] {
        self.moves.superseded_by.get(&marker).map_or(&[], Vec::as_slice)
    }

    /// If the position is a marker, the insertions of the element that it moves.
    pub(crate) fn marker(&self, position: Serial) -> Option<&[Serial]> {
        self.moves.markers.get(&position).map(Vec::as_slice)
    }

    #[inline]
    pub(super) fn marker_of(&self, operation: Serial) -> Option<Serial> {
        self.moves.by_operation.get(&operation).copied()
    }

    /// Call it when a position stops being an ordinary one.
    pub(super) fn tangle(&mut self, position: Serial) {
        let list = self.container(position);
        self.set(list, Flag::Tangled);
        self.contest(list);
        self.outdate_layout(position);
    }

    /// Call it for each new position, and each whose values, key or flags change.
    pub(super) fn outdate_layout(&mut self, position: Serial) {
        let list = self.container(position);
        self.moves.resolved.get_mut().on_changed(list, position);
    }
}

impl<'a> Layout<'a> {
    /// The elements of the union of `lists`, of which the one with the greatest id is first.
    pub(crate) fn new(tree: TreeRef<'a>, lists: &[Serial]) -> Self {
        let order = match lists {
            [list] if !tree.has(*list, Flag::Tangled) => ElementOrder::Ordinary(tree.tree.live_positions(*list)),
            [] => ElementOrder::Ordinary(LivePositions::default()),
            _ => {
                let array = tree.moves.resolved.lock().resolve(tree, lists);
                let cursor = array.cursor();
                ElementOrder::Resolved(array, cursor)
            }
        };
        Self { tree, order }
    }

    /// The positions of these lists in array order, whether they show an element or not.
    pub(crate) fn all_positions(tree: TreeRef<'_>, lists: &[Serial]) -> Vec<Serial> {
        let mut sequence: Vec<Serial> = lists.iter().flat_map(|list| tree.slots(*list)).collect();
        if lists.len() > 1 {
            // The lists were created with the same elements, which divide each into segments. The stable sort puts
            // together what the lists hold in the same segment.
            sequence.sort_by_key(|position| tree.segment(*position));
        }
        sequence
    }

    pub(crate) fn len(&self) -> usize {
        match &self.order {
            ElementOrder::Ordinary(positions) => positions.len(),
            ElementOrder::Resolved(array, _) => array.len(),
        }
    }

    /// The slots that hold the values of an element.
    #[inline]
    pub(crate) fn slots(&self, index: usize) -> Serials {
        let position = self.position(index);
        self.exception(position).map_or_else(|| Serials::from([position]), |parts| parts.slots.clone())
    }

    /// The position that shows an element.
    #[inline]
    pub(crate) fn position(&self, index: usize) -> Serial {
        match &self.order {
            ElementOrder::Ordinary(positions) => positions.get(index),
            ElementOrder::Resolved(array, cursor) => array.position(index, cursor),
        }
    }

    pub(crate) fn parts(&self, index: usize) -> ElementParts {
        let ordinary =
            || ElementParts { slots: self.slots(index), insertions: self.slots(index), markers: Serials::new() };
        self.exception(self.position(index)).cloned().unwrap_or_else(ordinary)
    }

    /// The slots of the removed elements that may hold a stranded write.
    pub(crate) fn removed(&self) -> impl Iterator<Item = &[Serial]> {
        self.resolved().into_iter().flat_map(ResolvedArray::removed)
    }

    /// The index of the element that has its values in this slot of the array's lists, if that element is shown.
    pub(crate) fn index_of(&self, slot: Serial) -> Option<usize> {
        match self.resolved() {
            Some(array) => array.index_of(self.tree, slot),
            None => self.tree.live_index(slot),
        }
    }

    /// Whether a position of the array's lists has always been the only part of its element.
    pub(crate) fn is_alone(&self, position: Serial) -> bool {
        let may_have_had_others = self.tree.has(position, Flag::Moved) || self.tree.has(position, Flag::Retired);
        let is_shared = self.tree.has(position, Flag::Shared);
        !may_have_had_others && !is_shared && self.exception(position).is_none_or(|parts| parts.slots.len() == 1)
    }

    #[inline]
    fn exception(&self, position: Serial) -> Option<&ElementParts> {
        self.resolved()?.exception(self.tree, position)
    }

    #[inline]
    fn resolved(&self) -> Option<&ResolvedArray> {
        if let ElementOrder::Resolved(array, _) = &self.order { Some(array) } else { None }
    }
}
