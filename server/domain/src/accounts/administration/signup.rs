//! Lets visitors create their own accounts, with an [invitation](super::invitations) or into a configured role.
//!
//! A *visitor* is a person without an account. Sign-ups without an invitation are limited for each hour, in total and
//! for each *host*, which is an IPv4 address or an IPv6 /64.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use knot_node::hosts::{self, Host};
use tokio::time::Instant;

use super::invitations::{Invitation, Invitations};
use super::users::{NewUser, Users};
use crate::accounts::authentication::credentials::Credentials;
use crate::accounts::authentication::logins::Logins;
use crate::accounts::authentication::sessions::{LoginFrom, Sessions};
use crate::accounts::caller::Caller;
use crate::accounts::error::AccountError;
use crate::accounts::permission::{Permission, Permissions};
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::session::SessionKey;
use crate::accounts::store::IndexedStore;
use crate::accounts::user::User;
use crate::audit::AuditLog;

const HOUR: Duration = Duration::from_secs(3_600);
/// One host may use the server's hourly sign-ups divided by this.
const HOST_DIVISOR: u32 = 10;
/// A role with any other permission takes no visitors, because it would let them manage or watch the cluster.
const FOR_VISITORS: [Permission; 6] = [
    Permission::UseTokens,
    Permission::UseSpaces,
    Permission::ShareSpaces,
    Permission::TransferSpaces,
    Permission::ReadDocuments,
    Permission::EditDocuments,
];

/// What a visitor enters.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct Visitor {
    pub username: String,
    pub email: String,
    pub password: Secret,
    /// The code of an invitation.
    pub invitation: Option<Secret>,
}

/// Checks and creates the accounts of visitors.
#[derive(Debug)]
#[doc(hidden)]
pub struct SignUp {
    store: Arc<IndexedStore>,
    audit: AuditLog,
    credentials: Arc<Credentials>,
    sessions: Arc<Sessions>,
    logins: Arc<Logins>,
    users: Arc<Users>,
    invitations: Invitations,
    /// The name or id of the role for visitors without an invitation.
    open_role: Option<String>,
    /// How many such visitors this server admits in an hour.
    per_hour: u32,
    recent: Mutex<RecentSignUps>,
}

/// The sign-ups without an invitation since the start of an hour of running time.
#[derive(Debug, Default)]
struct RecentSignUps {
    since: Option<Instant>,
    total: u32,
    by_host: BTreeMap<Host, u32>,
}

/// A checked sign-up.
struct Admission {
    user: User,
    invitation: Option<Invitation>,
}

