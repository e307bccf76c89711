//! Cluster-wide login sessions: documents `knot.sessions/{user}.{digest}`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::rights::Decisions;
use super::secret::Secret;
use crate::records::fields::{self, text, time};

/// A session lasts 14 days from login. Use does not extend it.
pub const SESSION_MS: i64 = 14 * 24 * 3_600 * 1_000;
const AGENT_BYTES_MAX: usize = 256;
/// The right in a user's record whose decision ends all sessions.
pub(super) const LOGOUT: &str = "logout";

/// One login of a user. Times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The digest of its secret.
    pub id: String,
    /// The owner's id.
    pub user: String,
    /// The time of the login.
    pub created_at: i64,
    /// The first instant at which the session is invalid.
    pub expires_at: i64,
    /// The client's IP address at login.
    pub address: String,
    /// The client's `User-Agent` at login, without control characters and cut to 256 bytes.
    pub agent: String,
    /// The login mark, which identifies the password and the second factor that the user proved.
    pub password: String,
    /// When the session was ended. It is never cleared.
    pub revoked_at: Option<i64>,
}

impl Session {
    /// A session that begins at `now`. The caller sets `password`.
    #[must_use]
    pub fn new(user: &str, secret: &Secret, now: i64, address: String, agent: &str) -> Self {
        let mut agent: String = agent.chars().filter(|c| !c.is_control()).collect();
        agent.truncate(agent.floor_char_boundary(AGENT_BYTES_MAX));

        Self {
            id: secret.digest(),
            user: user.to_owned(),
            created_at: now,
            expires_at: now.saturating_add(SESSION_MS),
            address,
            agent,
            ..Self::default()
        }
    }

    /// Reads a stored session. Returns `None` if the key is malformed.
    #[must_use]
    pub fn read(key: &str, value: &Value) -> Option<Self> {
        let (user, id) = key.split_once('.')?;
        Some(Self {
            id: id.to_owned(),
            user: user.to_owned(),
            created_at: time(value, "created_at").unwrap_or_default(),
            expires_at: time(value, "expires_at").unwrap_or_default(),
            address: text(value, "address"),
            agent: text(value, "agent"),
            password: text(value, "password"),
            revoked_at: time(value, "revoked_at"),
        })
    }

    /// The value to store for a new session. The user and id are in its [key](Session::key).
    #[must_use]
    pub fn document(&self) -> Value {
        json!({
            "created_at": self.created_at, "expires_at": self.expires_at, "address": self.address, "agent": self.agent,
            "password": self.password,
        })
    }

    /// The document's key, which starts with the user's id so that a prefix lists a user's sessions.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}.{}", self.user, self.id)
    }

    /// The merge patch that ends a session.
    #[must_use]
    pub fn revocation(at: i64) -> Value {
        fields::revocation(at)
    }

    /// Whether the session is neither revoked nor expired. The caller must also check `password` and the user.
    #[must_use]
    pub fn is_good(&self, now: i64) -> bool {
        self.revoked_at.is_none() && now < self.expires_at
    }
}

/// The client's credential, formatted as `{user}.{secret}`.
#[derive(Clone, Debug)]
pub struct SessionKey {
    /// The owner's id.
    pub user: String,
    /// The random part, of which servers store only the digest.
    pub secret: Secret,
}

impl SessionKey {
    /// `None` unless the text starts with a user id and a dot. It does not check that the session exists.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (user, secret) = text.split_once('.')?;
        let is_id = user.len() == 32 && user.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_id.then(|| Self { user: user.to_owned(), secret: Secret::new(secret) })
    }

    /// The form for a cookie or bearer token, which [`SessionKey::parse`] reads.
    #[must_use]
    pub fn text(&self) -> Secret {
        Secret::new(format!("{}.{}", self.user, self.secret.reveal()))
    }

    /// The key of the session's document, which does not reveal the secret.
    #[must_use]
    pub fn document_key(&self) -> String {
        format!("{}.{}", self.user, self.secret.digest())
    }
}

/// The ids of the decisions in a user's record that end all sessions. A block and an unblock do so too.
pub(super) fn logouts(user: &Value) -> BTreeSet<String> {
    let decisions = Decisions::new(user);
    [LOGOUT, "active"].iter().flat_map(|right| decisions.about(right)).map(|decision| decision.id.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_key_identifies_the_session() {
        let key = SessionKey { user: "0".repeat(32), secret: Secret::fresh([1; 32]) };
        let session = Session::new(&key.user, &key.secret, 1_000, "127.0.0.1".to_owned(), "curl\n");
        assert_eq!(session.agent, "curl");
        let shown = SessionKey::parse(key.text().reveal()).unwrap();
        assert_eq!(shown.document_key(), session.key());
        assert_eq!(Session::read(&session.key(), &session.document()), Some(session.clone()));
        assert!(session.is_good(1_000) && !session.is_good(1_000 + SESSION_MS));
        assert!(!Session { revoked_at: Some(0), ..session }.is_good(1_000));
        for text in ["", ".", "x.y", "00.secret"] {
            assert!(SessionKey::parse(text).is_none(), "{text}");
        }
    }
}
