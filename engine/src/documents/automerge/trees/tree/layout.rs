//! Finds the elements of an array, from the positions of its list, or of several lists that unite.
//!
//! In an ordinary list, each position with a live value is one element, and nothing has to be computed. Otherwise these
//! rules turn the positions into elements, and the result is kept until a position changes:
//!
//! - Insertions with one identity are one element.
//! - An element is shown at the first of its markers in list order, or else at the first of its live insertions. Taking
//!   the first keeps the order of an array that several servers have written alike.
//!
//! For example, A and B both PUT `[x, y]` over `[y]`, and A then moves `x` to the end. The positions are A's `x`, B's
//! `x`, `y` and the marker. They give `y`, and one `x` with two insertions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::digests::ElementKey;
use super::{Flag, LivePositions, Memo, Tree, TreeRef};
use crate::documents::automerge::format::Id;
use crate::documents::automerge::trees::pool::{Pool, Serial, Serials};

/// A shorter array is resolved again for each request.
const KEPT_ELEMENTS_MIN: usize = 32;
/// How many resolved arrays a document keeps.
const KEPT_ARRAYS_MAX: usize = 8;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Moves {
    /// The marker of each move. It has a serial of its own, because the operation may also write a value elsewhere.
    by_operation: BTreeMap<Serial, Serial>,
    markers: BTreeMap<Serial, Vec<Serial>>,
    /// The later moves of each marker's element.
    superseded_by: BTreeMap<Serial, Vec<Id>>,
    #[serde(skip)]
    resolved: Memo<Vec<Arc<ResolvedArray>>>,
}

/// The elements of an array.
#[derive(Clone, Debug)]
pub(crate) struct Layout<'a> {
    tree: &'a Tree,
    order: ElementOrder<'a>,
}

#[derive(Clone, Debug)]
enum ElementOrder<'a> {
    Ordinary(LivePositions<'a>),
    Resolved(Arc<ResolvedArray>),
}

#[derive(Debug, Default)]
struct ResolvedArray {
    lists: Serials,
    /// The position that shows each element, and its index in `exceptions` if it has other parts.
    shown: Vec<(Serial, Option<usize>)>,
    exceptions: Vec<ElementParts>,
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
    pub(super) fn forget_layouts_of(&mut self, list: Serial) {
        self.resolved.get_mut().retain(|array| !array.lists.contains(&list));
    }

    pub(super) fn weight(&self) -> usize {
        const MARKER_BYTES: usize = 200;
        let bytes = |array: &Arc<ResolvedArray>| size_of_val(&array.shown[..]) + size_of_val(&array.exceptions[..]);
        self.markers.len() * MARKER_BYTES + self.resolved.lock().iter().map(bytes).sum::<usize>()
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
        self.tangle(list);
        Some(marker)
    }

