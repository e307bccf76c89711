//! Enrols and removes second factors. `docs/operate/second-factor.md` has their laws.
//!
//! An enrolment takes the password instead of a session, because a user whose role requires a factor gets no session
//! without one.

use std::sync::Arc;

use super::users::Users;
use crate::accounts::authentication::codes::Claimant;
use crate::accounts::authentication::credentials::Credentials;
use crate::accounts::authentication::logins::{LoginAttempt, Logins};
use crate::accounts::authentication::sessions::{LoginFrom, Sessions};
use crate::accounts::caller::Caller;
use crate::accounts::collections::PASSWORDS;
use crate::accounts::credential::login_mark;
use crate::accounts::error::AccountError;
use crate::accounts::factor::{Factor, FactorOffer, RECOVERY_CODES, recovery_code};
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::session::SessionKey;
use crate::accounts::store::IndexedStore;
use crate::audit::AuditLog;
use crate::clock::Clock;

#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Enrolment {
    /// Its code is that of the factor which the new one replaces.
    pub login: LoginAttempt,
    /// From an offer.
    pub key: Secret,
    /// What the app shows for `key`.
    pub code: Secret,
}

#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct FactorStatus {
    pub is_enabled: bool,
    pub is_required: bool,
    pub recovery_codes_left: usize,
}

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
        let (store, clock, audit, credentials) = (store.clone(), clock.clone(), audit.clone(), credentials.clone());
        Self {
            store,
            clock,
            audit,
            credentials,
            sessions: sessions.clone(),
            logins: logins.clone(),
            users: users.clone(),
        }
    }

    pub fn offer(&self, account: &str, from: &LoginFrom) -> Result<FactorOffer, Refusal> {
        self.check_offer(from).map(|()| FactorOffer::fresh(self.store.fresh_key(), account))
    }

    /// Showing an offer counts as a login attempt, because it needs no login, and a QR code takes time to draw.
    pub fn check_offer(&self, from: &LoginFrom) -> Result<(), Refusal> {
        self.store.refuse_on_leaf()?;
        self.credentials.check_enabled()?;
        self.logins.count_attempt(from)
    }

    /// Ends the user's sessions. Returns a new one, and the recovery codes.
    pub async fn enrol(&self, wanted: &Enrolment, from: &LoginFrom) -> Result<(SessionKey, Vec<Secret>), AccountError> {
        self.store.refuse_on_leaf()?;
        let recovery: Vec<Secret> = (0..RECOVERY_CODES).map(|_| recovery_code(self.store.fresh_bytes())).collect();
        let factor = Factor::new(&wanted.key, &recovery);
        let factor = factor.ok_or_else(|| Refusal::invalid("key", "send the key of an offer"))?;
        // First, so that a typo here does not spend a code of the present factor.
        let proof = factor.check(&wanted.code, self.clock.now()).ok_or(Refusal::WrongCode)?;
        let Claimant { user, credential } = self.logins.prove(&wanted.login, from).await?;
        let lock = self.store.lock().await;
        let present = self.credentials.read(&user.id).await?;
        if present.login_mark() != credential.login_mark() {
            return Err(Refusal::LoginOver.into());
        }
        self.store.merge(PASSWORDS, &user.id, present.with_factor(&factor, &proof)).await?;
        drop(lock);
        self.sessions.revoke_those_without_factor(&user.id).await?;
        let by = self.store.directory().caller(&user, None, None);
        self.audit.record(&by, "factor.enrol", "set up a second factor".to_owned(), &[("user_id", &user.id)]).await;
        Ok((self.sessions.begin(&user, login_mark(&present.password_mark(), Some(&factor)), from).await?, recovery))
    }

    /// It checks no permission.
    pub async fn status(&self, id: &str) -> Result<FactorStatus, AccountError> {
        self.store.refuse_on_leaf()?;
        self.store.ready().await?;
        self.store.directory().user(id).ok_or(Refusal::Unknown("user"))?;
        let (credential, is_required) = (self.credentials.read(id).await?, self.store.needs_factor(id));
        let left =
            credential.factor().map(|it| it.recovery_proofs().filter(|code| !credential.is_spent(&it, code)).count());
        Ok(FactorStatus { is_enabled: left.is_some(), is_required, recovery_codes_left: left.unwrap_or_default() })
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
        let claimant = self.logins.confirm(id, password, from).await?;
        self.logins.codes().check(&claimant, Some(code)).await?;
        let _lock = self.store.lock().await;
        // The caller has proved nothing about a factor that has arrived since.
        if self.credentials.mark(id).await? != claimant.credential.login_mark() {
            return Err(Refusal::LoginOver.into());
        }
        self.remove(by, id, &claimant.user.username).await
    }

    /// Removes another user's factor. It needs the same rights as setting that user's password.
    pub async fn reset(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        if !by.may(Permission::ManageUsers) {
            return Err(Refusal::AboveYou(vec![Permission::ManageUsers]).into());
        }
        if by.user() == Some(id) {
            return Err(Refusal::OwnFactor.into());
        }
        let user = self.store.directory().user(id).cloned().ok_or(Refusal::Unknown("user"))?;
        self.users.check_change(by, &user, &user, true)?;
        self.remove(by, id, &user.username).await
    }

    async fn remove(&self, by: &Caller, id: &str, name: &str) -> Result<(), AccountError> {
        if self.credentials.remove_factor(id, by.session().filter(|_| by.user() == Some(id))).await? {
            let details = format!("removed the second factor of the user {name}");
            self.audit.record(by, "factor.remove", details, &[("user_id", id)]).await;
        }
        Ok(())
    }
}
