//! Finds the operations of an edit. That is the part of an edit which can grow with the document.
//!
//! To *write* an edit is to find its operations, and to *seal* them is to encode them as a change. The engine's task
//! does both for a quick edit. A slow one takes three steps:
//!
//! 1. `takes_long` estimates the work in *nodes*, which are fields and elements here.
//! 2. A job calls `plan_for_any_author`, which writes the edit for a placeholder author and returns a [`Plan`].
//! 3. The engine passes the plan back in `by`, the [`Signature`] with the change's metadata. `write` or
//!    `encode_planned` then only fills in the author. If the document has changed in the meantime, they ignore the
//!    plan.
//!
//! A document has two trees. This release reads the *merged* tree, and earlier releases read the *plain* tree.
//! To show them a move, a change must also hold a *copy* of the moved value. If a change grows too large, the writer
//! falls back to another [`Style`].

use std::borrow::Cow;

use serde_json::Map;

use super::draft::Drafted;
use super::request::Style;
use super::written::Written;
use crate::documents::automerge::format::Operations;
use crate::documents::{Edit, EditRefused, IdempotencyKey, Signature, json};
use crate::identity::ChangeHash;

/// The operations of an edit, before its author is chosen. See [`Document::plan`](crate::documents::Document::plan).
#[derive(Debug)]
#[doc(hidden)]
pub struct Plan {
    /// The idempotency key. It includes the hash of the edit, so that the engine need not compute that again.
    key: Option<IdempotencyKey>,
    found: PlannedOperations,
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
        Self { key: None, found: PlannedOperations::Creation(creation(by, edit).map(Cow::into_owned)) }
    }

    pub(crate) const fn from_edit(key: Option<IdempotencyKey>, edit: PlannedEdit) -> Self {
        Self { key, found: PlannedOperations::Edit(edit) }
    }

    pub(crate) const fn from_draft(drafted: Drafted) -> Self {
        Self { key: None, found: PlannedOperations::Drafted(drafted) }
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
    let fields = json::fields(&value, by.faults.nodes_max())?;
    Operations::from_creation(fields).map(Cow::Owned)
}