    pub(crate) fn mark_moved(&mut self, marker: Serial) {
        self.set(marker, Flag::Moved);
        for insertion in Serials::from(self.marker(marker).unwrap_or_default()) {
            if self.position_of(insertion) == Some(insertion) {
                self.set(insertion, Flag::Moved);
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

    pub(super) fn tangle(&mut self, list: Serial) {
        self.set(list, Flag::Tangled);
        self.contest(list);
        self.moves.forget_layouts_of(list);
    }
}

impl<'a> Layout<'a> {
    /// The elements of the union of `lists`, of which the one with the greatest id is first.
    pub(crate) fn new(tree: TreeRef<'a>, lists: &[Serial]) -> Self {
        let order = match lists {
            [list] if !tree.has(*list, Flag::Tangled) => ElementOrder::Ordinary(tree.tree.live_positions(*list)),
            _ => ElementOrder::Resolved(ResolvedArray::kept_or_new(tree, lists)),
        };
        Self { tree: tree.tree, order }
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
            ElementOrder::Resolved(array) => array.shown.len(),
        }
    }

    /// The slots that hold the values of an element.
    #[inline]
    pub(crate) fn slots(&self, index: usize) -> Serials {
        self.exception(index).map_or_else(|| Serials::from([self.position(index)]), |parts| parts.slots.clone())
    }

    /// The position that shows an element.
    #[inline]
    pub(crate) fn position(&self, index: usize) -> Serial {
        match &self.order {
            ElementOrder::Ordinary(positions) => positions.get(index),
            ElementOrder::Resolved(array) => array.shown[index].0,
        }
    }

    pub(crate) fn parts(&self, index: usize) -> ElementParts {
        let ordinary =
            || ElementParts { slots: self.slots(index), insertions: self.slots(index), markers: Serials::new() };
        self.exception(index).cloned().unwrap_or_else(ordinary)
    }

    /// The slots of the removed elements that may hold a stranded write.
    pub(crate) fn removed(&self) -> impl Iterator<Item = &[Serial]> {
        let exceptions = if let ElementOrder::Resolved(array) = &self.order { &array.exceptions[..] } else { &[] };
        exceptions.iter().filter(|parts| parts.insertions.is_empty()).map(|parts| &parts.slots[..])
    }

    /// The indexes of the elements that have one of these slots.
    pub(crate) fn indexes_of(&self, slots: &BTreeSet<Serial>) -> Vec<usize> {
        if slots.is_empty() || matches!(self.order, ElementOrder::Ordinary(_)) {
            return slots.iter().filter_map(|slot| self.tree.live_index(*slot)).collect();
        }
        (0..self.len()).filter(|index| self.slots(*index).iter().any(|slot| slots.contains(slot))).collect()
    }

    #[inline]
    fn exception(&self, index: usize) -> Option<&ElementParts> {
        let ElementOrder::Resolved(array) = &self.order else { return None };
        array.shown[index].1.map(|exception| &array.exceptions[exception])
    }
}

impl ResolvedArray {
    fn kept_or_new(tree: TreeRef<'_>, lists: &[Serial]) -> Arc<Self> {
        let mut kept = tree.moves.resolved.lock();
        if let Some(array) = kept.iter().find(|array| array.lists[..] == *lists) {
            return Arc::clone(array);
        }

        let array = Arc::new(Self::new(tree, lists));
        if array.shown.len() >= KEPT_ELEMENTS_MIN {
            kept.truncate(KEPT_ARRAYS_MAX - 1);
            kept.insert(0, Arc::clone(&array));
        }
        array
    }

    fn new(tree: TreeRef<'_>, lists: &[Serial]) -> Self {
        let sequence = Layout::all_positions(tree, lists);
        let mut array = Self { lists: Serials::from(lists), ..Self::default() };
        let mut exception_at = array.gather_insertions(tree, &sequence);
        array.apply_moves(tree, &sequence, &mut exception_at);

        for (position, exception) in sequence.into_iter().zip(exception_at) {
            let is_shown = match exception.map(|exception| &array.exceptions[exception]) {
                Some(parts) => parts.markers.first().or(parts.insertions.first()) == Some(&position),
                None => tree.has_live_value(position),
            };
            if is_shown {
                array.shown.push((position, exception));
            }
        }
        array
    }

    /// Groups the insertions that are not ordinary by element. Returns the index of each one's element.
    fn gather_insertions(&mut self, tree: TreeRef<'_>, sequence: &[Serial]) -> Vec<Option<usize>> {
        let mut by_key: BTreeMap<ElementKey, usize> = BTreeMap::new();
        let mut exception_at = vec![None; sequence.len()];
        for (&position, exception) in sequence.iter().zip(&mut exception_at) {
            let may_share = self.lists.len() > 1 || tree.has(position, Flag::Shared);
            let is_exception = may_share || tree.has(position, Flag::Moved) || tree.has(position, Flag::HoldsStranded);
            if !is_exception || tree.values(position).next().is_none() {
                continue;
            }

            let next = self.exceptions.len();
            let index = if may_share { *by_key.entry(tree.key(position)).or_insert(next) } else { next };
            if index == next {
                self.exceptions.push(ElementParts::default());
            }

            let parts = &mut self.exceptions[index];
            parts.slots.push(position);
            if tree.has_live_value(position) {
                parts.insertions.push(position);
            }
            *exception = Some(index);
        }
        exception_at
    }

    /// Gives each marker that no later move has superseded to its element.
    fn apply_moves(&mut self, tree: TreeRef<'_>, sequence: &[Serial], exception_at: &mut [Option<usize>]) {
        let moved = || sequence.iter().copied().enumerate().filter(|(_, position)| tree.has(*position, Flag::Moved));
        let live = moved().filter(|(_, position)| tree.has_live_value(*position));
        let element_of: BTreeMap<Serial, usize> =
            live.filter_map(|(at, position)| Some((position, exception_at[at]?))).collect();

        for (at, marker) in moved().filter(|(_, marker)| tree.superseded_by(*marker).is_empty()) {
            // A marker names the insertions of its element, and moves the first that is still live.
            let mut insertions = tree.marker(marker).into_iter().flatten();
            let Some((insertion, index)) = insertions.find_map(|insertion| element_of.get_key_value(insertion)) else {
                continue;
            };

            let parts = &mut self.exceptions[*index];
            if parts.markers.is_empty()
                && let Some(moved) = parts.insertions.iter().position(|live| live == insertion)
            {
                parts.insertions.swap(0, moved);
            }
            parts.markers.push(marker);
            exception_at[at] = Some(*index);
        }
    }
}
