//! Remembers the idempotency keys of deletes that have found no document, so that a repeat cannot delete a later one.
//!
//! Every other key is kept in its document's history. A missing document has none, and any change after a delete would
//! undo that delete. So such a *missed* delete gets a small record of its own, which expires. It counts against the
//! quotas of its user. The engine deletes nothing on a leaf, so there the maintenance of accounts deletes the record.

use data_encoding::HEXLOWER;
use knot_engine::documents::{DocumentId, Edit, IdempotencyKey, Scope, Ttl};
use knot_engine::{EditError, EditOptions, EditRequest};
use knot_node::handle::{CausalContext, Stopped};
use serde_json::json;

use crate::accounts::collections::{MISSED_DELETE_LIFETIME, MISSED_DELETES};
use crate::accounts::store::IndexedStore;
use crate::accounts::usage::CountedRequest;
use crate::accounts::{AccountError, Caller};

/// A delete with a key, and the record that it has if an attempt has missed.
pub(super) struct KeyedDelete<'a> {
    store: &'a IndexedStore,
    by: &'a Caller,
    record: DocumentId,
}

impl<'a> KeyedDelete<'a> {
    pub(super) fn new(store: &'a IndexedStore, by: &'a Caller, document: &DocumentId, key: IdempotencyKey) -> Self {
        let names = json!([document.scope().to_string(), document.collection(), document.key(), by.user()]);
        let hash = blake3::Hasher::new().update(&key.hash()).update(names.to_string().as_bytes()).finalize();

        let record = DocumentId::new(Scope::Global, MISSED_DELETES, &HEXLOWER.encode(&hash.as_bytes()[..16]));
        Self { store, by, record: record.expect("the names are valid") }
    }

    /// The error of an earlier attempt, if that has missed.
    pub(super) async fn earlier_miss(&self) -> Result<Option<EditError>, Stopped> {
        let handle = self.store.handle();
        if handle.summary(self.record.clone()).await?.is_none_or(|summary| summary.deleted) {
            return Ok(None);
        }

        let record = CausalContext::untracked(handle.read(self.record.clone(), false)).await?;
        let was_deleted = record.is_ok_and(|record| record.value["was_deleted"] == true);
        Ok(Some(if was_deleted { EditError::Gone } else { EditError::NotFound }))
    }

    /// Records this attempt if its error is a miss. Returns the error for the client, which is another one if the record
    /// cannot be stored.
    pub(super) async fn record_if_missed(&self, error: EditError) -> Result<EditError, Stopped> {
        if !matches!(error, EditError::Gone | EditError::NotFound) {
            return Ok(error);
        }
        match self.store.count_request(self.by.user(), CountedRequest::MissedDelete).await {
            Ok(()) => {}
            Err(AccountError::Stopped) => return Err(Stopped),
            // A quota never makes a delete fail. The key is then forgotten, like that of any other refused request.
            Err(_) => return Ok(error),
        }

        let request =
            EditRequest::new(self.record.clone(), Edit::Put(json!({"was_deleted": error == EditError::Gone})));
        let mut options = EditOptions::default();
        options.ttl = Ttl::For(MISSED_DELETE_LIFETIME);
        let recorded = CausalContext::untracked(self.store.handle().edit_with(request, options)).await?;
        Ok(recorded.err().unwrap_or(error))
    }
}
