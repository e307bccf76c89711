//! Password hashes: documents `knot.passwords/{user}`.
//!
//! Beside its hash, a password has a random *mark*. A session is valid only while it carries the current mark, so a
//! password change on any server ends it.

use std::sync::Arc;

use knot_engine::documents::Edit;
use knot_engine::{Etag, EtagMatch, Precondition};
use serde_json::{Value, json};

use crate::accounts::collections::{PASSWORDS, SESSIONS};
use crate::accounts::error::AccountError;
use crate::accounts::password::{Passwords, Verdict};
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::records::error::RecordError;
use crate::records::fields::text;
use crate::records::store::RecordStore;

/// The result of [`Credentials::check`].
pub(crate) struct Checked {
    pub(crate) verdict: Verdict,
    pub(crate) mark: String,
    /// The version that was checked, for [`Credentials::rehash`].
    pub(crate) etag: Option<Etag>,
}

/// Hashes, stores and verifies passwords.
#[derive(Debug)]
pub(crate) struct Credentials {
    store: Arc<RecordStore>,
    passwords: Passwords,
}

impl Credentials {
    pub(crate) fn new(store: &Arc<RecordStore>, passwords: Passwords) -> Self {
        Self { store: store.clone(), passwords }
    }

    pub(crate) fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Hashes with a fresh salt. Fails if the password is too short or too long.
    pub(crate) async fn hash(&self, password: &Secret) -> Result<String, Refusal> {
        self.passwords.hash(password, self.store.fresh_bytes()).await
    }

    /// A random id that changes with the password.
    pub(crate) async fn mark(&self, user: &str) -> Result<String, AccountError> {
        Ok(self.store.read(PASSWORDS, user).await?.map(|value| text(&value, "mark")).unwrap_or_default())
    }

    /// Ends all of the user's sessions except `but`.
    pub(crate) async fn set(&self, user: &str, hash: String, but: Option<&str>) -> Result<(), AccountError> {
        let mark = self.store.fresh_id();
        self.store.merge(PASSWORDS, user, json!({"hash": hash, "mark": mark})).await?;
        match but {
            Some(session) => {
                Ok(self.store.merge(SESSIONS, &format!("{user}.{session}"), json!({"password": mark})).await?)
            }
            None => Ok(()),
        }
    }

    /// Removes the hash, and ends all of the user's sessions.
    pub(crate) async fn erase(&self, user: &str) -> Result<(), AccountError> {
        Ok(self.store.merge(PASSWORDS, user, json!({"hash": null, "mark": self.store.fresh_id()})).await?)
    }

    /// Does the same work for an unknown user, to hide its absence.
    pub(crate) async fn check(&self, user: Option<&str>, password: &Secret) -> Result<Checked, AccountError> {
        let view = self.store.view(PASSWORDS, user.unwrap_or("nobody")).await?;
        let etag = view.as_ref().map(|view| view.summary.etag);
        let stored = view.map(|view| view.value);
        let mark = stored.as_ref().map(|value| text(value, "mark")).unwrap_or_default();
        let hash = stored.and_then(|value| value.get("hash").and_then(Value::as_str).map(str::to_owned));
        Ok(Checked { verdict: self.passwords.verify(password, hash).await, mark, etag })
    }

    /// Rehashes at the current cost, unless the password changed concurrently.
    pub(crate) async fn rehash(&self, user: &str, password: &Secret, etag: Option<Etag>) -> Result<(), AccountError> {
        let hash = self.hash(password).await?;
        let if_match = etag.map(|etag| EtagMatch::OneOf(vec![etag]));
        let unchanged = Precondition { if_match, ..Precondition::default() };
        match self.store.edit(PASSWORDS, user, Edit::MergePatch(json!({"hash": hash})), unchanged).await {
            // The old hash still works.
            Ok(()) | Err(RecordError::Edit(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
