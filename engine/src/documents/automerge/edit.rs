//! Applies a request to a [view](super::view). This is the only place that decides what a request means.
//!
//! A *view* is the document as a tree of items, each with the ids of the stored values that it shows. An item's
//! *rivals* are the concurrent values that have lost against it. An edit changes the view, and collects the ids that it
//! overwrites. Overwriting a rival resolves its conflict.
//!
//! A PUT or merge patch is applied as a *difference*, by the `differ*` methods, so that concurrent edits of other parts
//! survive. For example, a PUT of `{"a": 1, "b": 3}` on `{"a": 1, "b": 2}` overwrites only `b`. A *receipt* identifies
//! a request with an idempotency key, so that its retries insert the same elements.

use std::sync::Arc;

use serde_json::{Map, Value};

use super::align::{self, ElementSource};
use super::identity::Digest;
use super::op::{Atom, Id};
use super::retries::Receipt;
use super::view::{Array, Content, Element, ElementOrigin, Item, Object, Rival};
use crate::documents::json::{self, array_index, pointer_tokens};
use crate::documents::{Conflict, Edit, EditRefused};

/// Bounds counters and increments. Exact as a double, and far from 64-bit overflow.
const COUNTER_MAX: u64 = 1 << 53;

/// What an edit has done besides changing the view.
#[derive(Debug, Default)]
pub(super) struct Editing {
    /// The stored values that the edit has replaced or removed.
    pub(super) overwritten: Vec<Id>,
    /// False if the client's edit is a no-op.
    pub(super) is_changed: bool,
}

/// The parent of a JSON pointer's last token.
enum Parent<'a> {
    Object(&'a mut Object),
    Array(&'a mut Array),
}

/// What a difference is computed for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Body {
    /// Only the values that differ count as written. A missing field is removed.
    Put,
    /// A missing field stays, and a null removes its field. Even an equal value resolves the field's conflict.
    MergePatch,
}

impl Editing {
    /// The result may have `nodes_max` fields and elements. After an error, the view must be discarded.
    pub(super) fn apply(
        &mut self,
        root: &mut Object,
        edit: &Edit,
        receipt: Option<&Receipt>,
        nodes_max: usize,
    ) -> Result<(), EditRefused> {
        match edit {
            Edit::Put(value) => self.differ_fields(root, json::fields(value, nodes_max)?, Body::Put),
            Edit::MergePatch(patch) => {
                // Check the result against the limits first.
                json::fields(&json::merge_patch(Value::Object(root.value()), patch)?, nodes_max)?;
                self.differ_fields(root, patch.as_object().unwrap_or(&Map::new()), Body::MergePatch);
            }
            Edit::JsonPatch(patch) => {
                let result = json::json_patch(Value::Object(root.value()), patch)?;
                self.patch(
                    root,
                    patch.as_array().map_or(&[], Vec::as_slice),
                    json::fields(&result, nodes_max)?,
                    receipt,
                );
            }
            Edit::Increment { pointer, by } => {
                self.increment(root, pointer, *by).map_err(|why| EditRefused::Increment(why.to_owned()))?;
                json::fields(&Value::Object(root.value()), nodes_max)?;
            }
            Edit::Delete => {}
        }
        Ok(())
    }

    /// Makes the view read as `value` with `conflicts`. Call it before `apply`, while reads of the document still
    /// follow the merge rules of an earlier release: the edit must start from what the client has read.
    ///
    /// This does not count as a change by the client.
    pub(super) fn adopt(&mut self, root: &mut Object, value: &Map<String, Value>, conflicts: &[Conflict]) {
        self.differ_fields(root, value, Body::Put);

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

        // Add the conflicts that the view lacks, by writing the winner again with the losers as its rivals.
        for conflict in conflicts.iter().filter(|conflict| lacks(&in_view, conflict)) {
            let Some(item) = pointer_tokens(&conflict.pointer).and_then(|path| find(root, &path)) else { continue };
            let winner = item.value();
            self.replace(item, Item::new(&winner));
            item.rivals.extend(conflict.values.iter().skip(1).map(|loser| Rival::new(Item::new(&loser.value))));
        }
        self.is_changed = false;
    }

