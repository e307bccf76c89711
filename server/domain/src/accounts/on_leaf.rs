//! Accounts on a leaf. The cluster checks each password, and the leaf then hashes it with its own salt. This
//! verifier, stored in the leaf's `knot.passwords`, allows logins while offline.

use std::fmt;
use std::time::Duration;

use knot_engine::EditError;
use knot_engine::documents::Scope;
use knot_engine::transfer::Transfer;
use knot_node::net::BoxedFuture;
use serde_json::json;

use super::collections::PASSWORDS;
use super::error::AccountError;
use super::fields::{text, time};
use super::refusal::Refusal;
use super::secret::Secret;
use super::service::Accounts;
use super::user::User;

/// A leaf has one, or two while it changes owner.
const VERIFIERS_MAX: usize = 16;
const VERIFIED_AT: &str = "verified_at";
const CLUSTER_MARK: &str = "cluster_mark";

pub(crate) trait ClusterLogin: fmt::Debug + Send + Sync {
    /// Returns the user's id and password mark, or `None` while offline.
    fn verify<'a>(
        &'a self,
        name: &'a str,
        password: &'a Secret,
    ) -> BoxedFuture<'a, Result<Option<(String, String)>, Refusal>>;

    /// When the cluster last accepted the leaf, in Unix milliseconds. Each contact reveals a changed password.
    fn last_contact(&self) -> Option<i64>;
}

#[derive(Debug)]
pub(crate) struct OnLeaf {
    pub(crate) cluster: Box<dyn ClusterLogin>,
    pub(crate) offline_login: Duration,
}

impl Accounts {
    pub(crate) fn become_leaf(&self, leaf: OnLeaf) {
        assert!(self.leaf.set(leaf).is_ok(), "a leaf has one uplink");
    }

    /// Whether this server is a leaf, on which users, roles, groups, templates and variables are read-only.
    pub fn is_leaf(&self) -> bool {
        self.leaf.get().is_some()
    }

    pub(super) fn refuse_on_leaf(&self) -> Result<(), Refusal> {
        if self.is_leaf() { Err(Refusal::ReadOnlyOnLeaf) } else { Ok(()) }
    }

    /// `None` means that the local hash decides.
    pub(super) async fn verify_in_cluster(
        &self,
        name: &str,
        password: &Secret,
    ) -> Result<Option<(User, String)>, AccountError> {
        let Some(leaf) = self.leaf.get() else { return Ok(None) };
        let Some((id, cluster_mark)) = leaf.cluster.verify(name, password).await? else {
            return if self.has_verifier(leaf).await? { Ok(None) } else { Err(Refusal::NeedsCluster.into()) };
        };
        let user = self.directory().user(&id).cloned().ok_or(Refusal::WrongPassword)?;
        let hash = match leaf.offline_login {
            Duration::ZERO => None,
            _ => Some(self.passwords.hash(password, self.fresh_bytes()).await?),
        };
        let _turn = self.turn.lock().await;
        // Sessions carry a local mark, so that a sign-out ends them permanently.
        let known = self.read_intact(PASSWORDS, &id).await?.filter(|known| known[CLUSTER_MARK] == cluster_mark);
        let mark = known.map_or_else(|| self.fresh_id(), |known| text(&known, "mark"));
        let verifier = json!({"hash": hash, "mark": mark, CLUSTER_MARK: cluster_mark, VERIFIED_AT: self.now()});
        self.merge(PASSWORDS, &id, verifier).await?;
        Ok(Some((user, mark)))
    }

    async fn has_verifier(&self, leaf: &OnLeaf) -> Result<bool, AccountError> {
        let Some(owner) = self.directory().users().next().map(|user| user.id.clone()) else { return Ok(false) };
        let verifier = self.read(PASSWORDS, &owner).await?.filter(|verifier| verifier["hash"].is_string());
        let verified_at = verifier.and_then(|verifier| time(&verifier, VERIFIED_AT));
        let is_recent = |at: i64| Duration::from_millis(self.now().abs_diff(at)) < leaf.offline_login;
        Ok(verified_at.is_some_and(|at| is_recent(at) || leaf.cluster.last_contact().is_some_and(is_recent)))
    }

    /// Erases them with their history, and ends their sessions.
    pub(crate) async fn revoke_verifiers_except(&self, mark: Option<&str>) -> Result<(), AccountError> {
        let _turn = self.turn.lock().await;
        let all = self.handle.look(|engine, _| engine.list(&Scope::Global, PASSWORDS, "", None, VERIFIERS_MAX)).await?;
        for summary in all {
            let user = summary.id.key();
            let verifier = self.read_intact(PASSWORDS, user).await?.unwrap_or_default();
            if verifier[CLUSTER_MARK].as_str().is_none_or(|known| Some(known) == mark) {
                continue;
            }
            if !self.handle.transfer(summary.id.clone(), Transfer::Forget(Some(summary.etag))).await? {
                return Err(EditError::Busy.into());
            }
            self.handle.rights().note(Some(user));
            if let Err(error) = self.handle.with_storage(|storage| storage.erase_removed()).await? {
                tracing::warn!(%error, "cannot erase the old password hash from the data files");
            }
        }
        Ok(())
    }
}
