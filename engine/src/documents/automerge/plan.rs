//! Finds the operations of an edit. That is the part of an edit which can grow with the document.
//!
//! To *write* an edit is to find its operations, and to *seal* them is to encode them as a change. The engine's task
//! does both for a quick edit. A slow one takes three steps:
//!
//! 1. `takes_long` estimates the work in *nodes*, which are fields and elements here.
//! 2. A job calls `plan_for_any_author`, which writes the edit for a placeholder author and returns a [`Plan`].
//! 3. The engine passes the plan back in `by`, the [`Signature`] with the change's metadata. `write` or `seal_planned`
//!    then only fills in the author. If the document has changed in the meantime, they ignore the plan.
//!
//! A document has two trees. This release reads the *merged* tree, and earlier releases read the *plain* tree.
//! To show them a move, a change must also hold a *copy* of the moved value. If a change grows too large, the writer
//! falls back to another [`Style`].

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::{Map, Value};

use super::AutomergeDocument;
use super::edit::Editing;
use super::encode::Operations;
use super::op::{self, Author, Id};
use super::pool::Serial;
use super::read::Shown;
use super::replay::Drafted;
use super::retries::Receipt;
use super::state::DocumentState;
use super::view::{Object, ViewReader};
use super::written::Written;
use super::{whole_arrays, write};
use crate::documents::json::Size;
use crate::documents::{
    ACTOR_BYTES, Actor, Authored, CHANGE_OPS_MAX, DOCUMENT_BYTES_MAX, Document, Edit, EditRefused, IdempotencyKey,
    Signature, json,
};
use crate::faults::planted;
use crate::identity::ChangeHash;

/// Stands for the author in a [`Plan`].
pub(super) const ANY_AUTHOR: Author = [u8::MAX; ACTOR_BYTES];
/// Reading or comparing this many values takes about a quarter of a millisecond.
const QUICK_NODES_MAX: usize = 2_000;
/// Among this many values, choosing between concurrent writes can take some milliseconds, but usually takes far less.
const QUICK_CONTESTED_NODES_MAX: usize = 20_000;
/// Writing and applying this many operations takes about a quarter of a millisecond.
const QUICK_OPS_MAX: usize = 200;
/// Building a document from this many bytes of changes takes about as long.
const QUICK_UNBUILT_BYTES_MAX: usize = 32 << 10;
/// Copying this many bytes of text costs as much as one value.
const BYTES_PER_NODE: usize = 128;

/// The operations of an edit, before its author is chosen. See [`Document::plan`].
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
    /// The operations of any other edit. They are valid only while the document has these `heads`.
    Operations { heads: Vec<ChangeHash>, style: Style, written: Result<Written, EditRefused> },
    /// The operations of a replay or a correction, which must be the next change.
    Drafted(Drafted),
}

/// An edit with all that its operations depend on.
#[derive(Clone, Copy)]
pub(super) struct EditToWrite<'a> {
    edit: &'a Edit,
    receipt: Option<&'a Receipt>,
    /// The document is absent or deleted, so the edit starts from an empty object.
    recreates: bool,
    /// The id of the first operation.
    first: Id,
}

/// The ways to write an edit. If the change is too large, the next one is tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    /// Writes the difference to the present value.
    Exact,
    /// Replaces each changed array; see [`whole_arrays`].
    WholeArrays,
    /// Omits the copies for the plain tree. It comes last, because earlier releases [miss](mod@write) such an edit.
    MergedOnly,
}

impl Style {
    pub(super) const fn next(self) -> Option<Self> {
        match self {
            Self::Exact => Some(Self::WholeArrays),
            Self::WholeArrays => Some(Self::MergedOnly),
            Self::MergedOnly => None,
        }
    }
}

impl Plan {
    pub(crate) const fn key(&self) -> Option<IdempotencyKey> {
        self.key
    }

    pub(super) const fn from_draft(drafted: Drafted) -> Self {
        Self { key: None, found: PlannedOperations::Drafted(drafted) }
    }

    pub(super) fn with_key(self, key: IdempotencyKey) -> Self {
        Self { key: Some(key), ..self }
    }

