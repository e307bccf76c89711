//! Finds the operations of a client's request: it [applies](super::edit) the request to a view, checks the limits of a
//! document, and passes the view to the [`writer`].
//!
//! The operations must fit into one change. To show a move in the plain tree, they must also hold a copy of the moved
//! value, so even a small request can exceed that. The caller then tries the next [`Style`]:
//!
//! 1. `Exact` writes only the difference to the stored value.
//! 2. `WholeArrays` replaces each changed array, which can take fewer operations than its difference.
//! 3. `MergedOnly` writes the difference to the merged tree alone, and so needs no copies.

use serde_json::Value;

use super::cost::{BYTES_PER_NODE, QUICK_OPS_MAX};
use super::edit::Editing;
use super::written::Written;
use super::{whole_arrays, writer};
use crate::documents::automerge::format::{Id, Receipt};
use crate::documents::automerge::legacy::LegacyValue;
use crate::documents::automerge::read::{Object, Shown};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::Serial;
use crate::documents::json::Size;
use crate::documents::{CHANGE_OPS_MAX, DOCUMENT_BYTES_MAX, Edit, EditRefused, Signature};
use crate::faults::planted;

/// The document for which a request is written.
pub(crate) struct RequestWriter<'a> {
    pub(crate) state: &'a DocumentState,
    /// What clients have read instead of the state, if the rules of release 0.1.0 apply.
    pub(crate) legacy_value: Option<&'a LegacyValue>,
}

/// An edit with all that its operations depend on.
#[derive(Clone, Copy)]
pub(crate) struct EditToWrite<'a> {
    pub(crate) edit: &'a Edit,
    pub(crate) receipt: Option<&'a Receipt>,
    /// The document is absent or deleted, so the edit starts from an empty object.
    pub(crate) recreates: bool,
    /// The id of the first operation.
    pub(crate) first: Id,
}

/// The ways to write an edit. If the change is too large, the next one is tried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    /// Writes the difference to the present value.
    Exact,
    /// Replaces each changed array; see [`whole_arrays`].
    WholeArrays,
    /// Omits the copies for the plain tree. It comes last, because release 0.1.0 [misses](writer) such an edit.
    MergedOnly,
}

impl Style {
    pub(crate) const fn next(self) -> Option<Self> {
        match self {
            Self::Exact => Some(Self::WholeArrays),
            Self::WholeArrays => Some(Self::MergedOnly),
            Self::MergedOnly => None,
        }
    }
}

impl RequestWriter<'_> {
    /// Finds the operations of a request in one style.
    pub(crate) fn write(
        &self,
        by: Signature<'_>,
        request: &EditToWrite<'_>,
        style: Style,
    ) -> Result<Written, EditRefused> {
        match style {
            Style::Exact => self.write_view(by, request, style),
            Style::WholeArrays => self.write_whole_arrays(by, request),
            Style::MergedOnly => self.write_merged_only(by, request),
        }
    }

    /// Fails with `TooLarge` wherever this style does not apply, so that the caller tries the next.
    fn write_whole_arrays(&self, by: Signature<'_>, request: &EditToWrite<'_>) -> Result<Written, EditRefused> {
        // A recreation has no old arrays. A replay must not overwrite the elements that its author had left alone.
        if request.recreates || by.replays.is_some() {
            return Err(EditRefused::TooLarge);
        }

        let old = self
            .legacy_value
            .map_or_else(|| self.state.shown().value(), |legacy_value| Value::Object(legacy_value.value.clone()));
        let edit = &whole_arrays::patch(&old, request.edit).ok_or(EditRefused::TooLarge)?;
        self.write_view(by, &EditToWrite { edit, ..*request }, Style::WholeArrays).map_err(|_| EditRefused::TooLarge)
    }

    fn write_merged_only(&self, by: Signature<'_>, request: &EditToWrite<'_>) -> Result<Written, EditRefused> {
        let written = self.write_view(by, request, Style::MergedOnly)?;

        // A later change must bring the plain tree up to date, so the edit without its copies must fit into one.
        if (written.len() + written.overwrites()) as u64 > CHANGE_OPS_MAX {
            return Err(EditRefused::TooLarge);
        }
        Ok(written)
    }

    /// Applies the edit to a view, and turns the edited view into operations.
    fn write_view(&self, by: Signature<'_>, request: &EditToWrite<'_>, style: Style) -> Result<Written, EditRefused> {
        let EditToWrite { edit, receipt, recreates, first } = *request;
        let state = self.state;
        let reader = state.view_reader();

        // Concurrent changes of release 0.1.0 read as that release merged them, which gives the legacy value. The
        // client has seen that value, so the edit starts from it.
        let start = || {
            let mut root = if recreates { reader.object(&[]) } else { state.view() };
            let mut editing = Editing::new(reader, state.is_contested());
            if !recreates && let Some(legacy_value) = self.legacy_value {
                editing.adopt(&mut root, &legacy_value.value, &legacy_value.conflicts);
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
        let mut written = writer::document(state, root, &editing.overwritten, first, updates_plain);
        written.has_effect = (editing.is_changed && written.has_effect) || always_has_effect;
        written.has_base = by.has_base;
        if editing.has_spared_values {
            written.mark_as_late();
        }
        Ok(written)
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
