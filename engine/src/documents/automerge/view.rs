//! A document as JSON that remembers where each part is stored.
//!
//! [`read`](super::read) builds a view, [`edit`](super::edit) changes it, and [`write`](super::write) turns the changed
//! view into operations.
//!
//! Each value is an [`Item`] with the ids of the operations that wrote it. Its *rivals* are the concurrent values that
//! reads list as conflicts. If A sets a field to 1 and B concurrently to 2, one value is the item and the other its
//! rival.
//!
//! One item can have several ids: if A and B both create an object in one field, the two read as their union.
//!
//! An array is stored as a list of *positions*. Each insertion adds one, and so does each move, whose position is a
//! *marker*. Insertions with the same *identity* hash are one element. So if A and B both PUT `[x]` over `[]`, and A
//! then moves `x`, that element has two insertions and a marker. It is shown at only one of these positions.
//!
//! "The edit" below is the client's edit that is being applied to the view. For a mere read, there is none.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Map, Value};

use super::identity::Digest;
use super::op::{Atom, Id};
use crate::documents::json::pointer_push;
use crate::documents::{Conflict, ConflictValue};

/// The value of a field or element.
#[derive(Clone, Debug)]
pub(super) struct Item {
    pub(super) content: Content,
    /// The ids of the operations whose values read as this one, the greatest first. Empty if the edit wrote it.
    pub(super) stored: Vec<Id>,
    pub(super) rivals: Vec<Rival>,
}

