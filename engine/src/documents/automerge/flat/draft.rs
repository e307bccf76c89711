//! Applies a request to a flat document, and describes only the parts that it touches.
//!
//! [`edit`](crate::documents::automerge::edit) defines what a request means. This module gives the same result where
//! nothing conflicts. It returns `None` for a move, and for every request that is invalid or that it does not
//! implement, such as a JSON Patch that writes one value twice. The caller then builds the full state, which decides.
//!
//! The description of the touched parts is a *draft*.
//!
//! For example, a PUT of `{"a": 1, "b": [5, 6]}` on `{"a": 1, "b": [5]}` gives
//! `Object({"b": Array([Kept(0..1), Inserted(6)])})`. The `differ*` functions compute it for a PUT or merge patch.
//!
//! A JSON Patch or an increment starts from `Kept`, and expands the draft along each path. Removing index 1 of an array
//! of three elements turns `[Kept(0..3)]` into `[Kept(0..1), Stored(1, Removed), Kept(2..3)]`.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::{Map, Value};

use super::elements;
use super::read::{Equality, Subtree};
use crate::documents::Edit;
use crate::documents::automerge::align::ElementSource;
use crate::documents::automerge::edit::{Body, sum};
use crate::documents::automerge::retries::Receipt;
use crate::documents::automerge::rows::Literal;
use crate::documents::automerge::view::ElementOrigin;
use crate::documents::json::{self, array_index, pointer_tokens};

/// The longest JSON Patch. Its cost can be quadratic, since each operation searches the pieces of the earlier ones.
const OPERATIONS_MAX: usize = 1_024;

/// What becomes of a field or element.
pub(super) enum Draft<'a> {
    Kept,
    Removed,
    Written(Cow<'a, Value>),
    /// A new counter with this total.
    Counter(i64),
    Incremented(i64),
    /// Fields that are not listed are kept.
    Object(BTreeMap<Cow<'a, str>, Draft<'a>>),
    /// In list order. A removed element can be anywhere.
    Array(Vec<Piece<'a>>),
}

/// A part of an edited array. The numbers are indexes in the stored list.
pub(super) enum Piece<'a> {
    /// A run of unchanged elements.
    Kept(Range<usize>),
    /// One existing element, and what becomes of it.
    Stored(usize, Draft<'a>),
    /// A new element. Its origin decides whether an equal concurrent insertion counts as the same element.
    Inserted(&'a Value, ElementOrigin),
}

/// The draft of the top-level map. The caller checks the size of the result.
///
/// `receipt` stands for the request's idempotency key, if it has one.
pub(super) fn of<'a>(root: Subtree<'_>, edit: &'a Edit, receipt: Option<&Receipt>) -> Option<Draft<'a>> {
    let mut draft = Draft::Kept;
    match edit {
        Edit::Put(value) => draft = differ_fields(root, value.as_object()?, Body::Put, 0)?,
        Edit::MergePatch(patch) => {
            json::check_part(patch, 0).ok()?;
            draft = differ_fields(root, patch.as_object()?, Body::MergePatch, 0)?;
        }
        Edit::JsonPatch(patch) => {
            let operations = patch.as_array().filter(|operations| operations.len() <= OPERATIONS_MAX)?;
            for (index, operation) in operations.iter().enumerate() {
                // With an idempotency key, a retry of the request inserts the same element, and not a second one.
                let origin =
                    || receipt.map_or(ElementOrigin::Added, |receipt| ElementOrigin::Given(receipt.insertion(index)));
                draft.patch(root, operation, origin)?;
            }
        }
        Edit::Increment { pointer, by } => draft.increment(root, &pointer_tokens(pointer)?, *by)?,
        Edit::Delete => return None,
    }
    Some(draft)
}

/// Like [`of`], for an edit that creates a deleted document again. `root` still has the old fields, but none of
/// them is kept.
pub(super) fn recreation<'a>(root: Subtree<'_>, edit: &'a Edit) -> Option<Draft<'a>> {
    let mut drafts: BTreeMap<Cow<'a, str>, Draft<'a>> = BTreeMap::new();
    let (value, body) = match edit {
        Edit::Put(value) => (value, Body::Put),
        Edit::MergePatch(patch) => (patch, Body::MergePatch),
        Edit::Increment { pointer, by } => {
            let [key] = <[String; 1]>::try_from(pointer_tokens(pointer)?).ok()?;
            drafts.insert(key.into(), Draft::Counter(initial_total(*by)?));
            return Some(remove_other_fields(root, drafts));
        }
        Edit::JsonPatch(_) | Edit::Delete => return None,
    };
    for (key, value) in value.as_object()?.iter().filter(|(_, value)| body == Body::Put || !value.is_null()) {
        drafts.insert(key.into(), written(value, body, 1)?);
    }
    Some(remove_other_fields(root, drafts))
}

/// Completes the drafts of a map by removing every field that they do not name.
fn remove_other_fields<'a>(map: Subtree<'_>, mut drafts: BTreeMap<Cow<'a, str>, Draft<'a>>) -> Draft<'a> {
    for field in map.children() {
        drafts.entry(field.key().to_owned().into()).or_insert(Draft::Removed);
    }
    Draft::Object(drafts)
}