    fn differ_fields(&mut self, object: &mut Object, fields: &Map<String, Value>, body: Body) {
        if body == Body::Put {
            self.remove_other_fields(object, fields);
        }
        for (key, value) in fields {
            match object.fields.get_mut(key.as_str()) {
                _ if body == Body::MergePatch && value.is_null() => drop(self.remove_field(object, key)),
                Some(item) => self.differ(item, value, body),
                None => self.add_field(object, key, Item::new(&body.written(value))),
            }
        }
    }

    /// Edits an object or array in place if `value` is of the same kind, and replaces any other item that differs.
    fn differ(&mut self, item: &mut Item, value: &Value, body: Body) {
        let is_container = matches!(item.content, Content::Object(_) | Content::Array(_));
        if body == Body::Put && !is_container && item.equals(value) {
            return;
        }

        // A merge patch that names the winning value resolves the conflict in its favour.
        if body == Body::MergePatch && item.equals(value) {
            if !value.is_object() {
                return self.set(item, value);
            }
            if item.is_contested() {
                self.discard_rivals(std::mem::take(&mut item.rivals));
            }
        }
        match (&mut item.content, value) {
            (Content::Object(object), Value::Object(fields)) => self.differ_fields(object, fields, body),
            (Content::Array(array), Value::Array(values)) => self.differ_array(array, &mut item.rivals, values),
            (_, _) => self.replace(item, Item::new(&body.written(value))),
        }
    }

    /// Turns `array` into `values`, and reuses the old elements that match. `rivals` have lost against the array.
    fn differ_array(&mut self, array: &mut Array, rivals: &mut Vec<Rival>, values: &[Value]) {
        let old: Vec<Value> = array.elements.iter().map(|element| element.item.value()).collect();
        if old == values {
            return;
        }
        let sources = align::sources(&old, values);

        // An array that keeps none of its elements is replaced, which resolves its conflicts.
        let keeps_any =
            sources.iter().any(|source| matches!(source, ElementSource::Stays(_) | ElementSource::Moves(_)));
        if !keeps_any && !old.is_empty() {
            self.discard_rivals(std::mem::take(rivals));
            self.discard_rivals(std::mem::take(&mut array.removed));
        }

        // A losing array is resolved too if the new one holds all of its elements.
        let is_included = |rival: &mut Rival| {
            !rival.item.has_conflicts()
                && rival.item.value().as_array().is_some_and(|lost| align::includes(values, lost))
        };
        self.discard_rivals(rivals.extract_if(.., is_included).collect());

        // Rebuild the array in the new order. The old elements that are left over are removed.
        let mut elements: Vec<Option<Element>> = std::mem::take(&mut array.elements).into_iter().map(Some).collect();
        for (source, value) in sources.into_iter().zip(values) {
            let Some(mut element) = source.index().and_then(|index| elements.get_mut(index)?.take()) else {
                let element = self.new_element(array, value, ElementOrigin::Differed);
                array.elements.push(element);
                continue;
            };
            match source {
                ElementSource::Replaces(_) => self.replace(&mut element.item, Item::new(value)),
                ElementSource::Stays(_) | ElementSource::Moves(_) | ElementSource::New => {
                    self.differ(&mut element.item, value, Body::Put)
                }
            }
            if matches!(source, ElementSource::Moves(_)) {
                self.mark_moved(&mut element);
            }
            array.elements.push(element);
        }
        elements.into_iter().flatten().for_each(|element| self.discard(element.item));
    }

    /// Applies the operations of a JSON Patch. The caller has checked that it is valid, and that it gives `result`.
    fn patch(
        &mut self,
        root: &mut Object,
        operations: &[Value],
        result: &Map<String, Value>,
        receipt: Option<&Receipt>,
    ) {
        let sets_root =
            |operation: &Value| text(operation, "op") != Some("test") && text(operation, "path") == Some("");

        if operations.iter().any(sets_root) {
            // Between such operations the document need not even be an object, so write only the result.
            self.remove_other_fields(root, result);
            for (key, value) in result {
                self.set_field(root, key, value);
            }
        } else {
            self.apply_operations(root, operations, receipt);
        }

        #[cfg(feature = "self-checks")]
        assert_eq!(root.value(), *result);
    }

