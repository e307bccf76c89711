//! Creates the first administrator through a setup link. There is no default password.
//!
//! Behind a load balancer, a link can land on any member. So in a cluster, the code is its expiry time, signed with the
//! cluster key. A replicated record would not do: a new server can adopt its cluster's identity only while it is empty.
//!
//! A code is bound to the period without users in which it was issued, its *epoch*. So it stays invalid after the first
//! account, even if a restore deletes all users again.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use data_encoding::BASE64URL;
use knot_engine::NodeId;
use tokio::time::Instant;

use super::users::{NewUser, Users};
use crate::accounts::authentication::credentials::Credentials;
use crate::accounts::authentication::logins::Logins;
use crate::accounts::authentication::sessions::{LoginFrom, Sessions};
use crate::accounts::caller::Caller;
use crate::accounts::directory::SetupEpoch;
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::role::ADMINISTRATOR;
use crate::accounts::secret::Secret;
use crate::accounts::session::SessionKey;
use crate::accounts::store::IndexedStore;
use crate::clock::Clock;

/// Lifetime of a setup link.
pub const SETUP_MS: i64 = 3_600_000;
/// How far the clock of the issuing server may be ahead.
const CLOCK_LEAD_MS_MAX: i64 = 600_000;
const KEY_PURPOSE: &str = "setup link";

/// A code that this server has issued.
#[derive(Clone, Debug)]
struct Issued {
    digest: String,
    epoch: SetupEpoch,
    /// Monotonic, because machines often boot before their clock is set.
    until: Instant,
}

/// Issues and redeems setup codes.
#[derive(Debug)]
pub(crate) struct Setup {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    credentials: Arc<Credentials>,
    sessions: Arc<Sessions>,
    logins: Arc<Logins>,
    users: Arc<Users>,
    latest: Mutex<Option<Issued>>,
}

