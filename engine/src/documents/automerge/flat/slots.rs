//! The fields and elements of a flat document, in one array.
//!
//! A *slot* is a field or element with its one live value. Writing a value replaces it in its slot. A removed slot
//! stays in the array until the document is flattened again.
//!
//! A creation writes the values of a container one after the other, so the container stores only their range. It is
//! *opened*, and gets a list of its own, when a change adds or removes one of them.
//!
//! Slots keep the ids that later changes can name, as short numbers called *serials*. A full state has two trees: the
//! *merged* tree holds what the authors meant, and the *plain* tree what Automerge, and so an earlier release, reads. A
//! value has an id in each. An element also has a *position*, the id of its insertion, and an *identity*, a hash that
//! equal concurrent insertions share.

use std::borrow::Cow;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::ids::{Ids, Serial};
use crate::documents::JSON_DEPTH_MAX;
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::Id;
use crate::documents::automerge::rows::Literal;

/// What a scalar other than a text adds to the size of a document.
pub(super) const SCALAR_BYTES: usize = 8;

/// The whole tree of a document. Its first slot is the top-level map.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Slots {
    slots: Vec<Slot>,
    ids: Ids,
    /// The slot of each value and position of the plain tree, by its serial. An unused serial has the root, so a
    /// lookup must check the slot that it finds.
    by_serial: Vec<SlotIndex>,
    /// The lists of children of the opened containers.
    opened: Vec<Opened>,
    /// The field names and texts, those of removed slots included.
    text: String,
    size: Size,
    /// The entries in all of `opened`.
    opened_entries: usize,
}

/// The index of a slot in the array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct SlotIndex(u32);

/// What the limits of a document count.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Size {
    pub(super) nodes: usize,
    pub(super) bytes: usize,
}

/// The ids of one value or position in the two trees of a full state. They differ after a move, and after the first
/// increment of an integer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdPair {
    pub(super) merged: Serial,
    pub(super) plain: Serial,
}

/// Where an element is.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ElementPosition {
    /// The id of its insertion, by which a write to the element names it.
    pub(super) insertion: IdPair,
    /// Where reads show it in the merged list: at its insertion, or at the position that a move has created.
    pub(super) shown_at: Serial,
    pub(super) identity: Identity,
}

/// A [`Digest`] that is computed when it is needed.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Identity {
    /// The list was created with this element, and the number is its place there.
    Initial(u32),
    /// The identity derives from the id of the insertion.
    Unique,
    Known(Digest),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Slot {
    parent: SlotIndex,
    value: IdPair,
    label: Label,
    content: Stored,
    depth: u8,
    is_live: bool,
}

/// How a container names one of its slots: by a key in `Slots::text`, or by a position.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Label {
    Field(SlotSpan),
    Element(ElementPosition),
}

/// The stored form of a [`Literal`]. A text refers to its bytes, and a container to its children.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Stored {
    Null,
    Bool(bool),
    Integer(i64),
    Unsigned(u64),
    Float(f64),
    Text(SlotSpan),
    Counter(i64),
    Map(Members),
    List(Members),
}

/// A range of `Slots::slots`, or of the bytes of `Slots::text`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct SlotSpan {
    start: u32,
    len: u32,
}

/// The live slots of a container, in key order or list order.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
enum Members {
    Range(SlotSpan),
    /// An index into `Slots::opened`.
    Opened(u32),
}

/// The children of an opened container.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Opened {
    slots: VecDeque<SlotIndex>,
    /// Where the last search ended. A change names the elements of a list in ascending order.
    cursor: usize,
    /// The identities of a list's elements. They are computed at the first insertion.
    identities: Option<BTreeSet<Digest>>,
}

/// The children of a container: its `opened` list if it has one, or else its `range`.
#[derive(Clone, Copy)]
pub(super) struct ChildSlots<'a> {
    range: SlotSpan,
    opened: Option<&'a VecDeque<SlotIndex>>,
}

impl SlotIndex {
    /// The top-level map.
    pub(super) const ROOT: Self = Self(0);
}

impl IdPair {
    pub(super) const fn same(serial: Serial) -> Self {
        Self { merged: serial, plain: serial }
    }

    /// Whether the plain tree holds a copy under another id.
    pub(super) fn is_copied(self) -> bool {
        self.merged != self.plain
    }
}

impl SlotSpan {
    const EMPTY: Self = Self { start: 0, len: 0 };
}