    /// Applies valid operations of a JSON Patch, none of which replaces the whole document.
    fn apply_operations(&mut self, root: &mut Object, operations: &[Value], receipt: Option<&Receipt>) {
        for (index, operation) in operations.iter().enumerate() {
            let tokens = |field: &str| text(operation, field).and_then(pointer_tokens).unwrap_or_default();
            let from = tokens("from");
            let path = tokens("path");
            let value = operation.get("value").unwrap_or(&Value::Null);
            let origin = receipt.map_or(ElementOrigin::Added, |receipt| ElementOrigin::Given(receipt.insertion(index)));

            let done = match text(operation, "op").unwrap_or_default() {
                "add" => self.add(root, &path, value, origin),
                "remove" => self.remove(root, &path).map(drop),
                "replace" => find(root, &path).map(|item| self.set(item, value)),
                "move" => self.move_value(root, &from, &path),
                "copy" if from.is_empty() => self.add(root, &path, &Value::Object(root.value()), origin),
                "copy" => {
                    find(root, &from).map(|item| item.value()).and_then(|copy| self.add(root, &path, &copy, origin))
                }
                _ => Some(()),
            };
            done.expect("the patch was applied to the same JSON value");
        }
    }

    fn add(&mut self, root: &mut Object, path: &[String], value: &Value, origin: ElementOrigin) -> Option<()> {
        match parent(root, path)? {
            (Parent::Object(object), key) => self.set_field(object, key, value),
            (Parent::Array(array), token) => {
                let element = self.new_element(array, value, origin);
                array.elements.insert(insertion_index(array, token)?, element);
            }
        }
        Some(())
    }

    /// Creates an element for the caller to insert. If a concurrent removal has left the same value as a rival, the
    /// client is restoring it, which resolves that conflict.
    fn new_element(&mut self, array: &mut Array, value: &Value, origin: ElementOrigin) -> Element {
        self.is_changed = true;
        if let Some(restored) = array.removed.iter().position(|rival| rival.item.equals(value)) {
            self.discard(array.removed.remove(restored).item);
        }
        Element { item: Item::new(value), origin }
    }

    /// Returns the removed value and its greatest stored id.
    fn remove(&mut self, root: &mut Object, path: &[String]) -> Option<(Value, Option<Id>)> {
        let removed = find(root, path).map(|item| (item.value(), item.stored.first().copied()))?;
        match parent(root, path)? {
            (Parent::Object(object), key) => self.remove_field(object, key)?,
            (Parent::Array(array), token) => self.discard(array.elements.remove(array_index(token)?).item),
        }
        Some(removed)
    }

    fn move_value(&mut self, root: &mut Object, from: &[String], path: &[String]) -> Option<()> {
        if from == path {
            return Some(());
        }

        // Only a move within one array keeps the element. Any other move is a removal and an addition.
        let (target, path_parent) = path.split_last()?;
        let (_, from_parent) = from.split_last()?;
        if let (Parent::Array(array), source) = parent(root, from)?
            && path_parent == from_parent
        {
            let source = array_index(source)?;
            let mut element = array.elements.remove(source);
            let target = insertion_index(array, target)?;
            if source != target {
                self.mark_moved(&mut element);
            }
            array.elements.insert(target, element);
            return Some(());
        }
        let (value, stored) = self.remove(root, from)?;
        // Two servers that move one value into one array insert it once.
        self.add(root, path, &value, stored.map_or(ElementOrigin::Added, |id| ElementOrigin::Given(Digest::unique(id))))
    }

    fn increment(&mut self, root: &mut Object, pointer: &str, by: i64) -> Result<(), &'static str> {
        let path = pointer_tokens(pointer).ok_or("the path is not a JSON pointer")?;
        if path.is_empty() {
            return Err("the document itself is not a number");
        }
        let item = match parent(root, &path).ok_or("the parent is not an object or array")? {
            (Parent::Object(object), key) if !object.fields.contains_key(key) => {
                // An increment does not set the field, so it resolves no conflict.
                self.is_changed = true;
                let is_counter = false;
                let total = sum(0, by, is_counter)?;
                object.fields.insert(key.into(), Item::of(Content::Scalar(Atom::Counter(total))));
                return Ok(());
            }
            (parent, token) => parent.child(token).ok_or("the array has no such index")?,
        };
        let Content::Scalar(Atom::Integer(from) | Atom::Counter(from)) = item.content else {
            return Err("the value is not an integer");
        };

