//! Reads and writes the [`Credential`] of each user: the hash of the password, and the second factor.
//!
//! A *login mark* identifies the password and the second factor of a user, and changes with either. A session is valid
//! only while the mark of its login is current. It derives from the *password mark*, a random id that is new with each
//! password.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use knot_engine::Etag;
use knot_engine::documents::Edit;
use serde_json::json;

use crate::accounts::collections::{PASSWORDS, SESSIONS};
use crate::accounts::credential::Credential;
use crate::accounts::error::AccountError;
use crate::accounts::password::{Passwords, Verdict};
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::records::condition::if_unchanged;
use crate::records::error::RecordError;
use crate::records::store::RecordStore;

/// The result of [`Credentials::check`].
pub(crate) struct Checked {
    pub(crate) verdict: Verdict,
    pub(crate) credential: Credential,
    /// The version that was checked, for [`Credentials::rehash`].
    pub(crate) etag: Option<Etag>,
}

/// Hashes, stores and verifies passwords.
#[derive(Debug)]
pub(crate) struct Credentials {
    store: Arc<RecordStore>,
    passwords: Passwords,
    is_enabled: AtomicBool,
}

impl Credentials {
    pub(crate) fn new(store: &Arc<RecordStore>, passwords: Passwords) -> Self {
        Self { store: store.clone(), passwords, is_enabled: AtomicBool::new(true) }
    }

    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        self.is_enabled.store(is_enabled, Ordering::Release);
    }

    /// Fails if this server takes no logins with a password.
    pub(crate) fn check_enabled(&self) -> Result<(), Refusal> {
        if self.is_enabled.load(Ordering::Acquire) { Ok(()) } else { Err(Refusal::PasswordsOff) }
    }

    pub(crate) fn passwords(&self) -> &Passwords {
        &self.passwords
    }

    /// Hashes with a fresh salt. Fails if the password is too short or too long.
    pub(crate) async fn hash(&self, password: &Secret) -> Result<String, Refusal> {
        self.passwords.hash(password, self.store.fresh_bytes()).await
    }

    pub(crate) async fn read(&self, user: &str) -> Result<Credential, AccountError> {
        Ok(Credential(self.store.read(PASSWORDS, user).await?.unwrap_or_default()))
    }

    /// See [`Credential::login_mark`].
    pub(crate) async fn login_mark(&self, user: &str) -> Result<String, AccountError> {
        Ok(self.read(user).await?.login_mark())
    }

    /// Stores a new password hash, which ends all of the user's sessions except `kept_session`.
    pub(crate) async fn set(
        &self,
        user: &str,
        hash: &str,
        needs_factor: bool,
        kept_session: Option<&str>,
    ) -> Result<(), AccountError> {
        let old = self.read(user).await?;
        let mark = self.store.fresh_id();
        self.store.merge(PASSWORDS, user, old.patch_password(Some(hash), &mark, needs_factor)).await?;
        self.keep_session(user, kept_session, old.login_mark_for(&mark)).await
    }

    /// Removes the factor, which ends all of the user's sessions except `kept_session`. Returns whether the user had a
    /// factor.
    pub(crate) async fn remove_factor(&self, user: &str, kept_session: Option<&str>) -> Result<bool, AccountError> {
        let old = self.read(user).await?;
        if old.factor().is_none() {
            return Ok(false);
        }

        let (patch, mark) = old.patch_remove_factor(&self.store.fresh_id());
        self.store.merge(PASSWORDS, user, patch).await?;
        self.keep_session(user, kept_session, mark).await?;
        Ok(true)
    }

    /// Gives the session the new login mark, so that it stays valid. A session stores that in its field `password`.
    async fn keep_session(&self, user: &str, session: Option<&str>, mark: String) -> Result<(), AccountError> {
        let Some(session) = session else { return Ok(()) };
        Ok(self.store.merge(SESSIONS, &format!("{user}.{session}"), json!({"password": mark})).await?)
    }

    /// Removes the hash and the factor, and ends all of the user's sessions.
    pub(crate) async fn erase(&self, user: &str) -> Result<(), AccountError> {
        let patch = self.read(user).await?.patch_erase(&self.store.fresh_id());
        Ok(self.store.merge(PASSWORDS, user, patch).await?)
    }

    /// Verifies a password. It does the same work for an unknown user, so that timing does not reveal which users
    /// exist.
    pub(crate) async fn check(&self, user: Option<&str>, password: &Secret) -> Result<Checked, AccountError> {
        let view = self.store.view(PASSWORDS, user.unwrap_or("nobody")).await?;
        let etag = view.as_ref().map(|view| view.summary.etag);
        let credential = view.map(|view| Credential(view.value)).unwrap_or_default();
        let verdict = self.passwords.verify(password, credential.hash().map(str::to_owned)).await;
        Ok(Checked { verdict, credential, etag })
    }

    /// Rehashes at the current cost, unless the password changed concurrently. Returns the credential after that.
    pub(crate) async fn rehash(
        &self,
        user: &str,
        password: &Secret,
        checked: Checked,
    ) -> Result<Credential, AccountError> {
        let Checked { mut credential, etag, .. } = checked;
        let field = credential.hash_field();
        let hash = self.hash(password).await?;

        let unchanged = etag.map(if_unchanged).unwrap_or_default();
        match self.store.edit(PASSWORDS, user, Edit::MergePatch(json!({&field: hash})), unchanged).await {
            Ok(()) => credential.0[field] = hash.into(),
            // The old hash still works.
            Err(RecordError::Edit(_)) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(credential)
    }
}