impl Setup {
    pub(crate) fn new(
        store: &Arc<IndexedStore>,
        clock: &Arc<Clock>,
        credentials: &Arc<Credentials>,
        sessions: &Arc<Sessions>,
        logins: &Arc<Logins>,
        users: &Arc<Users>,
    ) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            credentials: credentials.clone(),
            sessions: sessions.clone(),
            logins: logins.clone(),
            users: users.clone(),
            latest: Mutex::default(),
        }
    }

    /// Issues a code, unless users exist.
    pub(crate) async fn open(&self) -> Result<Option<Secret>, AccountError> {
        self.store.ready().await?;
        let Some(epoch) = self.epoch() else { return Ok(None) };

        let (me, secrets) = self
            .store
            .handle()
            .query(|engine, _| (engine.me().record.node, engine.derive_secrets(KEY_PURPOSE)))
            .await?;
        let code = match secrets.first() {
            Some((_, secret)) => sign(secret, me, epoch, self.clock.now().saturating_add(SETUP_MS)),
            // A standalone server has no cluster key, and no peers that would need to check the code.
            None => self.store.fresh_secret(),
        };

        let until = Instant::now() + Duration::from_millis(SETUP_MS.unsigned_abs());
        let issued = Issued { digest: code.digest(), epoch, until };
        *self.latest() = Some(issued);
        Ok(Some(code))
    }

    /// Whether `code` is the latest code of this server, and still valid.
    pub(crate) fn is_open(&self, code: &Secret) -> bool {
        let issued = self.latest().clone();
        issued.is_some_and(|issued| {
            issued.digest == code.digest() && Instant::now() < issued.until && self.epoch() == Some(issued.epoch)
        })
    }

    pub(crate) async fn knows_all_users(&self) -> Result<bool, AccountError> {
        Ok(self.store.knows_cluster().await?)
    }

    /// Whether `code` is a valid code of this server or of another member.
    pub(crate) async fn accepts(&self, code: &Secret) -> Result<bool, AccountError> {
        // Until this server has synced, its cluster may have users that it lacks.
        if !self.knows_all_users().await? {
            return Ok(false);
        }

        let is_own_latest = self.latest().as_ref().is_some_and(|issued| issued.digest == code.digest());
        if is_own_latest { Ok(self.is_open(code)) } else { self.is_signed_by_member(code).await }
    }

    /// Whether a member has signed `code` in the current epoch, and it has not expired.
    async fn is_signed_by_member(&self, code: &Secret) -> Result<bool, AccountError> {
        let Some(until_ms) = expiry_ms(code) else { return Ok(false) };
        let left_ms = until_ms.saturating_sub(self.clock.now());
        if !(1..=SETUP_MS + CLOCK_LEAD_MS_MAX).contains(&left_ms) {
            return Ok(false);
        }
        let Some(epoch) = self.epoch() else { return Ok(false) };

        let query = self.store.handle().query(|engine, _| {
            let members: Vec<NodeId> = engine.members().map(|member| member.record.node).collect();
            (members, engine.derive_secrets(KEY_PURPOSE))
        });
        let (members, secrets) = query.await?;

        // A code names neither its issuer nor its key, so try each pair.
        let digest = code.digest();
        let is_signed_by =
            |member| secrets.iter().any(|(_, secret)| sign(secret, member, epoch, until_ms).digest() == digest);
        Ok(members.into_iter().any(is_signed_by))
    }

    pub(crate) async fn redeem(
        &self,
        code: &Secret,
        new: NewUser,
        from: LoginFrom,
    ) -> Result<SessionKey, AccountError> {
        self.logins.count_attempt(&from)?;
        let _lock = self.store.lock().await;
        self.store.caught_up().await?;
        if !self.accepts(code).await? {
            return Err(Refusal::SetupOver.into());
        }

        let new = NewUser { roles: [ADMINISTRATOR.to_owned()].into(), active: true, ..new };
        let id = self.store.fresh_id();
        let hash = self.credentials.hash(&new.password).await?;
        let id = self.users.create_locked(&Caller::machine(), id, new, hash).await?;
        *self.latest() = None;

        let user = self.store.directory().user(&id).cloned().ok_or(Refusal::Unknown("user"))?;
        self.sessions.begin(&user, self.credentials.login_mark(&id).await?, &from).await
    }

    /// The current epoch, or `None` if no setup is possible. A leaf gets its users from its cluster, so it is never set
    /// up. Nor is a server without passwords.
    fn epoch(&self) -> Option<SetupEpoch> {
        if self.store.is_leaf() || self.credentials.check_enabled().is_err() {
            None
        } else {
            self.store.directory().setup_epoch()
        }
    }

    fn latest(&self) -> MutexGuard<'_, Option<Issued>> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Builds a code: 8 bytes with its expiry in Unix milliseconds, then 24 bytes of a keyed hash.
fn sign(secret: &[u8; 32], issuer: NodeId, epoch: SetupEpoch, until_ms: i64) -> Secret {
    let expiry = until_ms.to_be_bytes();
    let mut hasher = blake3::Hasher::new_keyed(secret);
    hasher.update(issuer.to_string().as_bytes()).update(&epoch.0).update(&expiry);

    let mut code = *hasher.finalize().as_bytes();
    code[..expiry.len()].copy_from_slice(&expiry);
    Secret::fresh(code)
}

fn expiry_ms(code: &Secret) -> Option<i64> {
    let bytes = BASE64URL.decode(code.reveal().as_bytes()).ok()?;
    bytes.first_chunk().copied().map(i64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[tokio::test]
    async fn only_the_latest_code_creates_the_administrator_and_only_once() {
        let fixture = Fixture::start();
        let accounts = fixture.accounts();
        let earlier = accounts.open_setup().await.unwrap().unwrap();
        let code = accounts.open_setup().await.unwrap().unwrap();
        let redeem = |code| accounts.set_up(code, Fixture::new_user("ann"), Fixture::login_from());
        assert_eq!(redeem(&earlier).await.err(), Some(Refusal::SetupOver.into()));
        let session = redeem(&code).await.unwrap();
        assert_eq!(accounts.by_session(&session).await.unwrap().unwrap().permissions, Caller::machine().permissions);
        assert_eq!(redeem(&code).await.err(), Some(Refusal::SetupOver.into()));
        assert_eq!(accounts.open_setup().await, Ok(None));
    }
}