        // The total is only checked. The change records the amount, so that concurrent increments add up.
        sum(from, by, matches!(item.content, Content::Scalar(Atom::Counter(_))))?;
        self.is_changed = true;
        item.content = Content::Incremented { from, by };
        Ok(())
    }

    fn set_field(&mut self, object: &mut Object, key: &str, value: &Value) {
        match object.fields.get_mut(key) {
            Some(item) => self.set(item, value),
            None => self.add_field(object, key, Item::new(value)),
        }
    }

    fn add_field(&mut self, object: &mut Object, key: &str, item: Item) {
        self.remove_field(object, key);
        self.is_changed = true;
        object.fields.insert(key.into(), item);
    }

    /// Also resolves the conflict of a field that was already removed.
    fn remove_field(&mut self, object: &mut Object, key: &str) -> Option<()> {
        self.discard_rivals(object.removed.remove(key).unwrap_or_default());
        object.fields.remove(key).map(|item| self.discard(item))
    }

    fn remove_other_fields(&mut self, object: &mut Object, fields: &Map<String, Value>) {
        let others: Vec<Arc<str>> = object.fields.keys().filter(|key| !fields.contains_key(&***key)).cloned().collect();
        for key in others {
            self.remove_field(object, &key);
        }
    }

    /// Replaces the whole item, unless that would neither change its value nor resolve a conflict.
    fn set(&mut self, item: &mut Item, value: &Value) {
        if !item.equals(value) || item.has_conflicts() {
            self.replace(item, Item::new(value));
        }
    }

    fn replace(&mut self, item: &mut Item, new: Item) {
        self.discard(std::mem::replace(item, new));
    }

    fn mark_moved(&mut self, element: &mut Element) {
        self.is_changed = true;
        if let ElementOrigin::Stored(stored) = &mut element.origin {
            stored.is_moved = true;
        }
    }

    /// Overwriting a value also covers what is inside it.
    fn discard(&mut self, item: Item) {
        self.is_changed = true;
        self.overwritten.extend(item.stored);
        self.discard_rivals(item.rivals);
    }

    fn discard_rivals(&mut self, rivals: Vec<Rival>) {
        rivals.into_iter().for_each(|rival| self.discard(rival.item));
    }
}

impl Body {
    /// The value that a field gets if it cannot be edited in place.
    pub(super) fn written(self, value: &Value) -> std::borrow::Cow<'_, Value> {
        match self {
            Self::MergePatch if value.is_object() => std::borrow::Cow::Owned(json::merged(Value::Null, value)),
            Self::MergePatch | Self::Put => std::borrow::Cow::Borrowed(value),
        }
    }
}

impl Rival {
    const fn new(item: Item) -> Self {
        Self { item, written_by: Id::ROOT, removed_by: None, is_current: true, was_equal: false }
    }
}

impl<'a> Parent<'a> {
    fn child(self, token: &str) -> Option<&'a mut Item> {
        match self {
            Self::Object(object) => object.fields.get_mut(token),
            Self::Array(array) => array.elements.get_mut(array_index(token)?).map(|element| &mut element.item),
        }
    }
}

/// The total after an increment, if that is allowed.
pub(super) fn sum(from: i64, by: i64, is_counter: bool) -> Result<i64, &'static str> {
    let sum = from.checked_add(by).filter(|_| by.unsigned_abs() <= COUNTER_MAX);
    // Concurrent increments can pass the bound together. Such a counter may still move towards zero.
    let is_allowed =
        |sum: &i64| sum.unsigned_abs() <= COUNTER_MAX || is_counter && sum.unsigned_abs() < from.unsigned_abs();
    sum.filter(is_allowed).ok_or("the sum is not within 2^53")
}

fn parent<'a, 'p>(root: &'a mut Object, path: &'p [String]) -> Option<(Parent<'a>, &'p str)> {
    let (last, above) = path.split_last()?;
    let parent =
        above.iter().try_fold(Parent::Object(root), |parent, token| match &mut parent.child(token)?.content {
            Content::Object(object) => Some(Parent::Object(object)),
            Content::Array(array) => Some(Parent::Array(array)),
            Content::Scalar(_) | Content::Incremented { .. } => None,
        })?;
    Some((parent, last))
}

fn find<'a>(root: &'a mut Object, path: &[String]) -> Option<&'a mut Item> {
    let (parent, token) = parent(root, path)?;
    parent.child(token)
}

fn insertion_index(array: &Array, token: &str) -> Option<usize> {
    if token == "-" { Some(array.elements.len()) } else { array_index(token) }
}

/// A string field of a JSON Patch operation.
fn text<'a>(operation: &'a Value, field: &str) -> Option<&'a str> {
    operation.get(field)?.as_str()
}