#[derive(Clone, Debug)]
pub(super) enum Content {
    /// [`Atom::Counter`] holds the total.
    Scalar(Atom),
    /// A stored number that the edit adds to.
    Incremented {
        from: i64,
        by: i64,
    },
    Object(Object),
    Array(Array),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Object {
    pub(super) fields: BTreeMap<Arc<str>, Item>,
    /// The rivals of fields that no longer exist.
    pub(super) removed: BTreeMap<Arc<str>, Vec<Rival>>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Array {
    pub(super) elements: Vec<Element>,
    /// The rivals of elements that no longer exist.
    pub(super) removed: Vec<Rival>,
}

#[derive(Clone, Debug)]
pub(super) struct Element {
    pub(super) item: Item,
    pub(super) origin: ElementOrigin,
}

/// How an element got into its array. For a new one, this decides whether a concurrent insertion merges with it.
#[derive(Clone, Debug)]
pub(super) enum ElementOrigin {
    Stored(Box<StoredElement>),
    /// Inserted by the edit, as an element that equals no other.
    Added,
    /// Inserted by a PUT or merge patch. An equal insertion after the same element is the same element.
    Differed,
    /// Inserted by an edit with an idempotency key, or moved here. The digest names that request or the moved value,
    /// and insertions with equal digests are the same element.
    Given(Digest),
}

/// Where a stored element is.
#[derive(Clone, Debug)]
pub(super) struct StoredElement {
    pub(super) identity: Digest,
    /// The id of the position that shows the element, and the id of its list.
    pub(super) position: (Id, Id),
    /// The insertions with live values. The first one belongs to `position`.
    pub(super) insertions: Vec<Id>,
    /// The markers that no later move has superseded.
    pub(super) markers: Vec<Id>,
    /// The `stored` ids of its item before the edit.
    pub(super) values: Vec<Id>,
    /// Whether the edit has moved the element within its array.
    pub(super) is_moved: bool,
}

/// A write that is neither shown nor overwritten.
#[derive(Clone, Debug)]
pub(super) struct Rival {
    pub(super) item: Item,
    pub(super) written_by: Id,
    /// The operation that concurrently removed the value into which this write went. `None` if the write has lost
    /// against another value instead.
    pub(super) removed_by: Option<Id>,
    /// Whether it holds a write that was unknown to every author who overwrote it or its containers. Writes of earlier
    /// releases do not count. Inside another rival, only such a rival is listed.
    pub(super) is_current: bool,
    /// Whether it had the same JSON as the shown value before the edit.
    pub(super) was_equal: bool,
}

impl Item {
    /// A value that the edit writes.
    pub(super) fn new(value: &Value) -> Self {
        Self::of(match value {
            Value::Object(fields) => Content::Object(Object {
                fields: fields.iter().map(|(key, value)| (key.as_str().into(), Self::new(value))).collect(),
                removed: BTreeMap::new(),
            }),
            Value::Array(elements) => Content::Array(Array {
                elements: elements
                    .iter()
                    .map(|value| Element { item: Self::new(value), origin: ElementOrigin::Added })
                    .collect(),
                removed: Vec::new(),
            }),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                Content::Scalar(Atom::from_json(value))
            }
        })
    }

    pub(super) const fn of(content: Content) -> Self {
        Self { content, stored: Vec::new(), rivals: Vec::new() }
    }

    pub(super) fn value(&self) -> Value {
        match &self.content {
            Content::Object(object) => Value::Object(object.value()),
            Content::Array(array) => array.elements.iter().map(|element| element.item.value()).collect(),
            Content::Scalar(_) | Content::Incremented { .. } => self.atom().value(),
        }
    }

    /// The scalar, or an empty container of the same kind.
    pub(super) fn atom(&self) -> Atom {
        match &self.content {
            Content::Scalar(atom) => atom.clone(),
            Content::Incremented { from, by } => Atom::Counter(from + by),
            Content::Object(_) => Atom::Map,
            Content::Array(_) => Atom::List,
        }
    }

    pub(super) fn equals(&self, value: &Value) -> bool {
        match (&self.content, value) {
            (Content::Object(Object { fields, .. }), Value::Object(others)) => {
                let is_equal =
                    |(key, item): (&Arc<str>, &Self)| others.get(&**key).is_some_and(|other| item.equals(other));
                fields.len() == others.len() && fields.iter().all(is_equal)
            }
            (Content::Array(Array { elements, .. }), Value::Array(others)) => {
                elements.len() == others.len() && elements.iter().zip(others).all(|(one, other)| one.item.equals(other))
            }
            (Content::Scalar(Atom::Text(text)), Value::String(other)) => **text == **other,
            (Content::Object(_) | Content::Array(_), _) => false,
            (Content::Scalar(_) | Content::Incremented { .. }, _) => self.atom().value() == *value,
        }
    }

    fn nodes(&self) -> usize {
        match &self.content {
            Content::Scalar(_) | Content::Incremented { .. } => 0,
            Content::Object(object) => object.nodes(),
            Content::Array(array) => array.elements.iter().map(|element| 1 + element.item.nodes()).sum(),
        }
    }

    fn bytes(&self) -> usize {
        const VALUE_BYTES: usize = 8;
        match &self.content {
            Content::Scalar(Atom::Text(text)) => text.len(),
            Content::Scalar(_) | Content::Incremented { .. } => VALUE_BYTES,
            Content::Object(object) => object.bytes(),
            Content::Array(array) => array.elements.iter().map(|element| element.item.bytes()).sum(),
        }
    }

    /// A hash of the value with all its contents. A reader computes the same hash from the operations that store it.
    pub(super) fn shape(&self) -> Digest {
        match &self.content {
            Content::Object(object) => {
                Digest::map_shape(object.fields.iter().map(|(key, item)| (&**key, item.shape())))
            }
            Content::Array(array) => Digest::list_shape(array.elements.iter().map(|element| element.item.shape())),
            Content::Scalar(_) | Content::Incremented { .. } => Digest::scalar_shape(&self.atom()),
        }
    }

    /// Whether this field or element has a conflict of its own.
    pub(super) fn is_contested(&self) -> bool {
        !self.rivals.is_empty() && conflict(Some(self), &self.rivals).is_some()
    }

    /// Whether it has a conflict at any level.
    pub(super) fn has_conflicts(&self) -> bool {
        let mut found = false;
        self.visit(&mut Vec::new(), &mut |_, shown, rivals| found |= conflict(shown, rivals).is_some());
        found
    }

    /// Calls `found` for this value and each one within it, if it has rivals. `path` leads to this value.
    fn visit<'a>(&'a self, path: &mut Vec<PathStep<'a>>, found: &mut RivalVisitor<'a, '_>) {
        if !self.rivals.is_empty() {
            found(path, Some(self), &self.rivals);
        }
        match &self.content {
            Content::Object(object) => object.visit(path, found),
            Content::Array(Array { elements, removed }) => {
                for (index, element) in elements.iter().enumerate() {
                    within(path, PathStep::Index(index), |path| element.item.visit(path, found));
                }
                // Each removed element is a conflict of its own.
                for rival in removed {
                    within(path, PathStep::End, |path| found(path, None, std::slice::from_ref(rival)));
                }
            }
            Content::Scalar(_) | Content::Incremented { .. } => {}
        }
    }
}

