//! The in-memory index of records. It is independent of arrival order, so servers with the same documents make the same
//! decisions.
//!
//! A record *claims* a name. Its *effective name* is that name, with a suffix if an earlier claim holds it; see
//! [`Names`](super::Names).
//!
//! The [`Directory`] consists of several indexes, each of which owns the state of one kind of record. They share one
//! lock, so a reader never sees a user of one moment with the roles or shares of another.
//!
//! | Module | Job |
//! |---|---|
//! | `users`, `sign_ons`, `roles`, `tokens`, `shares` | the indexes, which do not know each other |
//! | `features` | holds the indexes that higher layers define, such as that of the templates |
//! | `updates` | passes each changed record to its index |
//! | this file, `sharing` | the lookups, which combine the indexes |
//! | `checks` | decides whether a caller may make a change |

mod checks;
mod features;
mod roles;
mod shares;
mod sharing;
mod sign_ons;
mod tokens;
mod updates;
mod users;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

pub(crate) use self::features::FeatureIndex;
use self::features::FeatureIndexes;
use self::roles::{GroupIndex, RoleIndex};
use self::shares::ShareIndex;
use self::sign_ons::SignOns;
use self::tokens::TokenIndex;
use self::users::UserIndex;
use super::access::Access;
use super::caller::{Caller, Who};
use super::coverage::Coverage;
use super::grant::{Grant, Grants};
use super::permission::Permissions;
use super::role::{ADMINISTRATOR, Group, Role};
use super::token::{Token, TokenScope};
use super::user::{MEMBERSHIPS_MAX, User};
use crate::unicode::folded;

/// The number of users at which a server creates no more. Replicated users are always accepted.
pub const USERS_MAX: usize = 1_000_000;
/// The number of roles at which a server creates no more. The same limit applies to groups.
pub const ROLES_MAX: usize = 10_000;

/// The current users, roles, groups, tokens and shares of this server. It also carries the indexes of higher layers,
/// which those layers read.
///
/// Lookups take ids, and omit deleted records unless they say otherwise. The `check_*` methods see only what this
/// server holds, so partitioned servers can each accept records that clash.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Directory {
    users: UserIndex,
    sign_ons: SignOns,
    roles: RoleIndex,
    groups: GroupIndex,
    tokens: TokenIndex,
    shares: ShareIndex,
    features: FeatureIndexes,
    /// The records of the kinds that are indexed by key, by collection.
    documents: BTreeMap<&'static str, BTreeMap<String, Value>>,
}

/// A user's quotas; `None` is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Limits {
    /// The number of spaces that the user may own.
    pub max_spaces: Option<u64>,
    /// The sum of compute units over the user's running spaces.
    pub compute_units: Option<u64>,
    /// The sum of storage units over all of the user's spaces.
    pub storage_units: Option<u64>,
}

/// Identifies one period in which the cluster has no users. A setup code is valid only within its period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SetupEpoch(pub(super) [u8; 32]);

impl Directory {
    /// The undeleted documents of a kind that is indexed by key.
    #[must_use]
    pub fn documents(&self, collection: &str) -> &BTreeMap<String, Value> {
        static EMPTY: BTreeMap<String, Value> = BTreeMap::new();
        self.documents.get(collection).unwrap_or(&EMPTY)
    }

    /// Whether a user exists or has been deleted.
    pub(super) fn has_had_users(&self) -> bool {
        !self.users.is_empty() || !self.users.deletions().is_empty()
    }

    /// Identifies the current period without users, by the deletions that led to it. `None` while a user exists.
    pub(super) fn setup_epoch(&self) -> Option<SetupEpoch> {
        if !self.users.is_empty() {
            return None;
        }

        let mut hasher = blake3::Hasher::new();
        for (id, deleted_at) in self.users.deletions() {
            hasher.update(id.as_bytes()).update(&[0]).update(&deleted_at.to_be_bytes());
        }
        Some(SetupEpoch(*hasher.finalize().as_bytes()))
    }

    pub(super) fn shares(&self) -> &ShareIndex {
        &self.shares
    }

    /// The index that a higher layer keeps here.
    pub(crate) fn feature<T: FeatureIndex>(&self) -> &T {
        self.features.get()
    }

    /// The user's quotas plus group allowances.
    #[must_use]
    pub fn limits(&self, user: &User) -> Limits {
        let groups: Vec<&Group> = user.groups.iter().filter_map(|id| self.groups.get(id)).collect();
        Limits {
            max_spaces: total_quota(user.max_spaces, &groups, |group| group.max_spaces),
            compute_units: total_quota(user.compute_units, &groups, |group| group.compute_units),
            storage_units: total_quota(user.storage_units, &groups, |group| group.storage_units),
        }
    }

    /// All users in the order of their ids, including inactive ones.
    pub fn users(&self) -> impl ExactSizeIterator<Item = &User> {
        self.users.iter()
    }

    /// Finds a user by id, whether active or not. For a name, use [`Directory::find_user`].
    #[must_use]
    pub fn user(&self, id: &str) -> Option<&User> {
        self.users.get(id)
    }

