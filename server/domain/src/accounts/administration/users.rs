//! Creates, changes and deletes users.
//!
//! Users may edit their own profiles. All else needs a *manager*, which is a caller with `ManageUsers`. A manager must
//! itself have every permission and grant that the user has before and after the change, so that it cannot gain rights
//! through another account.
//!
//! A record only *claims* its name and address: if partitioned servers give one to two users, the earlier claim wins.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use knot_engine::Precondition;
use knot_engine::documents::Edit;
use serde::Deserialize;
use serde_json::Value;

use super::shares::Shares;
use super::starter::{self, StarterRecord};
use crate::accounts::authentication::credentials::Credentials;
use crate::accounts::authentication::sessions::Sessions;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{TOKENS, USERS};
use crate::accounts::credential::Credential;
use crate::accounts::directory::Directory;
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights::{self, Restrictions};
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;
use crate::accounts::time_zone::named_time_zone;
use crate::accounts::token::Token;
use crate::accounts::usage::CountedRequest;
use crate::accounts::user::User;
use crate::audit::AuditLog;
use crate::clock::Clock;
use crate::defects::{Defects, planted};
use crate::unicode::tidy;

/// The input of [`Accounts::create_user`](crate::accounts::Accounts::create_user).
#[derive(Clone, Debug, Default)]
pub struct NewUser {
    /// Must be valid and free.
    pub username: String,
    /// Must be free; may be empty.
    pub email: String,
    /// In clear text. Only its hash is stored.
    pub password: Secret,
    /// Role ids. The caller must hold all of their permissions and grants.
    pub roles: BTreeSet<String>,
    /// Whether the user may log in.
    pub active: bool,
    /// The optional fields. Those that this struct also has are ignored.
    pub rest: UserChange,
}

/// The fields to change in a user. `None` leaves a field unchanged.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct UserChange {
    /// Must be valid and free. Requires `ManageUsers`.
    pub username: Option<String>,
    /// Must be free. An empty text removes the address.
    pub email: Option<String>,
    /// A new password ends the user's other sessions.
    pub password: Option<Secret>,
    /// False ends the user's sessions, and blocks their logins and tokens. Requires `ManageUsers`.
    pub active: Option<bool>,
    /// Replaces all role ids. Requires `ManageUsers`.
    pub roles: Option<BTreeSet<String>>,
    /// Replaces all group ids. Requires `ManageUsers`.
    pub groups: Option<BTreeSet<String>>,
    /// Sets [`User::max_spaces`]. Requires `ManageUsers`.
    pub max_spaces: Option<u32>,
    /// Sets [`User::compute_units`]. Requires `ManageUsers`.
    pub compute_units: Option<u32>,
    /// Sets [`User::storage_units`]. Requires `ManageUsers`.
    pub storage_units: Option<u32>,
    /// The home zone. An empty text removes it.
    pub zone: Option<String>,
    /// An IANA name. It is validated only if it changes.
    pub timezone: Option<String>,
    /// Sets [`User::preferred_shell`].
    pub preferred_shell: Option<String>,
    /// Sets [`User::ssh_public_key`], with line endings normalized.
    pub ssh_public_key: Option<String>,
    /// Sets [`User::github_username`].
    pub github_username: Option<String>,
}

/// Whether the caller has just proved who they are, which a [`sensitive_field`] of their own account requires.
pub(crate) enum Confirmation {
    /// The caller has given the password of this credential.
    Password(Credential),
    /// The caller has just logged in at the provider, or needs no proof.
    Given,
    Missing,
}

/// A user before and after a change.
struct PlannedChange {
    old: User,
    new: User,
    password: Option<Secret>,
    /// Whether the change requires `ManageUsers`.
    needs_manager: bool,
    named: Restrictions,
}

impl UserChange {
    /// Whether it sets a field that requires `ManageUsers`.
    fn is_for_managers(&self) -> bool {
        let quotas = [self.max_spaces, self.compute_units, self.storage_units];
        self.username.is_some()
            || self.active.is_some()
            || self.roles.is_some()
            || self.groups.is_some()
            || quotas.iter().any(Option::is_some)
    }

