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

mod destination;
mod identity;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use knot_oidc::{Attempt, Claims, Provider, ProviderError, Registration};
use serde_json::{Value, json};

pub use self::destination::Destination;
use self::identity::Identity;
use super::users::Users;
use crate::accounts::authentication::logins::Logins;
use crate::accounts::authentication::sessions::{LoginFrom, Sessions};
use crate::accounts::collections::USERS;
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::session::SessionKey;
use crate::accounts::store::IndexedStore;
use crate::accounts::user::{CLAIMED, CONFIRMED_UNTIL, SUBJECT, User, claimed};
use crate::audit::AuditLog;
use crate::clock::Clock;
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
    /// A value of the claim or `*`, and the name or id of a role.
    pub roles: Vec<(String, String)>,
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
    /// It comes back with the code.
    pub state: String,
    /// The client keeps it for [`SignOn::finish`].
    pub secret: Secret,
}

#[derive(Debug)]
#[doc(hidden)]
pub struct SignOn {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    audit: AuditLog,
    sessions: Arc<Sessions>,
    logins: Arc<Logins>,
    users: Arc<Users>,
    configured: Option<(SignOnSettings, Provider)>,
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
        let (sessions, logins, users) = (sessions.clone(), logins.clone(), users.clone());
        Self {
            store: store.clone(),
            clock: clock.clone(),
            audit: audit.clone(),
            sessions,
            logins,
            users,
            configured: None,
        }
    }

    pub(crate) fn at(self, settings: SignOnSettings, provider: Provider) -> Self {
        Self { configured: Some((settings, provider)), ..self }
    }

    pub fn settings(&self) -> Result<&SignOnSettings, Refusal> {
        Ok(&self.configured()?.0)
    }

    /// `return_to` names a [`Destination`].
    pub async fn begin(&self, return_to: &str, from: &LoginFrom) -> Result<BegunSignOn, Refusal> {
        let (settings, provider) = self.configured()?;
        Destination::parse(return_to, &settings.applications)?;
        self.logins.count_attempt(from)?;
        // The server that finishes may have another callback, and must name this one to the provider.
        let callback = format!("{}{}", settings.url, Self::CALLBACK);
        let secret = Secret::new(join(&BASE64URL_NOPAD.encode(&self.store.fresh_key()), &callback));
        let state = join(&secret.digest(), return_to);
        let url = provider.begin(attempt(&secret)?, state.clone()).await.map_err(refusal)?;
        Ok(BegunSignOn { url: url.into(), state, secret })
    }

    /// The digest of a login's secret, and where its code goes. Anybody can make up a state, so this checks it again.
    pub fn read_state<'a>(&self, state: &'a str) -> Result<(&'a str, Destination), Refusal> {
        let (applications, (digest, return_to)) = (&self.settings()?.applications, split(state)?);
        Ok((digest, Destination::parse(&return_to, applications)?))
    }

    /// Redeems the code, creates or updates the user, and starts a session.
    pub async fn finish(&self, secret: &Secret, code: &Secret, from: &LoginFrom) -> Result<SessionKey, AccountError> {
        let (settings, provider) = self.configured()?;
        self.logins.count_attempt(from)?;
        let claims = provider.finish(attempt(secret)?, code.reveal().to_owned(), self.clock.now());
        let claims = claims.await.map_err(refusal)?;
        let has_factor = settings.checks_second_factor || claims.has_second_factor();
        let user = Box::pin(self.admit(settings, &claims, has_factor)).await?;
        self.sessions.begin_signed_on(&user, has_factor, self.after(settings.session_lifetime), from).await
    }

    /// Brings the user's record in line with the claims. A refused login can only take roles and groups away.
    async fn admit(&self, settings: &SignOnSettings, claims: &Claims, has_factor: bool) -> Result<User, AccountError> {
        let identity = Identity::new(settings, claims).ok_or(Refusal::LoginOver)?;
        let (id, _lock) = (identity.user_id(), self.store.lock().await);
        let knows_cluster = self.store.knows_cluster().await?;
        let stored = self.store.read(USERS, &id).await?;
        planted!(grants, BlockIgnored, let stored = stored.filter(|user| user["active"] != false));
        let old = match &stored {
            Some(stored) => Some(User::read(&id, stored).filter(|user| user.active).ok_or(Refusal::AccountClosed)?),
            // The cluster may have blocked this user.
            None if !knows_cluster => return Err(Refusal::NotJoined.into()),
            None => None,
        };
        let claimed_before = stored.map(|it| &claimed(&it, "roles") | &claimed(&it, "groups")).unwrap_or_default();
        planted!(grants, ClaimsKept, let claimed_before = Default::default());
        let (mut user, given) = identity.apply(&self.store.directory(), old.as_ref(), &claimed_before, &self.clock)?;
        let (until, verdict) = if given.is_empty() {
            (Some(0), Err(Refusal::NotAdmitted(settings.registration.claim.clone())))
        } else if !has_factor && self.store.directory().needs_factor(&user) {
            (None, Err(Refusal::NoFactorAtProvider))
        } else {
            (Some(self.after(settings.token_lifetime)), Ok(()))
        };
        if let Some(old) = old.as_ref().filter(|_| verdict.is_err()) {
            (user.roles, user.groups) = (&user.roles & &old.roles, &user.groups & &old.groups);
        }
        let (event, changes) = match &old {
            Some(old) => ("user.update", old.patch(&user)),
            None => {
                verdict.clone()?;
                self.users.add_starter_records(&user).await?;
                let mut document = user.document();
                // A null would remove a block that arrives between the read and the write.
                document.as_object_mut().and_then(|fields| fields.remove("active"));
                document["issuer"] = json!(settings.registration.issuer);
                document[SUBJECT] = identity.subject().into();
                ("user.create", Some(document))
            }
        };
        let mut patch = changes.clone().unwrap_or_else(|| json!({}));
        for field in ["roles", "groups"] {
            let entries = patch.get_mut(field).and_then(Value::as_object_mut).into_iter().flatten();
            entries.filter(|(_, source)| **source == true).for_each(|(_, source)| *source = CLAIMED.into());
        }
        if let Some(until) = until {
            patch[CONFIRMED_UNTIL] = until.into();
        }
        self.store.merge(USERS, &id, patch).await?;
        self.store.caught_up().await?;
        if changes.is_some() {
            let by = self.store.directory().caller(&user, None, None);
            let details = format!("saved the user {} from the claims of {}", user.username, settings.name);
            self.audit.record(&by, event, details, &[("user_id", &id), ("username", &user.username)]).await;
        }
        Ok(verdict.map(|()| user)?)
    }

    fn after(&self, lifetime: Duration) -> i64 {
        self.clock.now().saturating_add(i64::try_from(lifetime.as_millis()).unwrap_or(i64::MAX))
    }

    fn configured(&self) -> Result<&(SignOnSettings, Provider), Refusal> {
        self.configured.as_ref().ok_or(Refusal::NoSignOn)
    }
}

fn attempt(secret: &Secret) -> Result<Attempt, Refusal> {
    let (verifier, callback) = split(secret.reveal())?;
    Attempt::new(verifier, &callback).ok_or(Refusal::LoginOver)
}

/// The form of a secret and of a state, which is safe in a cookie and in a URL.
fn join(word: &str, url: &str) -> String {
    format!("{word}.{}", BASE64URL_NOPAD.encode(url.as_bytes()))
}

fn split(text: &str) -> Result<(&str, String), Refusal> {
    let decode = |url: &str| String::from_utf8(BASE64URL_NOPAD.decode(url.as_bytes()).ok()?).ok();
    text.split_once('.').and_then(|(word, url)| Some((word, decode(url)?))).ok_or(Refusal::LoginOver)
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
