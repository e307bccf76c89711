//! Operations on users.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use knot_engine::Precondition;
use knot_engine::documents::Edit;
use serde::Deserialize;
use serde_json::Value;

use super::starter;
use crate::accounts::authentication::credentials::Credentials;
use crate::accounts::caller::Caller;
use crate::accounts::collections::{TOKENS, USERS};
use crate::accounts::directory::Directory;
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;
use crate::accounts::time_zone::named_time_zone;
use crate::accounts::token::Token;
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

/// `None` leaves a field unchanged.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct UserChange {
    /// Must be valid and free. Requires `ManageUsers`.
    pub username: Option<String>,
    /// Must be free. An empty text removes the address.
    pub email: Option<String>,
    /// A new password ends the user's other sessions.
    pub password: Option<Secret>,
    /// False blocks the user's logins, sessions and tokens. Requires `ManageUsers`.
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

impl UserChange {
    fn is_for_managers(&self) -> bool {
        let numbers = [self.max_spaces, self.compute_units, self.storage_units];
        self.username.is_some()
            || self.active.is_some()
            || self.roles.is_some()
            || self.groups.is_some()
            || numbers.iter().any(Option::is_some)
    }

    /// Validates the time zone only if it changes, because older versions accepted any text.
    fn normalized(self, user: &User) -> Result<Self, Refusal> {
        let text = |text: Option<String>| text.map(|text| tidy(&text));
        let timezone = match self.timezone {
            Some(typed) if typed != user.timezone => Some(named_time_zone(&typed)?),
            kept => kept,
        };
        Ok(Self {
            username: text(self.username),
            email: text(self.email),
            zone: text(self.zone),
            timezone,
            preferred_shell: text(self.preferred_shell),
            // Browsers send CRLF.
            ssh_public_key: text(self.ssh_public_key.map(|key| key.replace("\r\n", "\n"))),
            github_username: text(self.github_username),
            ..self
        })
    }

    /// `since` timestamps new name claims.
    fn apply(self, user: &User, now: i64, since: i64) -> User {
        let mut new = user.clone();
        if let Some(username) = self.username.filter(|name| *name != user.username) {
            (new.username, new.username_at) = (username, since);
        }
        if let Some(email) = self.email.filter(|email| *email != user.email) {
            (new.email, new.email_at) = (email, since);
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
    defects: Defects,
    adds_starter_records: AtomicBool,
}

impl Users {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        credentials: &Arc<Credentials>,
        defects: &Defects,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            credentials: credentials.clone(),
            defects: defects.clone(),
            adds_starter_records: AtomicBool::new(false),
        }
    }

    pub(crate) fn set_adds_starter_records(&self, adds: bool) {
        self.adds_starter_records.store(adds, Ordering::Release);
    }

    pub(crate) async fn create(&self, by: &Caller, new: NewUser) -> Result<String, AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        self.create_locked(by, new).await
    }

    /// The caller holds the write lock.
    pub(crate) async fn create_locked(&self, by: &Caller, new: NewUser) -> Result<String, AccountError> {
        let (now, since) = (self.clock.now(), self.clock.name_since());
        let NewUser { username, email, password, roles, active, rest } = new;
        let blank = User { id: self.store.fresh_id(), created_at: now, ..User::default() };
        let change = UserChange { username: Some(username), roles: Some(roles), active: Some(active), ..rest };
        let change = UserChange { email: Some(email), ..change }.normalized(&blank)?;
        let user = User { email_at: since, ..change.apply(&blank, now, since) };
        self.store.directory().check_new_user(by.permissions, &user)?;
        self.store.directory().check_holds_grants_of(by, &user)?;
        let is_first =
            self.adds_starter_records.load(Ordering::Acquire) && starter::are_due(&self.store, &user).await?;
        let hash = self.credentials.hash(&password).await?;
        // Before the user, so that the next attempt completes them after a crash.
        if is_first {
            starter::write(&self.store).await?;
        }
        // Write the password first, so that no user exists without one.
        self.credentials.set(&user.id, hash, None).await?;
        self.store.create(USERS, &user.id, user.document()).await?;
        self.audit.record(by, "user.create", format!("created the user {}", user.username), &about(&user)).await;
        self.store.caught_up().await?;
        Ok(user.id)
    }

    pub(crate) async fn change(
        &self,
        by: &Caller,
        id: &str,
        change: impl FnOnce(&Directory, &User) -> Result<UserChange, Refusal> + Send,
    ) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        let own = by.user() == Some(id);
        let is_manager = by.may(Permission::ManageUsers);
        let forbidden = || Refusal::AboveYou(vec![Permission::ManageUsers]);
        if !is_manager && !own {
            return Err(forbidden().into());
        }
        let (old, new, password) = {
            let directory = self.store.directory();
            let old = directory.user(id).ok_or(Refusal::Unknown("user"))?.clone();
            let change = change(&directory, &old)?.normalized(&old)?;
            if !is_manager && change.is_for_managers() {
                return Err(forbidden().into());
            }
            let password = change.password.clone();
            let new = change.apply(&old, self.clock.now(), self.clock.name_since());
            let checked = directory.check_user_change(by.permissions, own, &old, &new);
            planted!(self.defects, LastAdministratorGoes if checked == Err(Refusal::LastAdministrator), let checked = Ok(()));
            checked?;
            // Callers hold the grants that they have, so for their own account this checks only the new roles.
            directory.check_holds_grants_of(by, &old)?;
            directory.check_holds_grants_of(by, &new)?;
            (old, new, password)
        };
        let patch = old.patch(&new);
        if let Some(password) = &password {
            let hash = self.credentials.hash(password).await?;
            self.credentials.set(id, hash, by.session().filter(|_| own)).await?;
        }
        let mut changed: Vec<String> =
            patch.iter().flat_map(Value::as_object).flatten().map(|(name, _)| name.clone()).collect();
        changed.retain(|name| !name.ends_with("_at"));
        if let Some(patch) = patch {
            self.store.merge(USERS, id, patch).await?;
        }
        if password.is_some() {
            changed.push("password".to_owned());
        }
        if !changed.is_empty() {
            let details = format!("changed {} of the user {}", changed.join(", "), new.username);
            self.audit.record(by, "user.update", details, &about(&new)).await;
        }
        Ok(self.store.caught_up().await?)
    }

    pub(crate) async fn delete(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        let (user, tokens) = {
            let directory = self.store.directory();
            let user = directory.user(id).ok_or(Refusal::Unknown("user"))?.clone();
            directory.check_user_deletion(by.permissions, &user)?;
            directory.check_holds_grants_of(by, &user)?;
            let tokens: Vec<String> = directory.tokens_of(id).map(|token| token.id.clone()).collect();
            (user, tokens)
        };
        let now = self.clock.now();
        let deletion = Edit::MergePatch(User::deletion(now));
        planted!(self.defects, DeletedUserReturns, let deletion = Edit::Delete);
        self.store.edit(USERS, id, deletion, Precondition::default()).await?;
        self.credentials.erase(id).await?;
        for token in tokens {
            self.store.merge(TOKENS, &token, Token::revocation(now)).await?;
        }
        self.audit.record(by, "user.delete", format!("deleted the user {}", user.username), &about(&user)).await;
        Ok(self.store.caught_up().await?)
    }
}

fn about(user: &User) -> [(&str, &str); 2] {
    [("user_id", &user.id), ("username", &user.username)]
}
