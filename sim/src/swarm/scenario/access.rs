//! The requests of the workload of *access*: users, roles, groups, sessions, tokens and shares change on any server,
//! and their credentials keep trying what they may do.
//!
//! The setup creates a few users, roles and groups without any right, and the documents of [`DESKS`]. A session, a token
//! or a share is named by the mark of the step that creates it.

use serde::{Deserialize, Serialize};

use super::Grant;

pub(crate) const USERS: usize = 3;
pub(crate) const ROLES: usize = 3;
pub(crate) const GROUPS: usize = 2;
/// The collections that the rights concern.
pub(crate) const DESKS: [&str; 2] = ["desk.a", "desk.b"];
/// The keys in each of them. `u1:` stands for the id of user 1 and a colon.
pub(crate) const KEYS: [&str; 6] = ["u0:x", "u1:x", "u2:x", "team:a", "team:b", "x"];

/// What a step `access` asks for. A password is a number, and each user begins with 0.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum AccessRequest {
    /// Adds or removes one role or group. This and the other requests for one right sometimes rename the record too.
    SetMembership {
        user: usize,
        of: Record,
        on: bool,
    },
    /// Replaces the list of roles.
    SetRoles {
        user: usize,
        roles: Vec<usize>,
    },
    SetActive {
        user: usize,
        on: bool,
    },
    SetPermission {
        role: usize,
        permission: Capability,
        on: bool,
    },
    /// Removes the grants of a role or token for the documents of `grant`. With `on`, it then adds that one.
    SetGrant {
        of: Record,
        grant: Grant,
        on: bool,
    },
    /// Replaces the list of grants.
    SetGrants {
        of: Record,
        grants: Vec<Grant>,
    },
    SetScopes {
        token: u32,
        scopes: Vec<TokenScope>,
    },
    /// Changes the record, but none of its rights.
    Rename {
        record: Record,
    },
    /// Deletes a user, role or group, or revokes a token, share or invitation.
    Delete {
        record: Record,
    },
    LogIn {
        user: usize,
        password: u32,
    },
    /// Ends the session that sends it.
    LogOut {},
    EndSessions {
        user: usize,
    },
    /// Users must give their `present` password to change their own.
    SetPassword {
        user: usize,
        password: u32,
        present: u32,
    },
    CreateToken {
        scopes: Vec<TokenScope>,
        grants: Option<Vec<Grant>>,
    },
    Share {
        with: Record,
        grant: Grant,
    },
    /// Invites a user without any role.
    Invite {},
    /// Uses the invitation that the step with this mark has created.
    SignUp {
        invitation: u32,
    },
    /// Tries one document of a desk, or all of them if the route takes a collection. Both numbers are indexes.
    Try {
        route: Route,
        desk: usize,
        key: usize,
    },
    ViewCluster {},
}

/// A record of the accounts, by its number or by the mark of its creation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Record {
    User(usize),
    Role(usize),
    Group(usize),
    Token(u32),
    Share(u32),
    Invitation(u32),
}

/// The permissions that the workload gives and takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Capability {
    ReadDocuments,
    EditDocuments,
    ViewCluster,
    ManageUsers,
    ManageRoles,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum TokenScope {
    Read,
    Desk(usize),
}

/// How a client gets at documents. Its writes change nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Route {
    Get,
    /// Reads a version from before all shares.
    FirstVersion,
    History,
    Patch,
    List,
    /// Lists one document at a time.
    Pages,
    Query,
    /// Applies the feed for several seconds, while the rights can change. With an odd mark, the reader disconnects for a
    /// while. Shortly before the end, the administrator edits all documents.
    Feed,
    Bulk,
}

impl AccessRequest {
    /// Whether all its numbers name something that the setup creates.
    pub(super) fn is_in_range(&self) -> bool {
        let are_scopes = |scopes: &[TokenScope]| scopes.iter().all(|scope| TokenScope::ALL.contains(scope));
        match self {
            Self::SetMembership { user, of, .. } => {
                *user < USERS && of.is_in_range() && matches!(of, Record::Role(_) | Record::Group(_))
            }
            Self::SetRoles { user, roles } => *user < USERS && roles.iter().all(|role| *role < ROLES),
            Self::SetPermission { role, .. } => *role < ROLES,
            Self::SetGrant { of, .. } | Self::SetGrants { of, .. } => {
                of.is_in_range() && matches!(of, Record::Role(_) | Record::Token(_))
            }
            Self::Rename { record } | Self::Delete { record } => record.is_in_range(),
            Self::Share { with, .. } => with.is_in_range() && matches!(with, Record::User(_) | Record::Group(_)),
            Self::SetActive { user, .. }
            | Self::LogIn { user, .. }
            | Self::EndSessions { user }
            | Self::SetPassword { user, .. } => *user < USERS,
            Self::SetScopes { scopes, .. } | Self::CreateToken { scopes, .. } => are_scopes(scopes),
            Self::Try { desk, key, .. } => *desk < DESKS.len() && *key < KEYS.len(),
            Self::LogOut {} | Self::Invite {} | Self::SignUp { .. } | Self::ViewCluster {} => true,
        }
    }
}

impl Record {
    const fn is_in_range(self) -> bool {
        match self {
            Self::User(number) => number < USERS,
            Self::Role(number) => number < ROLES,
            Self::Group(number) => number < GROUPS,
            Self::Token(_) | Self::Share(_) | Self::Invitation(_) => true,
        }
    }
}

impl Capability {
    pub(crate) const ALL: [Self; 5] =
        [Self::ReadDocuments, Self::EditDocuments, Self::ViewCluster, Self::ManageUsers, Self::ManageRoles];
}

impl TokenScope {
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Desk(0), Self::Desk(1)];
}

impl Route {
    pub(crate) const fn writes(self) -> bool {
        matches!(self, Self::Patch | Self::Bulk)
    }

    /// The keys that a request with this route and key asks for.
    pub(crate) fn keys(self, key: usize) -> &'static [&'static str] {
        match self {
            Self::Get | Self::FirstVersion | Self::History | Self::Patch => &KEYS[key..=key],
            Self::List | Self::Pages | Self::Query | Self::Feed | Self::Bulk => &KEYS,
        }
    }
}
