//! Permissions. Their ids are stored and part of the API, so they never change. Ids below 1,000 match other software of
//! this kind.

use std::fmt;

macro_rules! permissions {
    ($($(#[$doc:meta])* $name:ident = $id:literal, $group:literal, $title:literal, $help:literal;)+) => {
        /// The right to one kind of request. Roles grant permissions to users.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Permission {
            $(#[doc = $help] $name,)+
        }

        impl Permission {
            /// All permissions, in display order.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// The number that roles store and the API uses.
            #[must_use]
            pub const fn id(self) -> u16 {
                match self { $(Self::$name => $id),+ }
            }

            /// The heading under which pages list it, such as `Spaces`.
            #[must_use]
            pub const fn group(self) -> &'static str {
                match self { $(Self::$name => $group),+ }
            }

            /// The name that users see, such as `Manage Users`.
            #[must_use]
            pub const fn title(self) -> &'static str {
                match self { $(Self::$name => $title),+ }
            }

            /// One sentence that says what it allows.
            #[must_use]
            pub const fn help(self) -> &'static str {
                match self { $(Self::$name => $help),+ }
            }
        }
    };
}

permissions! {
    ManageUsers = 0, "People", "Manage Users", "Create, edit and delete users.";
    ManageGroups = 4, "People", "Manage Groups", "Create, edit and delete groups.";
    ManageRoles = 5, "People", "Manage Roles", "Create, edit and delete roles.";
    UseTokens = 1003, "People", "Use API Tokens", "Create personal API tokens.";
    UseSpaces = 7, "Spaces", "Use Spaces", "Create and run your own spaces.";
    TransferSpaces = 10, "Spaces", "Transfer Spaces", "Transfer your spaces to another user.";
    ShareSpaces = 11, "Spaces", "Share Spaces", "Share your spaces with other users.";
    ManageSpaces = 2, "Spaces", "Manage Spaces", "Manage the spaces of all users.";
    ManageTemplates = 1, "Spaces", "Manage Templates", "Create, edit and delete templates.";
    ManageVariables = 6, "Spaces", "Manage Variables", "Create, edit and delete template variables.";
    ReadDocuments = 1001, "Documents", "Read Documents", "Read all documents except system collections.";
    EditDocuments = 1002, "Documents", "Edit Documents", "Create, edit and delete documents.";
    ViewAuditLogs = 9, "System", "View Audit Logs", "View the audit log.";
    ClusterInfo = 12, "System", "View Cluster Info", "View servers and their status.";
    ManageCluster = 1000, "System", "Manage Cluster", "Retire, evict and readmit servers.";
}

impl Permission {
    /// The permission with this id; `None` if this release does not know it.
    #[must_use]
    pub fn of(id: u16) -> Option<Self> {
        Self::ALL.iter().copied().find(|permission| permission.id() == id)
    }

    const fn bit(self) -> u32 {
        1 << self as u32
    }
}

/// A set of permissions. The default is empty.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Permissions(u32);

impl Permissions {
    /// Every permission that this release knows.
    #[must_use]
    pub fn all() -> Self {
        Permission::ALL.iter().copied().collect()
    }

    /// Whether the set contains `permission`.
    #[must_use]
    pub fn has(self, permission: Permission) -> bool {
        self.0 & permission.bit() != 0
    }

    /// Whether this is a superset of `other`.
    #[must_use]
    pub fn covers(self, other: Self) -> bool {
        other.0 & !self.0 == 0
    }

    /// Returns the union of both sets.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// The permissions of the set, in display order.
    pub fn iter(self) -> impl Iterator<Item = Permission> {
        Permission::ALL.iter().copied().filter(move |permission| self.has(*permission))
    }
}

impl FromIterator<Permission> for Permissions {
    fn from_iter<T: IntoIterator<Item = Permission>>(permissions: T) -> Self {
        Self(permissions.into_iter().fold(0, |bits, permission| bits | permission.bit()))
    }
}

impl fmt::Debug for Permissions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_name_one_permission_each_and_stay() {
        for permission in Permission::ALL {
            assert_eq!(Permission::of(permission.id()), Some(*permission));
        }
        assert_eq!(Permission::of(12), Some(Permission::ClusterInfo));
        assert_eq!(Permission::of(999), None);
    }

    #[test]
    fn a_set_covers_its_subsets() {
        let some: Permissions = [Permission::UseSpaces, Permission::ClusterInfo].into_iter().collect();
        assert!(Permissions::all().covers(some) && !some.covers(Permissions::all()));
        assert!(some.has(Permission::UseSpaces) && !some.has(Permission::ManageUsers));
        assert_eq!(some.iter().count(), 2);
    }
}
