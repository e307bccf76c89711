//! The values of a document, overwritten ones included, as a tree of operations.
//!
//! Its terms are those of the [layer](super).
//!
//! A list is a tree of positions (RGA): each follows the position that its author saw before it, and of two that follow
//! the same one, the one with the greater operation id comes first. Markers follow Kleppmann, "Moving Elements in List
//! CRDTs", 2020.
//!
//! All mutations commute, and each costs a few lookups, apart from covering.
//!
//! # Concurrent writes that read as one
//!
//! This tree stores such writes apart, with what a read needs to unite them:
//!
//! | Two servers each | The tree records |
//! |---|---|
//! | create the list `[a]` in one field | that the lists were written with equal shapes |
//! | turn `[a]` into `[a, b]` | two positions with one identity |
//! | insert an element for one retried request | one identity too, and the values inside as duplicates |
//! | increment different counters for one retried request | one as a duplicate, ignored if the counters unite |
//!
//! # Storage
//!
//! One array holds an [entry] for each [`Serial`], which is the local number of an operation. That suffices for the
//! ordinary value, which is live and alone in its slot. Side tables hold the exceptions, so a conflict costs nothing
//! outside its own slot.
//!
//! | Module | Job |
//! |---|---|
//! | this one | adds values and positions, and finds them |
//! | [`sequence`] | keeps the slots of a container in order |
//! | [`overwrites`] | overwrites, covers and increments values, and finds stranded writes |
//! | [`digests`] | computes shapes and identities when they are needed, and pairs duplicates |
//! | [`layout`] | turns the positions of lists into the elements of an array |

mod digests;
mod entry;
mod layout;
mod overwrites;
mod sequence;

use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::{Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};

use self::digests::Digests;
pub(crate) use self::digests::{ElementKey, Tag};
pub(crate) use self::entry::{Datum, Flag, FlagSet, SharedEntries};
use self::entry::{EntryExtras, Label, TreeEntry};
pub(crate) use self::layout::Layout;
use self::layout::Moves;
use self::overwrites::Overwrites;
pub(crate) use self::overwrites::{IncrementTally, Journal, Overwrite, SeenOps, Writer};
pub(crate) use self::sequence::{LivePositions, SlotIter};
use self::sequence::{Members, Point, Sequence};
use super::pool::{IndexRange, Pool, Serial, Serials, grow, narrow};
use crate::documents::JSON_DEPTH_MAX;
use crate::documents::automerge::format::{Digest, Id, Literal, OpKey, Target};
use crate::documents::json::{SCALAR_BYTES, Size};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Tree {
    /// By serial. An image stores them as [`SharedEntries`].
    #[serde(skip)]
    entries: Vec<TreeEntry>,
    extras: Vec<EntryExtras>,
    sequences: Vec<Sequence>,
    overwrites: Overwrites,
    digests: Digests,
    moves: Moves,
    /// For each top-level map in ascending order, the size of its values that are not [hidden](Flag::Hidden).
    sizes: Vec<(Serial, Size)>,
    /// The slots that have changed since [`Tree::forget_touched`], but not those inside new containers.
    touched: Vec<Serial>,
    has_rival_containers: bool,
}

/// A tree with the pool that its serials and texts refer to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TreeRef<'a> {
    pub(crate) tree: &'a Tree,
    pub(crate) pool: &'a Pool,
}

/// A [`Target`] in terms of the pool.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TreeAddress {
    pub(crate) container: Serial,
    pub(crate) key: SlotKey,
}

/// An [`OpKey`] in terms of the pool.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SlotKey {
    Field(IndexRange),
    Element(Serial),
    After(Option<Serial>),
}

/// Results that reads compute once and keep. The lock is never contended; it only keeps a document `Sync`.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Memo<T>(Mutex<T>);

impl TreeAddress {
    /// Converts a target. `serial` returns [`Serial::INVALID`] for an id that it does not accept.
    pub(crate) fn from_target(target: &Target, pool: &mut Pool, serial: impl Fn(&Pool, Id) -> Serial) -> Self {
        let key = match &target.key {
            OpKey::Field(name) => SlotKey::Field(pool.add_text(name)),
            OpKey::Element(position) => SlotKey::Element(serial(pool, *position)),
            OpKey::After(position) => SlotKey::After(position.map(|position| serial(pool, position))),
        };
        let container = if target.container == Id::ROOT { Serial::ROOT } else { serial(pool, target.container) };
        Self { container, key }
    }
}

