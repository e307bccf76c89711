//! A household's shopping list: one document that can be edited on any server at any time.
//!
//! Each item is a separate field, so concurrent additions merge and never restore an item that was crossed off.

use knot_engine::documents::{DocumentId, Edit, Scope};
use serde_json::{Value, json};

/// A command from a member of the household.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Puts this item on the list.
    Add(String),
    /// Removes this item, if the server has it listed.
    CrossOff(String),
}

/// The household's document.
///
/// # Panics
/// If `household` is not a valid key.
#[must_use]
pub fn document(household: &str) -> DocumentId {
    DocumentId::new(Scope::Global, "lists", household).expect("a household's name is a key")
}

/// The edit that applies `change` to the server's current `list`, if one is needed.
#[must_use]
pub fn edit(change: &Change, list: Option<&Value>) -> Option<Edit> {
    let listed = |item: &str| list.is_some_and(|list| list.get(item).is_some());
    match change {
        Change::Add(item) => Some(Edit::MergePatch(json!({ item: { "bought": false } }))),
        Change::CrossOff(item) => listed(item).then(|| Edit::MergePatch(json!({ item: null }))),
    }
}

/// The items left to buy.
#[must_use]
pub fn items(list: Option<&Value>) -> Vec<String> {
    let items = list.and_then(Value::as_object);
    items.into_iter().flatten().map(|(item, _)| item.clone()).collect()
}

/// A deliberately flawed version that stores one array: the last writer replaces the whole list.
#[must_use]
pub fn edit_as_array(change: &Change, list: Option<&Value>) -> Option<Edit> {
    let mut items: Vec<String> = list
        .and_then(|list| list["items"].as_array())
        .map(|items| items.iter().filter_map(|item| item.as_str().map(str::to_owned)).collect())
        .unwrap_or_default();
    match change {
        Change::Add(item) => items.push(item.clone()),
        Change::CrossOff(item) => items.retain(|other| other != item),
    }
    Some(Edit::Put(json!({ "items": items })))
}
