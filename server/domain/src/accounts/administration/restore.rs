//! Writes values from a backup or a state file into a running cluster, as new changes.
//!
//! A document is *portable* if such a restore may write it. Sessions and the records of servers, for example, are not.
//! A restore marks a record as deleted or revoked instead of deleting it, and never undoes a revocation.

use std::sync::Arc;

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditError, EditRequest, ReadError};
use knot_node::handle::Submission;
use knot_records::collections::{TEMPLATE_VARIABLES, TEMPLATES};
use serde_json::{Value, json};

use crate::accounts::caller::Caller;
use crate::accounts::collections::{GROUPS, OWN_COLLECTIONS, PASSWORDS, ROLES, SHARES, TOKENS, USERS};
use crate::accounts::credential::Credential;
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights::{deciding, has_rights, settled, without_decisions};
use crate::accounts::share::DECISION;
use crate::accounts::store::retry_if_changed;
use crate::accounts::token::Token;
use crate::accounts::user::User;
use crate::clock::Clock;
use crate::records::condition::if_unchanged;
use crate::records::error::RecordError;
use crate::records::fields::{deletion, revocation};
use crate::records::store::RecordStore;
use crate::records::{difference, is_deleted};

/// The system collections of accounts and templates, which restores and the state file carry between clusters.
pub const PORTABLE: [&str; 7] = [GROUPS, PASSWORDS, ROLES, TEMPLATES, TEMPLATE_VARIABLES, TOKENS, USERS];

/// Whether a restore into a running cluster may write this document: any user document, a share, or a global record of a
/// [`PORTABLE`] collection.
#[must_use]
pub fn is_portable(id: &DocumentId) -> bool {
    if !id.collection().starts_with(OWN_COLLECTIONS) {
        return true;
    }
    *id.scope() == Scope::Global && (PORTABLE.contains(&id.collection()) || id.collection() == SHARES)
}

/// The form in which a stored value is saved for a restore, or `None` for a deleted or revoked record.
#[must_use]
pub fn portable_value(id: &DocumentId, mut value: Value) -> Option<Value> {
    match id.collection() {
        PASSWORDS => Credential::new(value).portable(),
        TOKENS if Token::read(id.key(), &value).revoked_at.is_some() => None,
        SHARES if value.get("revoked_at").is_some() => None,
        collection if collection.starts_with(OWN_COLLECTIONS) && is_deleted(&value) => None,
        // Decisions belong to their cluster. A restore makes its own.
        SHARES => {
            value.as_object_mut()?.remove(DECISION);
            Some(value)
        }
        collection if has_rights(collection) => Some(without_decisions(settled(collection, &value).into_owned())),
        _ => Some(value),
    }
}

/// What a restore did with one document.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Restored {
    /// The restore wrote a new change.
    Changed,
    /// The cluster already had this value.
    Unchanged,
    /// The cluster has revoked the token or share, and a revocation is permanent.
    StillRevoked,
}

/// Restores single documents, without reviving revoked tokens and shares, or ended sessions.
#[derive(Debug)]
pub(crate) struct Restorer {
    store: Arc<RecordStore>,
    clock: Arc<Clock>,
}

impl Restorer {
    pub(crate) fn new(store: &Arc<RecordStore>, clock: &Arc<Clock>) -> Self {
        Self { store: store.clone(), clock: clock.clone() }
    }

    pub(crate) async fn restore(
        &self,
        by: &Caller,
        id: DocumentId,
        value: Option<Value>,
    ) -> Result<Restored, AccountError> {
        if !is_portable(&id) {
            return Err(Refusal::invalid("collection", "only a restore of the whole cluster includes it").into());
        }
        if !id.collection().starts_with(OWN_COLLECTIONS) {
            return self.write(by, EditRequest::new(id, value.map_or(Edit::Delete, Edit::Put))).await;
        }

        retry_if_changed(|| self.restore_record(by, id.clone(), value.clone())).await
    }

