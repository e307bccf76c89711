//! API tokens: documents `knot.tokens/{digest}`. Uses are recorded separately in `knot.uses`, so they cannot conflict
//! with a revocation.
//!
//! A token with grants names its user in the field `owner` instead of `user`, and never changes back. To a release that
//! does not know grants, such a token belongs to nobody: it cannot authenticate, and no user can edit it.

use std::collections::BTreeSet;
use std::str::FromStr;

use knot_engine::documents::{COLLECTION_BYTES_MAX, is_label};
use serde_json::{Value, json};

use super::grant::{self, Grants};
use super::refusal::Refusal;
use super::secret::Secret;
use crate::records::fields::{self, flag, set, text, time};
use crate::records::is_deleted;
use crate::unicode::tidy;

/// The longest name of a token. A name also needs at least one visible character.
pub const TOKEN_NAME_BYTES_MAX: usize = 64;
/// The field that marks a token as removed for inactivity. Holds its last use, or 0.
pub(super) const UNUSED: &str = "unused";
/// Replaces the field `user` in a token with grants.
pub(super) const OWNER: &str = "owner";
/// The most scopes that one token can have.
pub const SCOPES_MAX: usize = 32;
/// The number of a user's valid tokens at which a server creates no more.
pub const TOKENS_A_USER_MAX: usize = 1_000;

/// An API token, without its secret. Times are Unix milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Token {
    /// The digest of the secret.
    pub id: String,
    /// The owner's id.
    pub user: String,
    /// A label for the owner; it need not be unique.
    pub name: String,
    /// The text forms of [`TokenScope`], including unknown ones.
    pub scopes: BTreeSet<String>,
    /// If set, empty `scopes` allow nothing. Concurrent scope removals must not yield an unrestricted token.
    pub limited: bool,
    /// When the token was created, by the clock of the server that created it.
    pub created_at: i64,
    /// `None` if the token has no fixed expiry. It can still expire for lack of use.
    pub expires_at: Option<i64>,
    /// When the token was revoked. It is never cleared, so a concurrent use on another server cannot revive the token.
    pub revoked_at: Option<i64>,
}

impl Token {
    /// A new token for `secret`. The caller sets `user` and `created_at`.
    #[must_use]
    pub fn fresh(secret: &Secret, name: String, scopes: BTreeSet<String>, expires_at: Option<i64>) -> Self {
        let limited = !scopes.is_empty();
        Self { id: secret.digest(), name: tidy(&name), scopes, limited, expires_at, ..Self::default() }
    }

    /// Reads a stored token. If it was deleted or has expired for lack of use, it reads as revoked at time 0.
    #[must_use]
    pub fn read(id: &str, value: &Value) -> Self {
        let user_field = if value.get(OWNER).is_some() { OWNER } else { "user" };
        let is_removed = is_deleted(value) || time(value, UNUSED).is_some();

        Self {
            id: id.to_owned(),
            user: text(value, user_field),
            name: text(value, "name"),
            scopes: set(value, "scopes"),
            limited: flag(value, "limited"),
            created_at: time(value, "created_at").unwrap_or_default(),
            expires_at: time(value, "expires_at"),
            revoked_at: time(value, "revoked_at").or(is_removed.then_some(0)),
        }
    }

    /// The value to store for a new token.
    #[must_use]
    pub fn document(&self) -> Value {
        let mut value = json!({
            "user": self.user, "name": self.name, "scopes": fields::set_value(&self.scopes), "created_at": self.created_at,
            "limited": self.limited,
        });
        if let Some(at) = self.expires_at {
            value["expires_at"] = at.into();
        }
        value
    }

    /// The grants of a stored token. `None` if they do not restrict it; an empty set allows no document.
    pub(crate) fn grants(value: &Value) -> Option<Grants> {
        let has_grants = value.get(OWNER).is_some();
        has_grants.then(|| grant::read(value))
    }

    /// Like [`Token::document`], for a token that may have grants.
    pub(super) fn document_with(&self, grants: Option<&Grants>) -> Value {
        let mut value = self.document();
        let Some(grants) = grants else { return value };

        // Without `user`, a release that would ignore the grants refuses the token.
        if let Some(fields) = value.as_object_mut() {
            fields.remove("user");
        }
        value[OWNER] = self.user.as_str().into();
        grant::with_grants(value, grants)
    }

    /// The merge patch that revokes a token.
    #[must_use]
    pub fn revocation(at: i64) -> Value {
        fields::revocation(at)
    }

