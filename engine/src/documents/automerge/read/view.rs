//! A document as JSON that remembers where each part is stored, and holds only the parts that were asked for.
//!
//! A new view is closed: it only refers to the tree. Asking for a field or element opens that one. An edit of
//! `/items/7/price` thus opens three values, however large the document is, and whatever conflicts it has elsewhere.
//!
//! Each open value is an [`Item`] with the serials of the operations that wrote it. It can have several: if A and B
//! both create an object in one field, the two unite. An item also has its rivals, of which there are three kinds:
//!
//! - Concurrent values that have lost. If A sets a field to 1 and B to 2, one is the item and the other its rival.
//! - Values with a stranded write. If A deletes an object while B sets a field in it, the object stays deleted, and is
//!   a rival.
//! - Writes to a deleted life that the creation of the next one had not seen.
//!
//! The [`write`](crate::documents::automerge::write) layer applies a client's edit to a view, and then turns the
//! changed view into operations. "The edit" below is that edit. For a mere read, there is none.

mod array;
mod conflicts;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};

pub(crate) use self::array::{Array, Element, ElementOrigin, Piece, StoredElement};
use super::groups::groups;
use super::shown::{Equality, Shown, field_slots};
use crate::documents::automerge::format::{Digest, Id, Literal};
use crate::documents::automerge::trees::{Flag, History, LifeRoots, ReplacedLife, Serial, Serials, TreePair, TreeRef};
use crate::documents::json::Size;

/// The value of a field or element.
#[derive(Clone, Debug)]
pub(crate) struct Item<'a> {
    reader: ViewReader<'a>,
    pub(crate) content: Content<'a>,
    /// The values that read as this one, the greatest id first. Empty if the edit wrote it.
    pub(crate) stored: Serials,
    pub(crate) rivals: Vec<Rival<'a>>,
}

#[derive(Clone, Debug)]
pub(crate) enum Content<'a> {
    /// A scalar or closed container, as the tree has it.
    Stored,
    /// A scalar or closed container that the edit writes.
    New(Cow<'a, Value>),
    /// A counter that the edit creates.
    NewCounter(i64),
    /// A number that the edit adds to.
    Incremented {
        from: i64,
        by: i64,
    },
    Object(Box<Object<'a>>),
    Array(Box<Array<'a>>),
}

#[derive(Clone, Debug)]
pub(crate) struct Object<'a> {
    reader: ViewReader<'a>,
    /// The stored maps that hold its closed fields.
    pub(crate) maps: Serials,
    /// For the top-level object, the lives whose writes can be its rivals.
    replaced_lives: &'a [ReplacedLife],
    pub(crate) open_fields: BTreeMap<Arc<str>, Field<'a>>,
}

/// An open field, which need not exist.
#[derive(Clone, Debug, Default)]
pub(crate) struct Field<'a> {
    pub(crate) item: Option<Box<Item<'a>>>,
    /// The rivals of a field that no longer exists.
    pub(crate) removed: Vec<Rival<'a>>,
}

/// A write that is neither shown nor overwritten.
#[derive(Clone, Debug)]
pub(crate) struct Rival<'a> {
    pub(crate) item: Item<'a>,
    pub(crate) written_by: Id,
    /// The operation that concurrently removed the value into which this write went. `None` if the write has lost
    /// against another value instead.
    pub(crate) removed_by: Option<Id>,
    /// Whether it had the same JSON as the shown value before the edit.
    pub(crate) was_equal: bool,
}

/// The present JSON of a field or element, for a comparison that does not open it.
pub(crate) enum Peek<'a> {
    Stored(Shown<'a>),
    Edited(Value),
}

/// Reads the slots of the merged tree as items.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ViewReader<'a> {
    pub(crate) trees: &'a TreePair,
    history: &'a History,
    /// The life that the values belong to, if a later creation has replaced it.
    life: Option<&'a ReplacedLife>,
}

impl<'a> ViewReader<'a> {
    pub(crate) const fn new(trees: &'a TreePair, history: &'a History) -> Self {
        Self { trees, history, life: None }
    }

    /// The closed view of the document.
    pub(crate) fn document(self, roots: &'a LifeRoots) -> Object<'a> {
        Object { replaced_lives: &roots.replaced, ..self.object(&roots.shown) }
    }

    /// The union of these stored maps. Without any, it is a new, empty object.
    pub(crate) fn object(self, maps: &[Serial]) -> Object<'a> {
        Object { reader: self, maps: Serials::from(maps), replaced_lives: &[], open_fields: BTreeMap::new() }
    }

    /// A value that the edit writes.
    pub(crate) fn new_item(self, content: Content<'a>) -> Item<'a> {
        Item { reader: self, content, stored: Serials::new(), rivals: Vec::new() }
    }

    const fn tree(self) -> TreeRef<'a> {
        self.trees.merged()
    }

