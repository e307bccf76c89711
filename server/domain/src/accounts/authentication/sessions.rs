//! Login sessions: documents `knot.sessions/{user}.{digest}`.
//!
//! A *login mark* identifies the password and the second factor of a user. A session stores the mark of its login in
//! the field `password`. Each request compares that with the current mark, so a new password or factor ends the user's
//! sessions without a write to any of them. A login at the *provider* of single sign-on has a fixed mark instead.

use std::net::IpAddr;
use std::sync::Arc;

use knot_engine::Wall;

use super::credentials::Credentials;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{PASSWORDS, SESSIONS, USERS};
use crate::accounts::credential::WITH_FACTOR;
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::session::{SESSION_MS, Session, SessionKey};
use crate::accounts::store::IndexedStore;
use crate::accounts::user::User;
use crate::audit::{AuditLog, LOGIN};
use crate::clock::Clock;
use crate::records::store::RecordStore;

/// The login mark of a session that the provider has confirmed.
const SIGNED_ON: &str = "sso";
/// How long a login at the provider stands in for the password.
const FRESH_MS: i64 = 300_000;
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
}

impl Sessions {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        credentials: &Arc<Credentials>,
    ) -> Self {
        Self { store: store.clone(), clock: clock.clone(), audit: audit.clone(), credentials: credentials.clone() }
    }

    /// Starts the session of a login with a password. `mark` is the login mark that the user has proved.
    pub(crate) async fn begin(&self, user: &User, mark: String, from: &LoginFrom) -> Result<SessionKey, AccountError> {
        if self.lacks_factor(&user.id, &mark) {
            return Err(Refusal::NeedsEnrolment.into());
        }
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

        // Another server accepts the session only if it also has the user and this password.
        RecordStore::depend_on(USERS, &user.id);
        RecordStore::depend_on(PASSWORDS, &user.id);
        let (created, ()) = tokio::join!(
            self.store.create(SESSIONS, &key, session.document()),
            self.audit.record(&by, LOGIN, format!("logged in from {}", session.address), &about)
        );
        created?;
        Ok(SessionKey { user: user.id.clone(), secret })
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

        if !self.is_current(&session, &self.credentials.login_mark(user).await?) {
            return Ok(None);
        }
        Ok(self.store.directory().active_caller(user, Some(session.id), None))
    }

    /// Whether the session's login would still be enough. `mark` is the user's present login mark.
    fn is_current(&self, session: &Session, mark: &str) -> bool {
        let confirmed_until = self.store.directory().confirmed_until(&session.user);
        let is_proved = match confirmed_until {
            // A user of single sign-on has no password. The provider's last confirmation must still hold.
            Some(until) => session.password.starts_with(SIGNED_ON) && self.clock.now() < until,
            None => session.password == mark && self.credentials.check_enabled().is_ok(),
        };
        is_proved && !self.lacks_factor(&session.user, &session.password)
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
        let mark = self.credentials.login_mark(user).await?;
        self.list_where(user, |session| self.is_current(session, &mark)).await
    }

    /// Revokes the sessions that began without a second factor. They are invalid here once the user has or needs one,
    /// but earlier releases would accept them.
    pub(crate) async fn revoke_those_without_factor(&self, user: &str) -> Result<(), AccountError> {
        for session in self.list_where(user, |session| !session.password.contains(WITH_FACTOR)).await? {
            self.end(user, &session.id).await?;
        }
        Ok(())
    }

    /// The user's wanted sessions that are neither revoked nor expired, newest first.
    async fn list_where(&self, user: &str, is_wanted: impl Fn(&Session) -> bool) -> Result<Vec<Session>, AccountError> {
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
                let session = self.store.read_intact(SESSIONS, key).await?.and_then(|value| Session::read(key, &value));
                if let Some(session) = session
                    && session.is_good(now)
                    && is_wanted(&session)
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
        let may_revoke = by.user() == Some(user) || by.may(Permission::ManageUsers);
        if !may_revoke || !self.list(user).await?.iter().any(|valid| valid.id == session) {
            return Err(Refusal::Unknown("session").into());
        }

        self.end(user, session).await?;
        let about = &[("session_id", session), ("user_id", user)];
        self.audit.record(by, "session.revoke", "ended a session".to_owned(), about).await;
        Ok(())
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
        let sessions = Sessions::new(fixture.store(), fixture.clock(), fixture.audit(), &credentials);
        let (mark, from) = (credentials.login_mark(&user.id).await.unwrap(), Fixture::login_from());
        let kept = sessions.begin(&user, mark.clone(), &from).await.unwrap();
        let ended = sessions.begin(&user, mark, &from).await.unwrap();
        let by = sessions.authenticate(&kept).await.unwrap().unwrap();

        credentials.set(&user.id, "another hash", false, by.session()).await.unwrap();
        assert_eq!(sessions.authenticate(&ended).await, Ok(None));
        assert_eq!(sessions.authenticate(&kept).await, Ok(Some(by.clone())));
        sessions.logout(&by).await.unwrap();
        assert!(sessions.list(&user.id).await.unwrap().is_empty());
    }
}
