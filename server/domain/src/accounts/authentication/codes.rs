//! Checks and throttles the codes of second factors.
//!
//! A login that lacks its code is refused with a *ticket*, `{user}.{expiry}.{signature}`. The ticket proves that the
//! password was right, so the client can send it to any server together with the code.
//!
//! A code works once, and is then *spent*. The *login mark* of a credential changes with its password and its factor.

use std::sync::Arc;

use super::credentials::Credentials;
use crate::accounts::collections::PASSWORDS;
use crate::accounts::credential::Credential;
use crate::accounts::error::AccountError;
use crate::accounts::factor::Proof;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;
use crate::accounts::throttle::{self, Tries};
use crate::accounts::user::User;
use crate::audit::AuditLog;
use crate::clock::Clock;

/// The time that a user has for the code.
const TICKET_MS: i64 = 300_000;

/// A user whose password was right, and the credential that it was checked against.
pub(crate) struct VerifiedUser {
    pub(crate) user: User,
    pub(crate) credential: Credential,
}

/// Checks the second step of a login.
#[derive(Debug)]
pub(crate) struct Codes {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    credentials: Arc<Credentials>,
    /// Counts wrong codes. The counters of passwords would not do, because a right password resets them.
    tries: Tries,
}

impl Codes {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        credentials: &Arc<Credentials>,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            credentials: credentials.clone(),
            tries: Tries::default(),
        }
    }

    /// Checks and spends the code. Passes without one only if the user has no factor.
    pub(crate) async fn check(&self, verified: &VerifiedUser, code: Option<&Secret>) -> Result<(), AccountError> {
        let VerifiedUser { user, credential } = verified;
        let Some(factor) = credential.factor() else { return Ok(()) };
        let now = self.clock.now();
        let Some(code) = code.filter(|code| !code.is_empty()) else {
            return Err(Refusal::NeedsCode(ticket(verified, now.saturating_add(TICKET_MS))).into());
        };

        // Servers do not share their counts of wrong codes.
        let failures_elsewhere = 0;
        let failures = self.tries.begin(&user.id, failures_elsewhere, self.store.expected_servers().await?, now)?;
        let by = self.store.directory().caller(user, None, None);
        let Some(proof) = factor.check(code, now) else {
            if throttle::should_replicate(failures) {
                let details = format!("entered {failures} wrong codes after the right password");
                self.audit.record(&by, "factor.fail", details, &[("user_id", &user.id)]).await;
            }
            return Err(Refusal::WrongCode.into());
        };

        // Read again under the lock, so that two logins on this server cannot both spend the code.
        let _lock = self.store.lock().await;
        let present = self.credentials.read(&user.id).await?;
        if present.login_mark() != credential.login_mark() || present.is_spent(&factor, &proof) {
            return Err(Refusal::WrongCode.into());
        }
        self.store.merge(PASSWORDS, &user.id, present.patch_spend_code(&factor, &proof)).await?;

        self.tries.forget(&user.id);
        if matches!(proof, Proof::Recovery(_)) {
            self.audit.record(&by, "factor.recover", "used a recovery code".to_owned(), &[("user_id", &user.id)]).await;
        }
        Ok(())
    }

    /// The user to whom [`Codes::check`] has given this ticket, on any server.
    pub(crate) async fn verify_ticket(&self, shown: &Secret) -> Result<VerifiedUser, AccountError> {
        self.store.ready().await?;

        let mut parts = shown.reveal().split('.');
        let user = parts.next().and_then(|id| self.store.directory().acting_user(id).cloned());
        let until = parts.next().and_then(|until| until.parse().ok()).filter(|until| self.clock.now() < *until);
        let (user, until) = user.zip(until).ok_or(Refusal::LoginOver)?;
        let verified = VerifiedUser { credential: self.credentials.read(&user.id).await?, user };

        // Without both a factor and a hash, the ticket's key would be no secret.
        let is_keyed = verified.credential.factor().is_some() && verified.credential.hash().is_some();
        if is_keyed && ticket(&verified, until).digest() == shown.digest() {
            return Ok(verified);
        }
        Err(Refusal::LoginOver.into())
    }
}

/// Signs a ticket. Its key derives from the credential, which only servers know, so a new password or factor
/// invalidates it.
fn ticket(verified: &VerifiedUser, until: i64) -> Secret {
    let VerifiedUser { user, credential } = verified;
    let text = format!("{}.{until}", user.id);
    Secret::new(format!("{text}.{}", credential.sign("knot 2026 login ticket", &text)))
}
