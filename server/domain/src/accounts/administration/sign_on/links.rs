//! Links an existing account to an *identity*: a subject of the provider. The account then logs in only there.
//!
//! A user links their own account by proving both. The login begins with the password, and its secret carries a
//! *ticket* for that to the server that finishes it: `{secret}~{user}.{expiry}.{signature}`.

use std::sync::Arc;

use serde_json::{Value, json};

use super::SignOnSettings;
use super::identity::identity_of;
use crate::accounts::authentication::codes::VerifiedUser;
use crate::accounts::authentication::logins::Logins;
use crate::accounts::authentication::sessions::Sessions;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{PASSWORDS, USERS};
use crate::accounts::credential::{Authority, Credential};
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights;
use crate::accounts::secret::Secret;
use crate::accounts::session::LOGOUT;
use crate::accounts::store::IndexedStore;
use crate::accounts::user::{CONFIRMED_UNTIL, IDENTITY, SIGN_ON_NAME, SUBJECT, User};
use crate::audit::AuditLog;
use crate::clock::{Clock, millis};

pub(super) const TICKET_SEPARATOR: char = '~';
/// The time that a user has at the provider.
const TICKET_MS: i64 = 900_000;
/// OpenID Connect allows no longer subject.
const SUBJECT_BYTES_MAX: usize = 255;

#[derive(Debug)]
pub(super) struct Links {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    sessions: Arc<Sessions>,
    logins: Arc<Logins>,
}

impl Links {
    pub(super) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        sessions: &Arc<Sessions>,
        logins: &Arc<Logins>,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            sessions: sessions.clone(),
            logins: logins.clone(),
        }
    }

    /// Appends a ticket for this user to the secret of a login.
    pub(super) fn add_ticket(&self, secret: &str, verified: &VerifiedUser) -> Secret {
        with_ticket(secret, verified, self.clock.now().saturating_add(TICKET_MS))
    }

    /// The user whose ticket the secret has, if it has one.
    pub(super) async fn redeem_ticket(&self, shown: &Secret) -> Result<Option<VerifiedUser>, AccountError> {
        let Some((secret, ticket)) = shown.reveal().split_once(TICKET_SEPARATOR) else { return Ok(None) };
        let mut parts = ticket.split('.');
        let user = parts.next().and_then(|id| self.store.directory().acting_user(id).cloned());
        let until = parts.next().and_then(|until| until.parse().ok()).filter(|until| self.clock.now() < *until);
        let (user, until) = user.zip(until).ok_or(Refusal::LoginOver)?;

        let verified = VerifiedUser { credential: self.logins.credentials().read(&user.id).await?, user };
        let is_keyed = verified.credential.hash().is_some();
        if is_keyed && with_ticket(secret, &verified, until).digest() == shown.digest() {
            return Ok(Some(verified));
        }
        Err(Refusal::LoginOver.into())
    }

    /// The id of the account to which an identity logs in. Before a first login, that account does not exist.
    pub(super) async fn account_of(&self, identity: &str) -> Result<String, AccountError> {
        let id = match self.existing_accounts(identity).as_slice() {
            [] => self.store.directory().sign_ons().accounts_of(identity).pop().ok_or(Refusal::AccountClosed)?,
            [user] => user.id.clone(),
            _ => return Err(Refusal::LinkDisputed.into()),
        };

        let credential = self.logins.credentials().read(&id).await?;
        if self.store.directory().sign_ons().is_link_disputed(&id, &credential) {
            return Err(Refusal::LinkDisputed.into());
        }
        Ok(id)
    }

    /// Links the user, erases `credential` and ends the user's sessions. The caller holds the write lock.
    pub(super) async fn link(
        &self,
        by: &Caller,
        settings: &SignOnSettings,
        subject: &str,
        user: &User,
        credential: &Credential,
    ) -> Result<(), AccountError> {
        if subject.trim().is_empty() || subject.len() > SUBJECT_BYTES_MAX || subject.chars().any(char::is_control) {
            return Err(Refusal::invalid("subject", format!("one line of 1 to {SUBJECT_BYTES_MAX} bytes")).into());
        }
        let identity = identity_of(settings, subject);
        if let Some(other) = self.existing_accounts(&identity).iter().find(|other| other.id != user.id) {
            return Err(Refusal::IdentityTaken(self.store.directory().username(other).into_owned()).into());
        }

        // Only a manager may readmit an identity whose account was deleted or moved.
        let authority = if by.user() == Some(&user.id) { Authority::Holder } else { Authority::Reset };
        if authority == Authority::Holder && self.store.read(USERS, &self.account_of(&identity).await?).await?.is_some()
        {
            return Err(Refusal::AccountClosed.into());
        }

        let stored = self.store.read(USERS, &user.id).await?.unwrap_or_default();
        let mut patch = rights::deciding(&self.store, USERS, &stored, self.fields(settings, subject, &stored));
        patch.decide(LOGOUT, true);

        // Either write alone would lock the user out, so they are submitted together.
        tokio::try_join!(
            self.store.merge(USERS, &user.id, patch.finish()),
            self.store.merge(PASSWORDS, &user.id, credential.patch_erase(&self.store.fresh_id(), authority))
        )?;
        self.sessions.mark_revoked(&user.id, None).await?;

        let details = format!("linked the user {} to {}", user.username, settings.name);
        self.audit.record(by, "user.link", details, &[("user_id", &user.id), ("username", &user.username)]).await;
        Ok(self.store.caught_up().await?)
    }

    /// The merge patch that makes a stored user one of single sign-on.
    fn fields(&self, settings: &SignOnSettings, subject: &str, stored: &Value) -> Value {
        let mut patch = json!({
            IDENTITY: identity_of(settings, subject), "issuer": settings.registration.issuer, SUBJECT: subject,
            SIGN_ON_NAME: null,
        });

        // Such a user is active while the record lacks `active`.
        if rights::settled(USERS, stored)["active"] == true {
            patch["active"] = Value::Null;
        }
        // The tokens and shares of a user who had a password must last until the first sign-on.
        if stored.get(SUBJECT).is_none() {
            patch[CONFIRMED_UNTIL] = self.clock.now().saturating_add(millis(settings.token_lifetime)).into();
        }
        patch
    }

    fn existing_accounts(&self, identity: &str) -> Vec<User> {
        let directory = self.store.directory();
        directory.sign_ons().accounts_of(identity).iter().filter_map(|id| directory.user(id).cloned()).collect()
    }
}

/// The signature covers the secret, so the ticket fits no other login.
fn with_ticket(secret: &str, verified: &VerifiedUser, until: i64) -> Secret {
    let text = format!("{secret}{TICKET_SEPARATOR}{}.{until}", verified.user.id);
    Secret::new(format!("{text}.{}", verified.credential.sign("knot 2026 link ticket", &text)))
}
