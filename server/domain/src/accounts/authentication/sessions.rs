//! Login sessions: documents `knot.sessions/{user}.{digest}`.
//!
//! A *login mark* identifies the password and the second factor of a user. A session stores the mark of its login in
//! the field `password`. Each request compares that with the current mark, so a new password or factor ends the user's
//! sessions without a write to any of them. A login at the *provider* of single sign-on has a fixed mark instead.
//!
//! A *logout* ends all sessions of a user, also those that its server has not seen. It is a
//! [decision](crate::accounts::rights) in the user's record, and a session is valid only if it has seen all of those.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::try_join_all;
use knot_engine::Wall;
use knot_engine::documents::Scope;
use serde_json::{Value, json};

use super::credentials::Credentials;
use super::leaf_logins::LeafLogins;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{PASSWORDS, ROLES, SESSIONS, USERS};
use crate::accounts::credential::{Credential, WITH_FACTOR};
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights::DecidingPatch;
use crate::accounts::session::{LOGOUT, SESSION_MS, Session, SessionKey};
use crate::accounts::store::IndexedStore;
use crate::accounts::usage::CountedRequest;
use crate::accounts::user::User;
use crate::audit::{AuditLog, LOGIN};
use crate::clock::Clock;
use crate::defects::planted;
use crate::records::difference;
use crate::records::fields::set_value;
use crate::records::store::RecordStore;

/// The login mark of a session that the provider has confirmed.
const SIGNED_ON: &str = "sso";
/// The field with the set of the logouts that a session has seen.
const SEEN: &str = "logouts_seen";
/// How long a login at the provider stands in for the password.
const FRESH_MS: i64 = 300_000;
/// Concurrent revocations share an fsync.
const REVOCATIONS_AT_ONCE: usize = 64;
const SESSIONS_PAGE: usize = 500;
/// Up to this count, sessions are read regardless of their modification time.
const FEW_SESSIONS_MAX: usize = 100;

/// Where a login attempt comes from.
#[derive(Clone, Debug)]
pub struct LoginFrom {
    /// The client's address, for throttling and the audit log.
    pub address: IpAddr,
    /// The `User-Agent` header, which the session records.
    pub agent: String,
    /// The session that the client presented.
    pub session: Option<SessionKey>,
}

/// Begins, checks and ends sessions.
#[derive(Debug)]
pub(crate) struct Sessions {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    credentials: Arc<Credentials>,
    leaf_logins: Arc<LeafLogins>,
}

