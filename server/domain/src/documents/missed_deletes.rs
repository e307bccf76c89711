//! Remembers the idempotency keys of deletes that have found no document, so that a repeat cannot delete a later one.
//!
//! Every other key is kept in its document's history. A missing document has none, and any change after a delete would
//! undo that delete. So such a *missed* delete gets a small record of its own, which expires.

use std::time::Duration;

use data_encoding::HEXLOWER;
use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Scope, Ttl};
use knot_engine::{EditError, EditOptions, EditRequest};
use knot_node::handle::{CausalContext, Handle, Stopped};
use serde_json::json;

use crate::accounts::Caller;

/// By a hash of the document, the user and the key: `{"was_deleted"}`.
const MISSED_DELETES: &str = "knot.missed-deletes";
const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// A delete with a key, and the record that it has if an attempt has missed.
pub(super) struct KeyedDelete<'a> {
    handle: &'a Handle,
    record: DocumentId,
}

impl<'a> KeyedDelete<'a> {
    pub(super) fn new(handle: &'a Handle, by: &Caller, document: &DocumentId, key: IdempotencyKey) -> Self {
        let names = json!([document.scope().to_string(), document.collection(), document.key(), by.user()]);
        let hash = blake3::Hasher::new().update(&key.hash()).update(names.to_string().as_bytes()).finalize();

        let record = DocumentId::new(Scope::Global, MISSED_DELETES, &HEXLOWER.encode(&hash.as_bytes()[..16]));
        Self { handle, record: record.expect("the names are valid") }
    }

    /// The error of an earlier attempt, if that has missed.
    pub(super) async fn earlier_miss(&self) -> Result<Option<EditError>, Stopped> {
        if self.handle.summary(self.record.clone()).await?.is_none_or(|summary| summary.deleted) {
            return Ok(None);
        }

        let record = CausalContext::untracked(self.handle.read(self.record.clone(), false)).await?;
        let was_deleted = record.is_ok_and(|record| record.value["was_deleted"] == true);
        Ok(Some(if was_deleted { EditError::Gone } else { EditError::NotFound }))
    }

    /// Records this attempt if its error is a miss. Returns the error for the client, which is another one if the record
    /// cannot be stored.
    pub(super) async fn record_if_missed(&self, error: EditError) -> Result<EditError, Stopped> {
        if !matches!(error, EditError::Gone | EditError::NotFound) {
            return Ok(error);
        }

        let request =
            EditRequest::new(self.record.clone(), Edit::Put(json!({"was_deleted": error == EditError::Gone})));
        let mut options = EditOptions::default();
        options.ttl = Ttl::For(LIFETIME);
        let recorded = CausalContext::untracked(self.handle.edit_with(request, options)).await?;
        Ok(recorded.err().unwrap_or(error))
    }
}
