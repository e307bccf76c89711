//! Creates the first administrator through a setup link. There is no default password.

use std::sync::PoisonError;
use std::time::Duration;

use knot_node::hosts;
use tokio::time::Instant;

use super::caller::Caller;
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

impl Accounts {
    /// Issues a single-use code that replaces any previous one. `None` if users exist.
    pub async fn open_setup(&self) -> Result<Option<Secret>, AccountError> {
        self.ready().await?;
        if self.is_leaf() || self.directory().users().len() > 0 {
            return Ok(None);
        }
        let code = self.fresh_secret();
        let setup =
            Setup { digest: code.digest(), until: Instant::now() + Duration::from_millis(SETUP_MS.unsigned_abs()) };
        *self.setup.lock().unwrap_or_else(PoisonError::into_inner) = Some(setup);
        Ok(Some(code))
    }

    pub fn is_setup_open(&self, code: &Secret) -> bool {
        let setup = self.setup.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let is_given = setup.is_some_and(|setup| setup.digest == code.digest() && Instant::now() < setup.until);
        is_given && self.directory().users().len() == 0
    }

    /// Creates the administrator, consumes the code and starts a session.
    pub async fn set_up(&self, code: &Secret, new: NewUser, from: LoginFrom) -> Result<SessionKey, AccountError> {
        self.tries.count_host(hosts::host(from.address), self.now())?;
        let _turn = self.turn.lock().await;
        self.caught_up().await?;
        if !self.is_setup_open(code) {
            return Err(Refusal::SetupOver.into());
        }
        let new = NewUser { roles: [ADMINISTRATOR.to_owned()].into(), active: true, ..new };
        let id = self.create_user_in_turn(&Caller::machine(), new).await?;
        *self.setup.lock().unwrap_or_else(PoisonError::into_inner) = None;
        let user = self.directory().user(&id).cloned().ok_or(Refusal::Unknown("user"))?;
        self.begin_session(&user, self.password_mark(&id).await?, &from).await
    }
}
