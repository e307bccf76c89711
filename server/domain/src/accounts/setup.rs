//! Creates the first administrator through a setup link. There is no default password.
//!
//! Behind a load balancer, a link can land on any member. So in a cluster, the code is its expiry time, signed with the
//! cluster key. A replicated record would not do: a new server can adopt its cluster's identity only while it is empty.
//!
//! A code is bound to the period without users in which it was issued. So it stays invalid
//! after the first account, even if a restore deletes all users again.

use std::sync::PoisonError;
use std::time::Duration;

use data_encoding::BASE64URL;
use knot_engine::NodeId;
use knot_node::hosts;
use tokio::time::Instant;

use super::caller::Caller;
use super::directory::Vacancy;
use super::error::AccountError;
use super::login::LoginFrom;
use super::operations::NewUser;
use super::refusal::Refusal;
use super::role::ADMINISTRATOR;
use super::secret::Secret;
use super::service::{Accounts, Setup};
use super::session::SessionKey;

/// Lifetime of a setup link.
pub const SETUP_MS: i64 = 3_600_000;
/// How far the clock of the issuing server may be ahead.
const CLOCK_LEAD_MS_MAX: i64 = 600_000;
const KEY_PURPOSE: &str = "setup link";

impl Accounts {
    /// Issues a code that works until a user exists. A standalone server forgets its previous one. `None` if users exist.
    pub async fn open_setup(&self) -> Result<Option<Secret>, AccountError> {
        self.ready().await?;
        let Some(vacancy) = self.vacancy() else { return Ok(None) };
        let (me, secrets) =
            self.handle.look(|engine, _| (engine.me().record.node, engine.derive_secrets(KEY_PURPOSE))).await?;
        let code = match secrets.first() {
            Some((_, secret)) => sign(secret, me, vacancy, self.now().saturating_add(SETUP_MS)),
            None => self.fresh_secret(),
        };
        let until = Instant::now() + Duration::from_millis(SETUP_MS.unsigned_abs());
        let setup = Setup { digest: code.digest(), vacancy, until };
        *self.setup.lock().unwrap_or_else(PoisonError::into_inner) = Some(setup);
        Ok(Some(code))
    }

    /// Knows only the latest code of this server. See [`Accounts::accepts_setup_code`].
    pub fn is_setup_open(&self, code: &Secret) -> bool {
        let setup = self.setup.lock().unwrap_or_else(PoisonError::into_inner).clone();
        setup.is_some_and(|setup| {
            setup.digest == code.digest() && Instant::now() < setup.until && self.vacancy() == Some(setup.vacancy)
        })
    }

    /// Whether this server has met its configured peers and synced with them. Until then, its cluster may have users
    /// that it lacks, so it accepts no setup code.
    pub async fn knows_all_users(&self) -> Result<bool, AccountError> {
        let has_joined = self.handle.look(|engine, now| !engine.is_joining() && engine.first_sync(now).is_some());
        let has_joined = has_joined.await?;
        self.caught_up().await?;
        Ok(has_joined)
    }

    /// Whether `code` is a valid code of this server or of another member.
    pub async fn accepts_setup_code(&self, code: &Secret) -> Result<bool, AccountError> {
        if !self.knows_all_users().await? {
            return Ok(false);
        }
        let own = self.setup.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(|setup| setup.digest.clone());
        if own == Some(code.digest()) {
            return Ok(self.is_setup_open(code));
        }
        let is_current =
            |until_ms: &i64| (1..=SETUP_MS + CLOCK_LEAD_MS_MAX).contains(&until_ms.saturating_sub(self.now()));
        let Some(until_ms) = expiry_ms(code).filter(is_current) else { return Ok(false) };
        let Some(vacancy) = self.vacancy() else { return Ok(false) };
        let look = self.handle.look(|engine, _| {
            let members: Vec<NodeId> = engine.members().map(|member| member.record.node).collect();
            (members, engine.derive_secrets(KEY_PURPOSE))
        });
        let (members, secrets) = look.await?;
        let digest = code.digest();
        let is_signed_by =
            |member| secrets.iter().any(|(_, secret)| sign(secret, member, vacancy, until_ms).digest() == digest);
        Ok(members.into_iter().any(is_signed_by))
    }

    /// Creates the administrator, consumes the code and starts a session.
    pub async fn set_up(&self, code: &Secret, new: NewUser, from: LoginFrom) -> Result<SessionKey, AccountError> {
        self.tries.count_host(hosts::host(from.address), self.now())?;
        let _turn = self.turn.lock().await;
        self.caught_up().await?;
        if !self.accepts_setup_code(code).await? {
            return Err(Refusal::SetupOver.into());
        }
        let new = NewUser { roles: [ADMINISTRATOR.to_owned()].into(), active: true, ..new };
        let id = self.create_user_in_turn(&Caller::machine(), new).await?;
        *self.setup.lock().unwrap_or_else(PoisonError::into_inner) = None;
        let user = self.directory().user(&id).cloned().ok_or(Refusal::Unknown("user"))?;
        self.begin_session(&user, self.password_mark(&id).await?, &from).await
    }

    /// A leaf gets its users from its cluster, so it is never set up.
    fn vacancy(&self) -> Option<Vacancy> {
        if self.is_leaf() { None } else { self.directory().vacancy() }
    }
}

/// `expiry in Unix milliseconds (8) | tag (24)`
fn sign(secret: &[u8; 32], issuer: NodeId, vacancy: Vacancy, until_ms: i64) -> Secret {
    let expiry = until_ms.to_be_bytes();
    let mut hasher = blake3::Hasher::new_keyed(secret);
    hasher.update(issuer.to_string().as_bytes()).update(&vacancy.0).update(&expiry);
    let mut code = *hasher.finalize().as_bytes();
    code[..expiry.len()].copy_from_slice(&expiry);
    Secret::fresh(code)
}

fn expiry_ms(code: &Secret) -> Option<i64> {
    let bytes = BASE64URL.decode(code.reveal().as_bytes()).ok()?;
    bytes.first_chunk().copied().map(i64::from_be_bytes)
}