impl Sessions {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        credentials: &Arc<Credentials>,
        leaf_logins: &Arc<LeafLogins>,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            credentials: credentials.clone(),
            leaf_logins: leaf_logins.clone(),
        }
    }

    /// Starts the session of a login with a password. `mark` is the login mark that the user has proved.
    pub(crate) async fn begin(&self, user: &User, mark: String, from: &LoginFrom) -> Result<SessionKey, AccountError> {
        self.admit(user, mark, i64::MAX, from).await
    }

    /// Starts the session of a user who has just enrolled a factor. No quota may refuse it, because its response has
    /// the only copy of the recovery codes.
    pub(crate) async fn begin_enrolled(
        &self,
        user: &User,
        mark: String,
        from: &LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        self.insert(user, mark, i64::MAX, from).await
    }

    /// Starts the session of a login at the provider. It ends at `until`, in Unix milliseconds.
    pub(crate) async fn begin_signed_on(
        &self,
        user: &User,
        has_factor: bool,
        until: i64,
        from: &LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        let mark = if has_factor { format!("{SIGNED_ON}{WITH_FACTOR}") } else { SIGNED_ON.to_owned() };
        self.admit(user, mark, until, from).await
    }

    /// Checks and counts a login, and then [inserts](Self::insert) its session.
    async fn admit(&self, user: &User, mark: String, until: i64, from: &LoginFrom) -> Result<SessionKey, AccountError> {
        if !mark.contains(WITH_FACTOR) {
            self.check_needs_no_factor(user).await?;
        }
        self.store.count_request(Some(&user.id), CountedRequest::Login).await?;
        self.insert(user, mark, until, from).await
    }

    /// Stores and audits a new session, which ends at `until` at the latest.
    async fn insert(
        &self,
        user: &User,
        mark: String,
        until: i64,
        from: &LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        let secret = self.store.fresh_secret();
        let mut session = Session::new(&user.id, &secret, self.clock.now(), from.address.to_string(), &from.agent);
        session.password = mark;
        session.expires_at = session.expires_at.min(until);

        let by = self.store.directory().caller(user, None, None);
        let about = [("session_id", session.id.as_str()), ("address", &session.address)];
        let key = session.key();
        let mut document = session.document();
        document[SEEN] = set_value(self.store.directory().logouts(&user.id));

        // Another server accepts the session only if it also has the user and this password.
        RecordStore::depend_on(USERS, &user.id);
        RecordStore::depend_on(PASSWORDS, &user.id);
        let (created, ()) = tokio::join!(
            self.store.create(SESSIONS, &key, document),
            self.audit.record(&by, LOGIN, format!("logged in from {}", session.address), &about)
        );
        created?;
        Ok(SessionKey { user: user.id.clone(), secret })
    }

    /// Fails if a role of the user requires a second factor, or if this server cannot tell.
    pub(super) async fn check_needs_no_factor(&self, user: &User) -> Result<(), AccountError> {
        let unknown = if self.store.is_leaf() { Vec::new() } else { self.store.directory().unknown_roles(user) };
        for role in unknown {
            // A role can be missing for good, since a state file omits deleted roles. The read fails for a damaged one.
            let has_caught_up = self.store.handle().completeness(Scope::Global).await?.serving_from().is_some();
            if self.store.read(ROLES, &role).await?.is_none() && !has_caught_up {
                return Err(Refusal::NotJoined.into());
            }
            self.store.caught_up().await?;
        }

        if self.store.needs_factor(&user.id) { Err(Refusal::NeedsEnrolment.into()) } else { Ok(()) }
    }

    pub(crate) async fn authenticate(&self, key: &SessionKey) -> Result<Option<Caller>, AccountError> {
        self.caller_of(&key.user, &key.secret.digest()).await
    }

    /// As [`Sessions::authenticate`], for a caller who has proved the session in another way.
    pub(crate) async fn caller_of(&self, user: &str, session_id: &str) -> Result<Option<Caller>, AccountError> {
        self.store.ready().await?;
        let document_key = format!("{user}.{session_id}");
        let Some(value) = self.store.read(SESSIONS, &document_key).await? else { return Ok(None) };
        let session = Session::read(&document_key, &value).filter(|session| session.is_good(self.clock.now()));
        let Some(session) = session else { return Ok(None) };

        if self.leaf_logins.is_revoked(user).await? {
            return Ok(None);
        }
        if !self.is_current(&session, &value, &self.credentials.read(user).await?) {
            return Ok(None);
        }
        Ok(self.store.directory().active_caller(user, Some(session.id), None))
    }

    /// Whether the session's login would still be enough, and no logout has ended it. `stored` is its document.
    fn is_current(&self, session: &Session, stored: &Value, credential: &Credential) -> bool {
        self.is_proved(session, credential)
            && self.has_seen_logouts(&session.user, stored)
            && !self.lacks_factor(&session.user, &session.password)
    }

    fn is_proved(&self, session: &Session, credential: &Credential) -> bool {
        let directory = self.store.directory();
        if !directory.uses_sign_on(&session.user) {
            return session.password == credential.login_mark() && self.credentials.check_enabled().is_ok();
        }

        session.password.starts_with(SIGNED_ON)
            && directory.acting_user(&session.user).is_some()
            && !directory.sign_ons().is_link_disputed(&session.user, credential)
    }

    fn has_seen_logouts(&self, user: &str, session: &Value) -> bool {
        let seen = session.get(SEEN);
        planted!(grants, UnseenSessionKept, let seen = None);

        // A session of an earlier release ends only by its mark.
        seen.is_none_or(|seen| self.store.directory().logouts(user).all(|id| seen[id] == true))
    }

    /// Whether the user needs a second factor, and the login with this mark proved none.
    fn lacks_factor(&self, user: &str, mark: &str) -> bool {
        !mark.contains(WITH_FACTOR) && self.store.needs_factor(user)
    }

    /// The caller's session. `None` for a token, and if the session is unknown.
    pub(crate) async fn session_of(&self, by: &Caller) -> Result<Option<Session>, AccountError> {
        let Some((user, session)) = by.user().zip(by.session()) else { return Ok(None) };
        let key = format!("{user}.{session}");
        Ok(self.store.read(SESSIONS, &key).await?.and_then(|value| Session::read(&key, &value)))
    }

    /// Whether the caller has just logged in at the provider. For such a user, that stands in for the password.
    pub(crate) async fn has_just_signed_on(&self, by: &Caller) -> Result<bool, AccountError> {
        let since = self.clock.now().saturating_sub(FRESH_MS);
        let Some(session) = self.session_of(by).await? else { return Ok(false) };
        Ok(session.password.starts_with(SIGNED_ON) && session.created_at > since)
    }

    /// The user's valid sessions, newest first.
    pub(crate) async fn list(&self, user: &str) -> Result<Vec<Session>, AccountError> {
        let credential = self.credentials.read(user).await?;
        self.list_where(user, |session, stored| self.is_current(session, stored, &credential)).await
    }

    /// Like [`Sessions::list`], for that user or a manager.
    pub(crate) async fn list_for(&self, by: &Caller, user: &str) -> Result<Vec<Session>, AccountError> {
        self.store.caught_up().await?;
        self.check_manages(by, user)?;
        self.list(user).await
    }

    /// Revokes the sessions that began without a second factor. They are invalid here once the user has or needs one,
    /// but earlier releases would accept them.
    pub(crate) async fn revoke_those_without_factor(&self, user: &str) -> Result<(), AccountError> {
        for session in self.list_where(user, |session, _| !session.password.contains(WITH_FACTOR)).await? {
            self.end(user, &session.id).await?;
        }
        Ok(())
    }

    /// The user's wanted sessions that are neither revoked nor expired, newest first.
    async fn list_where(
        &self,
        user: &str,
        is_wanted: impl Fn(&Session, &Value) -> bool,
    ) -> Result<Vec<Session>, AccountError> {
        let now = self.clock.now();
        let mut sessions: Vec<Session> = Vec::new();
        let mut after: Option<String> = None;

        loop {
            let page = self.store.list(SESSIONS, &format!("{user}."), after.take(), SESSIONS_PAGE).await?;
            let are_few = sessions.is_empty() && page.len() <= FEW_SESSIONS_MAX;
            for summary in &page {
                // Among many sessions, skip those that have been unchanged for longer than any session lasts.
                if !are_few && summary.modified < Wall(now.saturating_sub(SESSION_MS)) {
                    continue;
                }
                let key = summary.id.key();
                if let Some(stored) = self.store.read_intact(SESSIONS, key).await?
                    && let Some(session) = Session::read(key, &stored)
                    && session.is_good(now)
                    && is_wanted(&session, &stored)
                {
                    sessions.push(session);
                }
            }

            match page.last() {
                Some(last) if page.len() == SESSIONS_PAGE => after = Some(last.id.key().to_owned()),
                Some(_) | None => break,
            }
        }

        sessions.sort_by_key(|session| std::cmp::Reverse(session.created_at));
        Ok(sessions)
    }

    pub(crate) async fn logout(&self, by: &Caller) -> Result<(), AccountError> {
        match (by.user(), by.session()) {
            (Some(user), Some(session)) => self.end(user, session).await,
            _ => Ok(()),
        }
    }

    pub(crate) async fn revoke(&self, by: &Caller, user: &str, session: &str) -> Result<(), AccountError> {
        let may_revoke = self.check_manages(by, user).is_ok();
        if !may_revoke || !self.list(user).await?.iter().any(|valid| valid.id == session) {
            return Err(Refusal::Unknown("session").into());
        }

        self.end(user, session).await?;
        let about = &[("session_id", session), ("user_id", user)];
        self.audit.record(by, "session.revoke", "ended a session".to_owned(), about).await;
        Ok(())
    }

    /// Ends all sessions of the user, except the caller's.
    pub(crate) async fn revoke_all(&self, by: &Caller, user: &str) -> Result<(), AccountError> {
        let (_lock, by) = &self.store.lock_for(by).await?;
        self.check_manages(by, user)?;
        if by.user() == Some(user) {
            self.store.count_request(by.user(), CountedRequest::LogoutEverywhere).await?;
        }

        let kept = if by.user() == Some(user) { by.session() } else { None };
        // A leaf holds all of its sessions, and cannot write the user.
        if !self.store.is_leaf() {
            self.write_logout(user, kept).await?;
        }
        self.mark_revoked(user, kept).await?;

        self.audit.record(by, "session.revoke", "ended all sessions".to_owned(), &[("user_id", user)]).await;
        Ok(self.store.caught_up().await?)
    }

    async fn write_logout(&self, user: &str, kept: Option<&str>) -> Result<(), AccountError> {
        let stored = self.store.read(USERS, user).await?.unwrap_or_default();
        let mut patch = DecidingPatch::new(&stored, json!({}), &self.store.fresh_id());
        patch.decide(LOGOUT, true);

        // The kept session comes first, so that it is valid throughout.
        if let Some(session) = kept {
            let key = format!("{user}.{session}");
            let old = self.store.read(SESSIONS, &key).await?.unwrap_or_default();
            let mut seen = set_value(self.store.directory().logouts(user));
            seen[patch.id()] = true.into();
            self.store.merge(SESSIONS, &key, json!({SEEN: difference(old.get(SEEN), seen)})).await?;
        }
        Ok(self.store.merge(USERS, user, patch.finish()).await?)
    }

    /// Marks the user's other sessions as revoked. Each logout needs that too, because earlier releases neither read
    /// logouts nor note them in their sessions.
    pub(crate) async fn mark_revoked(&self, user: &str, kept: Option<&str>) -> Result<(), AccountError> {
        let sessions = self.list_where(user, |session, _| Some(session.id.as_str()) != kept).await?;
        for batch in sessions.chunks(REVOCATIONS_AT_ONCE) {
            let ends: Vec<_> = batch.iter().map(|session| self.end(user, &session.id)).collect();
            try_join_all(ends).await?;
        }
        Ok(())
    }

    fn check_manages(&self, by: &Caller, user: &str) -> Result<(), Refusal> {
        let directory = self.store.directory();
        directory.check_manages(by, user)?;
        directory.user(user).map(drop).ok_or(Refusal::Unknown("user"))
    }

    async fn end(&self, user: &str, session: &str) -> Result<(), AccountError> {
        Ok(self.store.merge(SESSIONS, &format!("{user}.{session}"), Session::revocation(self.clock.now())).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::{PasswordCost, Passwords};
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_new_password_ends_all_sessions_but_the_one_that_set_it() {
        let fixture = Fixture::start();
        let ann = fixture.administrator("ann").await;
        let user = fixture.store().directory().user(ann.user().unwrap()).unwrap().clone();
        let passwords = Passwords::new(PasswordCost { memory_kib: 8, passes: 1 }, true).unwrap();
        let credentials = Arc::new(Credentials::new(fixture.records(), passwords));
        let leaf_logins = Arc::new(LeafLogins::new(fixture.store(), fixture.clock(), &credentials));
        let sessions = Sessions::new(fixture.store(), fixture.clock(), fixture.audit(), &credentials, &leaf_logins);
        let (mark, from) = (credentials.login_mark(&user.id).await.unwrap(), Fixture::login_from());
        let kept = sessions.begin(&user, mark.clone(), &from).await.unwrap();
        let ended = sessions.begin(&user, mark, &from).await.unwrap();
        let by = sessions.authenticate(&kept).await.unwrap().unwrap();

        let proved = credentials.read(&user.id).await.unwrap();
        credentials.change(&user.id, &proved, "another hash", false, by.session()).await.unwrap();
        assert_eq!(sessions.authenticate(&ended).await, Ok(None));
        assert_eq!(sessions.authenticate(&kept).await, Ok(Some(by.clone())));
        sessions.logout(&by).await.unwrap();
        assert!(sessions.list(&user.id).await.unwrap().is_empty());
    }
}
