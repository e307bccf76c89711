//! Single sign-on through an OpenID Connect provider. `docs/operate/sign-on.md` has its laws.
//!
//! ```text
//! client --begin--> any server          gives the provider's URL and a secret
//! browser --> provider --> callback     on any server, which passes the code on to the client
//! client --finish(secret, code)--> any server --> provider
//! ```
//!
//! The client is a browser with a cookie, a command or an application. No server stores a login in progress. The secret
//! holds the PKCE verifier, and the provider accepts a code only once and only with that verifier.
//!
//! *Claims* are what the provider states about a user, such as their groups. The settings map the values of one claim
//! to roles and groups. The *state* is a text that the provider passes to the callback unchanged.

mod destination;
mod identity;
mod links;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use knot_oidc::{Attempt, Provider, ProviderError, Registration};
use serde_json::{Value, json};

pub use self::destination::Destination;
use self::identity::{ClaimedUser, Identity};
use self::links::{Links, TICKET_SEPARATOR};
use super::users::Users;
use crate::accounts::authentication::codes::VerifiedUser;
use crate::accounts::authentication::logins::{LoginAttempt, Logins};
use crate::accounts::authentication::sessions::{LoginFrom, Sessions};
use crate::accounts::caller::Caller;
use crate::accounts::collections::USERS;
use crate::accounts::error::AccountError;
use crate::accounts::permission::Permission;
use crate::accounts::refusal::Refusal;
use crate::accounts::rights::{self, CLAIMS};
use crate::accounts::secret::Secret;
use crate::accounts::session::SessionKey;
use crate::accounts::store::IndexedStore;
use crate::accounts::user::{CONFIRMED_UNTIL, FROM_PROVIDER, SIGN_ON_NAME, User, claimed_memberships};
use crate::audit::{AuditLog, EntryLifetime, SystemActor};
use crate::clock::{Clock, millis};
use crate::defects::planted;

/// The table `[server.oidc]`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct SignOnSettings {
    pub registration: Registration,
    pub ca_file: Option<PathBuf>,
    /// What the login page calls the provider.
    pub name: String,
    /// The origin at which browsers reach the callback.
    pub url: String,
    /// The URLs to which the callback may pass a code.
    pub applications: Vec<String>,
    /// Pairs of a value of the claim, or `*`, and the name or id of the role that it gives.
    pub roles: Vec<(String, String)>,
    /// The same pairs as in `roles`, for groups.
    pub groups: Vec<(String, String)>,
    pub session_lifetime: Duration,
    /// How long a user's API tokens work after their last login. At least `session_lifetime`.
    pub token_lifetime: Duration,
    /// The provider checks a second factor at every login, whether or not it reports that.
    pub checks_second_factor: bool,
}

/// A login in progress.
#[derive(Debug)]
#[doc(hidden)]
pub struct BegunSignOn {
    /// Where the user logs in.
    pub url: String,
    /// The provider passes it to the callback together with the code.
    pub state: String,
    /// The client keeps it for [`SignOn::finish`].
    pub secret: Secret,
}

/// Logs users in at the provider, and keeps their records in line with its claims.
#[derive(Debug)]
#[doc(hidden)]
pub struct SignOn {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    sessions: Arc<Sessions>,
    logins: Arc<Logins>,
    users: Arc<Users>,
    links: Links,
    configured: Option<(SignOnSettings, Provider)>,
}

/// Whether a login may start a session, and what it means for the user's existing sessions and tokens.
struct Verdict {
    outcome: Result<(), Refusal>,
    /// The new value of [`CONFIRMED_UNTIL`], or `None` to keep the present one.
    confirmed_until: Option<i64>,
}

