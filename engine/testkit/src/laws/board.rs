//! Edits of a *board*: a small document with an array of objects, an array of strings, counters and nested values.
//!
//! The same few places are edited in every way, so that concurrent edits collide.

use knot_engine::documents::Edit;
use serde_json::{Value, json};

/// An edit, before it meets a value. Names that begin with `Put` send the whole document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// Puts [`start`].
    Create,
    /// Deletes the document.
    Delete,
    /// Creates the document with one field, or sets that field.
    Owner,
    /// Like `Owner`, for the field `state`.
    State,
    /// Increments a field that is missing at first.
    Visit,
    /// Sets that counter to a plain number.
    SetVisits,
    /// Removes that counter.
    DropVisits,
    /// Inserts a new item at the index `pick`.
    AddItem,
    /// Removes the picked item by JSON Patch.
    RemoveItem,
    /// Removes an item and adds another in its place.
    SwapItem,
    /// Tests an item's id and sets its role.
    Promote,
    /// Increments a counter in an item.
    Vote,
    /// Moves an item to the end, or the last item to the front.
    MoveItem,
    /// Replaces an item with a new one in one `replace` operation.
    ReplaceItem,
    /// Moves the first item to the end.
    PutRotated,
    /// Changes an item's role.
    PutPromoted,
    /// Appends an item that is equal on all replicas.
    PutItem,
    /// Omits the picked item.
    PutWithoutItem,
    /// Appends a tag that is equal on all replicas.
    AppendMilk,
    /// Removes the picked tag, counted from the end.
    RemoveTag,
    /// Appends the tag `milk`, or `eggs` if that is present.
    PutMilk,
    /// Replaces a tag by JSON Patch.
    ReplaceTag,
    /// Moves a tag to the end, or the last tag to the front.
    MoveTag,
    /// Sets the array: for an even `pick`, to a value that is equal on all replicas.
    SetTags,
    /// Removes the array of tags.
    DropTags,
    /// Replaces `meta` with a new object.
    SetMeta,
    /// Sets one field inside `meta`.
    EditMeta,
    /// Removes `meta`.
    DropMeta,
    /// Removes a field of `meta`.
    ShrinkMeta,
    /// Sends the present value as a merge patch, which resolves conflicts.
    Keep,
    /// Moves an item to a field, or for an odd `pick` to another array.
    MoveOut,
    /// Copies a row.
    CopyRow,
    /// Changes an object without an identifier.
    PutRow,
    /// Appends to an array in an array's object.
    AddCell,
    /// Replaces a string.
    PutTag,
    /// Reverses the items.
    PutReversed,
}

/// Scenario files select an edit by its index here, so entries must not move. Repeated entries are drawn more often.
pub const KINDS: [Kind; 50] = {
    use Kind::*;
    [
        Create,
        Delete,
        Owner,
        State,
        Visit,
        SetVisits,
        DropVisits,
        AddItem,
        RemoveItem,
        SwapItem,
        Promote,
        Vote,
        MoveItem,
        ReplaceItem,
        PutRotated,
        PutPromoted,
        PutItem,
        PutWithoutItem,
        AppendMilk,
        RemoveTag,
        PutMilk,
        ReplaceTag,
        MoveTag,
        SetTags,
        DropTags,
        SetMeta,
        EditMeta,
        DropMeta,
        ShrinkMeta,
        Keep,
        MoveOut,
        CopyRow,
        PutRow,
        AddCell,
        PutTag,
        PutReversed,
        Delete,
        Visit,
        Visit,
        AddItem,
        AddItem,
        Promote,
        Promote,
        Vote,
        Vote,
        Vote,
        MoveItem,
        MoveItem,
        AppendMilk,
        RemoveTag,
    ]
};

/// A new board: three items, no tags, one field in `meta` and one row.
pub fn start() -> Value {
    json!({"items": [item("ann"), item("cy"), item("di")], "tags": [], "meta": {"a": 0}, "rows": [{"cells": [0]}]})
}