    fn stored_item(self, stored: Serials) -> Item<'a> {
        Item { stored, ..self.new_item(Content::Stored) }
    }

    /// Reads the slots of one field or element as the winner with its rivals. `None` if no value is live.
    fn winner(self, slots: &[Serial]) -> Option<Item<'a>> {
        let tree = self.tree();
        let mut groups = groups(tree, &tree.live_descending(slots)).into_iter();
        let mut item = self.stored_item(groups.next()?);

        let lost = groups.map(|group| self.rival(&group, tree.id(group[0]), None));
        for rival in lost.chain(self.stranded(slots)) {
            let was_equal = rival.item.as_stored().reads_like(&item.as_stored());
            item.rivals.push(Rival { was_equal, ..rival });
        }
        Some(item)
    }

    /// The stranded values of one field or element, the greatest id first.
    fn stranded(self, slots: &[Serial]) -> Vec<Rival<'a>> {
        let tree = self.tree();
        let mut rivals = Vec::new();
        for value in
            slots.iter().filter(|slot| tree.has(**slot, Flag::HoldsStranded)).flat_map(|slot| tree.values(*slot))
        {
            if let Some(written_by) = tree.stranded_in(value, &|id| self.is_seen_by_recreation(id)) {
                rivals.push(self.rival(&[value], written_by, tree.removers(value).max()));
            }
        }
        rivals.sort_by_key(|rival| std::cmp::Reverse(rival.item.id()));
        rivals
    }

    /// The values of a replaced life's field that hold a write which the new creation had not seen.
    fn unseen_in(self, life: &'a ReplacedLife, name: &str) -> Vec<Rival<'a>> {
        let reader = Self { life: Some(life), ..self };
        let tree = self.tree();
        let mut values: Vec<Serial> =
            tree.field(life.root, name).into_iter().flat_map(|slot| tree.values(slot)).collect();
        tree.sort_descending(&mut values);

        let counts_legacy = true;
        let rivals = values.into_iter().filter_map(|value| {
            let written_by = tree.uncovered_at(value, counts_legacy, &|id| reader.is_seen_by_recreation(id))?;
            Some(reader.rival(&[value], written_by, life.recreations.last().map(|latest| latest.root)))
        });
        rivals.collect()
    }

    fn rival(self, group: &[Serial], written_by: Id, removed_by: Option<Id>) -> Rival<'a> {
        Rival { item: self.stored_item(Serials::from(group)), written_by, removed_by, was_equal: false }
    }

    /// Such a write counts as covered.
    fn is_seen_by_recreation(self, id: Id) -> bool {
        let mut recreations = self.life.into_iter().flat_map(|life| &life.recreations);
        recreations.any(|recreation| self.history.sees(&recreation.clock, id))
    }
}

impl<'a> Item<'a> {
    /// The greatest id among its stored values.
    pub(crate) fn id(&self) -> Option<Id> {
        self.stored.first().map(|value| self.reader.tree().id(*value))
    }

    /// The scalar, or the kind of the container. A counter has its total.
    pub(crate) fn literal(&self) -> Literal<'_> {
        match &self.content {
            Content::Stored => self.as_stored().literal(),
            Content::New(value) => Literal::from_json(value),
            Content::NewCounter(total) => Literal::Counter(*total),
            // The editor has refused a sum that overflows.
            Content::Incremented { from, by } => Literal::Counter(from + by),
            Content::Object(_) => Literal::Map,
            Content::Array(_) => Literal::List,
        }
    }

    pub(crate) fn value(&self) -> Value {
        match &self.content {
            Content::Stored => self.as_stored().value(),
            Content::New(value) => Value::clone(value),
            Content::NewCounter(_) | Content::Incremented { .. } => self.literal().value(),
            Content::Object(object) => Value::Object(object.value()),
            Content::Array(array) => array.peeks().map(|element| element.value()).collect(),
        }
    }

    pub(crate) fn equals(&self, value: &Value) -> bool {
        self.peek().equals(value, Equality::Value)
    }

    /// The hash of a value that the edit writes. A tree derives the same hash from the operations that store it.
    pub(crate) fn new_shape(&self) -> Digest {
        if let Content::New(value) = &self.content {
            Digest::value_shape(value)
        } else {
            Digest::value_shape(&self.value())
        }
    }

    /// The value before the edit. The item must have stored values.
    pub(crate) fn as_stored(&self) -> Shown<'a> {
        Shown::new(self.reader.tree(), &self.stored)
    }

    /// Turns a closed container into an [`Object`] or [`Array`], whose own values are closed.
    pub(crate) fn open(&mut self) -> &mut Content<'a> {
        let reader = self.reader;
        let is_map = self.literal() == Literal::Map;
        let is_list = self.literal() == Literal::List;
        let new_item = |value: &Value| reader.new_item(Content::New(Cow::Owned(value.clone())));

        let new_value = match &self.content {
            Content::Stored => &Value::Null,
            Content::New(value) => value.as_ref(),
            Content::NewCounter(_) | Content::Incremented { .. } | Content::Object(_) | Content::Array(_) => {
                return &mut self.content;
            }
        };
        if is_map {
            let mut object = reader.object(&self.stored);
            for (name, value) in new_value.as_object().into_iter().flatten() {
                object.field(name).item = Some(Box::new(new_item(value)));
            }
            self.content = Content::Object(Box::new(object));
        } else if is_list {
            let mut array = Array::new(reader, &self.stored);
            for value in new_value.as_array().into_iter().flatten() {
                array.push(Piece::Open(Box::new(Element { item: new_item(value), origin: ElementOrigin::Added })));
            }
            self.content = Content::Array(Box::new(array));
        }
        &mut self.content
    }

    fn peek(&self) -> Peek<'a> {
        if let Content::Stored = self.content { Peek::Stored(self.as_stored()) } else { Peek::Edited(self.value()) }
    }
}

