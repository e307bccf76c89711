//! The identity and the permissions behind a request, a page or a feed.
//!
//! The *machine* is the holder of the admin token. A caller's *limits* are the scopes of its API token.

use knot_engine::documents::Editor;

use super::collections::OWN_COLLECTIONS;
use super::permission::{Permission, Permissions};
use super::refusal::Refusal;
use super::token::TokenScope;
use crate::audit::AuditActor;

/// The identity behind a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Who {
    /// Authenticated by `admin.token`.
    Machine,
    /// Authenticated by a session or an API token.
    User {
        /// The key of the user's record.
        id: String,
        /// The effective name when the request was authenticated.
        username: String,
        /// The session's id; `None` for an API token.
        session: Option<String>,
    },
}

/// An authenticated identity and its permissions. It knows nothing of grants: see [`Access`](super::Access).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The identity that audit entries and changes name.
    pub who: Who,
    /// What the caller's roles grant. `limits` can narrow it further.
    pub permissions: Permissions,
    /// Token scopes; `None` is unrestricted.
    pub limits: Option<Vec<TokenScope>>,
}

impl Caller {
    /// The caller behind `admin.token`, with every permission.
    #[must_use]
    pub fn machine() -> Self {
        Self { who: Who::Machine, permissions: Permissions::all(), limits: None }
    }

    /// Whether the caller holds `permission`. This ignores token scopes: see [`Caller::is_within_limits`].
    #[must_use]
    pub fn may(&self, permission: Permission) -> bool {
        self.permissions.has(permission)
    }

    /// Fails unless the caller holds `permission`.
    pub(crate) fn require(&self, permission: Permission) -> Result<(), Refusal> {
        if self.may(permission) { Ok(()) } else { Err(Refusal::AboveYou(vec![permission])) }
    }

    /// The user's id; `None` for `admin.token`.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        match &self.who {
            Who::Machine => None,
            Who::User { id, .. } => Some(id),
        }
    }

    /// The session's id; `None` for any kind of token.
    #[must_use]
    pub fn session(&self) -> Option<&str> {
        match &self.who {
            Who::Machine => None,
            Who::User { session, .. } => session.as_deref(),
        }
    }

    /// The user to record in a change; `None` for `admin.token`.
    #[must_use]
    pub fn editor(&self) -> Option<Editor> {
        Editor::new(self.user()?)
    }

    /// Name and actor type for the audit log.
    #[must_use]
    pub fn actor(&self) -> (&str, &'static str) {
        match &self.who {
            Who::Machine => ("admin.token", "machine"),
            Who::User { username, .. } => (username, "user"),
        }
    }

    /// Whether the token's scopes allow a request. `collection` is `None` outside the document API.
    #[must_use]
    pub fn is_within_limits(&self, reads: bool, collection: Option<&str>) -> bool {
        let Some(limits) = &self.limits else { return true };
        limits.iter().any(|limit| limit.allows(reads, collection))
    }

    /// Whether the caller may write all documents of `collection`. System collections are writable only through their
    /// dedicated routes.
    #[must_use]
    pub fn may_edit(&self, collection: &str) -> bool {
        !collection.starts_with(OWN_COLLECTIONS)
            && self.may(Permission::EditDocuments)
            && self.is_within_limits(false, Some(collection))
    }
}

impl AuditActor for Caller {
    fn name_and_type(&self) -> (&str, &'static str) {
        self.actor()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accounts::{PASSWORDS, ROLES, SEALED, USERS};

    fn limited(limits: &[TokenScope]) -> Caller {
        Caller { limits: Some(limits.to_vec()), ..Caller::machine() }
    }

    #[test]
    fn system_collections_are_protected() {
        let machine = Caller::machine();
        assert!(!machine.may_read(PASSWORDS) && !machine.may_read(SEALED));
        assert!(machine.may_read(USERS) && !machine.may_edit(USERS));
        assert!(machine.may_read("things") && machine.may_edit("things"));
    }

    #[test]
    fn a_token_never_allows_more_than_its_scopes() {
        let reader = limited(&[TokenScope::Read]);
        assert!(reader.may_read("things") && !reader.may_edit("things"));
        let one = limited(&[TokenScope::Collection("things".to_owned())]);
        assert!(one.may_read("things") && one.may_edit("things"));
        assert!(!one.may_read("others") && !one.is_within_limits(true, None));
        for none in [limited(&[]), limited(&[TokenScope::Leaf]), limited(&[TokenScope::Nothing])] {
            assert!(!none.may_read("things") && !none.is_within_limits(true, None));
        }
    }

    #[test]
    fn without_the_permission_nothing_is_read() {
        let nobody = Caller { permissions: Permissions::default(), ..Caller::machine() };
        for collection in [USERS, ROLES, "knot.evicted", "things"] {
            assert!(!nobody.may_read(collection) && !nobody.may_edit(collection), "{collection}");
        }
    }
}
