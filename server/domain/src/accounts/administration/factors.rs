//! Enrols and removes second factors. `docs/operate/second-factor.md` has their laws.
//!
//! An enrolment takes the password instead of a session, because a user whose role requires a factor gets no session
//! without one.
//!
//! A *login mark* identifies the password and the second factor of a user, and changes with either. A session is valid
//! only while the mark of its login is current.

use std::sync::Arc;

use super::users::Users;
use crate::accounts::authentication::codes::VerifiedUser;
use crate::accounts::authentication::credentials::Credentials;
use crate::accounts::authentication::logins::{LoginAttempt, Logins};
use crate::accounts::authentication::sessions::{LoginFrom, Sessions};
use crate::accounts::caller::Caller;
use crate::accounts::collections::PASSWORDS;
use crate::accounts::credential::login_mark_with_factor;
use crate::accounts::error::AccountError;
use crate::accounts::factor::{Factor, FactorOffer, RECOVERY_CODES, recovery_code};
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::session::SessionKey;
use crate::accounts::store::IndexedStore;
use crate::accounts::usage::CountedRequest;
use crate::audit::AuditLog;
use crate::clock::Clock;

/// What a user enters to set up a second factor.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Enrolment {
    /// The user's name and password. If the new factor replaces another, this also has a code of the old one.
    pub login: LoginAttempt,
    /// The key of a [`FactorOffer`].
    pub key: Secret,
    /// What the app shows for `key`.
    pub code: Secret,
}

/// Whether a user has a second factor, and whether a role requires one.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct FactorStatus {
    pub is_enabled: bool,
    pub is_required: bool,
    pub recovery_codes_left: usize,
}

/// Enrols and removes second factors.
#[derive(Debug)]
#[doc(hidden)]
pub struct Factors {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    credentials: Arc<Credentials>,
    sessions: Arc<Sessions>,
    logins: Arc<Logins>,
    users: Arc<Users>,
}

impl Factors {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        credentials: &Arc<Credentials>,
        sessions: &Arc<Sessions>,
        logins: &Arc<Logins>,
        users: &Arc<Users>,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            credentials: credentials.clone(),
            sessions: sessions.clone(),
            logins: logins.clone(),
            users: users.clone(),
        }
    }

    /// Creates a key for an authenticator app, without storing it. `account` and `server_url` form its label in the
    /// app.
    pub fn offer(&self, account: &str, server_url: &str, from: &LoginFrom) -> Result<FactorOffer, Refusal> {
        self.check_offer(from)?;
        Ok(FactorOffer::fresh(self.store.fresh_key(), account, server_url))
    }

    /// Showing an offer counts as a login attempt, because it needs no login, and a QR code takes time to draw.
    pub fn check_offer(&self, from: &LoginFrom) -> Result<(), Refusal> {
        self.store.refuse_on_leaf()?;
        self.credentials.check_enabled()?;
        self.logins.count_attempt(from)
    }

    /// Stores the new factor, which ends the user's sessions. Returns a new session, and the recovery codes.
    pub async fn enrol(&self, wanted: &Enrolment, from: &LoginFrom) -> Result<(SessionKey, Vec<Secret>), AccountError> {
        self.store.refuse_on_leaf()?;
        let recovery: Vec<Secret> = (0..RECOVERY_CODES).map(|_| recovery_code(self.store.fresh_bytes())).collect();
        let factor = Factor::new(&wanted.key, &recovery);
        let factor = factor.ok_or_else(|| Refusal::invalid("key", "send the key of an offer"))?;

        // Check the new code first, so that a typo in it does not spend a code of the present factor.
        let proof = factor.check(&wanted.code, self.clock.now()).ok_or(Refusal::WrongCode)?;
        let VerifiedUser { user, credential } = self.logins.prove(&wanted.login, from).await?;
        self.store.count_request(Some(&user.id), CountedRequest::Credential).await?;

        // The user has proved nothing about a password or factor that has arrived since.
        let lock = self.store.lock().await;
        let present = self.credentials.read(&user.id).await?;
        if present.login_mark() != credential.login_mark() {
            return Err(Refusal::LoginOver.into());
        }
        self.store.merge(PASSWORDS, &user.id, present.patch_set_factor(&factor, &proof)).await?;
        drop(lock);

        self.sessions.revoke_those_without_factor(&user.id).await?;
        let by = self.store.directory().caller(&user, None, None);
        self.audit.record(&by, "factor.enrol", "set up a second factor".to_owned(), &[("user_id", &user.id)]).await;

        let mark = login_mark_with_factor(&present.password_mark(), &factor);
        let session = self.sessions.begin_enrolled(&user, mark, from).await?;
        Ok((session, recovery))
    }

    /// Describes the factor of the user with this id. It checks no permission.
    pub async fn status(&self, id: &str) -> Result<FactorStatus, AccountError> {
        self.store.refuse_on_leaf()?;
        self.store.ready().await?;
        self.store.directory().user(id).ok_or(Refusal::Unknown("user"))?;

        let credential = self.credentials.read(id).await?;
        let is_required = self.store.needs_factor(id);
        let Some(factor) = credential.factor() else {
            return Ok(FactorStatus { is_enabled: false, is_required, recovery_codes_left: 0 });
        };

        let recovery_codes_left = factor.recovery_proofs().filter(|code| !credential.is_spent(&factor, code)).count();
        Ok(FactorStatus { is_enabled: true, is_required, recovery_codes_left })
    }

    /// Removes the caller's own factor.
    pub async fn turn_off(
        &self,
        by: &Caller,
        password: &Secret,
        code: &Secret,
        from: &LoginFrom,
    ) -> Result<(), AccountError> {
        let id = by.user().ok_or(Refusal::NeedsUser)?;
        if self.status(id).await?.is_required {
            return Err(Refusal::FactorRequired.into());
        }

        let verified = self.logins.confirm(id, password, from).await?;
        self.logins.codes().check(&verified, Some(code)).await?;

        let _lock = self.store.lock().await;
        // The caller has proved nothing about a factor that has arrived since.
        if self.credentials.login_mark(id).await? != verified.credential.login_mark() {
            return Err(Refusal::LoginOver.into());
        }
        self.remove(by, id, &verified.user.username).await
    }

    /// Removes another user's factor. It needs the same rights as setting that user's password.
    pub async fn reset(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        by.require(Permission::ManageUsers)?;
        if by.user() == Some(id) {
            return Err(Refusal::OwnFactor.into());
        }

        let user = self.store.directory().user(id).cloned().ok_or(Refusal::Unknown("user"))?;
        self.users.check_password_change(by, &user, &user)?;
        self.remove(by, id, &user.username).await
    }

    async fn remove(&self, by: &Caller, id: &str, name: &str) -> Result<(), AccountError> {
        let kept_session = if by.user() == Some(id) { by.session() } else { None };
        let had_factor = self.credentials.remove_factor(id, kept_session).await?;
        if had_factor {
            let details = format!("removed the second factor of the user {name}");
            self.audit.record(by, "factor.remove", details, &[("user_id", id)]).await;
        }
        Ok(())
    }
}