impl<'a> Object<'a> {
    /// Opens a field.
    pub(crate) fn field(&mut self, name: &str) -> &mut Field<'a> {
        let Self { reader, maps, replaced_lives, open_fields } = self;
        open_fields.entry(name.into()).or_insert_with(|| {
            let slots = reader.tree().fields(maps, name);
            let unseen = replaced_lives.iter().flat_map(|life| reader.unseen_in(life, name));
            let Some(mut item) = reader.winner(&slots) else {
                return Field { item: None, removed: reader.stranded(&slots).into_iter().chain(unseen).collect() };
            };
            item.rivals.extend(unseen);
            Field { item: Some(Box::new(item)), removed: Vec::new() }
        })
    }

    /// Opens the fields whose slots are selected, and all fields of deleted creations that a concurrent edit continued.
    pub(crate) fn open_where(&mut self, is_selected: impl Fn(&[Serial]) -> bool) {
        let tree = self.reader.tree();
        let selected = field_slots(tree, &self.maps).into_iter().filter(|slots| is_selected(slots));
        let replaced = self.replaced_lives.iter().flat_map(|life| tree.slots(life.root));
        for slot in selected.map(|slots| slots[0]).chain(replaced) {
            self.field(tree.name(slot));
        }
    }

    /// All fields that exist: the closed ones in the order of their names, and then the open ones.
    pub(crate) fn peeks(&self) -> impl Iterator<Item = (&str, Peek<'a>)> {
        let stored = Shown::new(self.reader.tree(), &self.maps).children();
        let closed = stored.filter(|(name, _)| !self.open_fields.contains_key(*name));
        let open = self.open_items().map(|(name, item)| (name, item.peek()));
        closed.map(|(name, shown)| (name, Peek::Stored(shown))).chain(open)
    }

    pub(crate) fn value(&self) -> Map<String, Value> {
        let mut fields: Map<String, Value> =
            self.peeks().map(|(name, field)| (name.to_owned(), field.value())).collect();
        fields.sort_keys();
        fields
    }

    pub(crate) fn size(&self) -> Size {
        Size::from_children(self.peeks().map(|(name, field)| (name, field.size())))
    }

    fn open_items(&self) -> impl Iterator<Item = (&str, &Item<'a>)> {
        self.open_fields.iter().filter_map(|(name, field)| Some((&**name, field.item.as_deref()?)))
    }
}

impl Peek<'_> {
    pub(crate) fn value(&self) -> Value {
        match self {
            Self::Stored(shown) => shown.value(),
            Self::Edited(value) => value.clone(),
        }
    }

    pub(crate) fn equals(&self, other: &Value, equality: Equality) -> bool {
        match (self, equality) {
            (Self::Stored(shown), _) => shown.equals(other, equality),
            (Self::Edited(value), Equality::Value) => value == other,
            (Self::Edited(value), Equality::Text) => value == other && format!("{value}") == format!("{other}"),
        }
    }

    /// A field of this object, without its contents.
    pub(crate) fn field(&self, name: &str) -> Option<Literal<'_>> {
        match self {
            Self::Stored(shown) => shown.field(name).map(|field| field.literal()),
            Self::Edited(value) => value.get(name).map(Literal::from_json),
        }
    }

    fn size(&self) -> Size {
        match self {
            Self::Stored(shown) => shown.size(),
            Self::Edited(value) => Size::from_value(value),
        }
    }
}
