//! The elements of an array that is not ordinary, by the rules of the [parent module](super).
//!
//! A [`ResolvedArray`] has a sequence of its own with the positions of all its lists, in which a position counts as
//! live if it shows an element. An ordinary position is an element by itself. Any other belongs to an *exception*, which
//! lists the parts of its element.
//!
//! A changed position affects only the element that it leaves and the one that it joins. So a tree keeps its long
//! arrays, notes which of their positions change, and updates those elements when the array is next asked for.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::ElementParts;
use crate::documents::automerge::trees::pool::{Serial, Serials, narrow};
use crate::documents::automerge::trees::tree::digests::ElementKey;
use crate::documents::automerge::trees::tree::sequence::{Cursor, Point, Sequence};
use crate::documents::automerge::trees::tree::{Flag, TreeRef};
use crate::knob;

/// An array with fewer positions is resolved again for each request.
const KEPT_POSITIONS_MIN: usize = 32;
/// How many resolved arrays a document keeps.
const KEPT_ARRAYS_MAX: usize = 64;

/// The long arrays of a tree, the most recently used first.
#[derive(Clone, Debug, Default)]
pub(super) struct KeptArrays(Vec<KeptArray>);

#[derive(Clone, Debug)]
struct KeptArray {
    array: Arc<ResolvedArray>,
    /// The positions that were added or changed since the last update, and no more than the array has.
    changed: Vec<Serial>,
}

#[derive(Clone, Debug)]
pub(super) struct ResolvedArray {
    lists: Serials,
    order: Sequence,
    places: BTreeMap<Serial, Place>,
    exceptions: Vec<ElementParts>,
    /// The exception of each key, for the insertions that may share theirs.
    by_key: BTreeMap<ElementKey, u32>,
    /// Each insertion with a marker that names it, unless a later move has superseded that marker.
    named: BTreeSet<(Serial, Serial)>,
    /// The exceptions without a live value that may hold a stranded write.
    removed: BTreeSet<u32>,
}

/// Where a position is in a [`ResolvedArray`].
#[derive(Clone, Copy, Debug, Default)]
struct Place {
    /// The number of its block in the order.
    block: u32,
    exception: Option<u32>,
}

impl KeptArrays {
    /// The current elements of the union of `lists`.
    pub(super) fn resolve(&mut self, tree: TreeRef<'_>, lists: &[Serial]) -> Arc<ResolvedArray> {
        let found = self.0.iter().position(|kept| kept.array.lists[..] == *lists);
        let updated = found.and_then(|index| self.0.remove(index).updated(tree));
        let array = updated.unwrap_or_else(|| Arc::new(ResolvedArray::new(tree, lists)));

        if array.places.len() >= knob!("kept_array_positions", KEPT_POSITIONS_MIN) {
            self.0.truncate(KEPT_ARRAYS_MAX - 1);
            self.0.insert(0, KeptArray { array: Arc::clone(&array), changed: Vec::new() });
        }
        array
    }

    pub(super) fn on_changed(&mut self, list: Serial, position: Serial) {
        self.0.retain_mut(|KeptArray { array, changed }| {
            if array.lists.contains(&list) {
                changed.push(position);
            }
            // Beyond this, an update would cost more than resolving the array again.
            changed.len() <= array.places.len()
        });
    }

    /// Approximate heap bytes.
    pub(super) fn weight(&self) -> usize {
        const POSITION_BYTES: usize = 32;
        const EXCEPTION_BYTES: usize = size_of::<ElementParts>() + 32;
        let bytes = |KeptArray { array, .. }: &KeptArray| {
            array.places.len() * POSITION_BYTES + array.exceptions.len() * EXCEPTION_BYTES
        };
        self.0.iter().map(bytes).sum()
    }
}

impl KeptArray {
    /// `None` if the array must be resolved again.
    fn updated(mut self, tree: TreeRef<'_>) -> Option<Arc<ResolvedArray>> {
        if self.changed.is_empty() {
            return Some(self.array);
        }

        let array = Arc::make_mut(&mut self.array);
        self.changed.sort_unstable();
        self.changed.dedup();
        for position in &self.changed {
            array.place(tree, *position)?;
        }
        array.update(tree, &self.changed);
        Some(self.array)
    }
}

/// Reading.
impl ResolvedArray {
    pub(super) const fn len(&self) -> usize {
        self.order.live_len()
    }

    /// The position that shows an element.
    pub(super) fn position(&self, index: usize, cursor: &Cursor) -> Serial {
        self.order.live_slot(index, cursor)
    }

