//! Declares the system collections of accounts. Each [`Kind`] says which permission reads the raw records, how the
//! in-memory [`Directory`] indexes them, and which open pages refresh when one changes: those that follow a [`Topic`].
//!
//! By default, a kind is not indexed, and reading it needs `ManageCluster`. The less obvious fields are:
//!
//! | Field | Meaning |
//! |---|---|
//! | `read: None` | no caller may read the raw records, not even with the admin token |
//! | `is_deferred` | the index loads only after the server is ready |
//! | `owner` | where a record names its user |
//! | `affects_rights` | a change reauthorizes the owner's open streams, or all streams if there is no owner |

use super::collections::{
    FAILURES, GROUPS, INVITATIONS, PASSWORDS, ROLES, SEALED, SESSIONS, SHARES, SHARING, TOKENS, USERS, USES,
};
use super::directory::Directory;
use super::kind::{Index, Kind, OwnedBy, Topic};
use super::permission::Permission::{
    ManageGroups, ManageRoles, ManageTemplates, ManageUsers, ManageVariables, UseSpaces, ViewAuditLogs,
};
use crate::audit::AUDIT;
use crate::elapsed::ELAPSED;

const ACCOUNT_PAGES: Topic = Topic::new("accounts", &[ManageUsers, ManageGroups, ManageRoles]);
const PROFILE_PAGES: Topic = Topic { is_personal: true, ..Topic::new("own", &[]) };
const AUDIT_PAGES: Topic = Topic::new("audit", &[ViewAuditLogs]);
/// Declared here because a user's groups decide which templates the pages show.
pub(crate) const TEMPLATE_PAGES: Topic = Topic::new("templates", &[UseSpaces, ManageTemplates, ManageVariables]);

pub(crate) const KINDS: &[Kind] = &[
    Kind {
        read: Some(ManageRoles),
        index: Index::Custom(Directory::set_role),
        topics: &[ACCOUNT_PAGES],
        affects_rights: true,
        ..Kind::new(ROLES)
    },
    Kind {
        index: Index::Custom(Directory::set_group),
        topics: &[ACCOUNT_PAGES, TEMPLATE_PAGES],
        affects_rights: true,
        ..Kind::new(GROUPS)
    },
    Kind {
        read: Some(ManageUsers),
        index: Index::Custom(Directory::set_user),
        topics: &[ACCOUNT_PAGES, PROFILE_PAGES],
        owner: OwnedBy::Key,
        affects_rights: true,
        ..Kind::new(USERS)
    },
    Kind {
        read: Some(ManageUsers),
        index: Index::Custom(Directory::set_token),
        // Authentication reads the token's document, so it does not need the index.
        is_deferred: true,
        topics: &[PROFILE_PAGES],
        owner: OwnedBy::Field("user"),
        affects_rights: true,
        ..Kind::new(TOKENS)
    },
    Kind {
        read: Some(ManageUsers),
        topics: &[PROFILE_PAGES],
        owner: OwnedBy::KeyPrefix,
        affects_rights: true,
        ..Kind::new(SESSIONS)
    },
    // Shares affect rights, but the indexer notifies their receivers' streams itself. It must also do that when only
    // the user who gave a share changes.
    Kind { read: Some(ManageUsers), index: Index::Custom(Directory::set_sharing), ..Kind::new(SHARING) },
    Kind { read: Some(ManageUsers), index: Index::Custom(Directory::set_share), ..Kind::new(SHARES) },
    Kind { read: Some(ManageUsers), topics: &[ACCOUNT_PAGES], ..Kind::new(INVITATIONS) },
    Kind { read: None, owner: OwnedBy::Key, affects_rights: true, ..Kind::new(PASSWORDS) },
    Kind { read: None, ..Kind::new(SEALED) },
    Kind { topics: &[PROFILE_PAGES], ..Kind::new(USES) },
    Kind { read: Some(ViewAuditLogs), topics: &[AUDIT_PAGES], ..Kind::new(AUDIT) },
    Kind::new(ELAPSED),
    Kind::new(FAILURES),
];