impl SignUp {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        audit: &AuditLog,
        credentials: &Arc<Credentials>,
        sessions: &Arc<Sessions>,
        logins: &Arc<Logins>,
        users: &Arc<Users>,
        invitations: Invitations,
    ) -> Self {
        Self {
            store: store.clone(),
            audit: audit.clone(),
            credentials: credentials.clone(),
            sessions: sessions.clone(),
            logins: logins.clone(),
            users: users.clone(),
            invitations,
            open_role: None,
            per_hour: 0,
            recent: Mutex::default(),
        }
    }

    pub(crate) fn with_open_role(self, open_role: Option<String>, per_hour: u32) -> Self {
        Self { open_role, per_hour, ..self }
    }

    /// The operations on invitations.
    pub const fn invitations(&self) -> &Invitations {
        &self.invitations
    }

    /// Whether visitors may sign up without an invitation.
    pub fn is_open(&self) -> bool {
        !self.store.is_leaf() && self.credentials.check_enabled().is_ok() && self.open_role_id().is_ok()
    }

    /// Fails with the reason why this server would refuse any name and password.
    pub async fn check_open(&self, code: Option<&Secret>) -> Result<(), AccountError> {
        self.store.refuse_on_leaf()?;
        self.credentials.check_enabled()?;
        self.store.ready().await?;
        match code {
            Some(code) => self.invitations.open(code).await.map(drop),
            None => Ok(self.open_role_id().map(drop)?),
        }
    }

    /// Creates the account and starts a session.
    pub async fn sign_up(&self, visitor: Visitor, from: LoginFrom) -> Result<SessionKey, AccountError> {
        self.store.refuse_on_leaf()?;
        self.credentials.check_enabled()?;
        self.logins.count_attempt(&from)?;
        self.store.caught_up().await?;
        let host = hosts::host(from.address);

        // Hashing is slow, so it comes after a first check and outside the lock.
        self.admit(&visitor, host).await?;
        let hash = self.credentials.hash(&visitor.password).await?;

        // Check again: another visitor may have taken the name or the invitation meanwhile.
        let lock = self.store.lock().await;
        self.store.caught_up().await?;
        let Admission { user, invitation } = self.admit(&visitor, host).await?;
        match &invitation {
            // End it first, so that a crash cannot leave both an account and a usable link.
            Some(invitation) => self.invitations.end(invitation).await?,
            None => self.recent.lock().unwrap_or_else(PoisonError::into_inner).count(host),
        }
        self.users.insert(&user, hash).await?;
        self.store.caught_up().await?;
        drop(lock);

        self.audit_sign_up(&user, invitation.as_ref(), &from).await;
        self.sessions.begin(&user, self.credentials.login_mark(&user.id).await?, &from).await
    }

    /// Checks everything but the password, and writes nothing.
    async fn admit(&self, visitor: &Visitor, host: Host) -> Result<Admission, AccountError> {
        let Visitor { username, email, invitation: code, .. } = visitor.clone();
        let new = NewUser { username, email, active: true, ..NewUser::default() };
        match code {
            Some(code) => self.admit_invited(new, &code).await,
            None => Ok(self.admit_uninvited(new, host)?),
        }
    }

    /// The account is checked as if its inviter created it now.
    async fn admit_invited(&self, mut new: NewUser, code: &Secret) -> Result<Admission, AccountError> {
        let (invitation, inviter) = self.invitations.open(code).await?;
        new.roles = invitation.roles.clone();
        new.rest.groups = Some(invitation.groups.clone());

        let user = self.users.plan(&inviter, self.store.fresh_id(), new)?;
        Ok(Admission { user, invitation: Some(invitation) })
    }

    fn admit_uninvited(&self, mut new: NewUser, host: Host) -> Result<Admission, Refusal> {
        new.roles.insert(self.open_role_id()?);
        self.recent.lock().unwrap_or_else(PoisonError::into_inner).check(host, self.per_hour, Instant::now())?;

        // The operator has configured the role, and it has only permissions for visitors, so no user needs to hold it.
        let user = self.users.plan(&Caller::machine(), self.store.fresh_id(), new)?;
        Ok(Admission { user, invitation: None })
    }

    async fn audit_sign_up(&self, user: &User, invitation: Option<&Invitation>, from: &LoginFrom) {
        let by = self.store.directory().caller(user, None, None);
        let mut details = format!("signed up from {}", from.address);
        let mut about = vec![("user_id", user.id.as_str()), ("username", user.username.as_str())];
        if let Some(invitation) = invitation {
            details = format!("{details} with the invitation {:?}", invitation.note);
            about.push(("invitation_id", invitation.id.as_str()));
        }
        self.audit.record(&by, "user.signup", details, &about).await;
    }

    /// The id of the role for visitors without an invitation. Fails with the reason why this server takes none.
    fn open_role_id(&self) -> Result<String, Refusal> {
        let name = self.open_role.as_ref().ok_or(Refusal::SignUpClosed("`signup_role` is not set"))?;
        let directory = self.store.directory();
        let role = directory.find_role(name).ok_or(Refusal::SignUpClosed("`signup_role` names no role"))?;
        if !FOR_VISITORS.into_iter().collect::<Permissions>().covers(role.allows()) {
            return Err(Refusal::SignUpClosed("the role of `signup_role` has permissions for operators"));
        }
        Ok(role.id.clone())
    }
}

impl RecentSignUps {
    /// Fails if this hour has no room for another sign-up from `host`. Starts a new hour if the last one has ended.
    fn check(&mut self, host: Host, per_hour: u32, now: Instant) -> Result<(), Refusal> {
        let since = match self.since {
            Some(since) if now < since + HOUR => since,
            Some(_) | None => {
                *self = Self { since: Some(now), ..Self::default() };
                now
            }
        };

        let from_host = self.by_host.get(&host).copied().unwrap_or(0);
        if self.total < per_hour && from_host < per_hour.div_ceil(HOST_DIVISOR) {
            return Ok(());
        }
        Err(Refusal::TooManySignUps { wait_s: (since + HOUR - now).as_secs() + 1 })
    }

    fn count(&mut self, host: Host) {
        self.total += 1;
        *self.by_host.entry(host).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_gets_a_tenth_of_the_sign_ups_of_an_hour() {
        let (mut recent, start) = (RecentSignUps::default(), Instant::now());
        let mut admitted = |host: u8, now| {
            let mut sign_up = || recent.check([host; 8], 20, now).map(|()| recent.count([host; 8]));
            (0..5).filter(|_| sign_up().is_ok()).count()
        };
        let counts: Vec<usize> = (0..12).map(|host| admitted(host, start)).collect();
        assert_eq!(counts, [2, 2, 2, 2, 2, 2, 2, 2, 2, 2, 0, 0]);
        assert_eq!((admitted(0, start + HOUR / 2), admitted(0, start + HOUR)), (0, 2));
    }
}