impl<'a> ChildSlots<'a> {
    pub(super) fn len(self) -> usize {
        self.opened.map_or(self.range.len as usize, VecDeque::len)
    }

    #[inline]
    pub(super) fn get(self, at: usize) -> Option<SlotIndex> {
        match self.opened {
            Some(slots) => slots.get(at).copied(),
            None => u32::try_from(at).ok().filter(|at| *at < self.range.len).map(|at| SlotIndex(self.range.start + at)),
        }
    }

    pub(super) fn last(self) -> Option<SlotIndex> {
        self.get(self.len().checked_sub(1)?)
    }

    pub(super) fn iter(self) -> impl Iterator<Item = SlotIndex> + use<'a> {
        (0..).map_while(move |at| self.get(at))
    }
}

impl Default for Slots {
    fn default() -> Self {
        let root = Slot {
            parent: SlotIndex::ROOT,
            value: IdPair::same(Serial::ROOT),
            label: Label::Field(SlotSpan::EMPTY),
            content: Stored::Map(Members::Range(SlotSpan::EMPTY)),
            depth: 0,
            is_live: true,
        };
        Self {
            slots: vec![root],
            ids: Ids::default(),
            by_serial: Vec::new(),
            opened: Vec::new(),
            text: String::new(),
            size: Size::default(),
            opened_entries: 0,
        }
    }
}

/// Reading.
impl Slots {
    pub(super) const fn ids(&self) -> &Ids {
        &self.ids
    }

    pub(super) const fn size(&self) -> Size {
        self.size
    }

    pub(super) fn parent(&self, index: SlotIndex) -> SlotIndex {
        self.slot(index).parent
    }

    pub(super) fn id_pair(&self, index: SlotIndex) -> IdPair {
        self.slot(index).value
    }

