//! Connects a leaf's logins to its uplink.
//!
//! The *uplink* is the leaf's connection to its cluster. A *verifier* is a password hash that the leaf keeps for
//! offline logins. The *password mark* changes with the user's password in the cluster. A leaf is *signed out* once it
//! has lost its access.

use std::sync::{Arc, Weak};
use std::time::Duration;

use knot_node::net::BoxedFuture;

use super::{Login, LoginError, Uplink};
use crate::accounts::authentication::leaf_logins::{ClusterLogin, LeafLogins, LeafOwner, OnLeaf};
use crate::accounts::{Refusal, Secret};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Switches `logins` to leaf mode. Run [`follow_password`] next.
pub(crate) fn connect(uplink: &Arc<Uplink>, logins: &Arc<LeafLogins>, offline_login: Duration) {
    logins.attach(OnLeaf { cluster: Box::new(Arc::downgrade(uplink)), offline_login });
    uplink.attach(logins);
}

/// The reference is weak, so that the accounts do not keep a stopped uplink alive.
impl ClusterLogin for Weak<Uplink> {
    fn verify<'a>(
        &'a self,
        name: &'a str,
        password: &'a Secret,
    ) -> BoxedFuture<'a, Result<Option<LeafOwner>, Refusal>> {
        Box::pin(async move {
            let Some(uplink) = self.upgrade() else { return Ok(None) };
            uplink.ready().await;
            match uplink.login(name, password).await {
                Ok(Login { user, password_mark }) => Ok(Some(LeafOwner { id: user, password_mark })),
                Err(LoginError::Offline) if uplink.status().signed_out => Err(Refusal::LeafSignedOut),
                Err(LoginError::Offline) => Ok(None),
                Err(LoginError::WrongPassword) => Err(Refusal::WrongPassword),
                Err(LoginError::TooManyTries { wait_s }) => Err(Refusal::TooManyTries { wait_s }),
            }
        })
    }

    fn owner(&self) -> Result<LeafOwner, Refusal> {
        let status = self.upgrade().ok_or(Refusal::NeedsCluster)?.status();
        let refusal = if status.signed_out { Refusal::LeafSignedOut } else { Refusal::NeedsCluster };
        let (id, password_mark) = status.user.zip(status.password_mark).ok_or(refusal)?;
        Ok(LeafOwner { id, password_mark })
    }

    fn has_lost_access(&self) -> BoxedFuture<'_, bool> {
        Box::pin(async move {
            // Without its uplink, the leaf cannot tell whether it still has access.
            let Some(uplink) = self.upgrade() else { return true };
            uplink.ready().await;
            uplink.has_lost_access()
        })
    }

    fn last_contact(&self) -> Option<i64> {
        self.upgrade()?.last_contact()
    }
}

/// Erases the verifier after a new cluster password or a sign-out, which ends its sessions permanently.
///
/// The uplink also erases it before it signs in again. That would leave the hash on the disk for too long: the uplink
/// first removes all documents, and after a failure it retries only with its backoff.
pub(crate) async fn follow_password(uplink: &Uplink, logins: &LeafLogins) {
    uplink.ready().await;
    let mut statuses = uplink.watch();
    loop {
        let status = statuses.borrow_and_update().clone();
        if status.signed_out || status.password_mark.is_some() {
            let current = if status.signed_out { None } else { status.password_mark.as_deref() };
            if let Err(error) = logins.revoke_verifiers_except(current).await {
                tracing::debug!(%error, "cannot revoke the offline login; will retry");
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
        }

        let changed =
            statuses.wait_for(|new| new.password_mark != status.password_mark || new.signed_out != status.signed_out);
        if changed.await.is_err() {
            return;
        }
    }
}
