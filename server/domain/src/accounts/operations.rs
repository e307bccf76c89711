//! Operations on users, roles, groups and tokens. Each validates against the directory, writes, then audits.

use std::borrow::Cow;
use std::collections::BTreeSet;

use knot_engine::Precondition;
use knot_engine::documents::Edit;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::audit::about;
use super::caller::Caller;
use super::collections::{GROUPS, PASSWORDS, ROLES, SEALED, TOKENS, USERS, USES};
use super::directory::Directory;
use super::error::AccountError;
use super::permission::Permission;
use super::refusal::Refusal;
use super::role::{Group, Role, deletion};
use super::secret::Secret;
use super::service::Accounts;
use super::time_zone::named_time_zone;
use super::token::{TOKENS_A_USER_MAX, Token};
use super::unicode::tidy;
use super::user::User;
use crate::defects::planted;

/// The input of [`Accounts::create_user`].
#[derive(Clone, Debug, Default)]
pub struct NewUser {
    /// Must be valid and free.
    pub username: String,
    /// Must be free; may be empty.
    pub email: String,
    /// In clear text. Only its hash is stored.
    pub password: Secret,
    /// Role ids. The caller must hold every permission that they grant.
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

/// `None` leaves a field unchanged.
#[derive(Clone, Debug, Default)]
pub struct TokenChange {
    /// The label that the owner sees; it need not be unique.
    pub name: Option<String>,
    /// Replaces all scopes. An empty set lifts every restriction.
    pub scopes: Option<BTreeSet<String>>,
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

impl Accounts {
    /// Returns the user's id.
    pub async fn create_user(&self, by: &Caller, new: NewUser) -> Result<String, AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        self.create_user_in_turn(by, new).await
    }

    pub(super) async fn create_user_in_turn(&self, by: &Caller, new: NewUser) -> Result<String, AccountError> {
        let (now, since) = (self.now(), self.name_since());
        let NewUser { username, email, password, roles, active, rest } = new;
        let blank = User { id: self.fresh_id(), created_at: now, ..User::default() };
        let change = UserChange { username: Some(username), roles: Some(roles), active: Some(active), ..rest };
        let change = UserChange { email: Some(email), ..change }.normalized(&blank)?;
        let user = User { email_at: since, ..change.apply(&blank, now, since) };
        self.directory().check_new_user(by.permissions, &user)?;
        let hash = self.passwords.hash(&password, self.fresh_bytes()).await?;
        // Write the password first, so that no user exists without one.
        self.set_password(&user.id, hash, None).await?;
        self.create(USERS, &user.id, user.document()).await?;
        self.note(by, "user.create", format!("created the user {}", user.username), about_user(&user)).await;
        self.caught_up().await?;
        Ok(user.id)
    }

    /// Without `ManageUsers`, callers may edit only their profile. A new password ends the user's other sessions.
    pub async fn change_user(&self, by: &Caller, id: &str, change: UserChange) -> Result<(), AccountError> {
        self.change_user_by(by, id, |_, _| Ok(change)).await
    }

    /// Like [`Accounts::change_user`], but computes the change under the write lock.
    pub async fn change_user_by(
        &self,
        by: &Caller,
        id: &str,
        change: impl FnOnce(&Directory, &User) -> Result<UserChange, Refusal> + Send,
    ) -> Result<(), AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let own = by.user() == Some(id);
        let is_manager = by.may(Permission::ManageUsers);
        let above = || Refusal::AboveYou(vec![Permission::ManageUsers]);
        if !is_manager && !own {
            return Err(above().into());
        }
        let (old, new, password) = {
            let directory = self.directory();
            let old = directory.user(id).ok_or(Refusal::Unknown("user"))?.clone();
            let change = change(&directory, &old)?.normalized(&old)?;
            if !is_manager && change.is_for_managers() {
                return Err(above().into());
            }
            let password = change.password.clone();
            let new = change.apply(&old, self.now(), self.name_since());
            let checked = directory.check_user_change(by.permissions, own, &old, &new);
            planted!(self, LastAdministratorGoes if checked == Err(Refusal::LastAdministrator), let checked = Ok(()));
            checked?;
            (old, new, password)
        };
        let patch = old.patch(&new);
        if let Some(password) = &password {
            let hash = self.passwords.hash(password, self.fresh_bytes()).await?;
            self.set_password(id, hash, by.session().filter(|_| own)).await?;
        }
        let mut changed: Vec<String> =
            patch.iter().flat_map(Value::as_object).flatten().map(|(name, _)| name.clone()).collect();
        changed.retain(|name| !name.ends_with("_at"));
        if let Some(patch) = patch {
            self.merge(USERS, id, patch).await?;
        }
        if password.is_some() {
            changed.push("password".to_owned());
        }
        if !changed.is_empty() {
            let details = format!("changed {} of the user {}", changed.join(", "), new.username);
            self.note(by, "user.update", details, about_user(&new)).await;
        }
        Ok(self.caught_up().await?)
    }