    /// Adds a block and the quotas that set a limit.
    fn restrictions(&self, named: Restrictions) -> Restrictions {
        let limit = |quota: Option<u32>| quota.filter(|quota| *quota != 0);
        named
            .setting("active", self.active.filter(|is_active| !is_active))
            .setting("max_spaces", limit(self.max_spaces))
            .setting("compute_units", limit(self.compute_units))
            .setting("storage_units", limit(self.storage_units))
    }

    /// Brings the texts into their stored form, and validates a new time zone and a new SSH key.
    fn normalized(self, user: &User) -> Result<Self, Refusal> {
        // An unchanged time zone is not validated, because older versions accepted any text.
        let timezone = match self.timezone {
            Some(typed) if typed != user.timezone => Some(named_time_zone(&typed)?),
            kept => kept,
        };

        if let Some(key) = &self.ssh_public_key
            && *key != user.ssh_public_key
            && is_private_key(key)
        {
            return Err(Refusal::invalid(
                "ssh_public_key",
                "a public key, from a file that ends in .pub; this one is private",
            ));
        }

        Ok(Self {
            username: self.username.as_deref().map(tidy),
            email: self.email.as_deref().map(tidy),
            zone: self.zone.as_deref().map(tidy),
            timezone,
            preferred_shell: self.preferred_shell.as_deref().map(tidy),
            // Browsers send CRLF.
            ssh_public_key: self.ssh_public_key.map(|key| tidy(&key.replace("\r\n", "\n"))),
            github_username: self.github_username.as_deref().map(tidy),
            ..self
        })
    }

    /// Returns the changed user. `claimed_at` is the time of its new name claims.
    fn apply(self, user: &User, now: i64, claimed_at: i64) -> User {
        let mut new = user.clone();
        if let Some(username) = self.username.filter(|name| *name != user.username) {
            new.username = username;
            new.username_at = claimed_at;
        }
        if let Some(email) = self.email.filter(|email| *email != user.email) {
            new.email = email;
            new.email_at = claimed_at;
        }

        User {
            active: self.active.unwrap_or(user.active),
            roles: self.roles.unwrap_or(new.roles),
            groups: self.groups.unwrap_or(new.groups),
            max_spaces: self.max_spaces.unwrap_or(user.max_spaces),
            compute_units: self.compute_units.unwrap_or(user.compute_units),
            storage_units: self.storage_units.unwrap_or(user.storage_units),
            zone: self.zone.unwrap_or(new.zone),
            timezone: self.timezone.unwrap_or(new.timezone),
            preferred_shell: self.preferred_shell.unwrap_or(new.preferred_shell),
            ssh_public_key: self.ssh_public_key.unwrap_or(new.ssh_public_key),
            github_username: self.github_username.unwrap_or(new.github_username),
            updated_at: now,
            ..new
        }
    }
}

/// Creates, changes and deletes users.
#[derive(Debug)]
pub(crate) struct Users {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    credentials: Arc<Credentials>,
    sessions: Arc<Sessions>,
    shares: Arc<Shares>,
    defects: Defects,
    /// `None` if a new installation gets no starter records.
    starter_example: Mutex<Option<StarterRecord>>,
}