impl Object {
    pub(super) fn value(&self) -> Map<String, Value> {
        self.fields.iter().map(|(key, item)| (key.to_string(), item.value())).collect()
    }

    /// The count that [`JSON_NODES_MAX`](crate::documents::JSON_NODES_MAX) limits.
    pub(super) fn nodes(&self) -> usize {
        self.fields.values().map(|item| 1 + item.nodes()).sum()
    }

    /// The size that [`DOCUMENT_BYTES_MAX`](crate::documents::DOCUMENT_BYTES_MAX) limits.
    pub(super) fn bytes(&self) -> usize {
        self.fields.iter().map(|(key, item)| key.len() + item.bytes()).sum()
    }

    pub(super) fn conflicts(&self) -> Vec<Conflict> {
        let mut conflicts = Vec::new();
        self.visit(&mut Vec::new(), &mut |path, shown, rivals| {
            conflicts.extend(conflict(shown, rivals).map(|values| Conflict { pointer: pointer(path), values }));
        });
        conflicts
    }

    fn visit<'a>(&'a self, path: &mut Vec<PathStep<'a>>, found: &mut RivalVisitor<'a, '_>) {
        for (key, item) in &self.fields {
            within(path, PathStep::Field(key), |path| item.visit(path, found));
        }
        for (key, rivals) in &self.removed {
            within(path, PathStep::Field(key), |path| found(path, None, rivals));
        }
    }
}

/// Receives each field or element with rivals: its path, the value that it shows, and the rivals.
type RivalVisitor<'a, 'f> = dyn FnMut(&[PathStep<'a>], Option<&'a Item>, &'a [Rival]) + 'f;

#[derive(Clone, Copy)]
enum PathStep<'a> {
    Field(&'a str),
    Index(usize),
    /// Stands for a removed element, which has no index. A pointer spells it `-`.
    End,
}

/// Runs `visit` with `step` appended to `path`.
fn within<'a>(path: &mut Vec<PathStep<'a>>, step: PathStep<'a>, visit: impl FnOnce(&mut Vec<PathStep<'a>>)) {
    path.push(step);
    visit(path);
    path.pop();
}

fn pointer(path: &[PathStep<'_>]) -> String {
    let mut pointer = String::new();
    for step in path {
        match step {
            PathStep::Field(key) => pointer_push(&mut pointer, key),
            PathStep::Index(index) => pointer_push(&mut pointer, &index.to_string()),
            PathStep::End => pointer_push(&mut pointer, "-"),
        }
    }
    pointer
}

/// The values of a conflict, the shown one first, unless they are all equal. If the field or element was removed,
/// the first is null, in the name of the remover.
fn conflict(shown: Option<&Item>, rivals: &[Rival]) -> Option<Vec<ConflictValue>> {
    let (value, by) = match shown {
        Some(item) => (item.value(), item.stored.first().copied()),
        None => (Value::Null, rivals.iter().filter_map(|rival| rival.removed_by).max()),
    };
    let mut values = vec![ConflictValue { value, node: by.unwrap_or_default().node() }];
    for rival in rivals {
        list_rival(rival, &[], &mut values);
    }

    let has_difference = values.iter().zip(values.iter().skip(1)).any(|(one, next)| one.value != next.value);
    has_difference.then_some(values)
}

/// Lists a rival. Conflicts inside it have no pointer of their own, so their losers follow, each inside the objects and
/// arrays that lead to it.
///
/// For example, if the rival is `{"a": 1, "b": 5}` and 2 has lost at its `a`, then `{"a": 2}` follows it.
fn list_rival<'a>(rival: &'a Rival, path: &[PathStep<'a>], values: &mut Vec<ConflictValue>) {
    let value = path.iter().rev().fold(rival.item.value(), |inner, step| match step {
        PathStep::Field(key) => Value::Object(Map::from_iter([((*key).to_owned(), inner)])),
        PathStep::Index(_) | PathStep::End => Value::Array(vec![inner]),
    });
    values.push(ConflictValue { value, node: rival.written_by.node() });

    rival.item.visit(&mut path.to_vec(), &mut |path, _, rivals| {
        for inner in rivals {
            // A loser that equals its winner shows nothing new, unless it has conflicts of its own.
            if inner.is_current && (!inner.was_equal || inner.item.has_conflicts()) {
                list_rival(inner, path, values);
            }
        }
    });
}
