//! Users, groups, roles, shares, tokens, sessions and the audit log, stored as replicated documents.
//!
//! - Updates are minimal merge patches, so concurrent edits merge.
//! - The [`Directory`] enforces rules that span records, such as unique names.
//! - Of concurrent changes to one right, the narrower wins; see the module `rights`.
//! - Revocation and deletion set fields that are never cleared.
//! - [`Secret`]s are stored as hashes.
//!
//! [`Accounts`] is the entry point. It passes each call to a private part, such as the record store, the audit log or
//! the sessions.

mod access;
pub(crate) mod administration;
pub(crate) mod authentication;
pub(crate) mod caller;
pub(crate) mod collections;
mod coverage;
pub(crate) mod credential;
pub(crate) mod directory;
pub(crate) mod error;
mod factor;
pub(crate) mod grant;
pub(crate) mod indexer;
pub(crate) mod kind;
pub(crate) mod kinds;
pub(crate) mod maintenance;
mod names;
mod password;
pub(crate) mod permission;
pub(crate) mod quota;
pub(crate) mod refusal;
pub(crate) mod rights;
mod role;
pub(crate) mod secret;
mod session;
mod share;
pub(crate) mod store;
mod throttle;
mod time_zone;
pub(crate) mod token;
pub(crate) mod usage;
pub(crate) mod user;
mod user_limits;

pub use self::access::Access;
#[doc(hidden)]
pub use self::administration::factors::{Enrolment, FactorStatus, Factors};
#[doc(hidden)]
pub use self::administration::invitations::{Invitation, Invitations, NewInvitation};
pub use self::administration::restore::{PORTABLE, Restored, is_portable, portable_value};
#[doc(hidden)]
pub use self::administration::self_deletion::SelfDeletion;
pub use self::administration::setup::SETUP_MS;
#[doc(hidden)]
pub use self::administration::shares::{ListedShare, ListedShares, NamedReceiver, Shares};
#[doc(hidden)]
pub use self::administration::sign_on::{BegunSignOn, Destination, SignOn, SignOnSettings};
#[doc(hidden)]
pub use self::administration::signup::{SignUp, Visitor};
pub use self::administration::users::{NewUser, UserChange};
#[doc(hidden)]
pub use self::authentication::logins::LoginAttempt;
pub use self::authentication::sessions::LoginFrom;
pub use self::authentication::tokens::{NewToken, TokenChange};
pub use self::caller::{Caller, Who};
pub use self::collections::{
    FAILURES, GROUPS, INVITATIONS, OWN_COLLECTIONS, PASSWORDS, ROLES, SEALED, SESSIONS, SHARES, TOKENS, USERS, USES,
};
pub use self::coverage::{Coverage, KeySet};
pub use self::directory::{Directory, Limits, ROLES_MAX, USERS_MAX};
pub use self::error::AccountError;
#[doc(hidden)]
pub use self::factor::FactorOffer;
pub use self::grant::{GRANT_PREFIX_BYTES_MAX, GRANTS_MAX, Grant, Grants};
pub use self::names::Names;
pub use self::password::{PASSWORD_BYTES_MAX, PASSWORD_CHARS_MIN, PasswordCost, Passwords, Verdict};
pub use self::permission::{Permission, Permissions};
#[doc(hidden)]
pub use self::quota::Area;
pub use self::quota::Quota;
pub use self::refusal::Refusal;
#[doc(hidden)]
pub use self::rights::Restrictions;
pub use self::role::{ADMINISTRATOR, Group, NAME_BYTES_MAX, Role};
pub use self::secret::Secret;
pub use self::session::{SESSION_MS, Session, SessionKey};
#[doc(hidden)]
pub use self::share::{DocumentShare, Receiver};
pub use self::throttle::{HOST_TRIES_MAX, TRIES_MAX, Tries};
pub use self::time_zone::time_zones;
#[doc(hidden)]
pub use self::token::can_connect_leaf;
pub use self::token::{SCOPES_MAX, TOKEN_NAME_BYTES_MAX, TOKENS_A_USER_MAX, Token, TokenScope};
pub use self::user::{EMAIL_BYTES_MAX, MEMBERSHIPS_MAX, TEXT_BYTES_MAX, USERNAME_CHARS_MAX, User};
pub use self::user_limits::UserLimits;
pub use crate::audit::{AUDIT, AuditEntry, AuditFilter};
pub use crate::elapsed::ELAPSED;
pub use crate::service::Accounts;
pub use crate::templates::library::TEMPLATES_MAX;
