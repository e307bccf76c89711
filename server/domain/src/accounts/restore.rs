//! Writes saved values to a running cluster.

use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditError, EditRequest, EtagMatch, Precondition, ReadError};
use serde_json::{Value, json};

use super::caller::Caller;
use super::collections::{GROUPS, OWN_COLLECTIONS, PASSWORDS, ROLES, TOKENS, USERS};
use super::error::AccountError;
use super::refusal::Refusal;
use super::role::deletion;
use super::service::Accounts;
use super::token::Token;
use super::user::User;
use crate::records::is_deleted;
use crate::templates::{TEMPLATE_VARIABLES, TEMPLATES};

/// The other system collections describe servers or events of one cluster.
pub const PORTABLE: [&str; 7] = [GROUPS, PASSWORDS, ROLES, TEMPLATES, TEMPLATE_VARIABLES, TOKENS, USERS];

/// Whether a restore into a running cluster may write this document: any user document, or a global record of a
/// [`PORTABLE`] collection.
#[must_use]
pub fn is_portable(id: &DocumentId) -> bool {
    !id.collection().starts_with(OWN_COLLECTIONS) || *id.scope() == Scope::Global && PORTABLE.contains(&id.collection())
}

/// `None` for a deleted or revoked record.
#[must_use]
pub fn portable_value(id: &DocumentId, value: Value) -> Option<Value> {
    match id.collection() {
        PASSWORDS => value["hash"].as_str().map(|hash| json!({"hash": hash})),
        TOKENS if Token::read(id.key(), &value).revoked_at.is_some() => None,
        collection if collection.starts_with(OWN_COLLECTIONS) && is_deleted(&value) => None,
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
    /// The cluster has revoked the token, and a revocation is permanent.
    StillRevoked,
}

impl Accounts {
    /// Like [`Accounts::restore_value`], but returns only whether the document changed.
    pub async fn restore(&self, by: &Caller, id: DocumentId, value: Option<Value>) -> Result<bool, AccountError> {
        Ok(self.restore_value(by, id, value).await? == Restored::Changed)
    }

    /// `None` deletes. The caller must have every permission.
    pub async fn restore_value(
        &self,
        by: &Caller,
        id: DocumentId,
        value: Option<Value>,
    ) -> Result<Restored, AccountError> {
        if !is_portable(&id) {
            return Err(Refusal::invalid("collection", "only a restore of the whole cluster includes it").into());
        }
        if !id.collection().starts_with(OWN_COLLECTIONS) {
            return self.write_restored(by, EditRequest::new(id, value.map_or(Edit::Delete, Edit::Put))).await;
        }
        let _turn = self.turn.lock().await;
        let view = match self.view(id.collection(), id.key()).await {
            Err(AccountError::Read(ReadError::Unreadable)) if id.collection() != TOKENS => None,
            view => view?,
        };
        // A revocation may arrive after the read.
        let if_match = view.as_ref().map(|view| EtagMatch::OneOf(vec![view.summary.etag]));
        let precondition = Precondition { if_match, ..Precondition::default() };
        let held = view.map(|view| portable_value(&id, view.value));
        let is_revoked = id.collection() == TOKENS && held == Some(None);
        if is_revoked && value.is_some() {
            return Ok(Restored::StillRevoked);
        }
        if held.flatten() == value {
            return Ok(Restored::Unchanged);
        }
        let edit = match (id.collection(), value) {
            // The saved mark would revive the sessions that a password change ended.
            (PASSWORDS, value) => {
                Edit::MergePatch(json!({"hash": value.unwrap_or_default()["hash"], "mark": self.fresh_id()}))
            }
            (TOKENS, None) => Edit::MergePatch(Token::revocation(self.now())),
            (_, Some(value)) => Edit::Put(value),
            (USERS, None) => Edit::MergePatch(User::deletion(self.now())),
            (TEMPLATE_VARIABLES, None) => Edit::MergePatch(json!({"deleted_at": self.now(), "value": null})),
            (_, None) => Edit::MergePatch(deletion(self.now())),
        };
        self.write_restored(by, EditRequest { precondition, ..EditRequest::new(id, edit) }).await
    }

    async fn write_restored(&self, by: &Caller, request: EditRequest) -> Result<Restored, AccountError> {
        match self.handle.edit_by(by.editor(), request).await? {
            Err(EditError::NotFound | EditError::Gone) => Ok(Restored::Unchanged),
            edited => Ok(if edited?.changed { Restored::Changed } else { Restored::Unchanged }),
        }
    }
}