    pub(super) const fn as_draft(&self) -> Option<&Drafted> {
        if let PlannedOperations::Drafted(drafted) = &self.found { Some(drafted) } else { None }
    }
}

impl AutomergeDocument {
    /// Writes the edit in the first [`Style`] that fits into a change, or else in the last.
    pub(super) fn plan_for_any_author(&mut self, by: Signature<'_>, edit: &Edit, recreates: bool) -> Plan {
        if self.is_plain_creation(by, edit) {
            return Plan { key: None, found: PlannedOperations::Creation(creation(by, edit).map(Cow::into_owned)) };
        }

        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        // An edit that changes no value still needs operations if it renews the deadline. The engine decides that only
        // after the job, so assume that it does.
        let by = Signature { renews: true, ..by };
        let request = self.request(edit, receipt.as_ref(), recreates, ANY_AUTHOR);

        let mut style = Style::Exact;
        let written = loop {
            let written = self.write(by, &request, style);
            match style.next() {
                Some(next) if self.is_too_large(by, &written) => style = next,
                Some(_) | None => break written,
            }
        };

        Plan {
            key: receipt.map(Receipt::key),
            found: PlannedOperations::Operations { heads: self.built.state().history.heads().to_vec(), style, written },
        }
    }

    /// Whether the operations do not fit into one change.
    ///
    /// Only sealing shows the size, so this seals a long list as a test. Otherwise the engine's task would
    /// meet the failure, and have to write the next style itself.
    fn is_too_large(&mut self, by: Signature<'_>, written: &Result<Written, EditRefused>) -> bool {
        let Ok(written) = written else { return matches!(written, Err(EditRefused::TooLarge)) };
        if written.len() <= QUICK_OPS_MAX {
            return false;
        }

        let by = Signature { actor: &Actor(Bytes::from_static(&ANY_AUTHOR)), ..by };
        let recreates = false;
        let message = "";
        self.seal(by, message, &written.encode_by(ANY_AUTHOR, recreates, None)).is_err()
    }

    /// Seals a plan with many operations, without applying it. `None` leaves the edit to the usual path. See
    /// [`Document::edit_unapplied`].
    pub(super) fn seal_planned(&mut self, by: Signature<'_>, edit: &Edit, recreates: bool) -> Option<Authored> {
        let (_style, written) = self.planned(by)?;
        let written = written.as_ref().ok()?;
        let is_large = written.len() > QUICK_OPS_MAX || by.faults.prepares_all();
        if !is_large || !written.has_effect {
            return None;
        }
        // The answer to an increment may need the new total.
        if matches!(edit, Edit::Increment { .. }) {
            return None;
        }

        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        let operations = written.encode_by(op::author(&by.actor.0)?, recreates, receipt);
        self.seal(by, &by.message().unwrap_or_default(), &operations).ok()
    }