/// Adding.
impl Tree {
    /// Makes room for all serials of the pool.
    pub(super) fn grow(&mut self, pool: &Pool) {
        grow(&mut self.entries, pool.next().index(), TreeEntry::default());
    }

    /// Adds a top-level map, unless it exists. Each creation of the document can have its own.
    pub(super) fn add_root(&mut self, root: Serial) {
        let entry = &mut self.entries[root.index()];
        if *entry == TreeEntry::default() {
            entry.datum = Datum::Map(IndexRange::default());
            self.sizes.insert(self.sizes.partition_point(|(other, _)| *other < root), (root, Size::default()));
        }
    }

    /// The plain tree that goes with this merged one, if only one change has written, and has only added to `root`.
    pub(crate) fn to_plain(&self, root: Serial) -> Self {
        let mut entries = Vec::with_capacity(self.entries.capacity());
        entries.extend(self.entries.iter().map(TreeEntry::as_plain));
        entries.swap(Serial::ROOT.index(), root.index());
        for value in self.children(root) {
            entries[value.index()].container = Serial::ROOT;
        }

        let sizes = vec![(Serial::ROOT, self.size_max(&[root]))];
        Self { entries, extras: self.extras.clone(), sequences: self.sequences.clone(), sizes, ..Self::default() }
    }

    /// Adds a value. [`SlotKey::After`] also creates its position. If the address does not exist or the value is too
    /// deep, it returns `None` and adds nothing.
    #[inline(always)]
    pub(crate) fn add(
        &mut self,
        pool: &Pool,
        value: Serial,
        at: TreeAddress,
        datum: Datum,
        flags: FlagSet,
    ) -> Option<()> {
        let container = at.container;
        let parent = self.entries.get(container.index())?;
        let depth = parent.depth + 1;
        let is_hidden = parent.flags.has(Flag::Hidden);
        let is_too_deep = datum.is_container() && usize::from(depth) >= JSON_DEPTH_MAX;
        if is_too_deep || !self.is_unused(value) {
            return None;
        }

        let label = match at.key {
            SlotKey::Field(name) => self.place_field(pool, container, name, value)?,
            SlotKey::Element(slot) if self.is_position_in(container, slot) => self.place_rewrite(pool, slot, value),
            SlotKey::After(after) if self.marker_of(value).is_none() => {
                self.place_position(pool, container, after, value)?
            }
            SlotKey::Element(_) | SlotKey::After(_) => return None,
        };
        let entry = &mut self.entries[value.index()];
        *entry = TreeEntry { container, label, datum, flags: flags.with(Flag::Hidden, is_hidden), depth, ..*entry };

        if is_hidden {
            self.strand_within(container);
        } else {
            *self.size_around(value) += own_size(at.key, datum);
        }
        if !flags.has(Flag::WithContainer) {
            self.touch(self.slot_of(value));
        }
        Some(())
    }

    /// Adds a position without a value. `None` if the list or the preceding position does not exist.
    pub(crate) fn add_position(
        &mut self,
        pool: &Pool,
        position: Serial,
        list: Serial,
        after: Option<Serial>,
    ) -> Option<()> {
        if !self.is_unused(position) {
            return None;
        }
        let label = self.place_position(pool, list, after, position)?;
        let depth = self.entry(list).depth + 1;
        let entry = &mut self.entries[position.index()];
        *entry = TreeEntry { container: list, label, depth, ..*entry };

        self.extras_mut(position).live = 0;
        self.toggle_live(pool, position);
        self.touch(position);
        Some(())
    }

    /// Finds or creates the field for a new value.
    #[inline(always)]
    fn place_field(&mut self, pool: &Pool, map: Serial, name: IndexRange, value: Serial) -> Option<Label> {
        let Datum::Map(_) = self.entry(map).datum else { return None };
        if self.extend_range(map, value, |tree, last| {
            last.is_none_or(|last| pool.compare(tree.name_span(last), pool.bytes(name)).is_lt())
        }) {
            return Some(Label::Field(name));
        }
        self.place_field_by_search(pool, map, name, value)
    }

