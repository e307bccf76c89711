//! Applies a request to a view. This is the only place that decides what a request means.
//!
//! An edit changes the view, and collects the stored values that it overwrites. Overwriting a rival resolves its
//! conflict.
//!
//! The `differ*` methods diff a PUT or merge patch against the view, and change only what differs, so that concurrent
//! edits of other parts survive. For example, a PUT of `{"a": 1, "b": 3}` on `{"a": 1, "b": 2}` overwrites only `b`. A
//! JSON Patch says itself what it changes; see [`patch`].

mod patch;

use std::borrow::Cow;

use serde_json::{Map, Value};

use self::patch::{Parent, find, parent};
use super::align::{self, ElementSource};
use crate::documents::automerge::format::{Id, Literal, Receipt};
use crate::documents::automerge::read::{
    Array, Content, Element, ElementOrigin, Equality, Field, Item, Object, Piece, Rival, ViewReader,
};
use crate::documents::automerge::trees::Serial;
use crate::documents::json::{self, Size, pointer_tokens};
use crate::documents::{Conflict, Edit, EditRefused, Horizon};

/// Bounds counters and increments. Exact as a double, and far from 64-bit overflow.
const COUNTER_MAX: u64 = 1 << 53;

/// What an edit has done besides changing the view.
#[derive(Debug)]
pub(crate) struct Editing<'a> {
    reader: ViewReader<'a>,
    /// Whether the document may have conflicts.
    is_contested: bool,
    /// The stored values that the edit has replaced or removed.
    pub(crate) overwritten: Vec<Serial>,
    /// The size of the values that the edit has written. The document has grown by no more.
    pub(crate) written: Size,
    /// False if the client's edit is a no-op.
    pub(crate) is_changed: bool,
    /// The edit treats the writes after this horizon as concurrent, and does not overwrite them.
    pub(crate) horizon: Option<&'a Horizon>,
    /// Whether that has saved a value.
    pub(super) has_spared_values: bool,
}

/// The kind of body that is diffed against the view.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Body {
    /// Only the values that differ count as written. A missing field is removed.
    Put,
    /// A missing field stays, and a null removes its field. Even an equal value resolves the field's conflict.
    MergePatch,
}

impl<'a> Editing<'a> {
    pub(crate) fn new(reader: ViewReader<'a>, is_contested: bool) -> Self {
        Self {
            reader,
            is_contested,
            overwritten: Vec::new(),
            written: Size::default(),
            is_changed: false,
            horizon: None,
            has_spared_values: false,
        }
    }

    /// The caller checks the size of the result. After an error, the view must be discarded.
    pub(crate) fn apply(
        &mut self,
        root: &mut Object<'a>,
        edit: &'a Edit,
        receipt: Option<&Receipt>,
    ) -> Result<(), EditRefused> {
        match edit {
            Edit::Put(value) => self.differ_fields(root, json::object(value)?, Body::Put, 0)?,
            Edit::MergePatch(patch) => {
                json::check_part(patch, 0)?;
                self.differ_fields(root, json::object(patch)?, Body::MergePatch, 0)?;
            }
            Edit::JsonPatch(patch) => patch::apply(self, root, patch, receipt)?,
            Edit::Increment { pointer, by } => {
                self.increment(root, pointer, *by).map_err(|why| EditRefused::Increment(why.to_owned()))?;
            }
            Edit::Delete => {}
        }
        Ok(())
    }

