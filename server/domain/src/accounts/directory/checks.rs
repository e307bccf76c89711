//! Decides whether a caller may create, change or delete a user, a role or a group.
//!
//! The main rule is that a caller must *hold* every permission and document that it gives or takes away. The other
//! rules keep names unique, counts within their limits, and one administrator active.
//!
//! A caller *holds* a permission or a grant if its own roles give it that much.

use std::collections::BTreeSet;

use super::{Directory, ROLES_MAX, USERS_MAX};
use crate::accounts::access::Access;
use crate::accounts::caller::Caller;
use crate::accounts::coverage::Coverage;
use crate::accounts::grant::Grant;
use crate::accounts::permission::{Permission, Permissions};
use crate::accounts::quota::is_within_quota;
use crate::accounts::refusal::Refusal;
use crate::accounts::role::{ADMINISTRATOR, Group, Role, check_name};
use crate::accounts::user::{User, check_username};
use crate::unicode::folded;

impl Directory {
    /// Checks that the fields are valid, that the name and e-mail address are free, and that `by` covers what the
    /// user's roles grant.
    pub fn check_new_user(&self, by: Permissions, user: &User) -> Result<(), Refusal> {
        user.check()?;
        check_username(&user.username)?;
        if self.users.iter().len() >= USERS_MAX {
            return Err(Refusal::TooMany { kind: "users", max: USERS_MAX });
        }

        self.users.names().check_available("user name", &user.username, &user.id)?;
        self.users.emails().check_available("e-mail address", &user.email, &user.id)?;
        self.check_memberships(&user.roles, &user.groups)?;
        check_covers(by, self.permissions(user))
    }

    /// Checks that a caller with the permissions `by` may turn `old` into `new`. `own` means that the caller is that
    /// user.
    pub fn check_user_change(&self, by: Permissions, own: bool, old: &User, new: &User) -> Result<(), Refusal> {
        let roles = counted_memberships(&old.roles, &new.roles);
        let groups = counted_memberships(&old.groups, &new.groups);
        User { roles, groups, ..new.clone() }.check()?;

        if old.username != new.username {
            check_username(&new.username)?;
            self.users.names().check_available("user name", &new.username, &new.id)?;
        }
        if folded(&old.email) != folded(&new.email) {
            self.users.emails().check_available("e-mail address", &new.email, &new.id)?;
        }

        // Only the added roles and groups must exist, because users keep the ids of deleted ones.
        let added_roles = &new.roles - &old.roles;
        let added_groups = &new.groups - &old.groups;
        self.check_memberships(&added_roles, &added_groups)?;

        // A caller can neither give a permission that it lacks, nor change another user who has one.
        check_covers(by, self.allowed_by(&added_roles))?;
        if !own {
            check_covers(by, self.permissions(old))?;
        }

        if is_administrator(old) && !is_administrator(new) && !self.has_other_administrator(&old.id) {
            return Err(Refusal::LastAdministrator);
        }
        Ok(())
    }

    /// Fails if the user has a permission that `by` lacks, or is the last active administrator.
    pub fn check_user_deletion(&self, by: Permissions, user: &User) -> Result<(), Refusal> {
        check_covers(by, self.permissions(user))?;
        if is_administrator(user) && !self.has_other_administrator(&user.id) {
            return Err(Refusal::LastAdministrator);
        }
        Ok(())
    }

    /// Checks a new or changed role. Its name must be valid and free, and `by` must cover its old and new permissions.
    pub fn check_role(&self, by: Permissions, role: &Role) -> Result<(), Refusal> {
        check_name(&role.name)?;
        let old = self.role(&role.id);
        if role.id == ADMINISTRATOR {
            return Err(Refusal::BuiltIn);
        }
        if old.is_none() && self.roles.iter().len() >= ROLES_MAX {
            return Err(Refusal::TooMany { kind: "roles", max: ROLES_MAX });
        }

        if folded(&role.name) == folded(&Role::administrator().name) {
            return Err(Refusal::Taken { kind: "role name", name: role.name.clone() });
        }
        self.roles.names().check_available("role name", &role.name, &role.id)?;

        // Removing a permission also requires holding it.
        let old_permissions = old.map(|old| old.allows()).unwrap_or_default();
        check_covers(by, role.allows().with(old_permissions))
    }

    /// Fails for the built-in role, and for a role with a permission that `by` lacks.
    pub fn check_role_deletion(&self, by: Permissions, role: &Role) -> Result<(), Refusal> {
        if role.id == ADMINISTRATOR { Err(Refusal::BuiltIn) } else { check_covers(by, role.allows()) }
    }