    pub(super) fn cursor(&self) -> Cursor {
        self.order.cursor_at_end()
    }

    /// The element that a position belongs to, unless the position is an element by itself or belongs to none.
    #[inline]
    pub(super) fn exception(&self, tree: TreeRef<'_>, position: Serial) -> Option<&ElementParts> {
        if self.is_ordinary(tree, position) {
            return None;
        }
        self.places.get(&position)?.exception.map(|index| &self.exceptions[index as usize])
    }

    /// The index of the element that has its values in this slot, if that element is shown.
    pub(super) fn index_of(&self, tree: TreeRef<'_>, slot: Serial) -> Option<usize> {
        let position = match self.exception(tree, slot) {
            Some(parts) if parts.slots.contains(&slot) => parts.shown_at()?,
            Some(_) => return None,
            None => slot,
        };
        let point = self.point(position);
        self.order.is_live(point).then(|| self.order.live_before(point))
    }

    /// The slots of the removed elements that may hold a stranded write.
    pub(super) fn removed(&self) -> impl Iterator<Item = &[Serial]> {
        self.removed.iter().map(|index| &self.exceptions[*index as usize].slots[..])
    }

    #[inline]
    fn is_ordinary(&self, tree: TreeRef<'_>, position: Serial) -> bool {
        !self.may_share(tree, position) && !tree.has(position, Flag::Moved) && !tree.has(position, Flag::HoldsStranded)
    }

    #[inline]
    fn may_share(&self, tree: TreeRef<'_>, position: Serial) -> bool {
        self.lists.len() > 1 || tree.has(position, Flag::Shared)
    }

    fn point(&self, position: Serial) -> Point {
        self.order.locate(self.places[&position].block, position)
    }
}

/// Building and updating.
impl ResolvedArray {
    fn new(tree: TreeRef<'_>, lists: &[Serial]) -> Self {
        let mut positions = super::Layout::all_positions(tree, lists);
        let order = Sequence::from_slots(&positions, |position| tree.has_live_value(position), tree.pool);
        let places = order.blocks().iter().flat_map(|block| {
            block.slots.iter().map(|position| (*position, Place { block: block.number, exception: None }))
        });
        let mut array = Self {
            lists: Serials::from(lists),
            places: places.collect(),
            order,
            exceptions: Vec::new(),
            by_key: BTreeMap::new(),
            named: BTreeSet::new(),
            removed: BTreeSet::new(),
        };

        positions.retain(|position| !array.is_ordinary(tree, *position));
        array.update(tree, &positions);
        array
    }

    /// Inserts a position into the order, unless it is there. `None` if its place is not known: the segments of its list
    /// do not ascend, which only a forged change can cause.
    fn place(&mut self, tree: TreeRef<'_>, position: Serial) -> Option<()> {
        // The positions directly before it may be new too.
        let mut new = Serials::new();
        let mut previous = Some(position);
        while let Some(unplaced) = previous.filter(|previous| !self.places.contains_key(previous)) {
            new.push(unplaced);
            previous = tree.positions_before(unplaced).next();
        }

        for position in new.into_iter().rev() {
            let rank = self.rank(tree, position);
            let point = match previous {
                Some(previous) if self.rank(tree, previous) == rank => self.point(previous).next(),
                Some(_) => return None,
                None => self.order.partition_point(|other| self.rank(tree, other) < rank),
            };
            let Self { order, places, .. } = self;
            order.insert(point, position, tree.pool, |moved, block| places.entry(moved).or_default().block = block);
            previous = Some(position);
        }
        Some(())
    }

    /// What [`Layout::all_positions`](super::Layout::all_positions) sorts by. Equal ranks keep the order of their list.
    fn rank(&self, tree: TreeRef<'_>, position: Serial) -> (u32, Option<usize>) {
        let segment = if self.lists.len() > 1 { tree.segment(position) } else { 0 };
        (segment, self.lists.iter().position(|list| *list == tree.container(position)))
    }

