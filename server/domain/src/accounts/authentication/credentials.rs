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
use crate::accounts::credential::{Authority, Credential};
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
        Ok(Credential::new(self.store.read(PASSWORDS, user).await?.unwrap_or_default()))
    }

    /// See [`Credential::login_mark`].
    pub(crate) async fn login_mark(&self, user: &str) -> Result<String, AccountError> {
        Ok(self.read(user).await?.login_mark())
    }

    /// Sets a password on a manager's authority, which ends all of the user's sessions.
    pub(crate) async fn reset(&self, user: &str, hash: &str, needs_factor: bool) -> Result<(), AccountError> {
        let old = self.read(user).await?;
        let patch = old.patch_password(hash, &self.store.fresh_id(), needs_factor, Authority::Reset);
        Ok(self.store.merge(PASSWORDS, user, patch).await?)
    }

    /// Replaces the password of `proved`, which ends all of the user's sessions except `kept_session`.
    pub(crate) async fn change(
        &self,
        user: &str,
        proved: &Credential,
        hash: &str,
        needs_factor: bool,
        kept_session: Option<&str>,
    ) -> Result<(), AccountError> {
        // A reset may have arrived since the proof.
        let old = self.read(user).await?;
        if old.login_mark() != proved.login_mark() {
            return Err(Refusal::WrongPassword.into());
        }

        let mark = self.store.fresh_id();
        self.store.merge(PASSWORDS, user, old.patch_password(hash, &mark, needs_factor, Authority::Holder)).await?;
        self.keep_session(user, kept_session, old.login_mark_for(&mark)).await
    }

    /// Removes the factor, which ends all of the user's sessions except `kept_session`. Returns whether the user had a
    /// factor.
    pub(crate) async fn remove_factor(&self, user: &str, kept_session: Option<&str>) -> Result<bool, AccountError> {
        let old = self.read(user).await?;
        let (patch, mark) = old.patch_remove_factor(&self.store.fresh_id());
        self.store.merge(PASSWORDS, user, patch).await?;
        if old.factor().is_none() {
            return Ok(false);
        }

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
        let patch = self.read(user).await?.patch_erase(&self.store.fresh_id(), Authority::Reset);
        Ok(self.store.merge(PASSWORDS, user, patch).await?)
    }

    /// Verifies a password. It does the same work for an unknown user, so that timing does not reveal which users
    /// exist.
    pub(crate) async fn check(&self, user: Option<&str>, password: &Secret) -> Result<Checked, AccountError> {
        let view = self.store.view(PASSWORDS, user.unwrap_or("nobody")).await?;
        let etag = view.as_ref().map(|view| view.summary.etag);
        let credential = view.map(|view| Credential::new(view.value)).unwrap_or_default();

        let mut hashes = credential.hashes();
        let mut verdict = self.passwords.verify(password, hashes.pop()).await;
        for hash in hashes {
            // A rehash can replace only a single hash, so none of several counts as stale.
            let is_wrong = self.passwords.verify(password, Some(hash)).await == Verdict::Wrong;
            verdict = if is_wrong || verdict == Verdict::Wrong { Verdict::Wrong } else { Verdict::Right };
        }
        Ok(Checked { verdict, credential, etag })
    }

    /// Rehashes at the current cost, unless the password changed concurrently. Returns the credential after that.
    pub(crate) async fn rehash(
        &self,
        user: &str,
        password: &Secret,
        checked: Checked,
    ) -> Result<Credential, AccountError> {
        let Checked { credential, etag, .. } = checked;
        let mut rehashed = credential.clone();
        let patch = rehashed.rehash(&self.hash(password).await?);

        let unchanged = etag.map(if_unchanged).unwrap_or_default();
        match self.store.edit(PASSWORDS, user, Edit::MergePatch(patch), unchanged).await {
            Ok(()) => Ok(rehashed),
            // The old hash still works.
            Err(RecordError::Edit(_)) => Ok(credential),
            Err(error) => Err(error.into()),
        }
    }
}
