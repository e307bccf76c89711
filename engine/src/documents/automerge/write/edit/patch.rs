//! Applies a JSON Patch to a view, and opens only the values on its paths.
//!
//! [`json::patch`] checks each operation against RFC 6902. This module decides what it means for a merge.

use std::borrow::Cow;

use serde_json::Value;

use super::Editing;
use crate::documents::EditRefused;
use crate::documents::automerge::format::{Digest, Id, Receipt};
use crate::documents::automerge::read::{Array, Content, ElementOrigin, Item, Object};
use crate::documents::json::patch::{Addition, Patchable, ValueKind, insertion_index};
use crate::documents::json::{self, array_index};

/// An open container.
pub(super) enum Parent<'v, 'a> {
    Object(&'v mut Object<'a>),
    Array(&'v mut Array<'a>),
}

/// A view while a patch is applied to it. No operation replaces the whole document.
struct PatchedView<'v, 'a> {
    editing: &'v mut Editing<'a>,
    root: &'v mut Object<'a>,
    receipt: Option<&'v Receipt>,
    /// The greatest stored id of the value that was removed last, which a move then adds.
    last_removed: Option<Id>,
}

pub(super) fn apply<'a>(
    editing: &mut Editing<'a>,
    root: &mut Object<'a>,
    patch: &'a Value,
    receipt: Option<&Receipt>,
) -> Result<(), EditRefused> {
    let sets_root = |operation: &Value| operation["op"] != "test" && operation["path"] == "";
    if !patch.as_array().into_iter().flatten().any(sets_root) {
        return json::patch::apply(&mut PatchedView { editing, root, receipt, last_removed: None }, patch);
    }

    // Between such operations the document need not even be an object, so write only the result.
    let result = json::json_patch(Value::Object(root.value()), patch)?;
    let fields = json::fields(&result, usize::MAX)?;
    editing.remove_other_fields(root, fields);
    for (name, value) in fields {
        editing.set_field(root, name, Cow::Owned(value.clone()));
    }
    Ok(())
}

/// Opens the container at a path.
pub(super) fn parent<'v, 'a>(root: &'v mut Object<'a>, path: &[String]) -> Option<Parent<'v, 'a>> {
    path.iter().try_fold(Parent::Object(root), |parent, token| match parent.child(token)?.open() {
        Content::Object(object) => Some(Parent::Object(object)),
        Content::Array(array) => Some(Parent::Array(array)),
        Content::Stored | Content::New(_) | Content::NewCounter(_) | Content::Incremented { .. } => None,
    })
}

/// Opens the field or element at a path.
pub(super) fn find<'v, 'a>(root: &'v mut Object<'a>, path: &[String]) -> Option<&'v mut Item<'a>> {
    let (token, above) = path.split_last()?;
    parent(root, above)?.child(token)
}

impl<'v, 'a> Parent<'v, 'a> {
    pub(super) fn child(self, token: &str) -> Option<&'v mut Item<'a>> {
        match self {
            Self::Object(object) => object.field(token).item.as_deref_mut(),
            Self::Array(array) => array.get_mut(array_index(token)?).map(|element| &mut element.item),
        }
    }
}

impl<'a> Patchable<'a> for PatchedView<'_, 'a> {
    fn kind(&mut self, path: &[String]) -> Option<ValueKind> {
        match parent(self.root, path) {
            Some(Parent::Object(_)) => Some(ValueKind::Object),
            Some(Parent::Array(array)) => Some(ValueKind::Array { len: array.len() }),
            None => find(self.root, path).map(|_| ValueKind::Scalar),
        }
    }

    fn read(&mut self, path: &[String]) -> Option<Cow<'_, Value>> {
        let value = if path.is_empty() { Value::Object(self.root.value()) } else { find(self.root, path)?.value() };
        Some(Cow::Owned(value))
    }

    fn add(&mut self, path: &[String], value: Cow<'a, Value>, addition: Addition) -> Option<()> {
        let (token, above) = path.split_last()?;
        match parent(self.root, above)? {
            Parent::Object(object) => self.editing.set_field(object, token, value),
            Parent::Array(array) => {
                // The retries of a request insert one element, as do two servers that move one value into one array.
                let by_request = |index: usize| self.receipt.map(|receipt| receipt.insertion(index));
                let reason = match addition {
                    Addition::Operation(index) => by_request(index),
                    // A value that this patch has added has no id yet.
                    Addition::Move(index) => self.last_removed.map(Digest::unique).or_else(|| by_request(index)),
                };
                let element =
                    self.editing.new_element(array, value, reason.map_or(ElementOrigin::Added, ElementOrigin::Given));
                array.insert(insertion_index(token, array.len())?, element);
            }
        }
        Some(())
    }

    fn remove(&mut self, path: &[String]) -> Option<()> {
        self.last_removed = find(self.root, path)?.id();
        let (token, above) = path.split_last()?;
        match parent(self.root, above)? {
            Parent::Object(object) => self.editing.remove_field(object.field(token)),
            Parent::Array(array) => self.editing.discard(array.remove(array_index(token)?).item),
        }
        Some(())
    }

    fn replace(&mut self, path: &[String], value: &'a Value) -> Option<()> {
        self.editing.set(find(self.root, path)?, Cow::Borrowed(value));
        Some(())
    }

    fn reorder(&mut self, array: &[String], from: usize, to: usize) {
        if let Some(Parent::Array(array)) = parent(self.root, array) {
            let mut element = array.remove(from);
            self.editing.mark_moved(&mut element);
            array.insert(to, element);
        }
    }
}