    /// Makes the view read as `value` with `conflicts`. Call it before `apply`, while reads of the document still
    /// follow the merge rules of release 0.1.0: the edit must start from what the client has read.
    ///
    /// This does not count as a change by the client.
    pub(crate) fn adopt(&mut self, root: &mut Object<'a>, value: &'a Map<String, Value>, conflicts: &'a [Conflict]) {
        self.differ_fields(root, value, Body::Put, 0).expect("an earlier release reads nothing deeper");

        // Resolve the conflicts that only the view has. A removed element, whose pointer ends in `-`, has no item.
        let in_view = root.conflicts();
        let lacks = |all: &[Conflict], one: &Conflict| all.iter().all(|other| other.pointer != one.pointer);
        for resolved in
            in_view.iter().filter(|conflict| !conflict.pointer.ends_with("/-") && lacks(conflicts, conflict))
        {
            if let Some(item) = pointer_tokens(&resolved.pointer).and_then(|path| find(root, &path)) {
                self.discard_rivals(std::mem::take(&mut item.rivals));
            }
        }

        // Add the conflicts that the view lacks, by writing the winner again with the other values as its rivals.
        for conflict in conflicts.iter().filter(|conflict| lacks(&in_view, conflict)) {
            let Some(item) = pointer_tokens(&conflict.pointer).and_then(|path| find(root, &path)) else { continue };
            self.replace(item, Cow::Owned(item.value()));
            for rival in conflict.values.iter().skip(1) {
                let rival = self.new_item(Cow::Borrowed(&rival.value));
                item.rivals.push(Rival { item: rival, written_by: Id::ROOT, removed_by: None, was_equal: false });
            }
        }
        self.is_changed = false;
    }

    /// `level` counts the containers around the object. Only what differs is checked for its depth.
    fn differ_fields(
        &mut self,
        object: &mut Object<'a>,
        fields: &'a Map<String, Value>,
        body: Body,
        level: usize,
    ) -> Result<(), EditRefused> {
        let named = match body {
            Body::Put => self.remove_other_fields(object, fields),
            Body::MergePatch => fields.iter().collect(),
        };
        for (name, value) in named {
            let field = object.field(name);
            match &mut field.item {
                _ if body == Body::MergePatch && value.is_null() => self.remove_field(field),
                Some(item) => self.differ(item, value, body, level + 1)?,
                None => self.add_field(field, name, body.written(value, level + 1)?),
            }
        }
        Ok(())
    }