    /// Bundles an edit with the id of its first operation.
    /// A `receipt` records the idempotency key in the change, so that a retry is recognised.
    pub(super) fn request<'a>(
        &mut self,
        edit: &'a Edit,
        receipt: Option<&'a Receipt>,
        recreates: bool,
        author: Author,
    ) -> EditToWrite<'a> {
        let first = Id { counter: self.built.state().history.last_op() + 1, author };
        EditToWrite { edit, receipt, recreates, first }
    }

    /// What the signature's plan has found, if the document has not changed since.
    pub(super) fn planned<'a>(&mut self, by: Signature<'a>) -> Option<(Style, &'a Result<Written, EditRefused>)> {
        let PlannedOperations::Operations { heads, style, written } = &by.plan?.found else { return None };
        (heads == self.built.state().history.heads()).then_some((*style, written))
    }

    /// Finds the operations of a request in one style, or takes them from the signature's plan.
    pub(super) fn write(
        &mut self,
        by: Signature<'_>,
        request: &EditToWrite<'_>,
        style: Style,
    ) -> Result<Written, EditRefused> {
        if let Some((planned_style, written)) = self.planned(by)
            && planned_style == style
        {
            return written.as_ref().map(|written| written.by(request.first.author)).map_err(Clone::clone);
        }

        match style {
            Style::Exact => self.write_view(by, request, style),
            Style::WholeArrays => self.write_whole_arrays(by, request),
            Style::MergedOnly => self.write_merged_only(by, request),
        }
    }

    /// Fails with `TooLarge` wherever this style does not apply, so that the caller tries the next.
    fn write_whole_arrays(&mut self, by: Signature<'_>, request: &EditToWrite<'_>) -> Result<Written, EditRefused> {
        // A recreation has no old arrays. A replay must not overwrite the elements that its author had left alone.
        if request.recreates || by.replays.is_some() {
            return Err(EditRefused::TooLarge);
        }

        let edit = &whole_arrays::patch(&self.value(), request.edit).ok_or(EditRefused::TooLarge)?;
        self.write_view(by, &EditToWrite { edit, ..*request }, Style::WholeArrays).map_err(|_| EditRefused::TooLarge)
    }

    fn write_merged_only(&mut self, by: Signature<'_>, request: &EditToWrite<'_>) -> Result<Written, EditRefused> {
        let written = self.write_view(by, request, Style::MergedOnly)?;

        // A later change must bring the plain tree up to date, so the edit without its copies must fit into one.
        if (written.len() + written.overwrites()) as u64 > CHANGE_OPS_MAX {
            return Err(EditRefused::TooLarge);
        }
        Ok(written)
    }

    /// Applies the edit to a view, and turns the edited view into operations.
    fn write_view(
        &mut self,
        by: Signature<'_>,
        request: &EditToWrite<'_>,
        style: Style,
    ) -> Result<Written, EditRefused> {
        let EditToWrite { edit, receipt, recreates, first } = *request;
        let (_, state) = self.built.parts();
        let state = &*state;
        let reader = ViewReader::new(state);

        // Concurrent changes of an earlier release read as that release merged them, which is `joined`. The client has
        // seen that value, so the edit starts from it.
        let start = || {
            let mut root = if recreates { reader.object(&[]) } else { reader.document() };
            let mut editing = Editing::new(reader);
            if !recreates && let Some(joined) = &self.joined {
                editing.adopt(&mut root, &joined.value, &joined.conflicts);
            }
            (root, editing)
        };
        let (mut root, mut editing) = start();
        editing.horizon = by.horizon;
        editing.apply(&mut root, edit, receipt)?;

        // Only a document near a limit needs to be measured.
        let mut size_max = state.size_max();
        size_max += editing.written;
        if size_max.nodes > by.faults.nodes_max() || size_max.bytes > DOCUMENT_BYTES_MAX {
            check_limits(by, &start().0, &root)?;
        }

        let always_has_effect = recreates || by.replays.is_some();
        if !editing.is_changed && !always_has_effect && !by.renews {
            return Ok(Written::new(first));
        }
        let updates_plain =
            style != Style::MergedOnly && (recreates || may_have_room_for_plain(state, &editing.overwritten));
        let mut written = write::document(state, root, &editing.overwritten, first, updates_plain);
        written.has_effect = (editing.is_changed && written.has_effect) || always_has_effect;
        written.has_base = by.has_base;
        if editing.has_spared_values {
            written.mark_as_late();
        }
        Ok(written)
    }

    /// Whether an edit, or else a read of the whole document, is too slow for the engine's task.
    pub(super) fn takes_long(&mut self, edit: Option<&Edit>) -> bool {
        if edit.is_some_and(is_large) {
            return true;
        }
        if self.is_unwritten() {
            return false;
        }
        // An unbuilt document has only its encoded changes, and must apply them first.
        if self.built.is_unbuilt() && self.built.source().weight() > QUICK_UNBUILT_BYTES_MAX {
            return true;
        }

        let state = self.built.state();
        let Size { nodes, bytes } = state.size_max();
        let is_small = nodes + bytes / BYTES_PER_NODE <= QUICK_NODES_MAX;
        !is_small && (self.joined.is_some() || edit.is_none_or(|edit| may_visit_much(state, edit)))
    }
}

