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
    /// Counts from the end.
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
    KINDS[number % KINDS.len()].edit(number / KINDS.len(), number, value).unwrap_or_else(|| {
        let Some(value) = value else { return Edit::Put(start()) };
        let mut missing = start();
        let is_missing = |name: &str| value.get(name).is_none_or(|field| *field == json!([]));
        missing.as_object_mut().into_iter().for_each(|fields| fields.retain(|name, _| is_missing(name)));
        missing["touched"] = number.into();
        Edit::MergePatch(missing)
    })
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

    fn edit_present(self, pick: usize, unique: usize, value: &Value) -> Option<Edit> {
        let length = |name: &str| value[name].as_array().map(Vec::len);
        let index = |name: &str| pick.checked_rem(length(name)?);
        let at = |name: &str| Some(format!("/{name}/{}", index(name)?));
        let patch = |steps: Value| Some(Edit::JsonPatch(steps));
        let add = |path: String, new: Value| patch(json!([{"op": "add", "path": path, "value": new}]));
        let replace = |path: String, new: Value| patch(json!([{"op": "replace", "path": path, "value": new}]));
        let remove = |path: String| patch(json!([{"op": "remove", "path": path}]));
        let clear = |name: &str| value.get(name).map(|_| Edit::MergePatch(json!({name: null})));
        let shift = |name: &str| {
            let (from, last) = (index(name)?, length(name)? - 1);
            let to = format!("/{name}/{}", if from == last { 0 } else { last });
            patch(json!([{"op": "move", "from": at(name)?, "path": to}]))
        };
        let put = |name: &str, change: &dyn Fn(&mut Vec<Value>)| {
            let mut body = value.clone();
            change(body.get_mut(name)?.as_array_mut()?);
            Some(Edit::Put(body))
        };
        let (text, new_item) = (json!(format!("t{unique}")), item(&format!("u{unique}")));
        let (chosen, meta_field) = (index("items"), ["a", "b"][pick % 2]);
        // Distinct amounts show which increment is missing.
        let by = 1 << (unique % 7);
        match self {
            Self::Create | Self::Owner | Self::State => None,
            Self::Delete => Some(Edit::Delete),
            Self::Visit => Some(Edit::Increment { pointer: "/visits".to_owned(), by }),
            Self::SetVisits => Some(Edit::MergePatch(json!({"visits": 1_000 * (1 + pick % 2)}))),
            Self::DropVisits => clear("visits"),
            Self::AddItem => add(format!("/items/{}", pick % (length("items")? + 1)), new_item),
            Self::RemoveItem => remove(at("items")?),
            Self::SwapItem => patch(json!([
                {"op": "remove", "path": at("items")?},
                {"op": "add", "path": at("items")?, "value": new_item},
            ])),
            Self::Promote => patch(json!([
                {"op": "test", "path": format!("{}/id", at("items")?), "value": value["items"][chosen?].get("id")?},
                {"op": "add", "path": format!("{}/role", at("items")?), "value": format!("admin{unique}")},
            ])),
            Self::Vote => Some(Edit::Increment { pointer: format!("{}/votes", at("items")?), by }),
            Self::MoveItem => shift("items"),
            Self::ReplaceItem => replace(at("items")?, new_item),
            Self::PutRotated => chosen.and_then(|_| put("items", &|items| items.rotate_left(1))),
            Self::PutReversed => put("items", &|items| items.reverse()),
            Self::PutPromoted => chosen.and_then(|at| put("items", &|items| items[at]["role"] = text.clone())),
            Self::PutItem => put("items", &|items| {
                let is_there = items.iter().any(|item| item["id"] == "bob");
                items.push(if is_there { new_item.clone() } else { item("bob") });
            }),
            Self::PutWithoutItem => chosen.and_then(|at| put("items", &|items| drop(items.remove(at)))),
            Self::AppendMilk => length("tags").and(add("/tags/-".to_owned(), json!("milk"))),
            Self::RemoveTag => index("tags").and_then(|at| remove(format!("/tags/{}", length("tags")? - 1 - at))),
            Self::PutMilk => {
                put("tags", &|tags| tags.push(json!(if tags.contains(&json!("milk")) { "eggs" } else { "milk" })))
            }
            Self::PutTag => index("tags").and_then(|at| put("tags", &|tags| tags[at] = text.clone())),
            Self::ReplaceTag => replace(at("tags")?, text),
            Self::MoveTag => shift("tags"),
            Self::SetTags if pick.is_multiple_of(2) => add("/tags".to_owned(), json!(["jam", "tea"])),
            Self::SetTags => add("/tags".to_owned(), json!([text])),
            Self::DropTags => clear("tags"),
            Self::SetMeta => add("/meta".to_owned(), json!({meta_field: unique})),
            Self::EditMeta => Some(Edit::MergePatch(json!({"meta": {meta_field: unique}}))),
            Self::DropMeta => clear("meta"),
            Self::ShrinkMeta => remove(format!("/meta/{}", value["meta"].as_object()?.keys().next()?)),
            Self::Keep => Some(Edit::MergePatch(value.clone())),
            Self::MoveOut => {
                let path = if pick.is_multiple_of(2) { "/meta" } else { length("rows").and(Some("/rows/-"))? };
                patch(json!([{"op": "move", "from": at("items")?, "path": path}]))
            }
            Self::CopyRow => patch(json!([{"op": "copy", "from": at("rows")?, "path": "/rows/0"}])),
            Self::PutRow => index("rows").and_then(|at| put("rows", &|rows| rows[at]["note"] = text.clone())),
            Self::AddCell => {
                value["rows"][index("rows")?].get("cells").and(add(format!("{}/cells/-", at("rows")?), unique.into()))
            }
        }
    }
}