    fn place_field_by_search(&mut self, pool: &Pool, map: Serial, name: IndexRange, value: Serial) -> Option<Label> {
        let text = pool.text(name);
        if let Some(slot) = self.with(pool).field(map, text) {
            return Some(self.place_rewrite(pool, slot, value));
        }

        let sequence = self.open(pool, map);
        let point = self.sequences[sequence].search(|slot| self.with(pool).name(slot).cmp(text)).err()?;
        self.sequences[sequence].insert(point, value, pool, |_, _| ());
        Some(Label::Field(name))
    }

    /// Inserts a live position into its list.
    #[inline(always)]
    fn place_position(&mut self, pool: &Pool, list: Serial, after: Option<Serial>, position: Serial) -> Option<Label> {
        let Datum::List(_) = self.datum(list) else { return None };
        let after = match after {
            Some(after) => Some(self.position_of(after).filter(|after| self.container(*after) == list)?),
            None => None,
        };
        let segment = after.map_or(0, |after| self.segment(after));
        let label = Label::Position { after: after.unwrap_or(Serial::ROOT), segment };
        if self.extend_range(list, position, |_, last| last == after) {
            return Some(label);
        }
        self.insert_position(pool, list, after, position).map(|()| label)
    }

    fn insert_position(&mut self, pool: &Pool, list: Serial, after: Option<Serial>, position: Serial) -> Option<()> {
        let id = pool.id(position);
        if after.is_some_and(|after| pool.id(after) >= id) {
            return None;
        }
        let sequence = self.open(pool, list);
        let after = after.map(|after| self.locate(sequence, after));
        let point = self.sequences[sequence].insertion_point(after, id, pool);

        let Self { entries, extras, sequences, .. } = self;
        sequences[sequence].insert(point, position, pool, |slot, block| set_block(entries, extras, slot, block));
        Some(())
    }

    /// Makes a new value the latest of an existing slot.
    fn place_rewrite(&mut self, pool: &Pool, slot: Serial, value: Serial) -> Label {
        let extras = self.extras_mut(slot);
        let previous = std::mem::replace(&mut extras.latest, value);
        extras.live += 1;

        if extras.live == 1 {
            self.toggle_live(pool, slot);
        } else {
            self.contest(self.container(slot));
            self.has_rival_containers |= self.datum(previous).is_container();
        }
        Label::Rewrite { slot, previous }
    }

    /// Appends a slot to a container that is still a range, if it has the next serial and `follows` the last slot.
    /// A creation adds all its values this way.
    #[inline(always)]
    fn extend_range(
        &mut self,
        container: Serial,
        slot: Serial,
        follows: impl Fn(&Self, Option<Serial>) -> bool,
    ) -> bool {
        let Members::Range(IndexRange { start, len }) = self.members(container) else { return false };
        let last = len.checked_sub(1).map(|offset| Serial(start + offset));
        let fits = last.is_none_or(|last| last.0 + 1 == slot.0) && follows(self, last);
        if fits {
            self.set_members(container, IndexRange { start: slot.0 - len, len: len + 1 });
        }
        fits
    }

    /// Gives a container a sequence, unless it has one. Returns its index.
    fn open(&mut self, pool: &Pool, container: Serial) -> usize {
        let datum = self.entry(container).datum;
        let (Datum::Map(slots) | Datum::List(slots)) = datum else { unreachable!("only a container has slots") };
        if self.has(container, Flag::Opened) {
            return slots.start as usize;
        }

        let sequence = Sequence::from_range(slots, pool);
        if let Datum::List(_) = datum {
            for block in sequence.blocks() {
                block.slots.iter().for_each(|slot| set_block(&mut self.entries, &mut self.extras, *slot, block.number));
            }
        }

        let index = self.sequences.len();
        self.sequences.push(sequence);
        self.set_members(container, IndexRange { start: narrow(index), len: 0 });
        self.set(container, Flag::Opened);
        index
    }

    #[inline(always)]
    fn set_members(&mut self, container: Serial, members: IndexRange) {
        if let Datum::Map(slots) | Datum::List(slots) = &mut self.entries[container.index()].datum {
            *slots = members;
        }
    }