/// Compares a stored value with the requested one. `level` counts the containers around the value, and `body`
/// says whether it comes from a PUT or a merge patch.
fn differ<'a>(stored: Subtree<'_>, value: &'a Value, body: Body, level: usize) -> Option<Draft<'a>> {
    match (stored.literal(), value) {
        (Literal::Map, Value::Object(fields)) => differ_fields(stored, fields, body, level),
        (Literal::List, Value::Array(values)) => differ_array(stored, values, level),
        (_, _) if stored.equals(value, Equality::Value) => Some(Draft::Kept),
        (_, _) => written(value, body, level),
    }
}

fn differ_fields<'a>(map: Subtree<'_>, fields: &'a Map<String, Value>, body: Body, level: usize) -> Option<Draft<'a>> {
    let mut drafts = BTreeMap::new();
    let mut fields_found = 0;
    for (key, value) in fields {
        // If the request has the fields in their stored order, the next one matches without a search.
        let stored = map.element(fields_found).filter(|next| next.key() == key).or_else(|| map.field(key));
        fields_found += usize::from(stored.is_some());

        let draft = match stored {
            _ if body == Body::MergePatch && value.is_null() => stored.map_or(Draft::Kept, |_| Draft::Removed),
            Some(stored) => differ(stored, value, body, level + 1)?,
            None => written(value, body, level + 1)?,
        };
        if !matches!(draft, Draft::Kept) {
            drafts.insert(Cow::Borrowed(key.as_str()), draft);
        }
    }

    // A PUT removes the fields that it does not name.
    if body == Body::Put && fields_found < map.len() {
        let others = map.children().map(Subtree::key).filter(|key| !fields.contains_key(*key));
        drafts.extend(others.map(|key| (Cow::Owned(key.to_owned()), Draft::Removed)));
    }
    Some(if drafts.is_empty() { Draft::Kept } else { Draft::Object(drafts) })
}

/// Compares a stored array with the requested one. The *source* of a requested element is the stored one that it keeps
/// or replaces. A stored element that is no source is removed.
fn differ_array<'a>(list: Subtree<'_>, values: &'a [Value], level: usize) -> Option<Draft<'a>> {
    let sources_if_changed = elements::sources(list, values)?;
    let Some(sources) = sources_if_changed else { return Some(Draft::Kept) };

    let mut pieces = Vec::new();
    let mut removed = Vec::new();
    // The first stored index that the loop has not passed.
    let mut next = 0;
    for ((source, is_equal), value) in sources.into_iter().zip(values) {
        let (at, draft) = match source {
            ElementSource::Stays(at) if is_equal => (at, Draft::Kept),
            ElementSource::Stays(at) => (at, differ(list.element(at)?, value, Body::Put, level + 1)?),
            ElementSource::Replaces(at) => (at, written(value, Body::Put, level + 1)?),
            ElementSource::Moves(_) => return None,
            ElementSource::New => {
                json::check_part(value, level + 1).ok()?;
                pieces.push(Piece::Inserted(value, ElementOrigin::Differed));
                continue;
            }
        };

        // Sources that are out of order amount to a move.
        if at < next {
            return None;
        }
        removed.extend(next..at);
        next = at + 1;

        match (draft, pieces.last_mut()) {
            (Draft::Kept, Some(Piece::Kept(run))) if run.end == at => run.end = next,
            (Draft::Kept, _) => pieces.push(Piece::Kept(at..next)),
            (draft, _) => pieces.push(Piece::Stored(at, draft)),
        }
    }

    pieces.extend(removed.into_iter().chain(next..list.len()).map(|at| Piece::Stored(at, Draft::Removed)));
    Some(Draft::Array(pieces))
}

/// The total of a counter that an increment creates, if it is within the range of counters.
fn initial_total(by: i64) -> Option<i64> {
    let is_counter = false;
    sum(0, by, is_counter).ok()
}

/// The draft that writes `value` as a whole. Returns `None` if a document cannot hold it at this level.
fn written(value: &Value, body: Body, level: usize) -> Option<Draft<'_>> {
    json::check_part(value, level).ok().map(|()| Draft::Written(body.written(value)))
}