    /// Whether a user with this id has existed, and is deleted.
    #[doc(hidden)]
    #[must_use]
    pub fn is_user_deleted(&self, id: &str) -> bool {
        self.users.deletions().contains_key(id)
    }

    /// All roles. The administrator role comes first.
    pub fn roles(&self) -> impl Iterator<Item = Cow<'_, Role>> {
        std::iter::once(Cow::Owned(Role::administrator())).chain(self.roles.iter().map(Cow::Borrowed))
    }

    /// Finds a role by id, including the built-in administrator role.
    #[must_use]
    pub fn role(&self, id: &str) -> Option<Cow<'_, Role>> {
        if id == ADMINISTRATOR {
            Some(Cow::Owned(Role::administrator()))
        } else {
            self.roles.get(id).map(Cow::Borrowed)
        }
    }

    /// All groups in the order of their ids.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = &Group> {
        self.groups.iter()
    }

    /// Finds a group by id. A user's record can still name a group that has been deleted.
    #[must_use]
    pub fn group(&self, id: &str) -> Option<&Group> {
        self.groups.get(id)
    }

    /// Whether the user is in one of `groups`, which holds names or ids. An empty list matches every user.
    #[must_use]
    pub fn is_in_groups(&self, user: &User, groups: &[String]) -> bool {
        let mut theirs = user.groups.iter().filter_map(|id| self.group(id));
        groups.is_empty()
            || theirs.any(|group| groups.iter().any(|named| *named == group.id || *named == self.group_name(group)))
    }

    /// The unrevoked tokens of the user with this id. They may have expired.
    pub fn tokens_of(&self, user: &str) -> impl Iterator<Item = &Token> {
        self.tokens.of_user(user)
    }

    /// Finds an unrevoked token by the digest of its secret.
    #[must_use]
    pub fn token(&self, id: &str) -> Option<&Token> {
        self.tokens.get(id)
    }

    /// The unrevoked tokens of all users.
    pub fn tokens(&self) -> impl ExactSizeIterator<Item = &Token> {
        self.tokens.iter()
    }

    /// The effective name, which has a suffix if the user lost a name conflict.
    #[must_use]
    pub fn username<'a>(&self, user: &'a User) -> Cow<'a, str> {
        self.users.effective_name(user)
    }

    /// The effective name, which has a suffix if the role lost a name conflict.
    #[must_use]
    pub fn role_name<'a>(&self, role: &'a Role) -> Cow<'a, str> {
        if role.id == ADMINISTRATOR { (&role.name).into() } else { self.roles.names().effective(&role.name, &role.id) }
    }

    /// The effective name, which has a suffix if the group lost a name conflict.
    #[must_use]
    pub fn group_name<'a>(&self, group: &'a Group) -> Cow<'a, str> {
        self.groups.names().effective(&group.name, &group.id)
    }

    /// Finds a user by e-mail address or effective name.
    #[must_use]
    pub fn find_user(&self, login: &str) -> Option<&User> {
        self.users.find(login)
    }

    /// Finds a role by id or name.
    pub(super) fn find_role(&self, name: &str) -> Option<Cow<'_, Role>> {
        let wanted = folded(name);
        self.role(name).or_else(|| self.roles().find(|role| folded(&self.role_name(role)) == wanted))
    }

    /// Finds a group by id or name.
    pub(super) fn find_group(&self, name: &str) -> Option<&Group> {
        let wanted = folded(name);
        self.group(name).or_else(|| self.groups().find(|group| folded(&self.group_name(group)) == wanted))
    }

    /// Whether the user with this id logs in at an identity provider, and so has no password.
    #[must_use]
    pub fn uses_sign_on(&self, id: &str) -> bool {
        self.sign_ons.get(id).is_some()
    }

    /// For a user of single sign-on: when their last login stops counting, in Unix milliseconds.
    pub(super) fn confirmed_until(&self, id: &str) -> Option<i64> {
        self.sign_ons.get(id).map(|last| last.confirmed_until)
    }

    /// What the identity provider has called the user at their last login. Empty for other users.
    #[must_use]
    #[doc(hidden)]
    pub fn sign_on_name(&self, id: &str) -> &str {
        self.sign_ons.get(id).map_or("", |last| &last.name)
    }

    /// The identity provider's permanent id for the user. Empty for other users.
    #[must_use]
    #[doc(hidden)]
    pub fn sign_on_subject(&self, id: &str) -> &str {
        self.sign_ons.get(id).map_or("", |last| &last.subject)
    }

    pub(super) fn sign_ons(&self) -> &SignOns {
        &self.sign_ons
    }

    /// Whether anything may act in the user's name: a session, a token, a leaf, a share, an invitation or a space's
    /// guests and web ports. The user must not be blocked, and their sign-on must not have lapsed.
    pub(crate) fn may_act(&self, user: &User) -> bool {
        user.active && !self.sign_ons.has_lapsed(&user.id)
    }

    /// Finds a user by id, if the user [may act](Directory::may_act).
    pub(crate) fn acting_user(&self, id: &str) -> Option<&User> {
        self.user(id).filter(|user| self.may_act(user))
    }

    /// The ids of the decisions that a session of the user must have seen.
    pub(super) fn logouts(&self, user: &str) -> impl Iterator<Item = &String> {
        self.users.logouts(user)
    }

    /// The ids of the user's roles of which this server has no record.
    pub(super) fn unknown_roles(&self, user: &User) -> Vec<String> {
        let is_unknown = |id: &&String| self.role(id).is_none() && !self.roles.is_deleted(id);
        user.roles.iter().filter(is_unknown).cloned().collect()
    }

    /// Whether a role of the user requires a second factor.
    pub(super) fn needs_factor(&self, user: &User) -> bool {
        user.roles.iter().any(|id| self.role_needs_factor(id))
    }

    pub(super) fn role_needs_factor(&self, id: &str) -> bool {
        self.roles.get(id).is_some_and(Role::requires_second_factor)
    }

    pub(super) fn users_who_need_factor(&self) -> BTreeSet<String> {
        if !self.roles.iter().any(Role::requires_second_factor) {
            return BTreeSet::new();
        }
        self.users().filter(|user| self.needs_factor(user)).map(|user| user.id.clone()).collect()
    }

    /// Users that lost a name conflict.
    pub fn misnamed(&self) -> impl Iterator<Item = &User> {
        self.users.misnamed()
    }

    /// What the user's roles grant, even if the user is inactive.
    #[must_use]
    pub fn permissions(&self, user: &User) -> Permissions {
        self.allowed_by(&user.roles)
    }

    /// The user as the caller of a request. It does not check that the user is active.
    #[must_use]
    pub fn caller(&self, user: &User, session: Option<String>, limits: Option<Vec<TokenScope>>) -> Caller {
        let username = self.username(user).into_owned();
        let who = Who::User { id: user.id.clone(), username, session };
        Caller { who, permissions: self.permissions(user), limits }
    }

    /// Like [`Directory::caller`], by id. `None` unless the user exists and may act.
    pub(crate) fn active_caller(
        &self,
        id: &str,
        session: Option<String>,
        limits: Option<Vec<TokenScope>>,
    ) -> Option<Caller> {
        self.acting_user(id).map(|user| self.caller(user, session, limits))
    }

    /// The union of what these role ids grant. An unknown role grants nothing.
    #[must_use]
    pub fn allowed_by(&self, roles: &BTreeSet<String>) -> Permissions {
        let allowed = roles.iter().filter_map(|id| self.role(id)).map(|role| role.allows());
        allowed.fold(Permissions::default(), Permissions::with)
    }

    /// The grants of the role with this id. An unknown role has none.
    #[must_use]
    pub fn role_grants(&self, id: &str) -> &Grants {
        static NONE: Grants = Grants::new();
        self.roles.grants(id).unwrap_or(&NONE)
    }

    /// The grants of the token with this id, or `None` if no grants restrict it. An empty set allows no document.
    #[must_use]
    pub fn token_grants(&self, id: &str) -> Option<&Grants> {
        self.tokens.grants(id)
    }

    /// The grants of all of the user's roles, even if the user is inactive. Two roles can repeat a grant.
    pub fn user_grants<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Grant> + Clone {
        user.roles.iter().flat_map(|id| self.role_grants(id))
    }

    /// Adds the grants of its user's roles and shares to a caller. The caller behind a token with grants gets no
    /// document from this: use [`Accounts::access_by_token`](super::Accounts::access_by_token).
    #[must_use]
    pub fn access(&self, caller: Caller) -> Access {
        let Some(user) = self.active_user(&caller) else { return Access::new(caller, &[], Coverage::default()) };
        let grants: Vec<&Grant> = self.user_grants(user).chain(self.shared_grants(user)).collect();
        Access::new(caller, &grants, self.shares.shareable())
            .limited_by(self.allowances(user))
            .with_shares(self.user_grants(user), self.shares_in_effect(user))
    }

    /// Drops the ids of deleted roles and groups from a set that would otherwise exceed its limit.
    pub(super) fn prune_memberships(&self, ids: &mut BTreeSet<String>) {
        if ids.len() > MEMBERSHIPS_MAX {
            ids.retain(|id| !self.roles.is_deleted(id) && !self.groups.is_deleted(id));
        }
    }

    fn active_user(&self, caller: &Caller) -> Option<&User> {
        self.acting_user(caller.user()?)
    }
}

/// Adds the quotas of the groups to the user's `own`. If that is zero, the user is unlimited.
fn total_quota(own: u32, groups: &[&Group], quota_of: fn(&Group) -> u32) -> Option<u64> {
    if own == 0 {
        return None;
    }
    let from_groups: u64 = groups.iter().map(|group| u64::from(quota_of(group))).sum();
    Some(u64::from(own) + from_groups)
}

#[cfg(test)]
mod tests;