    /// Call it when a slot gains its first live value, or loses its last.
    fn toggle_live(&mut self, pool: &Pool, slot: Serial) {
        if self.is_position(slot) {
            let sequence = self.open(pool, self.container(slot));
            let point = self.locate(sequence, slot);
            self.sequences[sequence].toggle_live(point);
        }
    }

    fn locate(&self, sequence: usize, position: Serial) -> Point {
        self.sequences[sequence].locate(self.extras(position).block, position)
    }

    /// Sets [`Flag::Contested`] on a container and those around it.
    fn contest(&mut self, mut container: Serial) {
        while !self.has(container, Flag::Contested) {
            self.set(container, Flag::Contested);
            let Some(outer) = self.parent(container) else { return };
            container = outer;
        }
    }

    fn touch(&mut self, slot: Serial) {
        if self.touched.last() != Some(&slot) {
            self.touched.push(slot);
        }
        if self.is_position(slot) {
            self.outdate_layout(slot);
        }
    }

    pub(crate) fn forget_touched(&mut self) {
        self.touched.clear();
    }

    pub(crate) fn set_segment(&mut self, position: Serial, number: u32) {
        if let Label::Position { segment, .. } = &mut self.entries[position.index()].label {
            *segment = number;
        }
    }

    #[inline]
    pub(crate) fn set(&mut self, serial: Serial, flag: Flag) {
        let flags = &mut self.entries[serial.index()].flags;
        *flags = flags.with(flag, true);
    }

    /// The size of the top-level map that holds a value.
    #[inline(always)]
    fn size_around(&mut self, value: Serial) -> &mut Size {
        let root = if self.sizes.len() > 1 { self.ancestors(value).last() } else { None };
        let index = root.map_or(0, |root| self.sizes.partition_point(|(other, _)| *other < root));
        &mut self.sizes[index].1
    }

    fn extras_mut(&mut self, serial: Serial) -> &mut EntryExtras {
        extras_mut(&mut self.entries, &mut self.extras, serial)
    }
}

/// Finding. Only [`Tree::datum`], [`Tree::is_value`] and [`Tree::position_of`] accept a serial that the tree may lack.
impl Tree {
    pub(crate) const fn with<'a>(&'a self, pool: &'a Pool) -> TreeRef<'a> {
        TreeRef { tree: self, pool }
    }

    /// Whether a write was concurrent with that of a container to the same slot. It only serves to estimate work.
    pub(crate) const fn has_rival_containers(&self) -> bool {
        self.has_rival_containers
    }

    #[inline]
    pub(crate) fn datum(&self, value: Serial) -> Datum {
        self.entries.get(value.index()).map_or(Datum::Absent, |entry| entry.datum)
    }

    /// Whether the operation has written a value into this tree. A top-level map is none.
    #[inline]
    pub(crate) fn is_value(&self, serial: Serial) -> bool {
        self.entries.get(serial.index()).is_some_and(|entry| !matches!(entry.datum, Datum::Absent) && entry.depth > 0)
    }

    /// The position that an operation has created, by an insertion or a move.
    #[inline]
    pub(crate) fn position_of(&self, operation: Serial) -> Option<Serial> {
        let is_position = matches!(self.entries.get(operation.index())?.label, Label::Position { .. });
        if is_position { Some(operation) } else { self.marker_of(operation) }
    }

    #[inline]
    pub(crate) fn is_position(&self, slot: Serial) -> bool {
        matches!(self.entry(slot).label, Label::Position { .. })
    }

    #[inline]
    pub(crate) fn has(&self, serial: Serial, flag: Flag) -> bool {
        self.entry(serial).flags.has(flag)
    }

    /// The container of a value or slot.
    #[inline]
    pub(crate) fn container(&self, serial: Serial) -> Serial {
        self.entry(serial).container
    }

    /// Like [`Tree::container`], but `None` for a top-level map.
    pub(crate) fn parent(&self, value: Serial) -> Option<Serial> {
        (self.entry(value).depth > 0).then(|| self.container(value))
    }

    /// The containers around a value or slot, the innermost first.
    pub(crate) fn ancestors(&self, serial: Serial) -> impl Iterator<Item = Serial> {
        std::iter::successors(self.parent(serial), |container| self.parent(*container))
    }