    /// Removes the fields that are not among `fields`, and returns those of `fields` that may differ from the object's.
    /// The equal ones stay closed.
    fn remove_other_fields<'f>(
        &mut self,
        object: &mut Object<'a>,
        fields: &'f Map<String, Value>,
    ) -> Vec<(&'f String, &'f Value)> {
        let mut differing = Vec::new();
        let mut others = Vec::new();

        // Both sides are usually sorted by name. A field that is out of order merely counts as differing.
        let mut requested = fields.iter().peekable();
        for (name, present) in object.peeks() {
            differing.extend(std::iter::from_fn(|| requested.next_if(|(key, _)| key.as_str() < name)));
            match requested.next_if(|(key, _)| *key == name) {
                Some((_, value)) if !self.is_compared_later(value) && present.equals(value, Equality::Value) => {}
                Some(field) => differing.push(field),
                None if fields.contains_key(name) => {}
                None => others.push(name.to_owned()),
            }
        }
        differing.extend(requested);

        for name in others {
            self.remove_field(object.field(&name));
        }
        differing
    }

    /// A long array is compared element by element once it is open, which need not be done twice. But opening one that
    /// concurrent writes have created can cost a copy of it.
    fn is_compared_later(&self, value: &Value) -> bool {
        const LONG_ELEMENTS: usize = 64;
        value.as_array().is_some_and(|elements| elements.len() >= LONG_ELEMENTS) && !self.is_contested
    }

    /// Edits an object or array in place if `value` is of the same kind, and replaces any other item that differs.
    fn differ(&mut self, item: &mut Item<'a>, value: &'a Value, body: Body, level: usize) -> Result<(), EditRefused> {
        if body == Body::Put && !item.literal().is_container() && item.equals(value) {
            return Ok(());
        }

        // A merge patch that names the winning value resolves the conflict in its favour.
        if body == Body::MergePatch {
            if !value.is_object() && item.equals(value) {
                self.set(item, Cow::Borrowed(value));
                return Ok(());
            }
            if !item.rivals.is_empty() && item.equals(value) && item.has_own_conflict() {
                self.discard_rivals(std::mem::take(&mut item.rivals));
            }
        }

        item.open();
        match (&mut item.content, value) {
            (Content::Object(object), Value::Object(fields)) => self.differ_fields(object, fields, body, level),
            (Content::Array(array), Value::Array(values)) => self.differ_array(array, &mut item.rivals, values, level),
            (_, _) => body.written(value, level).map(|value| self.replace(item, value)),
        }
    }

    /// Turns `array` into `values`, and reuses the old elements that match. `rivals` have lost against the array.
    fn differ_array(
        &mut self,
        array: &mut Array<'a>,
        rivals: &mut Vec<Rival<'a>>,
        values: &'a [Value],
        level: usize,
    ) -> Result<(), EditRefused> {
        let Some(sources) = align::sources(array, values)? else { return Ok(()) };

        // An array that keeps none of its elements is replaced, which resolves its conflicts.
        let keeps_any = sources.iter().any(|source| !matches!(source, ElementSource::Replaces(_) | ElementSource::New));
        if !keeps_any && array.len() > 0 {
            self.discard_rivals(std::mem::take(rivals));
            self.discard_rivals(std::mem::take(&mut array.removed));
        }

        // A losing array is resolved too if the new one holds all of its elements.
        let is_included = |rival: &mut Rival<'_>| {
            !rival.item.has_conflicts()
                && rival.item.value().as_array().is_some_and(|lost| align::includes(values, lost))
        };
        self.discard_rivals(rivals.extract_if(.., is_included).collect());

        // Rebuild the array in the new order. The old elements that are left over are removed.
        let mut old: Vec<Option<Piece<'a>>> = array.take_elements().into_iter().map(Some).collect();
        for (source, value) in sources.into_iter().zip(values) {
            let source = if self.replaces_later_element(array, source) { ElementSource::New } else { source };
            let piece = match (source, source.index().and_then(|index| old[index].take())) {
                (ElementSource::Unchanged(_), Some(piece)) => piece,
                (_, Some(piece)) => Piece::Open(self.differ_element(array.opened(piece), source, value, level + 1)?),
                (_, None) => {
                    Piece::Open(self.new_element(array, Body::Put.written(value, level + 1)?, ElementOrigin::Differed))
                }
            };
            array.push(piece);
        }
        old.into_iter().flatten().for_each(|piece| self.discard(array.opened(piece).item));
        Ok(())
    }

    /// An element from after the horizon merely stands where the new one goes, and both must stay.
    fn replaces_later_element(&self, array: &Array<'a>, source: ElementSource) -> bool {
        let (ElementSource::Replaces(index), Some(horizon)) = (source, self.horizon) else { return false };
        if index >= array.layout.len() {
            return false;
        }
        let Id { author, counter } = self.reader.trees.pool.id(array.layout.slots(index)[0]);
        !horizon.includes(&author, counter)
    }

    fn differ_element(
        &mut self,
        mut element: Box<Element<'a>>,
        source: ElementSource,
        value: &'a Value,
        level: usize,
    ) -> Result<Box<Element<'a>>, EditRefused> {
        if let ElementSource::Replaces(_) = source {
            self.replace(&mut element.item, Body::Put.written(value, level)?);
        } else {
            self.differ(&mut element.item, value, Body::Put, level)?;
        }
        if let ElementSource::Moves(_) = source {
            self.mark_moved(&mut element);
        }
        Ok(element)
    }

    /// Creates an element for the caller to insert. If a concurrent removal has left the same value as a rival, the
    /// client is restoring it, which resolves that conflict.
    fn new_element(&mut self, array: &mut Array<'a>, value: Cow<'a, Value>, origin: ElementOrigin) -> Box<Element<'a>> {
        if let Some(restored) = array.removed.iter().position(|rival| rival.item.equals(&value)) {
            self.discard(array.removed.remove(restored).item);
        }
        self.written.nodes += 1;
        Box::new(Element { item: self.new_item(value), origin })
    }

    fn increment(&mut self, root: &mut Object<'a>, pointer: &str, by: i64) -> Result<(), &'static str> {
        let path = pointer_tokens(pointer).ok_or("the path is not a JSON pointer")?;
        let (token, above) = path.split_last().ok_or("the document itself is not a number")?;
        let mut parent = parent(root, above).ok_or("the parent is not an object or array")?;
        self.is_changed = true;

        if let Parent::Object(object) = &mut parent
            && let Field { item: missing @ None, .. } = object.field(token)
        {
            // An increment does not set the field, so it resolves no conflict.
            let is_counter = false;
            *missing = Some(Box::new(self.reader.new_item(Content::NewCounter(sum(0, by, is_counter)?))));
            self.written += Size { nodes: 1, bytes: token.len() + json::SCALAR_BYTES };
            return Ok(());
        }

        let item = parent.child(token).ok_or("the array has no such index")?;
        let literal = item.literal();
        let (Literal::Integer(from) | Literal::Counter(from)) = literal else {
            return Err("the value is not an integer");
        };

        // The total is only checked. The change records the amount, so that concurrent increments add up.
        sum(from, by, matches!(literal, Literal::Counter(_)))?;
        item.content = Content::Incremented { from, by };
        Ok(())
    }

    fn set_field(&mut self, object: &mut Object<'a>, name: &str, value: Cow<'a, Value>) {
        let field = object.field(name);
        match &mut field.item {
            Some(item) => self.set(item, value),
            None => self.add_field(field, name, value),
        }
    }

    fn add_field(&mut self, field: &mut Field<'a>, name: &str, value: Cow<'a, Value>) {
        self.remove_field(field);
        self.written += Size { nodes: 1, bytes: name.len() };
        field.item = Some(Box::new(self.new_item(value)));
    }

    /// Also resolves the conflict of a field that was already removed.
    fn remove_field(&mut self, field: &mut Field<'a>) {
        let Field { item, removed } = std::mem::take(field);
        self.discard_rivals(removed);
        if let Some(item) = item {
            self.discard(*item);
        }
    }

    /// Replaces the whole item, unless that would neither change its value nor resolve a conflict.
    fn set(&mut self, item: &mut Item<'a>, value: Cow<'a, Value>) {
        if !item.equals(&value) || item.has_conflicts() {
            self.replace(item, value);
        }
    }

    fn replace(&mut self, item: &mut Item<'a>, value: Cow<'a, Value>) {
        let new = self.new_item(value);
        self.discard(std::mem::replace(item, new));
    }

    fn new_item(&mut self, value: Cow<'a, Value>) -> Item<'a> {
        self.is_changed = true;
        self.written += Size::from_value(&value);
        self.reader.new_item(Content::New(value))
    }

    fn mark_moved(&mut self, element: &mut Element<'_>) {
        self.is_changed = true;
        if let ElementOrigin::Stored(stored) = &mut element.origin {
            stored.is_moved = true;
        }
    }

    /// Overwriting a value also covers what is inside it.
    fn discard(&mut self, item: Item<'_>) {
        self.is_changed = true;
        for value in item.stored {
            if self.holds_later_write(value) {
                self.has_spared_values = true;
            } else {
                self.overwritten.push(value);
            }
        }
        self.discard_rivals(item.rivals);
    }

    fn holds_later_write(&self, value: Serial) -> bool {
        let Some(horizon) = self.horizon else { return false };
        let is_earlier = |id: Id| horizon.includes(&id.author, id.counter);
        self.reader.trees.merged().uncovered_at(value, true, &is_earlier).is_some()
    }

    fn discard_rivals(&mut self, rivals: Vec<Rival<'_>>) {
        rivals.into_iter().for_each(|rival| self.discard(rival.item));
    }
}

impl Body {
    /// The value that a field gets if it cannot be edited in place.
    fn written(self, value: &Value, level: usize) -> Result<Cow<'_, Value>, EditRefused> {
        json::check_part(value, level)?;
        Ok(match self {
            Self::MergePatch if value.is_object() => Cow::Owned(json::merged(Value::Null, value)),
            Self::MergePatch | Self::Put => Cow::Borrowed(value),
        })
    }
}

/// The total after an increment, if that is allowed.
fn sum(from: i64, by: i64, is_counter: bool) -> Result<i64, &'static str> {
    let sum = from.checked_add(by).filter(|_| by.unsigned_abs() <= COUNTER_MAX);
    // Concurrent increments can pass the bound together. Such a counter may still move towards zero.
    let is_allowed =
        |sum: &i64| sum.unsigned_abs() <= COUNTER_MAX || is_counter && sum.unsigned_abs() < from.unsigned_abs();
    sum.filter(is_allowed).ok_or("the sum is not within 2^53")
}