    /// Checks that the name is valid and free, and that a new group stays within [`ROLES_MAX`].
    pub fn check_group(&self, group: &Group) -> Result<(), Refusal> {
        check_name(&group.name)?;
        if self.group(&group.id).is_none() && self.groups.iter().len() >= ROLES_MAX {
            return Err(Refusal::TooMany { kind: "groups", max: ROLES_MAX });
        }
        self.groups.names().check_available("group name", &group.name, &group.id)
    }

    /// Fails unless the roles and groups of a new user exist, and `by` holds all that they give.
    pub(in crate::accounts) fn check_new_member(&self, by: &Caller, user: &User) -> Result<(), Refusal> {
        user.check()?;
        self.check_memberships(&user.roles, &user.groups)?;
        check_covers(by.permissions, self.permissions(user))?;
        self.check_holds_grants_of(by, user)?;
        self.check_holds(by, self.shared_grants(user), None)
    }

    /// Fails unless `by` is the user with this id, or a manager who holds all of the user's permissions and grants.
    pub(in crate::accounts) fn check_manages(&self, by: &Caller, id: &str) -> Result<(), Refusal> {
        if by.user() == Some(id) {
            return Ok(());
        }
        by.require(Permission::ManageUsers)?;

        // A deleted or unknown user has no rights that the manager could lack.
        let Some(user) = self.user(id) else { return Ok(()) };
        check_covers(by.permissions, self.permissions(user))?;
        self.check_holds_grants_of(by, user)
    }

    /// Fails unless `by` holds every document that `user` gets through roles.
    pub(in crate::accounts) fn check_holds_grants_of(&self, by: &Caller, user: &User) -> Result<(), Refusal> {
        self.check_holds(by, self.user_grants(user), Some(&user.id))
    }

    /// Fails unless `by` holds every document that the grants give to `user`, or to any user for `None`. What `by` has
    /// received as shares does not count, because shares are not passed on.
    pub(in crate::accounts) fn check_holds<'a>(
        &self,
        by: &Caller,
        grants: impl IntoIterator<Item = &'a Grant>,
        user: Option<&str>,
    ) -> Result<(), Refusal> {
        let held = self.active_user(by).into_iter().flat_map(|user| self.user_grants(user));
        let (with_quota, mut without_quota): (Vec<&Grant>, Vec<&Grant>) =
            held.partition(|grant| grant.quota().is_limited());

        // A quota limits only writes, so its holder may give the right to read those documents.
        let read_only: Vec<Grant> = with_quota.iter().copied().cloned().map(Grant::read_only).collect();
        without_quota.extend(&read_only);
        let unlimited_access = Access::new(by.clone(), &without_quota, Coverage::default());

        // It may also give the same grant with an equal or smaller quota. Any other needs a right without a quota.
        let holder = by.user().unwrap_or_default();
        let others = grants
            .into_iter()
            .filter(|wanted| !with_quota.iter().any(|held| is_within_quota(wanted, user, held, holder)));
        unlimited_access.check_holds(others, user)
    }

    /// Fails unless all of these roles and groups exist.
    fn check_memberships(&self, roles: &BTreeSet<String>, groups: &BTreeSet<String>) -> Result<(), Refusal> {
        if roles.iter().any(|id| self.role(id).is_none()) {
            return Err(Refusal::Unknown("role"));
        }
        if groups.iter().any(|id| self.group(id).is_none()) {
            return Err(Refusal::Unknown("group"));
        }
        Ok(())
    }

    fn has_other_administrator(&self, id: &str) -> bool {
        self.users().any(|user| user.id != id && is_administrator(user))
    }
}

fn is_administrator(user: &User) -> bool {
    user.active && user.roles.contains(ADMINISTRATOR)
}

/// The roles or groups that count against their limit. A user whom a merge has taken over the limit can still be
/// changed, so none count unless the change adds one.
fn counted_memberships(old: &BTreeSet<String>, new: &BTreeSet<String>) -> BTreeSet<String> {
    if new.is_subset(old) { BTreeSet::new() } else { new.clone() }
}

/// Fails with the permissions in `wanted` that `by` lacks.
fn check_covers(by: Permissions, wanted: Permissions) -> Result<(), Refusal> {
    if by.covers(wanted) {
        return Ok(());
    }
    let lacking: Vec<Permission> = wanted.iter().filter(|permission| !by.has(*permission)).collect();
    Err(Refusal::AboveYou(lacking))
}
