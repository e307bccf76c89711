//! Checks passwords, and [throttles](crate::accounts::throttle) the attempts. Servers share their counts of failures in
//! `knot.failures/{user}`, as `{hour: {server id: count}}`.
//!
//! An attempt counts against its account, and against its *host*, which is an IPv4 address or an IPv6 /64.
//!
//! A *login mark* identifies the password and the second factor of a user, and changes with either. A session is valid
//! only while the mark of its login is current.

use std::sync::Arc;

use knot_node::hosts::{self, Host};
use serde_json::{Map, Value, json};

use super::codes::{Codes, VerifiedUser};
use super::credentials::Credentials;
use super::leaf_logins::LeafLogins;
use super::sessions::{LoginFrom, Sessions};
use crate::accounts::collections::FAILURES;
use crate::accounts::error::AccountError;
use crate::accounts::password::Verdict;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::session::SessionKey;
use crate::accounts::store::IndexedStore;
use crate::accounts::throttle;
use crate::accounts::throttle::Tries;
use crate::accounts::user::{EMAIL_BYTES_MAX, User};
use crate::clock::Clock;
use crate::unicode::folded;

/// What a user enters to log in.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct LoginAttempt {
    /// A user name or an email address.
    pub name: String,
    pub password: Secret,
    /// The code from an authenticator app, or a recovery code.
    pub code: Option<Secret>,
}

impl LoginAttempt {
    pub(crate) fn new(name: &str, password: &Secret) -> Self {
        Self { name: name.to_owned(), password: password.clone(), code: None }
    }
}

/// Turns a name and a password into a user or a session.
#[derive(Debug)]
pub(crate) struct Logins {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    credentials: Arc<Credentials>,
    sessions: Arc<Sessions>,
    leaf_logins: Arc<LeafLogins>,
    codes: Codes,
    tries: Tries,
}

