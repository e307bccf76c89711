//! Holds the finished operations of a change until the engine writes it. Only then does the engine choose the change's
//! actor, which the ids of the operations name as their author.
//!
//! There are two reasons to make a [`Plan`]:
//!
//! - A request is [slow](super::cost), so a job finds its operations, for a placeholder author. If the document has
//!   changed in the meantime, it ignores the plan.
//! - A replay or a correction has [drafted](super::draft) its operations, and has no request to find them from.
//!
//! The engine passes the plan back to the document in the [`Signature`], with the other metadata of the change.

use std::borrow::Cow;

use knot_json::Flat;
use serde_json::Map;

use super::draft::Drafted;
use super::request::Style;
use super::written::Written;
use crate::documents::automerge::format::Operations;
use crate::documents::{Edit, EditRefused, IdempotencyKey, JSON_DEPTH_MAX, Signature, json};
use crate::identity::ChangeHash;

/// The operations of an edit, before its author is chosen. See [`Document::plan`](crate::documents::Document::plan).
#[derive(Debug)]
#[doc(hidden)]
pub struct Plan {
    /// The idempotency key. It includes the hash of the edit, so that the engine need not compute that again.
    key: Option<IdempotencyKey>,
    found: PlannedOperations,
    /// The texts that a replay has no room to carry. Each needs a change of its own, right after the replay.
    carried_parts: Vec<String>,
}

#[derive(Debug)]
enum PlannedOperations {
    /// The encoded operations of a document's first change.
    Creation(Result<Operations, EditRefused>),
    /// The operations of any other edit.
    Edit(PlannedEdit),
    /// The operations of a replay or a correction, which must be the next change.
    Drafted(Drafted),
}

/// The operations of a client's edit. They are valid only while the document has these `heads`.
#[derive(Debug)]
pub(crate) struct PlannedEdit {
    pub(crate) heads: Vec<ChangeHash>,
    pub(crate) style: Style,
    pub(crate) written: Result<Written, EditRefused>,
}

impl Plan {
    pub(crate) fn from_creation(by: Signature<'_>, edit: &Edit) -> Self {
        Self::new(None, PlannedOperations::Creation(creation(by, edit).map(Cow::into_owned)))
    }

    pub(crate) const fn from_edit(key: Option<IdempotencyKey>, edit: PlannedEdit) -> Self {
        Self::new(key, PlannedOperations::Edit(edit))
    }

    pub(crate) const fn from_draft(drafted: Drafted) -> Self {
        Self::new(None, PlannedOperations::Drafted(drafted))
    }

    const fn new(key: Option<IdempotencyKey>, found: PlannedOperations) -> Self {
        Self { key, found, carried_parts: Vec::new() }
    }

    pub(crate) fn with_carried_parts(self, carried_parts: Vec<String>) -> Self {
        Self { carried_parts, ..self }
    }

    pub(crate) fn carried_parts(&self) -> &[String] {
        &self.carried_parts
    }

    pub(crate) const fn key(&self) -> Option<IdempotencyKey> {
        self.key
    }

    pub(crate) fn with_key(self, key: IdempotencyKey) -> Self {
        Self { key: Some(key), ..self }
    }

    pub(crate) const fn as_edit(&self) -> Option<&PlannedEdit> {
        if let PlannedOperations::Edit(edit) = &self.found { Some(edit) } else { None }
    }

    pub(crate) const fn as_draft(&self) -> Option<&Drafted> {
        if let PlannedOperations::Drafted(drafted) = &self.found { Some(drafted) } else { None }
    }
}

/// Encodes the operations of a first change. Uses the signature's plan, if it has one for a creation.
pub(crate) fn creation<'a>(by: Signature<'a>, edit: &Edit) -> Result<Cow<'a, Operations>, EditRefused> {
    if let Some(Plan { found: PlannedOperations::Creation(found), .. }) = by.plan {
        return found.as_ref().map(Cow::Borrowed).map_err(Clone::clone);
    }

    let value = match edit {
        Edit::Put(value) => Cow::Borrowed(value),
        Edit::MergePatch(patch) => Cow::Owned(json::merge_patch(Map::new().into(), patch)?),
        Edit::JsonPatch(_) | Edit::Increment { .. } | Edit::Delete => unreachable!("a creation has a value"),
    };
    json::fields(&value, by.faults.nodes_max())?;

    // Within those limits, only a number that is not finite has no copy.
    let mut flat = Flat::default();
    if !flat.copy(&value, JSON_DEPTH_MAX, usize::MAX) {
        return Err(EditRefused::Number(String::new()));
    }
    Operations::from_creation(&flat).map(Cow::Owned)
}
