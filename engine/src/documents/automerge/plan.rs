//! Finds the operations of an edit. That is the part of an edit which can grow with the document.

use serde_json::Value;

use super::AutomergeDocument;
use super::edit::Editing;
use super::flat::Request;
use super::op::{Author, Id};
use super::retries::Receipt;
use super::view::Object;
use super::write;
use super::written::Written;
use crate::documents::{ACTOR_BYTES, DOCUMENT_BYTES_MAX, Edit, EditRefused, IdempotencyKey, Signature};
use crate::faults::planted;
use crate::identity::ChangeHash;

/// Stands for the author in a [`Plan`].
const ANY_AUTHOR: Author = [u8::MAX; ACTOR_BYTES];
/// Work on this many values takes about a quarter of a millisecond in the flat form, and two in a full state.
const QUICK_FLAT_NODES_MAX: usize = 2_000;
const QUICK_FULL_NODES_MAX: usize = 1_000;
/// A creation of this size is as quick to decode.
const QUICK_UNBUILT_BYTES_MAX: usize = 32 << 10;
/// Copying this many bytes of text costs as much as one value.
const BYTES_PER_NODE: usize = 128;

/// The operations of an edit, before its author is chosen. See [`Document::plan`](crate::documents::Document::plan).
#[derive(Debug)]
#[doc(hidden)]
pub struct Plan {
    /// The edit's key with the hash of the edit, which need not be computed again.
    key: Option<IdempotencyKey>,
    heads: Vec<ChangeHash>,
    written: Result<Written, EditRefused>,
}

impl Plan {
    pub(crate) const fn key(&self) -> Option<IdempotencyKey> {
        self.key
    }
}

impl AutomergeDocument {
    pub(super) fn plan_for_any_author(&mut self, by: Signature<'_>, edit: &Edit, deleted: bool) -> Plan {
        let receipt = by.key.map(|key| Receipt::new(key, by.editor, edit));
        // Whether the edit moves the deadline is decided later.
        let by = Signature { renews: true, ..by };
        let request = self.request(by, edit, receipt.as_ref(), deleted, ANY_AUTHOR);
        Plan {
            key: receipt.map(Receipt::hashes).map(|(key, edit)| IdempotencyKey::recorded(key, edit)),
            heads: self.built.history().heads().to_vec(),
            written: self.write(by, &request),
        }
    }

    pub(super) fn request<'a>(
        &mut self,
        by: Signature<'_>,
        edit: &'a Edit,
        receipt: Option<&'a Receipt>,
        recreates: bool,
        author: Author,
    ) -> Request<'a> {
        let first = Id { counter: self.built.history().last_op() + 1, author };
        Request { edit, receipt, recreates, first, nodes_max: by.faults.nodes_max() }
    }

    /// Uses the signature's plan if the document has not changed since.
    pub(super) fn write(&mut self, by: Signature<'_>, request: &Request<'_>) -> Result<Written, EditRefused> {
        if let Some(plan) = by.plan.filter(|plan| plan.heads == self.built.history().heads()) {
            return plan.written.clone().map(|written| written.by(request.first.author));
        }
        let flat = self.built.flat().filter(|_| by.replays.is_none()).and_then(|flat| flat.write(request));
        flat.unwrap_or_else(|| self.write_full(by, request, true))
    }

    /// See [`write::document`] for `updates_plain`.
    pub(super) fn write_full(
        &mut self,
        by: Signature<'_>,
        &Request { edit, receipt, recreates, first, nodes_max }: &Request<'_>,
        updates_plain: bool,
    ) -> Result<Written, EditRefused> {
        let is_due = recreates || by.replays.is_some();
        let (mut root, mut editing) = (if recreates { Object::default() } else { self.view() }, Editing::default());
        if let Some(joined) = self.joined.as_ref().filter(|_| !recreates) {
            editing.adopt(&mut root, &joined.value, &joined.conflicts);
        }
        // A merge can pass a limit. Such a document may still change, as long as it does not grow.
        let room = nodes_max.max(root.nodes());
        planted!(by.faults, MergedFrozen, let room = nodes_max);
        editing.apply(&mut root, edit, receipt, room)?;
        if !editing.is_changed && !is_due && !by.renews {
            return Ok(Written::new(first));
        }
        let bytes = root.bytes();
        if bytes > DOCUMENT_BYTES_MAX && (recreates || bytes > self.view().bytes()) {
            return Err(EditRefused::DocumentTooLarge);
        }
        let mut written = write::document(self.built.full().1, &root, &editing.overwritten, first, updates_plain);
        written.has_effect = editing.is_changed && written.has_effect || is_due;
        Ok(written)
    }

    /// Without an edit, the question is about reading the whole document.
    pub(super) fn takes_long(&mut self, edit: Option<(&Edit, bool)>) -> bool {
        if self.built.is_unbuilt() && self.built.source().weight() > QUICK_UNBUILT_BYTES_MAX {
            return true;
        }
        let Some(flat) = self.built.flat() else {
            let nodes = self.built.state().map_or(0, |(_, state)| state.merged.len());
            return nodes > QUICK_FULL_NODES_MAX || edit.is_some_and(|it| is_large(it.0));
        };
        let (nodes, bytes) = flat.size();
        let nodes = nodes + bytes / BYTES_PER_NODE;
        match edit {
            Some((edit, recreates)) => is_large(edit) || nodes > QUICK_FULL_NODES_MAX && !flat.takes(edit, recreates),
            None => nodes > QUICK_FLAT_NODES_MAX,
        }
    }
}

fn is_large(edit: &Edit) -> bool {
    /// The recursion ends with the room, however deep the value is.
    fn fit(value: &Value, room: &mut usize) -> Option<()> {
        *room = room.checked_sub(1 + value.as_str().map_or(0, str::len) / BYTES_PER_NODE)?;
        value.as_object().into_iter().flat_map(|fields| fields.values()).try_for_each(|field| fit(field, room))?;
        value.as_array().into_iter().flatten().try_for_each(|element| fit(element, room))
    }

    let mut room = QUICK_FLAT_NODES_MAX;
    match edit {
        Edit::Put(value) | Edit::MergePatch(value) | Edit::JsonPatch(value) => fit(value, &mut room).is_none(),
        Edit::Increment { .. } | Edit::Delete => false,
    }
}