    #[inline]
    pub(crate) fn slot_of(&self, value: Serial) -> Serial {
        if let Label::Rewrite { slot, .. } = self.entry(value).label { slot } else { value }
    }

    /// The field or element that holds a value.
    pub(crate) fn address(&self, value: Serial) -> TreeAddress {
        let slot = self.slot_of(value);
        let key =
            if let Label::Field(name) = self.entry(slot).label { SlotKey::Field(name) } else { SlotKey::Element(slot) };
        TreeAddress { container: self.container(slot), key }
    }

    /// The position that the author of this one saw before it.
    pub(crate) fn follows(&self, position: Serial) -> Option<Serial> {
        let Label::Position { after, .. } = self.entry(position).label else { return None };
        (after != Serial::ROOT).then_some(after)
    }

    #[inline]
    pub(crate) fn segment(&self, position: Serial) -> u32 {
        if let Label::Position { segment, .. } = self.entry(position).label { segment } else { 0 }
    }

    /// The slots of a container in key order or list order, those without a live value included. A scalar has none.
    #[inline]
    pub(crate) fn slots(&self, container: Serial) -> SlotIter<'_> {
        self.members(container).iter()
    }

    #[inline]
    pub(super) fn slot_count(&self, container: Serial) -> u32 {
        self.members(container).len()
    }

    /// Like [`Tree::slots`], but only those with a live value.
    #[inline]
    pub(crate) fn live_slots(&self, container: Serial) -> impl Iterator<Item = Serial> {
        self.slots(container).filter(|slot| self.has_live_value(*slot))
    }

    pub(crate) fn live_positions(&self, list: Serial) -> LivePositions<'_> {
        LivePositions::new(self.members(list))
    }

    /// The index of a position among the live ones of its list, if it is live.
    pub(crate) fn live_index(&self, position: Serial) -> Option<usize> {
        let index = || self.live_positions(self.container(position)).index_of(self.extras(position).block, position);
        self.has_live_value(position).then(index)
    }

    /// The positions before this one in its list, the nearest first.
    pub(crate) fn positions_before(&self, position: Serial) -> impl Iterator<Item = Serial> {
        self.members(self.container(position)).before(self.extras(position).block, position)
    }

    /// Whether a list is known to have the same live positions in another tree. It compares 64 at a time.
    pub(crate) fn has_same_positions(&self, list: Serial, other: &Self) -> bool {
        self.members(list) == other.members(list)
    }

    /// All values of a slot, the last to arrive first.
    #[inline]
    pub(crate) fn values(&self, slot: Serial) -> impl Iterator<Item = Serial> {
        let previous = |value: &Serial| {
            if let Label::Rewrite { previous, .. } = self.entry(*value).label { Some(previous) } else { None }
        };
        std::iter::successors(Some(self.extras(slot).latest), previous).filter(|value| self.is_value(*value))
    }

    /// The live values of a slot. The search ends at the last one, so it rarely passes an overwritten value.
    #[inline]
    pub(crate) fn live_values(&self, slot: Serial) -> impl Iterator<Item = Serial> {
        self.values(slot).filter(|value| self.is_live(*value)).take(self.extras(slot).live as usize)
    }

    #[inline(always)]
    pub(crate) fn has_live_value(&self, slot: Serial) -> bool {
        self.extras(slot).live > 0
    }

    /// The live value of a slot that has exactly one.
    #[inline(always)]
    pub(crate) fn sole_value(&self, slot: Serial) -> Option<Serial> {
        if self.entry(slot).extras == 0 {
            return Some(slot);
        }
        self.sole_rewritten_value(slot)
    }

    fn sole_rewritten_value(&self, slot: Serial) -> Option<Serial> {
        if self.extras(slot).live == 1 { self.live_values(slot).next() } else { None }
    }

    #[inline]
    pub(crate) fn is_live(&self, value: Serial) -> bool {
        self.extras(value).overwrite == 0
    }

    /// All values directly inside a container.
    pub(crate) fn children(&self, container: Serial) -> impl Iterator<Item = Serial> {
        self.slots(container).flat_map(|slot| self.values(slot))
    }

    pub(crate) fn touched(&self) -> &[Serial] {
        &self.touched
    }

    /// No read of these top-level maps shows more than this. It includes the rivals.
    pub(crate) fn size_max(&self, roots: &[Serial]) -> Size {
        let mut total = Size::default();
        for index in roots.iter().filter_map(|root| self.sizes.binary_search_by_key(root, |(root, _)| *root).ok()) {
            total += self.sizes[index].1;
        }
        total
    }

    /// Approximate heap bytes.
    pub(crate) fn weight(&self) -> usize {
        const SEQUENCE_BYTES: usize = 160;
        let arrays = self.entries.capacity() * size_of::<TreeEntry>()
            + self.extras.capacity() * (size_of::<EntryExtras>() + size_of::<Serial>())
            + self.touched.capacity() * size_of::<Serial>();
        let side_tables = self.overwrites.weight() + self.digests.weight() + self.moves.weight();
        arrays + self.sequences.len() * SEQUENCE_BYTES + side_tables
    }

    #[inline(always)]
    fn entry(&self, serial: Serial) -> &TreeEntry {
        &self.entries[serial.index()]
    }

    #[inline(always)]
    fn is_unused(&self, serial: Serial) -> bool {
        matches!(self.entries.get(serial.index()), Some(TreeEntry { label: Label::None, datum: Datum::Absent, .. }))
    }

    /// Whether an insertion has created this position in the list. A marker has a serial of its own, so no operation
    /// can name it as an element.
    fn is_position_in(&self, list: Serial, position: Serial) -> bool {
        self.position_of(position) == Some(position) && self.container(position) == list
    }

    #[inline(always)]
    fn extras(&self, serial: Serial) -> EntryExtras {
        self.entry(serial).extras.checked_sub(1).map_or(untouched(serial), |index| self.extras[index as usize])
    }

    #[inline(always)]
    fn members(&self, container: Serial) -> Members<'_> {
        let entry = self.entry(container);
        let (Datum::Map(slots) | Datum::List(slots)) = entry.datum else {
            return Members::Range(IndexRange::default());
        };
        if entry.flags.has(Flag::Opened) {
            Members::Opened(&self.sequences[slots.start as usize])
        } else {
            Members::Range(slots)
        }
    }

    #[inline(always)]
    fn name_span(&self, slot: Serial) -> IndexRange {
        if let Label::Field(name) = self.entry(slot).label { name } else { IndexRange::default() }
    }
}