    /// Restores a document of a system collection. Without a `saved` value, it marks the record as deleted or revoked.
    async fn restore_record(
        &self,
        by: &Caller,
        id: DocumentId,
        saved: Option<Value>,
    ) -> Result<Restored, AccountError> {
        let _lock = self.store.lock().await;
        let is_revocable = matches!(id.collection(), TOKENS | SHARES);
        let view = match self.store.view(id.collection(), id.key()).await {
            // A damaged record counts as absent, unless the damage could hide a revocation.
            Err(RecordError::Read(ReadError::Unreadable)) if !is_revocable => None,
            view => view?,
        };

        let current = view.as_ref().and_then(|view| portable_value(&id, view.value.clone()));
        let is_revoked = is_revocable && view.is_some() && current.is_none();
        if is_revoked && saved.is_some() {
            return Ok(Restored::StillRevoked);
        }
        if current == saved {
            return Ok(Restored::Unchanged);
        }

        // A peer may deliver a revocation after the read, and the write must then fail.
        let precondition = view.as_ref().map(|view| if_unchanged(view.summary.etag)).unwrap_or_default();
        let edit = if id.collection() == PASSWORDS {
            let stored = Credential::new(view.map(|view| view.value).unwrap_or_default());
            let saved = Credential::new(saved.unwrap_or_default());
            let Some(patch) = stored.patch_restore(&saved, &self.store.fresh_id()) else {
                return Ok(Restored::Unchanged);
            };
            Edit::MergePatch(patch)
        } else if let Some(view) = view
            && has_rights(id.collection())
        {
            Edit::MergePatch(self.patch_rights(id.collection(), &view.value, saved))
        } else if let Some(value) = saved {
            Edit::Put(value)
        } else {
            Edit::MergePatch(removal_patch(id.collection(), self.clock.now()))
        };
        self.write(by, EditRequest { precondition, ..EditRequest::new(id, edit) }).await
    }

    /// The patch from a stored record to its saved value. Like any other change, it decides the rights that differ.
    fn patch_rights(&self, collection: &str, stored: &Value, saved: Option<Value>) -> Value {
        let plain = |record: &Value| without_decisions(settled(collection, record).into_owned());
        let patch = match saved {
            Some(saved) => difference(Some(&plain(stored)), plain(&saved)),
            None => removal_patch(collection, self.clock.now()),
        };
        deciding(&self.store, collection, stored, patch).finish()
    }

    async fn write(&self, by: &Caller, request: EditRequest) -> Result<Restored, AccountError> {
        match self.store.handle().submit(request, Submission::InOrder(by.editor())).await?.outcome {
            Err(EditError::NotFound | EditError::Gone) => Ok(Restored::Unchanged),
            edited => Ok(if edited?.changed { Restored::Changed } else { Restored::Unchanged }),
        }
    }
}

/// The merge patch that marks a record of this collection as deleted or revoked.
fn removal_patch(collection: &str, now: i64) -> Value {
    match collection {
        TOKENS => Token::revocation(now),
        SHARES => revocation(now),
        USERS => User::deletion(now),
        TEMPLATE_VARIABLES => json!({"deleted_at": now, "value": null}),
        _ => deletion(now),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::GROUPS;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_restore_succeeds_although_a_peer_changes_the_record_meanwhile() {
        let fixture = Fixture::start();
        let restorer = Restorer::new(fixture.records(), fixture.clock());
        let id = DocumentId::new(Scope::Global, GROUPS, "web").unwrap();
        fixture.records().create(GROUPS, "web", json!({"name": "web"})).await.unwrap();

        for delay in 0..Fixture::DELAYS_MAX {
            let saved = json!({"name": format!("saved {delay}")});
            let peer = fixture.merge_after(delay, GROUPS, "web", json!({"name": format!("peer {delay}")}));
            let by = Caller::machine();
            let (restored, ()) = tokio::join!(restorer.restore(&by, id.clone(), Some(saved)), peer);
            assert_eq!(restored, Ok(Restored::Changed), "delay {delay}");
        }
    }
}