    /// Whether the token is neither revoked nor past `expires_at`. The caller must also check the user.
    #[must_use]
    pub fn is_good(&self, now: i64) -> bool {
        self.revoked_at.is_none() && self.expires_at.is_none_or(|at| now < at)
    }

    /// The parsed scopes, or `None` if scopes do not restrict the token; grants still may. An unknown scope allows
    /// nothing.
    #[must_use]
    pub fn limits(&self) -> Option<Vec<TokenScope>> {
        let is_limited = self.limited || !self.scopes.is_empty();
        is_limited.then(|| self.scopes.iter().map(|scope| scope.parse().unwrap_or(TokenScope::Nothing)).collect())
    }

    /// Validates the name and scopes.
    pub fn check(&self) -> Result<(), Refusal> {
        if self.name.trim().is_empty()
            || self.name.len() > TOKEN_NAME_BYTES_MAX
            || self.name.chars().any(char::is_control)
        {
            let why = format!("1 to {TOKEN_NAME_BYTES_MAX} bytes without control characters");
            return Err(Refusal::invalid("name", why));
        }

        if self.scopes.len() > SCOPES_MAX {
            return Err(Refusal::invalid("scopes", format!("at most {SCOPES_MAX}")));
        }
        if self.scopes.iter().any(|scope| scope.parse::<TokenScope>().is_err()) {
            return Err(Refusal::invalid("scopes", "each is `read`, `leaf`, or `documents:` and a collection"));
        }
        Ok(())
    }
}

/// Whether a token with these limits can connect a leaf.
#[must_use]
pub fn can_connect_leaf(scopes: &BTreeSet<String>, grants: Option<&Grants>) -> bool {
    let is_unlimited = scopes.is_empty() && grants.is_none();
    is_unlimited || scopes.iter().any(|scope| scope.parse() == Ok(TokenScope::Leaf))
}

/// A token allows the union of its scopes, within its user's permissions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenScope {
    /// `read`: requests that change nothing.
    Read,
    /// `documents:NAME`: reads and writes of that collection's documents.
    Collection(String),
    /// `leaf`: connecting a leaf, and no other request.
    Leaf,
    /// A scope from a newer version.
    Nothing,
}

impl TokenScope {
    /// Whether this scope allows a request. `reads` says that it changes nothing, and `collection` is `None` outside
    /// the document API.
    pub(super) fn allows(&self, reads: bool, collection: Option<&str>) -> bool {
        match self {
            Self::Read => reads,
            Self::Collection(only) => collection == Some(only),
            Self::Leaf | Self::Nothing => false,
        }
    }
}

impl FromStr for TokenScope {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        match text.split_once(':') {
            None if text == "read" => Ok(Self::Read),
            None if text == "leaf" => Ok(Self::Leaf),
            Some(("documents", collection)) if is_label(collection, COLLECTION_BYTES_MAX) => {
                Ok(Self::Collection(collection.to_owned()))
            }
            None | Some(_) => Err(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token() -> Token {
        Token { id: "1".to_owned(), user: "u".to_owned(), name: "Leaf Test".to_owned(), ..Token::default() }
    }

    #[test]
    fn round_trips() {
        let limited = Token { scopes: ["read".to_owned()].into(), expires_at: Some(9), ..token() };
        assert_eq!(Token::read("1", &limited.document()), limited);
        assert_eq!(limited.limits(), Some(vec![TokenScope::Read]));
        assert!(limited.is_good(8) && !limited.is_good(9));
        assert!(token().is_good(i64::MAX));
    }

    #[test]
    fn revocation_survives_edits() {
        let mut value = token().document();
        value["revoked_at"] = 5.into();
        assert!(!Token::read("1", &value).is_good(0));
        value["name"] = "another".into();
        assert!(!Token::read("1", &value).is_good(0));
    }

    #[test]
    fn unknown_scopes_allow_nothing() {
        let odd = Token { scopes: ["everything".to_owned()].into(), ..token() };
        assert!(odd.check().is_err());
        assert_eq!(odd.limits(), Some(vec![TokenScope::Nothing]));
        assert_eq!(Token { limited: true, ..token() }.limits(), Some(Vec::new()));
        assert_eq!(token().limits(), None);
        assert_eq!("documents:users".parse(), Ok(TokenScope::Collection("users".to_owned())));
        assert_eq!("documents:a b".parse::<TokenScope>(), Err(()));
        assert_eq!(token().check(), Ok(()));
        assert!(Token { name: " ".to_owned(), ..token() }.check().is_err());
    }
}