impl<'a> TreeRef<'a> {
    pub(crate) fn id(self, serial: Serial) -> Id {
        self.pool.id(serial)
    }

    /// The value that the operation has written into this tree.
    pub(crate) fn find(self, id: Id) -> Option<Serial> {
        self.pool.serial(id).filter(|serial| self.is_value(*serial))
    }

    /// The values that the operations from `first` to the counter `last_op` have written.
    pub(crate) fn values_from(self, first: Id, last_op: u32) -> impl Iterator<Item = Serial> {
        let author = first.author;
        (first.counter..=last_op).filter_map(move |counter| self.find(Id { counter, author }))
    }

    /// The value as it was written, without its increments.
    #[inline(always)]
    pub(crate) fn literal(self, value: Serial) -> Literal<'a> {
        self.datum(value).literal(self.pool)
    }

    /// The name of a field. It is empty for a position.
    #[inline(always)]
    pub(crate) fn name(self, slot: Serial) -> &'a str {
        self.pool.text(self.name_span(slot))
    }

    /// The slot of a field. `None` also if `map` is no map.
    pub(crate) fn field(self, map: Serial, name: &str) -> Option<Serial> {
        let Datum::Map(_) = self.datum(map) else { return None };
        let compare = |slot: Serial| self.pool.compare(self.name_span(slot), name.as_bytes());
        let mut range = match self.members(map) {
            Members::Range(slots) => slots.start..slots.start + slots.len,
            Members::Opened(sequence) => return sequence.search(compare).ok(),
        };

        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            match compare(Serial(middle)) {
                Ordering::Less => range.start = middle + 1,
                Ordering::Greater => range.end = middle,
                Ordering::Equal => return Some(Serial(middle)),
            }
        }
        None
    }

    /// The slots that a field has in these maps.
    pub(crate) fn fields(self, maps: &[Serial], name: &str) -> Serials {
        maps.iter().filter_map(|map| self.field(*map, name)).collect()
    }

    /// The live values of these slots, the greatest id first.
    pub(crate) fn live_descending(self, slots: &[Serial]) -> Serials {
        let mut live = Serials::new();
        for slot in slots {
            self.live_values(*slot).for_each(|value| live.push(value));
        }
        self.sort_descending(&mut live);
        live
    }

    pub(crate) fn sort_descending(self, values: &mut [Serial]) {
        values.sort_unstable_by_key(|value| std::cmp::Reverse(self.id(*value)));
    }

    /// Like [`Tree::address`], as an operation names it.
    pub(crate) fn target(self, value: Serial) -> Target {
        let slot = self.slot_of(value);
        let key =
            if self.is_position(slot) { OpKey::Element(self.id(slot)) } else { OpKey::Field(self.name(slot).into()) };
        Target { container: self.id(self.container(slot)), key }
    }

    /// The slot of a value, and then that of each container around it.
    pub(crate) fn slots_around(self, value: Serial) -> impl Iterator<Item = Serial> {
        let values = std::iter::once(value).chain(self.tree.ancestors(value));
        values.filter(move |value| self.is_value(*value)).map(move |value| self.slot_of(value))
    }

    /// The names of the fields among [`TreeRef::slots_around`].
    pub(crate) fn names_around(self, value: Serial) -> impl Iterator<Item = &'a str> {
        self.slots_around(value).filter(move |slot| !self.is_position(*slot)).map(move |field| self.name(field))
    }

    /// The identity that a PUT derives for a position with this value; see [`Digest::following`].
    pub(crate) fn identity_by_neighbour(self, position: Serial, value: Serial, collisions: u32) -> Digest {
        let neighbour = self.follows(position).map(|before| self.identity(before)).unwrap_or_default();
        Digest::following(neighbour, self.first_shape(value).unwrap_or_default(), collisions)
    }

    /// Whether the tree has this value at the address.
    pub(super) fn is_at(self, value: Serial, at: TreeAddress) -> bool {
        if !self.is_value(value) || self.container(value) != at.container {
            return false;
        }
        match (self.address(value).key, at.key) {
            (SlotKey::Field(name), SlotKey::Field(other)) => self.pool.text(name) == self.pool.text(other),
            (SlotKey::Element(position), SlotKey::Element(other)) => position == other,
            (_, _) => false,
        }
    }
}