pub(super) fn item(id: &str) -> Value {
    json!({"id": id, "role": "reader", "votes": 10})
}

/// The edit of kind `KINDS[number % 50]` for the element `number / 50`. If the document lacks what that edit needs, the
/// edit restores it.
pub fn numbered(number: usize, value: Option<&Value>) -> Edit {
    let kind = KINDS[number % KINDS.len()];
    if let Some(edit) = kind.edit(number / KINDS.len(), number, value) {
        return edit;
    }

    let Some(value) = value else { return Edit::Put(start()) };
    let mut missing = start();
    if let Some(fields) = missing.as_object_mut() {
        fields.retain(|name, _| value.get(name).is_none_or(|field| *field == json!([])));
    }
    missing["touched"] = number.into();
    Edit::MergePatch(missing)
}

impl Kind {
    /// `pick` selects an element, and `unique` becomes part of new values. `None` if the edit does not apply.
    pub fn edit(self, pick: usize, unique: usize, value: Option<&Value>) -> Option<Edit> {
        let whole = |body: Value| Some(if value.is_some() { Edit::MergePatch(body) } else { Edit::Put(body) });
        match (self, value) {
            (Self::Create, _) => Some(Edit::Put(start())),
            (Self::Owner, _) => whole(json!({"owner": unique})),
            (Self::State, _) => whole(json!({"state": unique})),
            (_, None) => None,
            (_, Some(value)) => self.edit_present(pick, unique, value),
        }
    }

    /// Builds the edit for a document that exists.
    fn edit_present(self, pick: usize, unique: usize, value: &Value) -> Option<Edit> {
        let board = Board { value, pick };
        let text = json!(format!("t{unique}"));
        let new_item = item(&format!("u{unique}"));
        let chosen = board.index("items");
        let meta_field = ["a", "b"][pick % 2];
        // Distinct amounts show which increment is missing.
        let by = 1 << (unique % 7);

        match self {
            Self::Create | Self::Owner | Self::State => None,
            Self::Delete => Some(Edit::Delete),
            Self::Visit => Some(Edit::Increment { pointer: "/visits".to_owned(), by }),
            Self::SetVisits => Some(Edit::MergePatch(json!({"visits": 1_000 * (1 + pick % 2)}))),
            Self::DropVisits => board.clear("visits"),

            Self::AddItem => add(format!("/items/{}", pick % (board.length("items")? + 1)), new_item),
            Self::RemoveItem => remove(board.pointer("items")?),
            Self::SwapItem => patch(json!([
                {"op": "remove", "path": board.pointer("items")?},
                {"op": "add", "path": board.pointer("items")?, "value": new_item},
            ])),
            Self::Promote => {
                let pointer = board.pointer("items")?;
                patch(json!([
                    {"op": "test", "path": format!("{pointer}/id"), "value": value["items"][chosen?].get("id")?},
                    {"op": "add", "path": format!("{pointer}/role"), "value": format!("admin{unique}")},
                ]))
            }
            Self::Vote => Some(Edit::Increment { pointer: format!("{}/votes", board.pointer("items")?), by }),
            Self::MoveItem => board.move_picked("items"),
            Self::ReplaceItem => replace(board.pointer("items")?, new_item),
            Self::PutRotated => chosen.and_then(|_| board.put("items", &|items| items.rotate_left(1))),
            Self::PutReversed => board.put("items", &|items| items.reverse()),
            Self::PutPromoted => chosen.and_then(|at| board.put("items", &|items| items[at]["role"] = text.clone())),
            Self::PutItem => board.put("items", &|items| {
                let is_there = items.iter().any(|item| item["id"] == "bob");
                items.push(if is_there { new_item.clone() } else { item("bob") });
            }),
            Self::PutWithoutItem => chosen.and_then(|at| board.put("items", &|items| drop(items.remove(at)))),

            Self::AppendMilk => board.length("tags").and(add("/tags/-".to_owned(), json!("milk"))),
            Self::RemoveTag => {
                board.index("tags").and_then(|at| remove(format!("/tags/{}", board.length("tags")? - 1 - at)))
            }
            Self::PutMilk => {
                board.put("tags", &|tags| tags.push(json!(if tags.contains(&json!("milk")) { "eggs" } else { "milk" })))
            }
            Self::PutTag => board.index("tags").and_then(|at| board.put("tags", &|tags| tags[at] = text.clone())),
            Self::ReplaceTag => replace(board.pointer("tags")?, text),
            Self::MoveTag => board.move_picked("tags"),
            Self::SetTags if pick.is_multiple_of(2) => add("/tags".to_owned(), json!(["jam", "tea"])),
            Self::SetTags => add("/tags".to_owned(), json!([text])),
            Self::DropTags => board.clear("tags"),

            Self::SetMeta => add("/meta".to_owned(), json!({meta_field: unique})),
            Self::EditMeta => Some(Edit::MergePatch(json!({"meta": {meta_field: unique}}))),
            Self::DropMeta => board.clear("meta"),
            Self::ShrinkMeta => remove(format!("/meta/{}", value["meta"].as_object()?.keys().next()?)),

            Self::Keep => Some(Edit::MergePatch(value.clone())),
            Self::MoveOut => {
                let path = if pick.is_multiple_of(2) { "/meta" } else { board.length("rows").and(Some("/rows/-"))? };
                patch(json!([{"op": "move", "from": board.pointer("items")?, "path": path}]))
            }
            Self::CopyRow => patch(json!([{"op": "copy", "from": board.pointer("rows")?, "path": "/rows/0"}])),
            Self::PutRow => {
                board.index("rows").and_then(|at| board.put("rows", &|rows| rows[at]["note"] = text.clone()))
            }
            Self::AddCell => value["rows"][board.index("rows")?]
                .get("cells")
                .and(add(format!("{}/cells/-", board.pointer("rows")?), unique.into())),
        }
    }
}

