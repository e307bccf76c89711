//! Users, groups, roles, tokens, sessions and the audit log, stored as replicated documents.
//!
//! - Updates are minimal merge patches, so concurrent edits merge.
//! - The [`Directory`] enforces rules that span records, such as unique names.
//! - Revocation and deletion set fields that are never cleared.
//! - [`Secret`]s are stored as hashes.

mod ages;
mod audit;
pub(crate) mod caller;
mod clock;
pub(crate) mod collections;
pub(crate) mod directory;
mod editors;
mod elapsed;
mod error;
mod expiry;
mod fields;
mod follow;
pub(crate) mod kinds;
pub(crate) mod leaf_access;
mod library;
mod login;
mod maintenance;
mod names;
pub(crate) mod on_leaf;
mod operations;
mod password;
pub(crate) mod permission;
mod refusal;
mod restore;
mod role;
mod sealed;
mod secret;
mod service;
mod session;
mod setup;
mod throttle;
mod time_zone;
mod token;
pub(crate) mod unicode;
mod unused;
mod user;

pub use self::audit::{AuditEntry, AuditFilter};
pub use self::caller::{Caller, Who};
pub use self::collections::{
    AUDIT, ELAPSED, FAILURES, GROUPS, OWN_COLLECTIONS, PASSWORDS, ROLES, SEALED, SESSIONS, TOKENS, USERS, USES,
};
pub use self::directory::{Directory, Limits, ROLES_MAX, USERS_MAX};
pub use self::error::AccountError;
pub use self::library::TEMPLATES_MAX;
pub use self::login::LoginFrom;
pub use self::names::Names;
pub use self::operations::{NewUser, TokenChange, UserChange};
pub use self::password::{PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN, PasswordCost, Passwords, Verdict};
pub use self::permission::{Permission, Permissions};
pub use self::refusal::Refusal;
pub use self::restore::{PORTABLE, Restored, is_portable, portable_value};
pub use self::role::{ADMINISTRATOR, Group, NAME_BYTES_MAX, Role};
pub use self::secret::Secret;
pub use self::service::Accounts;
pub use self::session::{SESSION_MS, Session, SessionKey};
pub use self::setup::SETUP_MS;
pub use self::throttle::{HOST_TRIES_MAX, TRIES_MAX, Tries};
pub use self::time_zone::time_zones;
pub use self::token::{SCOPES_MAX, TOKEN_NAME_BYTES_MAX, TOKENS_A_USER_MAX, Token, TokenScope};
pub use self::user::{EMAIL_BYTES_MAX, MEMBERSHIPS_MAX, TEXT_BYTES_MAX, USERNAME_CHARS_MAX, User};