impl<'a> Draft<'a> {
    /// Applies one operation of a JSON Patch.
    fn patch(&mut self, root: Subtree<'_>, operation: &'a Value, origin: impl Fn() -> ElementOrigin) -> Option<()> {
        let text = |field: &str| operation.get(field)?.as_str();
        let name = text("op")?;
        let path = pointer_tokens(text("path")?)?;
        let value = || operation.get("value").filter(|value| json::check_part(value, path.len()).is_ok());
        let (token, parent_path) = path.split_last()?;
        let (parent, container) = self.descend(root, parent_path)?;

        if let ("add", Self::Array(pieces)) = (name, &mut *parent) {
            let at = if token == "-" { pieces.len() } else { split(pieces, array_index(token)?)? };
            pieces.insert(at, Piece::Inserted(value()?, origin()));
            return Some(());
        }

        // Once an earlier operation has written, removed or entered the value, `stored` may be out of date.
        let (draft, stored) = parent.child(container, token)?;
        if !matches!(draft, Self::Kept) {
            return None;
        }

        *draft = match (name, stored) {
            ("add" | "replace", Some(stored)) if stored.equals(value()?, Equality::Value) => Self::Kept,
            ("add", _) | ("replace", Some(_)) => Self::Written(Cow::Borrowed(value()?)),
            ("remove", Some(_)) => Self::Removed,
            ("test", Some(stored)) if json::same(&stored.value(), value()?) => Self::Kept,
            (_, _) => return None,
        };
        Some(())
    }

    /// Applies an increment. A missing field becomes a counter, and `sum` checks the range of the total.
    fn increment(&mut self, root: Subtree<'_>, path: &[String], by: i64) -> Option<()> {
        let (token, parent_path) = path.split_last()?;
        let (parent, container) = self.descend(root, parent_path)?;
        let (draft, stored) = parent.child(container, token)?;
        *draft = match stored.map(Subtree::literal) {
            None => Self::Counter(initial_total(by)?),
            Some(Literal::Integer(from)) => sum(from, by, false).ok().map(|_| Self::Incremented(by))?,
            Some(Literal::Counter(from)) => sum(from, by, true).ok().map(|_| Self::Incremented(by))?,
            Some(_) => return None,
        };
        Some(())
    }

    /// Enters the stored containers along a path, and returns the last.
    fn descend<'s>(&mut self, stored: Subtree<'s>, path: &[String]) -> Option<(&mut Self, Subtree<'s>)> {
        match (&*self, stored.literal()) {
            (Self::Kept, Literal::Map) => *self = Self::Object(BTreeMap::new()),
            (Self::Kept, Literal::List) => *self = Self::Array(vec![Piece::Kept(0..stored.len())]),
            (Self::Object(_) | Self::Array(_), _) => {}
            (_, _) => return None,
        }
        let Some((token, rest)) = path.split_first() else { return Some((self, stored)) };
        let (draft, child) = self.child(stored, token)?;
        draft.descend(child?, rest)
    }

    /// The draft of a field or element, with its stored value. Only a field can lack one.
    fn child<'s>(&mut self, stored: Subtree<'s>, token: &str) -> Option<(&mut Self, Option<Subtree<'s>>)> {
        match self {
            Self::Object(fields) => {
                Some((fields.entry(Cow::Owned(token.to_owned())).or_insert(Self::Kept), stored.field(token)))
            }
            Self::Array(pieces) => {
                // Give the element a piece of its own: split its run after it, and then before it.
                let index = array_index(token)?;
                let at = split(pieces, index.checked_add(1)?)? - 1;
                let at = if pieces[at].len() > 1 { split(pieces, index)? } else { at };
                if let Piece::Kept(run) = &pieces[at] {
                    pieces[at] = Piece::Stored(run.start, Self::Kept);
                }

                let Piece::Stored(index, draft) = &mut pieces[at] else { return None };
                Some((draft, Some(stored.element(*index)?)))
            }
            Self::Kept | Self::Removed | Self::Written(_) | Self::Counter(_) | Self::Incremented(_) => None,
        }
    }
}

impl Piece<'_> {
    /// The number of its elements after the edit.
    fn len(&self) -> usize {
        match self {
            Self::Kept(run) => run.len(),
            Self::Stored(_, Draft::Removed) => 0,
            Self::Stored(..) | Self::Inserted(..) => 1,
        }
    }
}

/// Makes a piece end after the first `elements` elements, and returns the number of pieces up to there. Returns `None`
/// if the array is shorter.
fn split(pieces: &mut Vec<Piece<'_>>, mut elements: usize) -> Option<usize> {
    let mut taken = 0;
    while elements > 0 {
        if let Piece::Kept(run) = pieces.get_mut(taken)?
            && run.len() > elements
        {
            let rest = run.start + elements..run.end;
            run.end = rest.start;
            pieces.insert(taken + 1, Piece::Kept(rest));
        }
        elements -= pieces[taken].len();
        taken += 1;
    }
    Some(taken)
}