    #[inline]
    pub(super) fn literal(&self, index: SlotIndex) -> Literal<'_> {
        match self.slot(index).content {
            Stored::Null => Literal::Null,
            Stored::Bool(yes) => Literal::Bool(yes),
            Stored::Integer(number) => Literal::Integer(number),
            Stored::Unsigned(number) => Literal::Unsigned(number),
            Stored::Float(number) => Literal::Float(number),
            Stored::Text(span) => Literal::Text(self.text(span)),
            Stored::Counter(number) => Literal::Counter(number),
            Stored::Map(_) => Literal::Map,
            Stored::List(_) => Literal::List,
        }
    }

    /// The name of a field. It is empty for an element.
    #[inline]
    pub(super) fn key(&self, index: SlotIndex) -> &str {
        if let Label::Field(key) = self.slot(index).label { self.text(key) } else { "" }
    }

    /// `None` for a field.
    pub(super) fn element_position(&self, index: SlotIndex) -> Option<ElementPosition> {
        if let Label::Element(element_position) = self.slot(index).label { Some(element_position) } else { None }
    }

    /// The fields or elements of a container. A scalar has none.
    #[inline]
    pub(super) fn children(&self, index: SlotIndex) -> ChildSlots<'_> {
        match self.members(index) {
            Some(Members::Range(range)) => ChildSlots { range, opened: None },
            Some(Members::Opened(at)) => {
                ChildSlots { range: SlotSpan::EMPTY, opened: Some(&self.opened[at as usize].slots) }
            }
            None => ChildSlots { range: SlotSpan::EMPTY, opened: None },
        }
    }

    pub(super) fn field(&self, map: SlotIndex, key: &str) -> Option<SlotIndex> {
        self.children(map).get(self.search(map, key).ok()?)
    }

    /// The slot whose live value has this id in the plain tree.
    #[inline]
    pub(super) fn with_value(&self, plain: Serial) -> Option<SlotIndex> {
        self.live(plain).filter(|index| self.id_pair(*index).plain == plain)
    }

    /// The element with this position in the plain tree.
    #[inline]
    pub(super) fn with_position(&self, plain: Serial) -> Option<SlotIndex> {
        self.live(plain).filter(|index| {
            self.element_position(*index).is_some_and(|element_position| element_position.insertion.plain == plain)
        })
    }

    /// The identity of an element, even of a removed one.
    pub(super) fn identity(&self, index: SlotIndex) -> Digest {
        self.element_position(index).map_or_else(Digest::default, |element_position| match element_position.identity {
            Identity::Initial(number) => Digest::initial(number),
            Identity::Unique => Digest::unique(self.ids.id(element_position.insertion.merged)),
            Identity::Known(digest) => digest,
        })
    }

    /// The identities of a list's elements.
    pub(super) fn identities(&self, list: SlotIndex) -> Cow<'_, BTreeSet<Digest>> {
        match self.opened(list).and_then(|opened| opened.identities.as_ref()) {
            Some(identities) => Cow::Borrowed(identities),
            None => Cow::Owned(self.children(list).iter().map(|element| self.identity(element)).collect()),
        }
    }

    /// What a slot and its contents add to the document.
    pub(super) fn size_of(&self, index: SlotIndex) -> Size {
        let own = Size { nodes: 1, bytes: self.key(index).len() + bytes(self.literal(index)) };
        let inner = self.children(index).iter().map(|child| self.size_of(child));
        inner.fold(own, |sum, size| Size { nodes: sum.nodes + size.nodes, bytes: sum.bytes + size.bytes })
    }

    /// Approximate heap bytes.
    pub(super) fn weight(&self) -> usize {
        const ENTRY_BYTES: usize = 24;
        let arrays = self.slots.capacity() * size_of::<Slot>() + self.by_serial.capacity() * size_of::<SlotIndex>();
        let opened = self.opened.capacity() * size_of::<Opened>() + self.opened_entries * ENTRY_BYTES;
        arrays + opened + self.text.capacity() + self.ids.weight()
    }

    #[inline]
    fn slot(&self, index: SlotIndex) -> &Slot {
        &self.slots[index.0 as usize]
    }

    #[inline]
    fn text(&self, SlotSpan { start, len }: SlotSpan) -> &str {
        &self.text[start as usize..(start + len) as usize]
    }

    #[inline]
    fn members(&self, index: SlotIndex) -> Option<Members> {
        let (Stored::Map(members) | Stored::List(members)) = self.slot(index).content else { return None };
        Some(members)
    }

    fn opened(&self, index: SlotIndex) -> Option<&Opened> {
        if let Members::Opened(at) = self.members(index)? { self.opened.get(at as usize) } else { None }
    }

    #[inline]
    fn live(&self, plain: Serial) -> Option<SlotIndex> {
        self.by_serial.get(plain.0 as usize).copied().filter(|index| self.slot(*index).is_live)
    }

    /// Like [`slice::binary_search`] on the keys of a map.
    #[inline]
    fn search(&self, map: SlotIndex, key: &str) -> Result<usize, usize> {
        let fields = self.children(map);
        if fields.last().is_none_or(|last| self.key(last) < key) {
            return Err(fields.len());
        }

        let mut low = 0_usize;
        let mut high = fields.len();
        while low < high {
            let middle = low.midpoint(high);
            let Some(field) = fields.get(middle) else { break };
            match self.key(field).cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(middle),
            }
        }
        Err(low)
    }
}

/// Writing. After `None`, the slots are unusable.
impl Slots {
    /// Assigns serials to `count` ids from `first` on; see [`Ids::extend`].
    pub(super) fn assign_serials(&mut self, first: Id, count: u32) -> Option<Serial> {
        let serial = self.ids.extend(first, count)?;
        reserve(&mut self.by_serial, count as usize + 1);
        self.by_serial.resize(self.ids.len() + 1, SlotIndex::ROOT);
        Some(serial)
    }

    pub(super) fn reserve(&mut self, Size { nodes, bytes }: Size) {
        reserve(&mut self.slots, nodes);
        if self.text.capacity() - self.text.len() < bytes {
            self.text.reserve_exact(bytes + self.text.len() / GROWTH_SHARE);
        }
    }

    /// Adds a field. Returns `None` if the map has it already.
    #[inline]
    pub(super) fn add_field(
        &mut self,
        map: SlotIndex,
        key: &str,
        value: IdPair,
        literal: Literal<'_>,
    ) -> Option<SlotIndex> {
        let Stored::Map(_) = self.slot(map).content else { return None };
        let at = self.search(map, key).err()?;

        let label = Label::Field(self.push_text(key)?);
        self.size.bytes += key.len();
        self.add(map, at, label, value, literal)
    }