/// The current value of a board. The methods take the name of a field, and return `None` if the field or the element
/// that they need is missing.
struct Board<'a> {
    value: &'a Value,
    /// Selects an element of any array, modulo its length.
    pick: usize,
}

impl Board<'_> {
    fn length(&self, name: &str) -> Option<usize> {
        self.value[name].as_array().map(Vec::len)
    }

    /// The index of the picked element.
    fn index(&self, name: &str) -> Option<usize> {
        self.pick.checked_rem(self.length(name)?)
    }

    /// The JSON Pointer to the picked element.
    fn pointer(&self, name: &str) -> Option<String> {
        Some(format!("/{name}/{}", self.index(name)?))
    }

    /// Removes the field with a merge patch.
    fn clear(&self, name: &str) -> Option<Edit> {
        self.value.get(name)?;
        Some(Edit::MergePatch(json!({name: null})))
    }

    /// Moves the picked element to the end, or to the front if it is the last.
    fn move_picked(&self, name: &str) -> Option<Edit> {
        let from = self.index(name)?;
        let last = self.length(name)? - 1;
        let to = format!("/{name}/{}", if from == last { 0 } else { last });
        patch(json!([{"op": "move", "from": self.pointer(name)?, "path": to}]))
    }

    /// Puts the whole document, with `change` applied to the array.
    fn put(&self, name: &str, change: &dyn Fn(&mut Vec<Value>)) -> Option<Edit> {
        let mut body = self.value.clone();
        change(body.get_mut(name)?.as_array_mut()?);
        Some(Edit::Put(body))
    }
}

fn patch(steps: Value) -> Option<Edit> {
    Some(Edit::JsonPatch(steps))
}

fn add(path: String, new: Value) -> Option<Edit> {
    patch(json!([{"op": "add", "path": path, "value": new}]))
}

fn replace(path: String, new: Value) -> Option<Edit> {
    patch(json!([{"op": "replace", "path": path, "value": new}]))
}

fn remove(path: String) -> Option<Edit> {
    patch(json!([{"op": "remove", "path": path}]))
}