impl Users {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        credentials: &Arc<Credentials>,
        sessions: &Arc<Sessions>,
        shares: &Arc<Shares>,
        defects: &Defects,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            credentials: credentials.clone(),
            sessions: sessions.clone(),
            shares: shares.clone(),
            defects: defects.clone(),
            starter_example: Mutex::default(),
        }
    }

    /// Lets a new installation begin with the starter role and `example`, or with neither.
    pub(crate) fn set_starter_records(&self, example: Option<StarterRecord>) {
        *self.starter_example.lock().unwrap_or_else(PoisonError::into_inner) = example;
    }

    pub(crate) async fn create(&self, by: &Caller, new: NewUser) -> Result<String, AccountError> {
        self.store.refuse_on_leaf()?;

        // Hashing is slow, so it comes after a first check and outside the lock.
        self.store.caught_up().await?;
        let id = self.plan(by, self.store.fresh_id(), new.clone())?.id;
        let hash = self.credentials.hash(&new.password).await?;

        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageUsers).await?;
        self.create_locked(by, id, new, hash).await
    }

    /// Creates the user with a password that is already hashed. The caller holds the write lock.
    pub(crate) async fn create_locked(
        &self,
        by: &Caller,
        id: String,
        new: NewUser,
        hash: String,
    ) -> Result<String, AccountError> {
        let user = self.plan(by, id, new)?;
        self.add_starter_records(&user).await?;
        self.insert(&user, hash).await?;

        self.audit.record(by, "user.create", format!("created the user {}", user.username), &about(&user)).await;
        self.store.caught_up().await?;
        Ok(user.id)
    }

    /// Writes the [`starter`] records if `user` is the first administrator. Call it before `user` is stored, so that
    /// the next attempt completes the records after a crash. Returns whether they were due.
    pub(super) async fn add_starter_records(&self, user: &User) -> Result<bool, AccountError> {
        let example = *self.starter_example.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(example) = example else { return Ok(false) };

        let are_due = starter::are_due(&self.store, user).await?;
        if are_due {
            starter::write(&self.store, example).await?;
        }
        Ok(are_due)
    }

    /// Checks all but the password, and returns the record to store.
    pub(super) fn plan(&self, by: &Caller, id: String, new: NewUser) -> Result<User, Refusal> {
        let now = self.clock.now();
        let claimed_at = self.clock.naming_time();

        // A new user is a change of a blank one.
        let NewUser { username, email, roles, active, rest, password: _ } = new;
        let blank = User { id, created_at: now, ..User::default() };
        let change = UserChange {
            username: Some(username),
            email: Some(email),
            roles: Some(roles),
            active: Some(active),
            ..rest
        };
        let change = change.normalized(&blank)?;
        let user = User { email_at: claimed_at, ..change.apply(&blank, now, claimed_at) };

        let directory = self.store.directory();
        directory.check_new_user(by.permissions, &user)?;
        directory.check_new_member(by, &user)?;
        Ok(user)
    }

    /// Stores a user that [`Users::plan`] has checked. The caller holds the write lock.
    pub(super) async fn insert(&self, user: &User, hash: String) -> Result<(), AccountError> {
        let needs_factor = self.store.directory().needs_factor(user);
        // Write the password first, so that no user exists without one.
        self.credentials.reset(&user.id, &hash, needs_factor).await?;
        Ok(self.store.create(USERS, &user.id, user.document()).await?)
    }

    /// Applies the change that `change` computes from the present user, under the write lock.
    pub(crate) async fn change(
        &self,
        by: &Caller,
        id: &str,
        confirmation: Confirmation,
        named: Restrictions,
        change: impl FnOnce(&Directory, &User) -> Result<UserChange, Refusal> + Send,
    ) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (mut lock, mut by) = self.store.lock_for(by).await?;
        let stored = rights::read(&self.store, USERS, Some(id)).await?;
        let PlannedChange { old, new, password, needs_manager, named } = self.plan_change(&by, id, named, change)?;
        if password.is_some() {
            self.check_password_change(&by, &old, &new)?;
        } else {
            self.check_change(&self.store.directory(), &by, &old, &new)?;
        }

        let is_own = by.user() == Some(id);
        let uses_sign_on = self.store.directory().uses_sign_on(id);
        if uses_sign_on && password.is_some() {
            return Err(Refusal::invalid("password", "this user logs in through single sign-on, and has none").into());
        }
        if is_own
            && matches!(confirmation, Confirmation::Missing)
            && let Some(field) = sensitive_field(&old, &new, password.is_some())
        {
            let refusal = if uses_sign_on { Refusal::NeedsFreshLogin(field) } else { Refusal::NeedsPassword(field) };
            return Err(refusal.into());
        }
        let patch = old.patch(&new);
        if is_own {
            let kind = if password.is_some() { CountedRequest::Credential } else { CountedRequest::Profile };
            self.store.count_write(by.user(), kind, &patch).await?;
        }

        if let Some(password) = &password {
            // Hashing is slow, so release the lock. Other requests may change records meanwhile, so check again.
            drop(lock);
            let hash = self.credentials.hash(password).await?;
            (lock, by) = self.store.lock_for(&by).await?;
            if needs_manager {
                by.require(Permission::ManageUsers)?;
            }
            self.check_password_change(&by, &old, &new)?;
            self.set_password(&by, &new, &hash, confirmation).await?;
        }
        let _lock = lock;

        let mut changed = patch.as_ref().map(audited_fields).unwrap_or_default();
        if let Some(patch) = named.added_to(patch) {
            self.write(id, &stored, patch).await?;
        }

        if password.is_some() {
            changed.push("password".to_owned());
        }
        if !changed.is_empty() {
            let details = format!("changed {} of the user {}", changed.join(", "), new.username);
            self.audit.record(&by, "user.update", details, &about(&new)).await;
        }
        Ok(self.store.caught_up().await?)
    }

    async fn set_password(
        &self,
        by: &Caller,
        user: &User,
        hash: &str,
        confirmation: Confirmation,
    ) -> Result<(), AccountError> {
        let needs_factor = self.store.directory().needs_factor(user);
        if by.user() != Some(&user.id) {
            return self.credentials.reset(&user.id, hash, needs_factor).await;
        }

        let proved = match confirmation {
            Confirmation::Password(credential) => credential,
            Confirmation::Given | Confirmation::Missing => self.credentials.read(&user.id).await?,
        };
        self.credentials.change(&user.id, &proved, hash, needs_factor, by.session()).await
    }

    /// Writes a patch of a user. A block ends the user's sessions. So does an unblock, because the block of an earlier
    /// release has not.
    async fn write(&self, id: &str, stored: &Value, mut patch: Value) -> Result<(), AccountError> {
        let is_active = patch["active"].as_bool();
        if is_active == Some(true) {
            self.sessions.mark_revoked(id, None).await?;
            // A user of single sign-on is active while the record lacks `active`. `SUBJECT` explains why.
            if self.store.directory().uses_sign_on(id) {
                patch["active"] = Value::Null;
            }
        }

        rights::write(&self.store, USERS, id, stored, Some(patch)).await?;
        if is_active == Some(false) {
            self.sessions.mark_revoked(id, None).await?;
        }
        Ok(())
    }

    /// Computes the changed user. Without `ManageUsers`, callers may change only their own profile.
    fn plan_change(
        &self,
        by: &Caller,
        id: &str,
        named: Restrictions,
        change: impl FnOnce(&Directory, &User) -> Result<UserChange, Refusal>,
    ) -> Result<PlannedChange, Refusal> {
        let is_own = by.user() == Some(id);
        if !is_own {
            by.require(Permission::ManageUsers)?;
        }

        let directory = self.store.directory();
        let old = directory.user(id).ok_or(Refusal::Unknown("user"))?.clone();
        let change = change(&directory, &old)?.normalized(&old)?;
        let needs_manager = !is_own || change.is_for_managers();
        if needs_manager {
            by.require(Permission::ManageUsers)?;
        }

        let password = change.password.clone();
        let named = change.restrictions(named);
        let mut new = change.apply(&old, self.clock.now(), self.clock.naming_time());
        directory.prune_memberships(&mut new.roles);
        directory.prune_memberships(&mut new.groups);
        Ok(PlannedChange { old, new, password, needs_manager, named })
    }

    /// Fails unless the change is valid, and `by` holds the rights that the user has before and after it.
    fn check_change(&self, directory: &Directory, by: &Caller, old: &User, new: &User) -> Result<(), Refusal> {
        let is_own = by.user() == Some(&old.id);
        let present = directory.user(&old.id).ok_or(Refusal::Unknown("user"))?;
        let checked = directory.check_user_change(by.permissions, is_own, present, new);
        planted!(self.defects, LastAdministratorGoes if checked == Err(Refusal::LastAdministrator), let checked = Ok(()));
        checked?;

        // Callers hold the grants that they have, so for their own account this checks only the new roles.
        directory.check_holds_grants_of(by, present)?;
        directory.check_holds_grants_of(by, new)?;

        // A new group brings its shares. The user's other shares do not count: otherwise, receiving one could keep a
        // manager from deactivating the user.
        let of_new_groups = new.groups.difference(&old.groups).flat_map(|id| directory.group_grants(id));
        directory.check_holds(by, of_new_groups, None)
    }

    /// Like [`Users::check_change`], for a change that also sets the password or removes the second factor.
    pub(super) fn check_password_change(&self, by: &Caller, old: &User, new: &User) -> Result<(), Refusal> {
        let directory = self.store.directory();
        self.check_change(&directory, by, old, new)?;
        if by.user() == Some(&old.id) {
            return Ok(());
        }

        // The caller could log in as the user, and so must also hold what others have shared with the user.
        let present = directory.user(&old.id).ok_or(Refusal::Unknown("user"))?;
        directory.check_holds(by, directory.shared_grants(present), None)
    }

    pub(crate) async fn delete(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_rechecking(by, Permission::ManageUsers).await?;
        let (user, tokens) = {
            let directory = self.store.directory();
            let user = directory.user(id).ok_or(Refusal::Unknown("user"))?.clone();
            directory.check_user_deletion(by.permissions, &user)?;
            directory.check_holds_grants_of(by, &user)?;
            let tokens: Vec<String> = directory.tokens_of(id).map(|token| token.id.clone()).collect();
            (user, tokens)
        };

        // The record stays, marked as deleted, so that a concurrent edit cannot revive the user.
        let now = self.clock.now();
        let stored = self.store.read(USERS, id).await?.unwrap_or_default();
        let deletion = Edit::MergePatch(rights::deciding(&self.store, USERS, &stored, User::deletion(now)).finish());
        planted!(self.defects, DeletedUserReturns, let deletion = Edit::Delete);
        self.store.edit(USERS, id, deletion, Precondition::default()).await?;

        self.credentials.erase(id).await?;
        for token in tokens {
            self.store.merge(TOKENS, &token, Token::revocation(now)).await?;
        }
        self.shares.revoke_all_of(id).await?;

        self.audit.record(by, "user.delete", format!("deleted the user {}", user.username), &about(&user)).await;
        Ok(self.store.caught_up().await?)
    }
}