    /// Inserts an element at the index `at`. Call [`Slots::identify`] next, unless the list is new.
    #[inline]
    pub(super) fn add_element(
        &mut self,
        list: SlotIndex,
        at: usize,
        element_position: ElementPosition,
        value: IdPair,
        literal: Literal<'_>,
    ) -> Option<SlotIndex> {
        let Stored::List(_) = self.slot(list).content else { return None };
        let index = self.add(list, at, Label::Element(element_position), value, literal)?;
        *self.by_serial.get_mut(element_position.insertion.plain.0 as usize)? = index;
        Some(index)
    }

    /// The index of an element in its list. Adds the elements that the search has passed to `steps`.
    pub(super) fn index_in_list(&mut self, element: SlotIndex, steps: &mut usize) -> Option<usize> {
        let opened = match self.members(self.parent(element))? {
            Members::Range(range) => return Some(element.0.checked_sub(range.start)? as usize),
            Members::Opened(at) => self.opened.get_mut(at as usize)?,
        };
        let Opened { slots, cursor, .. } = opened;
        if slots.back() == Some(&element) {
            return Some(slots.len() - 1);
        }

        // Search from the cursor to the end, and then from the start.
        let from = (*cursor).min(slots.len());
        let passed = slots.range(from..).chain(slots.range(..from)).position(|slot| *slot == element)?;
        *steps += passed;
        *cursor = (from + passed) % slots.len();
        Some(*cursor)
    }

    /// Caches the identities of a list. Call it before inserting into a list that an earlier change has created.
    pub(super) fn cache_identities(&mut self, list: SlotIndex) -> Option<()> {
        if let Cow::Owned(identities) = self.identities(list) {
            self.open(list)?.identities = Some(identities);
        }
        Some(())
    }

    /// Sets an element's identity. Returns `None` if another element has it, since the two would read as one.
    pub(super) fn identify(&mut self, element: SlotIndex, identity: Digest) -> Option<()> {
        let Label::Element(element_position) = &mut self.slots[element.0 as usize].label else { return None };
        element_position.identity = Identity::Known(identity);
        self.open(self.parent(element))?.identities.as_mut()?.insert(identity).then_some(())
    }

    /// Replaces the value of a slot. `change_start` is the current change's first operation. Returns `None` if that
    /// change has written into the old value, because such a write would be a conflict.
    pub(super) fn replace(
        &mut self,
        index: SlotIndex,
        value: IdPair,
        literal: Literal<'_>,
        change_start: Serial,
    ) -> Option<()> {
        self.clear(index, change_start)?;
        let content = self.store(literal, self.slot(index).depth)?;
        *self.by_serial.get_mut(value.plain.0 as usize)? = index;
        let slot = &mut self.slots[index.0 as usize];
        slot.value = value;
        slot.content = content;
        Some(())
    }

    /// Removes a field or element. Fails like [`Slots::replace`].
    pub(super) fn remove(&mut self, index: SlotIndex, change_start: Serial, steps: &mut usize) -> Option<()> {
        let parent = self.parent(index);
        let at = match self.slot(index).label {
            Label::Field(key) => self.search(parent, self.text(key)).ok()?,
            Label::Element(_) => self.index_in_list(index, steps)?,
        };

        let caches_identities = self.opened(parent).is_some_and(|list| list.identities.is_some());
        let identity = caches_identities.then(|| self.identity(index));
        let opened = self.open(parent)?;
        opened.slots.remove(at)?;
        if let Some(identities) = &mut opened.identities
            && let Some(identity) = identity
        {
            identities.remove(&identity);
        }
        self.drop_slot(index, change_start)
    }

    /// Makes an integer or counter a counter with this total, whose id in the plain tree is `plain`.
    pub(super) fn set_counter(&mut self, index: SlotIndex, plain: Serial, total: i64) -> Option<()> {
        *self.by_serial.get_mut(plain.0 as usize)? = index;
        let slot = &mut self.slots[index.0 as usize];
        slot.value.plain = plain;
        slot.content = Stored::Counter(total);
        Some(())
    }

    /// Appends a slot to the array, and makes it the child of `parent` at the index `at`.
    #[inline]
    fn add(
        &mut self,
        parent: SlotIndex,
        at: usize,
        label: Label,
        value: IdPair,
        literal: Literal<'_>,
    ) -> Option<SlotIndex> {
        let index = SlotIndex(u32::try_from(self.slots.len()).ok()?);
        let depth = self.slot(parent).depth + 1;
        let content = self.store(literal, depth)?;
        reserve(&mut self.slots, 1);
        self.slots.push(Slot { parent, value, label, content, depth, is_live: true });
        self.size.nodes += 1;
        *self.by_serial.get_mut(value.plain.0 as usize)? = index;

        // The parent stays a range if the new slot is its last child, and directly follows the others in the array.
        if let Stored::Map(Members::Range(range)) | Stored::List(Members::Range(range)) =
            &mut self.slots[parent.0 as usize].content
            && at == range.len as usize
            && (range.len == 0 || range.start + range.len == index.0)
        {
            *range = SlotSpan { start: index.0 - range.len, len: range.len + 1 };
        } else {
            self.open(parent)?.slots.insert(at, index);
            self.opened_entries += 1;
        }
        Some(index)
    }

