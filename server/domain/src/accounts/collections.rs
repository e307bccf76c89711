//! Names of the account collections.

use std::time::Duration;

/// The prefix of all system collections.
pub const OWN_COLLECTIONS: &str = "knot.";
/// By user id: the profile, roles, groups and quotas.
pub const USERS: &str = "knot.users";
/// By user id: the password hash and the second factor.
pub const PASSWORDS: &str = "knot.passwords";
/// By group id: the name and quotas.
pub const GROUPS: &str = "knot.groups";
/// By role id: the name and permissions. The built-in administrator role has no document.
pub const ROLES: &str = "knot.roles";
/// By the digest of the secret: API tokens, including revoked ones.
pub const TOKENS: &str = "knot.tokens";
/// By token id: `{"at", "watch"}`, the last use.
pub const USES: &str = "knot.uses";
/// By token id: the secret of a revealable token, encrypted under its owner's password.
pub const SEALED: &str = "knot.sealed";
/// By `{user}.{digest}`: login sessions.
pub const SESSIONS: &str = "knot.sessions";
/// By user id: failed logins per hour and server.
pub const FAILURES: &str = "knot.failures";
/// By share id: what a user gives to another user or a group, including revoked shares.
pub const SHARES: &str = "knot.shares";
/// By the id of a giver: the decisions about what the user shares.
pub(crate) const SHARING: &str = "knot.sharing";
/// By the digest of the code: invitations, including used and revoked ones.
pub const INVITATIONS: &str = "knot.invitations";
/// By user id: `{"requests"}`. Its stored changes count the records that a user with a quota has caused.
pub(crate) const USAGE: &str = "knot.usage";
/// By a hash of a document, a user and an idempotency key: `{"was_deleted"}`, for a delete that has found no document.
pub(crate) const MISSED_DELETES: &str = "knot.missed-deletes";
/// How long a missed delete is remembered.
pub(crate) const MISSED_DELETE_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
