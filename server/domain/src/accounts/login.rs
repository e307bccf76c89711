//! Login, logout and authentication by session or token.

use std::net::IpAddr;
use std::sync::Arc;

use knot_engine::documents::{Edit, Scope};
use knot_engine::{Etag, EtagMatch, Precondition, Wall};
use knot_node::hosts;
use serde_json::{Map, Value, json};

use super::audit::{LOGIN, about};
use super::caller::Caller;
use super::collections::{FAILURES, PASSWORDS, SESSIONS, TOKENS};
use super::error::AccountError;
use super::fields::{text, time};
use super::password::Verdict;
use super::permission::Permission;
use super::refusal::Refusal;
use super::secret::Secret;
use super::service::Accounts;
use super::session::{SESSION_MS, Session, SessionKey};
use super::throttle;
use super::token::TokenScope;
use super::user::{EMAIL_BYTES_MAX, User};
use crate::defects::planted;

const SESSIONS_PAGE: usize = 500;
/// Up to this count, sessions are read regardless of their modification time.
const SESSIONS_READ: usize = 100;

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

impl Accounts {
    /// Starts a session. `name` is a user name or e-mail address.
    pub async fn login(
        self: &Arc<Self>,
        name: &str,
        password: &Secret,
        from: LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        let (user, mark) = self.verify_password(name, password, &from).await?;
        self.begin_session(&user, mark, &from).await
    }