impl Deref for TreeRef<'_> {
    type Target = Tree;

    fn deref(&self) -> &Tree {
        self.tree
    }
}

impl<T> Memo<T> {
    /// A panic leaves no half-written result, so poisoning means nothing.
    fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get_mut(&mut self) -> &mut T {
        self.0.get_mut().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Clone> Clone for Memo<T> {
    fn clone(&self) -> Self {
        Self(Mutex::new(self.lock().clone()))
    }
}

/// What a value adds to the document, without its contents.
#[inline(always)]
const fn own_size(key: SlotKey, datum: Datum) -> Size {
    let name_bytes = if let SlotKey::Field(name) = key { name.len } else { 0 };
    let scalar_bytes = if datum.is_container() { 0 } else { SCALAR_BYTES };
    let value_bytes = if let Datum::Text(text) = datum { text.len as usize } else { scalar_bytes };
    Size { nodes: 1, bytes: name_bytes as usize + value_bytes }
}

/// The extras of an entry that stores none.
const fn untouched(serial: Serial) -> EntryExtras {
    EntryExtras { latest: serial, live: 1, block: 0, overwrite: 0 }
}

fn extras_mut<'a>(entries: &mut [TreeEntry], extras: &'a mut Vec<EntryExtras>, serial: Serial) -> &'a mut EntryExtras {
    let entry = &mut entries[serial.index()];
    if entry.extras == 0 {
        extras.push(untouched(serial));
        entry.extras = narrow(extras.len());
    }
    &mut extras[entry.extras as usize - 1]
}

/// No position ever moves into block 0, so those of a short list need no extras.
fn set_block(entries: &mut [TreeEntry], extras: &mut Vec<EntryExtras>, position: Serial, block: u32) {
    if block > 0 {
        extras_mut(entries, extras, position).block = block;
    }
}