/// A merge can pass a limit. Such a document may still change, as long as it does not grow.
fn check_limits(by: Signature<'_>, before: &Object<'_>, after: &Object<'_>) -> Result<(), EditRefused> {
    let [before, after] = [before, after].map(Object::size);
    let nodes_max = by.faults.nodes_max().max(before.nodes);
    planted!(by.faults, MergedFrozen, let nodes_max = by.faults.nodes_max());

    if after.nodes > nodes_max {
        return Err(EditRefused::TooManyNodes);
    }
    if after.bytes > DOCUMENT_BYTES_MAX.max(before.bytes) {
        return Err(EditRefused::DocumentTooLarge);
    }
    Ok(())
}

/// Whether an edit should try to update the plain tree.
///
/// An update that has not fitted several times will hardly fit now, and each attempt copies a whole array. So only
/// edits that remove much try again, and other edits at doubling intervals.
fn may_have_room_for_plain(state: &DocumentState, overwritten: &[Serial]) -> bool {
    if state.edits_without_plain == 0 || state.edits_without_plain.is_power_of_two() {
        return true;
    }

    let removed = overwritten.iter().map(|value| Shown::new(state.trees.merged(), &[*value]).size());
    removed.map(|Size { nodes, bytes }| 1 + nodes + bytes / BYTES_PER_NODE).sum::<usize>() > QUICK_OPS_MAX
}

/// Whether a small edit may have to visit a large part of the document.
fn may_visit_much(state: &DocumentState, edit: &Edit) -> bool {
    let must_compare_trees =
        state.may_drift_anywhere || state.edits_without_plain > 0 || state.trees.merged.touched().len() > QUICK_OPS_MAX;
    let may_resolve_much = state.is_contested() && state.size_max().nodes > QUICK_CONTESTED_NODES_MAX;

    // Concurrent arrays can read as one. An edit inside them resolves all positions, and the first one copies them.
    let may_have_united_arrays = state.roots.shown.len() > 1 || state.trees.merged.has_rival_containers();
    let may_edit_united_arrays = may_have_united_arrays && may_enter_array(edit);

    // A move or a copy writes a stored value again.
    let reads_stored_value = |operation: &Value| operation.get("from").is_some() || operation["path"] == "";
    let copies = matches!(edit, Edit::JsonPatch(Value::Array(operations)) if operations.iter().any(reads_stored_value));
    let removes_most = matches!(edit, Edit::Put(_));
    must_compare_trees || may_resolve_much || may_edit_united_arrays || copies || removes_most
}

/// False if the edit neither has an array nor names an element.
fn may_enter_array(edit: &Edit) -> bool {
    let names_element =
        |pointer: &str| pointer.split('/').any(|token| token == "-" || json::array_index(token).is_some());
    match edit {
        Edit::Put(value) | Edit::MergePatch(value) => has_array(value),
        Edit::JsonPatch(patch) => {
            let mut operations = patch.as_array().into_iter().flatten();
            operations.any(|operation| operation["path"].as_str().is_some_and(names_element))
        }
        Edit::Increment { pointer, .. } => names_element(pointer),
        Edit::Delete => false,
    }
}

fn has_array(value: &Value) -> bool {
    value.is_array() || value.as_object().is_some_and(|fields| fields.values().any(has_array))
}

/// Encodes the operations of a first change. Uses the signature's plan, if it has one for a creation.
pub(super) fn creation<'a>(by: Signature<'a>, edit: &Edit) -> Result<Cow<'a, Operations>, EditRefused> {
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

fn is_large(edit: &Edit) -> bool {
    let mut room = QUICK_NODES_MAX;
    match edit {
        Edit::Put(value) | Edit::MergePatch(value) | Edit::JsonPatch(value) => !fits(value, &mut room),
        Edit::Increment { .. } | Edit::Delete => false,
    }
}

/// Subtracts the value's cost in nodes from `room`. The recursion ends with the room, however deep the value is.
fn fits(value: &Value, room: &mut usize) -> bool {
    let cost = 1 + value.as_str().map_or(0, str::len) / BYTES_PER_NODE;
    if cost > *room {
        return false;
    }
    *room -= cost;

    match value {
        Value::Object(fields) => fields.values().all(|field| fits(field, room)),
        Value::Array(elements) => elements.iter().all(|element| fits(element, room)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => true,
    }
}