    /// Verifies credentials without starting a session. Failures count as failed logins.
    pub async fn authenticate(
        self: &Arc<Self>,
        name: &str,
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<User, AccountError> {
        Ok(self.verify_password(name, password, from).await?.0)
    }

    /// Also returns the password mark.
    pub(super) async fn verify_password(
        self: &Arc<Self>,
        name: &str,
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<(User, String), AccountError> {
        self.ready().await?;
        let now = self.now();
        if name.len() > EMAIL_BYTES_MAX {
            return Err(Refusal::WrongPassword.into());
        }
        self.tries.count_host(hosts::host(from.address), now)?;
        if let Some(verified) = self.verify_in_cluster(name, password).await? {
            return Ok(verified);
        }
        let user = self.directory().find_user(name).cloned();
        let account = self.throttle_key(user.as_ref(), name, from.session.as_ref()).await?;
        let elsewhere = match &user {
            Some(user) => self.failures_elsewhere(&user.id, now).await?,
            None => 0,
        };
        let servers = self.handle.look(|engine, _| engine.members().filter(|member| member.durable).count()).await?;
        let failures = self.tries.begin(&account, elsewhere, servers, now)?;
        // Do the same work for unknown users, to hide their absence.
        let view = self.view(PASSWORDS, user.as_ref().map_or("nobody", |user| &user.id)).await?;
        let etag = view.as_ref().map(|view| view.summary.etag);
        let stored = view.map(|view| view.value);
        let mark = stored.as_ref().map(|value| text(value, "mark")).unwrap_or_default();
        let stored = stored.and_then(|value| value.get("hash").and_then(Value::as_str).map(str::to_owned));
        let verdict = self.passwords.verify(password, stored).await;
        let known = user.as_ref().map(|user| user.id.clone());
        let Some(user) = user.filter(|user| user.active && verdict != Verdict::Wrong) else {
            if let Some(user) = known.filter(|_| throttle::should_replicate(failures)) {
                // In the background, so that timing does not reveal that the user exists.
                let accounts = self.clone();
                tokio::spawn(async move { accounts.replicate_failures(&user, failures, now).await });
            }
            return Err(Refusal::WrongPassword.into());
        };
        self.tries.forget(&account);
        if verdict == Verdict::RightButStale {
            self.rehash(&user.id, password, etag).await?;
        }
        Ok((user, mark))
    }

    /// Rehashes at the current cost, unless the password changed concurrently.
    async fn rehash(&self, user: &str, password: &Secret, etag: Option<Etag>) -> Result<(), AccountError> {
        let hash = self.passwords.hash(password, self.fresh_bytes()).await?;
        let if_match = etag.map(|etag| EtagMatch::OneOf(vec![etag]));
        let unchanged = Precondition { if_match, ..Precondition::default() };
        match self.edit(PASSWORDS, user, Edit::MergePatch(json!({"hash": hash})), unchanged).await {
            // The old hash still works.
            Ok(()) | Err(AccountError::Edit(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// `password` is the password mark.
    pub(super) async fn begin_session(
        &self,
        user: &User,
        password: String,
        from: &LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        let secret = self.fresh_secret();
        let began = Session::new(&user.id, &secret, self.now(), from.address.to_string(), &from.agent);
        let session = Session { password, ..began };
        let by = self.directory().caller(user, None, None);
        let about = about([("session_id", &session.id), ("address", &session.address)]);
        let key = session.key();
        // Another server accepts the session only if it also has the user and this password.
        Self::depend_on(super::collections::USERS, &user.id);
        Self::depend_on(PASSWORDS, &user.id);
        let (made, ()) = tokio::join!(
            self.create(SESSIONS, &key, session.document()),
            self.note(&by, LOGIN, format!("logged in from {}", session.address), about)
        );
        made?;
        Ok(SessionKey { user: user.id.clone(), secret })
    }

    /// Authenticates a session. Returns `None` if it is unknown, expired or revoked, if the password has changed, or if
    /// the user is inactive.
    pub async fn by_session(&self, key: &SessionKey) -> Result<Option<Caller>, AccountError> {
        self.ready().await?;
        let document_key = key.document_key();
        let Some(value) = self.read(SESSIONS, &document_key).await? else { return Ok(None) };
        let session = Session::read(&document_key, &value).filter(|session| session.is_good(self.now()));
        let Some(session) = session else { return Ok(None) };
        // A password change on any server ends the session.
        if session.password != self.password_mark(&key.user).await? {
            return Ok(None);
        }
        Ok(self.caller(&key.user, Some(session.id), None))
    }

    /// Authenticates an API token and records its use. Returns `None` if it is unknown, expired or revoked, or if the
    /// user is inactive.
    pub async fn by_token(&self, token: &Secret) -> Result<Option<Caller>, AccountError> {
        self.ready().await?;
        let id = token.digest();
        let now = self.now();
        let Some(stored) = self.stored_token(&id).await? else { return Ok(None) };
        let token = &stored.token;
        let is_valid = token.is_good(now);
        planted!(self, UseUnrevokes if time(&stored.value, "used_at") > token.revoked_at, let is_valid = true);
        if !is_valid {
            return Ok(None);
        }
        planted!(self, UseUnrevokes, self.merge(TOKENS, &id, json!({"used_at": now})).await?);
        let Some(caller) = self.caller(&token.user, None, token.limits()) else { return Ok(None) };
        match self.note_use(&stored).await {
            // Reads must work even when writes fail.
            Ok(()) | Err(AccountError::Edit(_)) => Ok(Some(caller)),
            Err(error) => Err(error),
        }
    }

    fn caller(&self, user: &str, session: Option<String>, limits: Option<Vec<TokenScope>>) -> Option<Caller> {
        let directory = self.directory();
        let user = directory.user(user).filter(|user| user.active)?;
        Some(directory.caller(user, session, limits))
    }

    /// Ends the caller's session on all servers. Does nothing for a token.
    pub async fn logout(&self, by: &Caller) -> Result<(), AccountError> {
        match (by.user(), by.session()) {
            (Some(user), Some(session)) => self.end_session(user, session).await,
            _ => Ok(()),
        }
    }

    /// The user's valid sessions, newest first.
    pub async fn sessions(&self, user: &str) -> Result<Vec<Session>, AccountError> {
        let (now, password) = (self.now(), self.password_mark(user).await?);
        let (mut sessions, mut after): (Vec<Session>, Option<String>) = (Vec::new(), None);
        loop {
            let (prefix, from) = (format!("{user}."), after.take());
            let list = move |engine: &mut knot_node::handle::ServerEngine, _| {
                engine.list(&Scope::Global, SESSIONS, &prefix, from.as_deref(), SESSIONS_PAGE)
            };
            let page = self.handle.look(list).await?;
            let are_few = sessions.is_empty() && page.len() <= SESSIONS_READ;
            for summary in &page {
                if !are_few && summary.modified < Wall(now.saturating_sub(SESSION_MS)) {
                    continue;
                }
                let key = summary.id.key();
                let session = self.read_intact(SESSIONS, key).await?.and_then(|value| Session::read(key, &value));
                sessions.extend(session.filter(|session| session.is_good(now) && session.password == password));
            }
            match page.last() {
                Some(last) if page.len() == SESSIONS_PAGE => after = Some(last.id.key().to_owned()),
                Some(_) | None => break,
            }
        }
        sessions.sort_by_key(|session| std::cmp::Reverse(session.created_at));
        Ok(sessions)
    }

    /// Ends one session of `user`. The caller must be that user or have `ManageUsers`.
    pub async fn revoke_session(&self, by: &Caller, user: &str, session: &str) -> Result<(), AccountError> {
        let is_theirs = by.user() == Some(user) || by.may(Permission::ManageUsers);
        if !is_theirs || !self.sessions(user).await?.iter().any(|good| good.id == session) {
            return Err(Refusal::Unknown("session").into());
        }
        self.end_session(user, session).await?;
        let about = about([("session_id", session), ("user_id", user)]);
        self.note(by, "session.revoke", "ended a session".to_owned(), about).await;
        Ok(())
    }

    async fn end_session(&self, user: &str, session: &str) -> Result<(), AccountError> {
        self.merge(SESSIONS, &format!("{user}.{session}"), Session::revocation(self.now())).await
    }

    /// A random id that changes with the password.
    pub(super) async fn password_mark(&self, user: &str) -> Result<String, AccountError> {
        Ok(self.read(PASSWORDS, user).await?.map(|value| text(&value, "mark")).unwrap_or_default())
    }

    /// Ends all of the user's sessions except `but`.
    pub(super) async fn set_password(&self, user: &str, hash: String, but: Option<&str>) -> Result<(), AccountError> {
        let mark = self.fresh_id();
        self.merge(PASSWORDS, user, json!({"hash": hash, "mark": mark})).await?;
        match but {
            Some(session) => self.merge(SESSIONS, &format!("{user}.{session}"), json!({"password": mark})).await,
            None => Ok(()),
        }
    }

    /// The throttling key. Each valid session has a separate counter, so an attacker cannot lock it out.
    async fn throttle_key(
        &self,
        user: Option<&User>,
        name: &str,
        session: Option<&SessionKey>,
    ) -> Result<String, AccountError> {
        let Some(user) = user else { return Ok(format!("?{}", super::unicode::folded(name))) };
        if let Some(key) = session.filter(|key| key.user == user.id)
            && self.by_session(key).await?.is_some()
        {
            return Ok(key.document_key());
        }
        Ok(user.id.clone())
    }

    async fn failures_elsewhere(&self, user: &str, now: i64) -> Result<u32, AccountError> {
        let Some(value) = self.read_intact(FAILURES, user).await? else { return Ok(0) };
        let me = self.node().await?;
        let counts = value.get(throttle::hour(now).to_string()).and_then(Value::as_object).into_iter().flatten();
        let others = counts.filter(|(node, _)| **node != me).filter_map(|(_, count)| count.as_u64());
        Ok(u32::try_from(others.sum::<u64>()).unwrap_or(u32::MAX))
    }

    /// Only for existing users: unknown names are unbounded.
    async fn replicate_failures(&self, user: &str, count: u32, now: i64) {
        if let Err(error) = self.write_failures(user, count, now).await {
            tracing::debug!(%error, "cannot replicate failed logins");
        }
    }

    async fn write_failures(&self, user: &str, count: u32, now: i64) -> Result<(), AccountError> {
        let hour = throttle::hour(now);
        let known = self.read(FAILURES, user).await?.unwrap_or_default();
        let (node, this_hour) = (self.node().await?, known.get(hour.to_string()));
        // Several local counters share this field; keep the highest.
        if this_hour.and_then(|counts| counts.get(&node)).and_then(Value::as_u64) >= Some(count.into()) {
            return Ok(());
        }
        let past = known.as_object().into_iter().flatten().map(|(hour, _)| hour.clone());
        let mut patch: Map<String, Value> = past.map(|hour| (hour, Value::Null)).collect();
        patch.insert(hour.to_string(), json!({node: count}));
        self.merge(FAILURES, user, patch.into()).await
    }

    pub(super) async fn node(&self) -> Result<String, AccountError> {
        Ok(self.handle.look(|engine, _| engine.me().record.node.to_string()).await?)
    }
}