    /// Gives each of these positions to its element, and then decides anew where those elements are shown.
    fn update(&mut self, tree: TreeRef<'_>, changed: &[Serial]) {
        let mut affected = Vec::new();
        let mut markers = Serials::new();
        for &position in changed {
            if let Some(insertions) = tree.marker(position) {
                self.update_names(tree, position, insertions);
                markers.push(position);
            } else {
                let exception = self.exception_of_insertion(tree, position);
                affected.extend(self.assign(tree, position, exception));
                let naming = self.named.range((position, Serial::ROOT)..(position, Serial::INVALID));
                markers.extend(naming.map(|(_, marker)| *marker));
            }
        }

        // The element of a marker depends on those of the insertions.
        for marker in markers {
            let exception = self.exception_of_marker(tree, marker);
            affected.extend(self.assign(tree, marker, exception));
        }

        affected.sort_unstable();
        affected.dedup();
        for exception in affected {
            self.settle(tree, exception);
        }
    }

    fn update_names(&mut self, tree: TreeRef<'_>, marker: Serial, insertions: &[Serial]) {
        for insertion in insertions {
            if tree.superseded_by(marker).is_empty() {
                self.named.insert((*insertion, marker));
            } else {
                self.named.remove(&(*insertion, marker));
            }
        }
    }

    /// Finds or creates the exception that an insertion belongs to.
    fn exception_of_insertion(&mut self, tree: TreeRef<'_>, position: Serial) -> Option<u32> {
        if self.is_ordinary(tree, position) || tree.values(position).next().is_none() {
            return None;
        }

        let next = narrow(self.exceptions.len());
        let index = if self.may_share(tree, position) {
            *self.by_key.entry(tree.key(position)).or_insert(next)
        } else {
            self.places[&position].exception.unwrap_or(next)
        };
        if index == next {
            self.exceptions.push(ElementParts::default());
        }
        Some(index)
    }

    fn exception_of_marker(&self, tree: TreeRef<'_>, marker: Serial) -> Option<u32> {
        if !tree.has(marker, Flag::Moved) || !tree.superseded_by(marker).is_empty() {
            return None;
        }
        self.places[&self.moved_by(tree, marker)?].exception
    }

    /// A marker names the insertions of its element, and moves the first that is still live.
    fn moved_by(&self, tree: TreeRef<'_>, marker: Serial) -> Option<Serial> {
        tree.marker(marker)?.iter().copied().find(|insertion| {
            self.places.contains_key(insertion) && tree.has(*insertion, Flag::Moved) && tree.has_live_value(*insertion)
        })
    }

    /// Moves a position into an exception, or out of all. Returns the exceptions that must then be settled.
    fn assign(&mut self, tree: TreeRef<'_>, position: Serial, new: Option<u32>) -> impl Iterator<Item = u32> + use<> {
        let place = self.places.get_mut(&position).expect("each position of the lists is placed");
        let old = std::mem::replace(&mut place.exception, new);
        let is_marker = tree.marker(position).is_some();

        if old != new {
            if let Some(old) = old {
                self.exceptions[old as usize].positions_mut(is_marker).retain(|other| *other != position);
            }
            if let Some(new) = new {
                self.exceptions[new as usize].positions_mut(is_marker).push(position);
            }
        }
        if new.is_none() {
            self.order.set_live(self.point(position), tree.has_live_value(position));
        }
        old.into_iter().chain(new)
    }

    /// Sorts the parts of an element, and shows it at one of them.
    fn settle(&mut self, tree: TreeRef<'_>, index: u32) {
        let mut parts = std::mem::take(&mut self.exceptions[index as usize]);
        parts.slots.sort_by_key(|slot| self.point(*slot));
        parts.markers.sort_by_key(|marker| self.point(*marker));

        parts.insertions = parts.slots.iter().copied().filter(|slot| tree.has_live_value(*slot)).collect();
        let moved = parts.markers.first().and_then(|marker| self.moved_by(tree, *marker));
        if let Some(at) = parts.insertions.iter().position(|insertion| Some(*insertion) == moved) {
            parts.insertions.swap(0, at);
        }

        for &position in parts.slots.iter().chain(&parts.markers) {
            self.order.set_live(self.point(position), parts.shown_at() == Some(position));
        }
        if parts.insertions.is_empty() && parts.slots.iter().any(|slot| tree.has(*slot, Flag::HoldsStranded)) {
            self.removed.insert(index);
        } else {
            self.removed.remove(&index);
        }
        self.exceptions[index as usize] = parts;
    }
}

impl ElementParts {
    /// The position that shows the element. `None` if it is removed.
    fn shown_at(&self) -> Option<Serial> {
        self.markers.first().or(self.insertions.first()).copied()
    }

    const fn positions_mut(&mut self, are_markers: bool) -> &mut Serials {
        if are_markers { &mut self.markers } else { &mut self.slots }
    }
}