    /// Converts a new value, and counts its bytes. Returns `None` for a container that is nested too deeply.
    #[inline]
    fn store(&mut self, literal: Literal<'_>, depth: u8) -> Option<Stored> {
        self.size.bytes += bytes(literal);
        Some(match literal {
            Literal::Null => Stored::Null,
            Literal::Bool(yes) => Stored::Bool(yes),
            Literal::Integer(number) => Stored::Integer(number),
            Literal::Unsigned(number) => Stored::Unsigned(number),
            Literal::Float(number) => Stored::Float(number),
            Literal::Text(text) => Stored::Text(self.push_text(text)?),
            Literal::Counter(number) => Stored::Counter(number),
            Literal::Map | Literal::List if usize::from(depth) >= JSON_DEPTH_MAX => return None,
            Literal::Map => Stored::Map(Members::Range(SlotSpan::EMPTY)),
            Literal::List => Stored::List(Members::Range(SlotSpan::EMPTY)),
        })
    }

    #[inline]
    fn push_text(&mut self, text: &str) -> Option<SlotSpan> {
        let end = u32::try_from(self.text.len() + text.len()).ok()?;
        let len = u32::try_from(text.len()).ok()?;
        self.text.push_str(text);
        Some(SlotSpan { start: end - len, len })
    }

    /// Gives a container a list of its own, unless it has one. `None` for a scalar.
    fn open(&mut self, index: SlotIndex) -> Option<&mut Opened> {
        let (Stored::Map(members) | Stored::List(members)) = &mut self.slots[index.0 as usize].content else {
            return None;
        };
        let at = match *members {
            Members::Opened(at) => at,
            Members::Range(SlotSpan { start, len }) => {
                let at = u32::try_from(self.opened.len()).ok()?;
                self.opened.push(Opened { slots: (start..start + len).map(SlotIndex).collect(), ..Opened::default() });
                self.opened_entries += len as usize;
                *members = Members::Opened(at);
                at
            }
        };
        self.opened.get_mut(at as usize)
    }

    /// Drops the value of a slot, with its contents.
    fn clear(&mut self, index: SlotIndex, change_start: Serial) -> Option<()> {
        let is_from_current_change = self.id_pair(index).plain >= change_start;
        if is_from_current_change {
            return None;
        }

        self.size.bytes -= bytes(self.literal(index));
        (0..self.children(index).len()).try_for_each(|at| self.drop_slot(self.children(index).get(at)?, change_start))
    }

    /// Marks a slot and its contents as removed. Its parent still lists it.
    fn drop_slot(&mut self, index: SlotIndex, change_start: Serial) -> Option<()> {
        self.size = Size { nodes: self.size.nodes - 1, bytes: self.size.bytes - self.key(index).len() };
        self.slots[index.0 as usize].is_live = false;
        self.clear(index, change_start)
    }
}

/// An array grows by this fraction. Doubling would leave half of a large document's memory unused after its first edit.
const GROWTH_SHARE: usize = 8;
/// An array also gains this many spare items, because that fraction of a short one is zero.
const SPARE_ITEMS: usize = 4;

#[inline]
fn reserve<T>(items: &mut Vec<T>, more: usize) {
    if items.capacity() - items.len() < more {
        items.reserve_exact(more + items.len() / GROWTH_SHARE + SPARE_ITEMS);
    }
}

/// What a value adds to the size of a document, without its children.
#[inline]
const fn bytes(literal: Literal<'_>) -> usize {
    match literal {
        Literal::Text(text) => text.len(),
        Literal::Map | Literal::List => 0,
        Literal::Null
        | Literal::Bool(_)
        | Literal::Integer(_)
        | Literal::Unsigned(_)
        | Literal::Float(_)
        | Literal::Counter(_) => SCALAR_BYTES,
    }
}