impl SignOn {
    pub const CALLBACK: &str = "/login/sso/callback";

    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        audit: &AuditLog,
        sessions: &Arc<Sessions>,
        logins: &Arc<Logins>,
        users: &Arc<Users>,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            sessions: sessions.clone(),
            logins: logins.clone(),
            users: users.clone(),
            links: Links::new(store, clock, audit, sessions, logins),
            configured: None,
        }
    }

    pub(crate) fn with_provider(self, settings: SignOnSettings, provider: Provider) -> Self {
        Self { configured: Some((settings, provider)), ..self }
    }

    pub fn settings(&self) -> Result<&SignOnSettings, Refusal> {
        let (settings, _) = self.configured()?;
        Ok(settings)
    }

    /// Begins a login. `return_to` names the [`Destination`] of its code. With `link`, the login will link the account
    /// that has this password.
    pub async fn begin(
        &self,
        return_to: &str,
        link: Option<&LoginAttempt>,
        from: &LoginFrom,
    ) -> Result<BegunSignOn, AccountError> {
        let (settings, provider) = self.configured()?;
        Destination::parse(return_to, &settings.applications)?;
        self.logins.count_attempt(from)?;

        // The server that finishes may have another callback, and must name this one to the provider.
        let callback = format!("{}{}", settings.url, Self::CALLBACK);
        let secret = join(&BASE64URL_NOPAD.encode(&self.store.fresh_key()), &callback);
        let secret = match link {
            Some(login) => self.links.add_ticket(&secret, &Box::pin(self.logins.prove(login, from)).await?),
            None => Secret::new(secret),
        };

        let state = join(&secret.digest(), return_to);
        let url = provider.begin(attempt(&secret)?, state.clone()).await.map_err(refusal)?;
        Ok(BegunSignOn { url: url.into(), state, secret })
    }

    /// The digest of a login's secret, and where its code goes. Anybody can make up a state, so this checks it again.
    pub fn read_state<'a>(&self, state: &'a str) -> Result<(&'a str, Destination), Refusal> {
        let applications = &self.settings()?.applications;
        let (digest, return_to) = split(state)?;
        Ok((digest, Destination::parse(&return_to, applications)?))
    }

    /// Redeems the code, creates or updates the user, and starts a session.
    pub async fn finish(&self, secret: &Secret, code: &Secret, from: &LoginFrom) -> Result<SessionKey, AccountError> {
        let (settings, provider) = self.configured()?;
        self.logins.count_attempt(from)?;
        let claims = provider.finish(attempt(secret)?, code.reveal().to_owned(), self.clock.now());
        let claims = claims.await.map_err(refusal)?;

        let has_factor = settings.checks_second_factor || claims.has_second_factor();
        let identity = Identity::new(settings, &claims).ok_or(Refusal::LoginOver)?;
        let admitted = Box::pin(self.admit(settings, &identity, has_factor, secret)).await;
        if let Err(AccountError::Refused(refusal)) = &admitted {
            Box::pin(self.record_refusal(&identity, refusal)).await;
        }
        self.sessions.begin_signed_on(&admitted?, has_factor, self.end_of(settings.session_lifetime), from).await
    }

    /// Links another user's account to a subject of the provider. Like a new password, that gives the account away.
    pub async fn link(&self, by: &Caller, id: &str, subject: &str) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        let settings = self.settings()?;
        let (_lock, by) = &self.store.lock_for(by).await?;
        by.require(Permission::ManageUsers)?;
        if by.user() == Some(id) {
            return Err(Refusal::invalid("user_id", "link your own account with `knot login NAME --link`").into());
        }

        let user = self.store.directory().user(id).cloned().ok_or(Refusal::Unknown("user"))?;
        self.users.check_password_change(by, &user, &user)?;
        self.check_holds_mapped(by, settings, id)?;
        self.links.link(by, settings, subject, &user, &self.logins.credentials().read(id).await?).await
    }

    /// The manager may have a token of the account, which would get whatever the subject's claims give.
    fn check_holds_mapped(&self, by: &Caller, settings: &SignOnSettings, id: &str) -> Result<(), Refusal> {
        let directory = self.store.directory();
        let roles = settings.roles.iter().filter_map(|(_, name)| Some(directory.find_role(name)?.id.clone()));
        let groups = settings.groups.iter().filter_map(|(_, name)| Some(directory.find_group(name)?.id.clone()));
        let widest = User { id: id.to_owned(), roles: roles.collect(), groups: groups.collect(), ..User::default() };
        directory.check_new_member(by, &widest)
    }

    /// Links the account whose ticket the secret has, if any. A login that would be refused must leave it its password.
    async fn link_own(
        &self,
        settings: &SignOnSettings,
        identity: &Identity<'_>,
        has_factor: bool,
        secret: &Secret,
    ) -> Result<(), AccountError> {
        let Some(VerifiedUser { user, credential }) = self.links.redeem_ticket(secret).await? else { return Ok(()) };
        let claimed_user = identity.apply(&self.store.directory(), Some(&user), &BTreeSet::new(), &self.clock)?;
        self.decide(settings, &claimed_user, has_factor).outcome?;

        let by = self.store.directory().caller(&user, None, None);
        self.links.link(&by, settings, identity.subject(), &user, &credential).await
    }

    /// Brings the user's record in line with the claims. A refused login can only take roles and groups away.
    async fn admit(
        &self,
        settings: &SignOnSettings,
        identity: &Identity<'_>,
        has_factor: bool,
        secret: &Secret,
    ) -> Result<User, AccountError> {
        let _lock = self.store.lock().await;
        let knows_cluster = self.store.knows_cluster().await?;
        Box::pin(self.link_own(settings, identity, has_factor, secret)).await?;

        let id = self.links.account_of(&identity.user_id()).await?;
        let stored = self.store.read(USERS, &id).await?;
        let settled = stored.as_ref().map(|stored| rights::settled(USERS, stored));
        planted!(grants, BlockIgnored, let settled = settled.filter(|user| user["active"] != false));
        let old = match &settled {
            Some(settled) => Some(User::read(&id, settled).filter(|user| user.active).ok_or(Refusal::AccountClosed)?),
            // The cluster may have blocked this user.
            None if !knows_cluster => return Err(Refusal::NotJoined.into()),
            None => None,
        };

        let claimed_before = settled.as_deref().map(claimed_memberships).unwrap_or_default();
        planted!(grants, ClaimsKept, let claimed_before = Default::default());
        let apply_claims = || identity.apply(&self.store.directory(), old.as_ref(), &claimed_before, &self.clock);

        // The claims of the first administrator can also name the starter role.
        let mut claimed_user = apply_claims()?;
        if old.is_none() && self.users.add_starter_records(&claimed_user.user).await? {
            self.store.caught_up().await?;
            claimed_user = apply_claims()?;
        }

        let Verdict { outcome, confirmed_until } = self.decide(settings, &claimed_user, has_factor);
        let mut user = claimed_user.user;

        // A refused login creates no user, and adds nothing to an existing one.
        if let Err(refusal) = &outcome {
            let Some(old) = &old else { return Err(refusal.clone().into()) };
            user.roles = &user.roles & &old.roles;
            user.groups = &user.groups & &old.groups;
        }

        let changes = match &old {
            Some(old) => old.patch(&user),
            None => Some(identity.first_document(&user)),
        };
        let has_changes = changes.is_some();
        let patch = login_patch(changes, identity, confirmed_until);
        let stored = stored.unwrap_or_else(|| json!({}));
        self.store.merge(USERS, &id, rights::deciding(&self.store, USERS, &stored, patch).finish()).await?;
        self.store.caught_up().await?;

        if has_changes {
            let by = self.store.directory().caller(&user, None, None);
            let event = if old.is_some() { "user.update" } else { "user.create" };
            let details = format!("saved the user {} from the claims of {}", user.username, settings.name);
            self.audit.record(&by, event, details, &[("user_id", &id), ("username", &user.username)]).await;
        }

        outcome?;
        Ok(user)
    }

    fn decide(&self, settings: &SignOnSettings, claimed_user: &ClaimedUser, has_factor: bool) -> Verdict {
        let unknown = claimed_user.unknown.clone().map(Refusal::UnknownInMapping);

        // The provider gives the user nothing here, so existing sessions and tokens stop working too.
        if !claimed_user.has_claimed_memberships {
            let outcome = Err(unknown.unwrap_or_else(|| Refusal::NotAdmitted(settings.registration.claim.clone())));
            return Verdict { outcome, confirmed_until: Some(0) };
        }

        // The missing role or group may be the one that requires a second factor, or sets a quota.
        if let Some(refusal) = unknown {
            return Verdict { outcome: Err(refusal), confirmed_until: None };
        }

        // Only this login is too weak. It neither extends nor ends the earlier ones.
        if !has_factor && self.store.directory().needs_factor(&claimed_user.user) {
            return Verdict { outcome: Err(Refusal::NoFactorAtProvider), confirmed_until: None };
        }

        Verdict { outcome: Ok(()), confirmed_until: Some(self.end_of(settings.token_lifetime)) }
    }

    /// Tells managers why a login has failed. Any user of the provider can cause such entries, so they expire.
    async fn record_refusal(&self, identity: &Identity<'_>, refusal: &Refusal) {
        let name = identity.display_name();
        let details = format!(
            "refused the sign-on of {name} with \"{refusal}\"; the provider sent {}",
            identity.decisive_claims()
        );
        let about = [("user_id", &*identity.user_id()), ("sso_name", &name)];
        self.audit.record_with(&SystemActor, "sso.refuse", details, &about, EntryLifetime::Expiring).await;
    }

    /// The end of a lifetime that starts now, in Unix milliseconds.
    fn end_of(&self, lifetime: Duration) -> i64 {
        self.clock.now().saturating_add(millis(lifetime))
    }

    fn configured(&self) -> Result<&(SignOnSettings, Provider), Refusal> {
        self.configured.as_ref().ok_or(Refusal::NoSignOn)
    }
}