    /// Also ends the user's tokens and sessions.
    pub async fn delete_user(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let (user, tokens) = {
            let directory = self.directory();
            let user = directory.user(id).ok_or(Refusal::Unknown("user"))?.clone();
            directory.check_user_deletion(by.permissions, &user)?;
            let tokens: Vec<String> = directory.tokens_of(id).map(|token| token.id.clone()).collect();
            (user, tokens)
        };
        let now = self.now();
        let deletion = Edit::MergePatch(User::deletion(now));
        planted!(self, DeletedUserReturns, let deletion = Edit::Delete);
        self.edit(USERS, id, deletion, Precondition::default()).await?;
        self.merge(PASSWORDS, id, json!({"hash": null, "mark": self.fresh_id()})).await?;
        for token in tokens {
            self.merge(TOKENS, &token, Token::revocation(now)).await?;
        }
        self.note(by, "user.delete", format!("deleted the user {}", user.username), about_user(&user)).await;
        Ok(self.caught_up().await?)
    }

    /// Updates a role, or creates one if `id` is `None`. Returns its id.
    pub async fn put_role(
        &self,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Role) -> Result<Role, Refusal>,
    ) -> Result<String, AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let old = self.known(id, "role", |directory, id| directory.role(id).map(Cow::into_owned))?;
        let id = id.map_or_else(|| self.fresh_id(), str::to_owned);
        let role = change(old.clone().unwrap_or_default())?;
        let role = Role { id, name: tidy(&role.name), name_at: self.name_since(), ..role };
        self.directory().check_role(by.permissions, &role)?;
        match &old {
            None => self.create(ROLES, &role.id, role.document()).await?,
            Some(old) => self.merge_if(ROLES, &role.id, old.patch(&role)).await?,
        }
        let event = if old.is_none() { "role.create" } else { "role.update" };
        self.note(by, event, format!("saved the role {}", role.name), about([("role_id", &role.id)])).await;
        self.caught_up().await?;
        Ok(role.id)
    }

    /// Marks the role as deleted. Users keep its id, but it grants nothing.
    pub async fn delete_role(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let role = self.directory().role(id).ok_or(Refusal::Unknown("role"))?.into_owned();
        self.directory().check_role_deletion(by.permissions, &role)?;
        self.merge(ROLES, id, deletion(self.now())).await?;
        self.note(by, "role.delete", format!("deleted the role {}", role.name), about([("role_id", id)])).await;
        Ok(self.caught_up().await?)
    }

    /// Updates a group, or creates one if `id` is `None`. Returns its id.
    pub async fn put_group(
        &self,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Group) -> Result<Group, Refusal>,
    ) -> Result<String, AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let old = self.known(id, "group", |directory, id| directory.group(id).cloned())?;
        let id = id.map_or_else(|| self.fresh_id(), str::to_owned);
        let group = change(old.clone().unwrap_or_default())?;
        let group = Group { id, name: tidy(&group.name), name_at: self.name_since(), ..group };
        self.directory().check_group(&group)?;
        match &old {
            None => self.create(GROUPS, &group.id, group.document()).await?,
            Some(old) => self.merge_if(GROUPS, &group.id, old.patch(&group)).await?,
        }
        let event = if old.is_none() { "group.create" } else { "group.update" };
        self.note(by, event, format!("saved the group {}", group.name), about([("group_id", &group.id)])).await;
        self.caught_up().await?;
        Ok(group.id)
    }

    /// Marks the group as deleted. Users keep its id, but it has no effect.
    pub async fn delete_group(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        self.refuse_on_leaf()?;
        let (_turn, by) = &self.take_turn(by).await?;
        let group = self.directory().group(id).ok_or(Refusal::Unknown("group"))?.clone();
        self.merge(GROUPS, id, deletion(self.now())).await?;
        self.note(by, "group.delete", format!("deleted the group {}", group.name), about([("group_id", id)])).await;
        Ok(self.caught_up().await?)
    }

    /// The secret is returned only once; the server stores its digest.
    pub async fn create_token(
        &self,
        by: &Caller,
        name: String,
        scopes: BTreeSet<String>,
        expires_at: Option<i64>,
    ) -> Result<(Token, Secret), AccountError> {
        let secret = self.fresh_secret();
        let token = self.create_token_of(by, Token::fresh(&secret, name, scopes, expires_at), None).await?;
        Ok((token, secret))
    }

    pub(super) fn check_new_token(&self, by: &Caller, new: &Token) -> Result<(), Refusal> {
        new.check()?;
        if new.expires_at.is_some_and(|at| at <= self.now()) {
            return Err(Refusal::invalid("expires_after", "must be in the future"));
        }
        let user = by.user().ok_or(Refusal::Unknown("user"))?;
        if self.directory().tokens_of(user).count() >= TOKENS_A_USER_MAX {
            return Err(Refusal::TooMany { kind: "tokens", max: TOKENS_A_USER_MAX });
        }
        Ok(())
    }

    pub(super) async fn create_token_of(
        &self,
        by: &Caller,
        new: Token,
        sealed: Option<Value>,
    ) -> Result<Token, AccountError> {
        let (_turn, by) = &self.take_turn(by).await?;
        self.check_new_token(by, &new)?;
        let user = by.user().ok_or(Refusal::Unknown("user"))?.to_owned();
        let token = Token { user, created_at: self.now(), ..new };
        // Written first: a sealed copy without its token is harmless.
        if let Some(sealed) = sealed {
            self.create(SEALED, &token.id, sealed).await?;
        }
        self.create(TOKENS, &token.id, token.document()).await?;
        self.note(by, "token.create", format!("created the token {:?}", token.name), about([("token_id", &token.id)]))
            .await;
        self.caught_up().await?;
        Ok(token)
    }

    /// Renames a token or replaces its scopes. Only its owner may do that.
    pub async fn change_token(&self, by: &Caller, id: &str, change: TokenChange) -> Result<(), AccountError> {
        let (_turn, by) = &self.take_turn(by).await?;
        let old = self.token_for(by, id)?;
        if by.user() != Some(&old.user) {
            return Err(Refusal::Unknown("token").into());
        }
        let new = Token {
            name: change.name.map_or_else(|| old.name.clone(), |name| tidy(&name)),
            scopes: change.scopes.unwrap_or_else(|| old.scopes.clone()),
            ..old.clone()
        };
        new.check()?;
        let mut patch = Map::new();
        if new.name != old.name {
            patch.insert("name".to_owned(), new.name.as_str().into());
        }
        if new.scopes != old.scopes {
            patch.insert("limited".to_owned(), (!new.scopes.is_empty()).into());
        }
        patch.extend(super::fields::set_patch(&old.scopes, &new.scopes).map(|scopes| ("scopes".to_owned(), scopes)));
        self.merge_if(TOKENS, id, (!patch.is_empty()).then_some(patch.into())).await?;
        self.note(by, "token.update", format!("changed the token {:?}", new.name), about([("token_id", id)])).await;
        Ok(self.caught_up().await?)
    }

    /// Revokes a token permanently. The caller must be its owner, or have `ManageUsers` and all of the owner's
    /// permissions.
    pub async fn revoke_token(&self, by: &Caller, id: &str) -> Result<(), AccountError> {
        let (_turn, by) = &self.take_turn(by).await?;
        let token = self.token_for(by, id)?;
        self.merge(TOKENS, id, Token::revocation(self.now())).await?;
        self.note(by, "token.revoke", format!("revoked the token {:?}", token.name), about([("token_id", id)])).await;
        Ok(self.caught_up().await?)
    }

    /// Unix milliseconds, rounded down to the hour.
    pub async fn last_use(&self, token: &str) -> Result<Option<i64>, AccountError> {
        Ok(self.read_intact(USES, token).await?.and_then(|value| super::fields::time(&value, "at")))
    }

    fn token_for(&self, by: &Caller, id: &str) -> Result<Token, Refusal> {
        let directory = self.directory();
        let token = directory.token(id).ok_or(Refusal::Unknown("token"))?;
        if by.user() == Some(&token.user) {
            return Ok(token.clone());
        }
        let owner = directory.user(&token.user).map(|owner| directory.permissions(owner)).unwrap_or_default();
        let manages = by.may(Permission::ManageUsers) && by.permissions.covers(owner);
        if manages { Ok(token.clone()) } else { Err(Refusal::Unknown("token")) }
    }

    pub(super) fn known<T>(
        &self,
        id: Option<&str>,
        kind: &'static str,
        find: impl FnOnce(&Directory, &str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        id.map(|id| find(&self.directory(), id).ok_or(Refusal::Unknown(kind))).transpose()
    }

    async fn merge_if(&self, collection: &str, key: &str, patch: Option<Value>) -> Result<(), AccountError> {
        match patch {
            Some(patch) => self.merge(collection, key, patch).await,
            None => Ok(()),
        }
    }
}

fn about_user(user: &User) -> Map<String, Value> {
    about([("user_id", &user.id), ("username", &user.username)])
}