/// The first changed field with which a stolen session could keep the account, or lock its owner out. Templates can give
/// access to the holder of an SSH key or of a GitHub account.
fn sensitive_field(old: &User, new: &User, sets_password: bool) -> Option<&'static str> {
    let changes = [
        ("password", sets_password),
        ("username", old.username != new.username),
        ("email", old.email != new.email),
        ("ssh_public_key", old.ssh_public_key != new.ssh_public_key),
        ("github_username", old.github_username != new.github_username),
    ];
    changes.into_iter().find_map(|(field, is_changed)| is_changed.then_some(field))
}

fn is_private_key(key: &str) -> bool {
    key.contains("PRIVATE KEY") || key.contains("PuTTY-User-Key-File")
}

/// The names of the fields that a patch changes, without the timestamps.
fn audited_fields(patch: &Value) -> Vec<String> {
    let Some(fields) = patch.as_object() else { return Vec::new() };
    fields.keys().filter(|name| !name.ends_with("_at")).cloned().collect()
}

/// The properties of an audit entry about this user.
fn about(user: &User) -> [(&str, &str); 2] {
    [("user_id", &user.id), ("username", &user.username)]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::accounts::ADMINISTRATOR;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn a_manager_who_is_demoted_during_a_request_is_refused() {
        let fixture = Fixture::start();
        let accounts = fixture.accounts();
        let store = fixture.store();
        let without_roles = |name: &str| NewUser { roles: BTreeSet::new(), ..Fixture::new_user(name) };
        let ann = fixture.administrator("ann").await;
        let bob = accounts.create_user(&ann, without_roles("bob")).await.unwrap();

        // The lock is fair, so the demotion gets it when the change releases it to hash.
        let lock = store.lock().await;
        let change = UserChange { password: Some(Secret::new("another horse")), ..UserChange::default() };
        let demote = async {
            drop(lock);
            let _lock = store.lock().await;
            store.merge(USERS, ann.user().unwrap(), json!({"roles": {ADMINISTRATOR: null}})).await.unwrap();
        };
        let (changed, ()) = tokio::join!(accounts.change_user(&ann, &bob, change), demote);
        assert!(changed.is_err());

        // `ann` still lists the permissions with which the request began.
        assert!(accounts.create_user(&ann, without_roles("eve")).await.is_err());
        assert!(accounts.delete_user(&ann, &bob).await.is_err());
    }
}