/// The merge patch that a login writes. It marks the added roles and groups as [`FROM_PROVIDER`], so that a later login
/// can remove them.
fn login_patch(changes: Option<Value>, identity: &Identity<'_>, confirmed_until: Option<i64>) -> Value {
    let mut patch = changes.unwrap_or_else(|| json!({}));
    for field in ["roles", "groups"] {
        let Some(entries) = patch.get_mut(field).and_then(Value::as_object_mut) else { continue };
        for source in entries.values_mut() {
            if *source == true {
                *source = FROM_PROVIDER.into();
            }
        }
    }

    // This right has no field. Naming it makes the login decide about it.
    patch[CLAIMS] = Value::Null;
    patch[SIGN_ON_NAME] = identity.display_name().into();
    if let Some(until) = confirmed_until {
        patch[CONFIRMED_UNTIL] = until.into();
    }
    patch
}

/// Reads the verifier and the callback from the secret of a login.
fn attempt(secret: &Secret) -> Result<Attempt, Refusal> {
    let without_ticket = secret.reveal().split(TICKET_SEPARATOR).next().unwrap_or_default();
    let (verifier, callback) = split(without_ticket)?;
    Attempt::new(verifier, &callback).ok_or(Refusal::LoginOver)
}

/// The form of a secret and of a state, which is safe in a cookie and in a URL.
fn join(word: &str, url: &str) -> String {
    format!("{word}.{}", BASE64URL_NOPAD.encode(url.as_bytes()))
}

/// Reverses [`join`].
fn split(text: &str) -> Result<(&str, String), Refusal> {
    let (word, encoded) = text.split_once('.').ok_or(Refusal::LoginOver)?;
    let bytes = BASE64URL_NOPAD.decode(encoded.as_bytes()).map_err(|_| Refusal::LoginOver)?;
    let url = String::from_utf8(bytes).map_err(|_| Refusal::LoginOver)?;
    Ok((word, url))
}

fn refusal(error: ProviderError) -> Refusal {
    match error {
        ProviderError::InvalidCode => Refusal::LoginOver,
        ProviderError::Failed(why) => {
            tracing::warn!(why, "the identity provider has failed");
            Refusal::ProviderFailed(why)
        }
    }
}