impl Logins {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        credentials: &Arc<Credentials>,
        sessions: &Arc<Sessions>,
        leaf_logins: &Arc<LeafLogins>,
        codes: Codes,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            credentials: credentials.clone(),
            sessions: sessions.clone(),
            leaf_logins: leaf_logins.clone(),
            codes,
            tries: Tries::default(),
        }
    }

    pub(crate) fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    pub(crate) const fn codes(&self) -> &Codes {
        &self.codes
    }

    pub(crate) async fn login(
        self: &Arc<Self>,
        attempt: &LoginAttempt,
        from: &LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        let VerifiedUser { user, credential } = self.prove(attempt, from).await?;
        self.sessions.begin(&user, credential.login_mark(), from).await
    }

    /// Finishes a login that [`Refusal::NeedsCode`] has interrupted.
    pub(crate) async fn resume(
        &self,
        ticket: &Secret,
        code: &Secret,
        from: &LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        self.credentials.check_enabled()?;
        self.count_attempt(from)?;
        let verified = self.codes.verify_ticket(ticket).await?;
        let checked = self.codes.check(&verified, Some(code)).await;
        checked.inspect_err(|error| self.log_failure(&verified.user.username, from, error))?;
        self.sessions.begin(&verified.user, verified.credential.login_mark(), from).await
    }

    /// On a leaf, starts a session for the code of a login link.
    pub(crate) async fn redeem_link(&self, code: &Secret, from: &LoginFrom) -> Result<SessionKey, AccountError> {
        self.store.ready().await?;
        let VerifiedUser { user, credential } = self.leaf_logins.redeem_link(code).await?;
        self.sessions.begin(&user, credential.login_mark(), from).await
    }

    /// Checks that the password alone would start a session. A failure counts as a failed login.
    pub(crate) async fn verify(
        self: &Arc<Self>,
        name: &str,
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<User, AccountError> {
        let VerifiedUser { user, .. } = self.prove(&LoginAttempt::new(name, password), from).await?;
        self.sessions.check_needs_no_factor(&user).await?;
        Ok(user)
    }

    /// Checks the password, and the code if the user has a second factor.
    pub(crate) async fn prove(
        self: &Arc<Self>,
        attempt: &LoginAttempt,
        from: &LoginFrom,
    ) -> Result<VerifiedUser, AccountError> {
        let log = |error: &AccountError| self.log_failure(&attempt.name, from, error);
        let host = hosts::host(from.address);
        let verified = self.verify_from(host, &attempt.name, &attempt.password, from).await.inspect_err(log)?;
        self.codes.check(&verified, attempt.code.as_ref()).await.inspect_err(log)?;
        Ok(verified)
    }

    /// Checks the password of a user who is logged in. The attempt counts against that user instead of the host, which
    /// other users may share.
    pub(crate) async fn confirm(
        self: &Arc<Self>,
        user: &str,
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<VerifiedUser, AccountError> {
        let name = {
            let directory = self.store.directory();
            directory.username(directory.user(user).ok_or(Refusal::WrongPassword)?).into_owned()
        };

        let user_as_host = blake3::hash(user.as_bytes()).as_bytes().first_chunk().copied().unwrap_or_default();
        let verified = self.verify_from(user_as_host, &name, password, from).await;
        let verified = verified.inspect_err(|error| self.log_failure(&name, from, error))?;

        // The name may have passed to another user meanwhile.
        if verified.user.id == user { Ok(verified) } else { Err(Refusal::WrongPassword.into()) }
    }

    /// Checks a name and a password, and counts the attempt against `host` and against the account.
    async fn verify_from(
        self: &Arc<Self>,
        host: Host,
        name: &str,
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<VerifiedUser, AccountError> {
        self.credentials.check_enabled()?;
        self.store.ready().await?;
        let now = self.clock.now();
        if name.len() > EMAIL_BYTES_MAX {
            return Err(Refusal::WrongPassword.into());
        }
        self.tries.count_host(host, now)?;

        if let Some(verified) = self.leaf_logins.verify(name, password).await? {
            return Ok(verified);
        }

        // The attempt counts as a failure until the password has proved right.
        let user = self.store.directory().find_user(name).cloned();
        let account = self.throttle_key(user.as_ref(), name, from.session.as_ref()).await?;
        let elsewhere = match &user {
            Some(user) => self.failures_elsewhere(&user.id, now).await?,
            None => 0,
        };
        let failures = self.tries.begin(&account, elsewhere, self.store.expected_servers().await?, now)?;

        // Verify even for an unknown user. Every refusal below looks the same to the client.
        let user_id = user.as_ref().map(|user| user.id.clone());
        let checked = self.credentials.check(user_id.as_deref(), password).await?;
        let Some(user) = user.filter(|user| self.may_log_in(user, checked.verdict)) else {
            if let Some(user) = user_id
                && throttle::should_replicate(failures)
            {
                // In the background, so that timing does not reveal that the user exists.
                let logins = self.clone();
                tokio::spawn(async move { logins.replicate_failures(&user, failures, now).await });
            }
            return Err(Refusal::WrongPassword.into());
        };

        self.tries.forget(&account);
        let credential = match checked.verdict {
            Verdict::RightButStale => self.credentials.rehash(&user.id, password, checked).await?,
            Verdict::Right | Verdict::Wrong => checked.credential,
        };
        Ok(VerifiedUser { user, credential })
    }

    /// Logs a wrong password or code, and an attempt that had to wait.
    fn log_failure(&self, name: &str, from: &LoginFrom, error: &AccountError) {
        let AccountError::Refused(
            reason @ (Refusal::WrongPassword | Refusal::WrongCode | Refusal::TooManyTries { .. }),
        ) = error
        else {
            return;
        };

        // An unknown name may be a password in the wrong field.
        let user = self.store.directory().find_user(name).map(|user| user.username.clone());
        tracing::warn!(client = %from.address, user, %reason, "a login has failed");
    }

    /// A user of single sign-on never logs in with a password, even if a hash is stored.
    fn may_log_in(&self, user: &User, verdict: Verdict) -> bool {
        let directory = self.store.directory();
        directory.may_act(user) && verdict != Verdict::Wrong && !directory.uses_sign_on(&user.id)
    }

    /// Counts an attempt without a password, such as a setup code, against the limit of its host.
    pub(crate) fn count_attempt(&self, from: &LoginFrom) -> Result<(), Refusal> {
        self.tries.count_host(hosts::host(from.address), self.clock.now())
    }

    /// The throttling key. Each valid session has a separate counter, so an attacker cannot lock it out.
    async fn throttle_key(
        &self,
        user: Option<&User>,
        name: &str,
        session: Option<&SessionKey>,
    ) -> Result<String, AccountError> {
        let Some(user) = user else { return Ok(format!("?{}", folded(name))) };
        if let Some(key) = session.filter(|key| key.user == user.id)
            && self.sessions.authenticate(key).await?.is_some()
        {
            return Ok(key.document_key());
        }
        Ok(user.id.clone())
    }

    /// The user's failed logins that other servers have reported for this hour.
    async fn failures_elsewhere(&self, user: &str, now: i64) -> Result<u32, AccountError> {
        let Some(value) = self.store.read_intact(FAILURES, user).await? else { return Ok(0) };
        let me = self.store.node_id().await?;

        let counts = value.get(throttle::hour(now).to_string()).and_then(Value::as_object).into_iter().flatten();
        let others = counts.filter(|(node, _)| **node != me).filter_map(|(_, count)| count.as_u64());
        Ok(u32::try_from(others.sum::<u64>()).unwrap_or(u32::MAX))
    }

    /// Tells the other servers about failed logins. Call it only for existing users, because unknown names are
    /// unbounded.
    async fn replicate_failures(&self, user: &str, count: u32, now: i64) {
        if let Err(error) = self.write_failures(user, count, now).await {
            tracing::debug!(%error, "cannot replicate failed logins");
        }
    }

    async fn write_failures(&self, user: &str, count: u32, now: i64) -> Result<(), AccountError> {
        let this_hour = throttle::hour(now).to_string();
        let stored = self.store.read(FAILURES, user).await?.unwrap_or_default();
        let node = self.store.node_id().await?;

        // Several local counters share this field; keep the highest.
        if stored[&this_hour][&node].as_u64().is_some_and(|stored_count| stored_count >= u64::from(count)) {
            return Ok(());
        }

        // Only the current hour is ever read, so drop all others.
        let stored_hours = stored.as_object().into_iter().flatten().map(|(hour, _)| hour.clone());
        let mut patch: Map<String, Value> = stored_hours.map(|hour| (hour, Value::Null)).collect();
        patch.insert(this_hour, json!({node: count}));
        Ok(self.store.merge(FAILURES, user, patch.into()).await?)
    }
}
