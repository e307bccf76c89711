//! Logins on a leaf. The cluster checks each password, and the leaf then hashes it with its own salt. This
//! verifier, stored in the leaf's `knot.passwords`, allows logins while offline.
//!
//! A verifier has two marks, which tell when it and its sessions are outdated:
//!
//! - The *cluster mark* is the cluster's [`LeafOwner::password_mark`] at the time of the login.
//! - The *local mark*, in the field `mark`, is random. A session is valid only while the mark of its login is current.
//!   A verifier that is erased and created again gets a new one, even for the same password.
//!
//! Erasing an outdated verifier ends its sessions permanently, but a full disk can delay that. Each request therefore
//! also checks what the uplink has last heard from the cluster, which needs no write.
//!
//! A user with a second factor or single sign-on logs in through a link instead, which the leaf gives to its admin token.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use knot_engine::EditError;
use knot_engine::transfer::Transfer;
use knot_node::net::BoxedFuture;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::codes::VerifiedUser;
use super::credentials::Credentials;
use crate::accounts::caller::Caller;
use crate::accounts::collections::PASSWORDS;
use crate::accounts::credential::Credential;
use crate::accounts::error::AccountError;
use crate::accounts::refusal::Refusal;
use crate::accounts::secret::Secret;
use crate::accounts::store::IndexedStore;
use crate::clock::Clock;
use crate::records::fields::{text, time};

/// The most verifiers that are looked at. A leaf has one, or two while it changes owner.
const VERIFIERS_MAX: usize = 16;
const LINK_LIFETIME: Duration = Duration::from_secs(300);
/// The field of a verifier that says when the cluster last accepted the password.
const VERIFIED_AT: &str = "verified_at";
/// The field of a verifier with the cluster's password mark at that time.
const CLUSTER_MARK: &str = "cluster_mark";

/// The user of a leaf, as the cluster knows them.
pub(crate) struct LeafOwner {
    pub(crate) id: String,
    /// A digest that changes with the password, and when the password stops being enough for a login.
    pub(crate) password_mark: String,
}

/// What logins need from a leaf's uplink, which belongs to a higher layer.
pub(crate) trait ClusterLogin: fmt::Debug + Send + Sync {
    /// Returns the user's id and password mark, or `None` while offline.
    fn verify<'a>(&'a self, name: &'a str, password: &'a Secret)
    -> BoxedFuture<'a, Result<Option<LeafOwner>, Refusal>>;

    /// The id and password mark of the leaf's user, as of the last contact.
    fn owner(&self) -> Result<LeafOwner, Refusal>;

    /// Whether the cluster has withdrawn the leaf's access, even if the leaf could not store that. It waits until the
    /// uplink has loaded its state.
    fn has_lost_access(&self) -> BoxedFuture<'_, bool>;

    /// When the cluster last accepted the leaf, in Unix milliseconds. Each contact reveals a changed password.
    fn last_contact(&self) -> Option<i64>;
}

/// How a leaf checks passwords.
#[derive(Debug)]
pub(crate) struct OnLeaf {
    pub(crate) cluster: Box<dyn ClusterLogin>,
    /// How long a verifier works without contact with the cluster. With zero, the leaf stores no hash.
    pub(crate) offline_login: Duration,
}

/// A login link that has not been used.
#[derive(Debug)]
struct LoginLink {
    code_digest: String,
    until: Instant,
}

/// Checks passwords and login links on a leaf. It does nothing on a cluster server.
#[derive(Debug)]
pub(crate) struct LeafLogins {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    credentials: Arc<Credentials>,
    leaf: OnceLock<OnLeaf>,
    link: Mutex<Option<LoginLink>>,
}

impl LeafLogins {
    pub(crate) fn new(store: &Arc<IndexedStore>, clock: &Arc<Clock>, credentials: &Arc<Credentials>) -> Self {
        Self {
            store: store.clone(),
            clock: clock.clone(),
            credentials: credentials.clone(),
            leaf: OnceLock::new(),
            link: Mutex::default(),
        }
    }

    /// Makes this server a leaf.
    pub(crate) fn attach(&self, leaf: OnLeaf) {
        assert!(self.leaf.set(leaf).is_ok(), "a leaf has one uplink");
        self.store.become_leaf();
    }

    /// Asks the cluster to check the password. Returns `None` if the local hash decides instead: on a cluster server,
    /// and on an offline leaf with a recent verifier.
    pub(crate) async fn verify(&self, name: &str, password: &Secret) -> Result<Option<VerifiedUser>, AccountError> {
        let Some(leaf) = self.leaf.get() else { return Ok(None) };
        let Some(owner) = leaf.cluster.verify(name, password).await? else {
            return if self.allows_offline_login(leaf).await? { Ok(None) } else { Err(Refusal::NeedsCluster.into()) };
        };

        let hash = if leaf.offline_login.is_zero() { None } else { Some(self.credentials.hash(password).await?) };
        let verifier = json!({"hash": hash, VERIFIED_AT: self.clock.now()});
        self.store_verifier(&owner.id, &owner.password_mark, verifier).await.map(Some)
    }

    /// Issues the code of a login link, in place of the last one.
    pub(crate) fn issue_link(&self, by: &Caller) -> Result<Secret, Refusal> {
        self.owner()?;
        if by.user().is_some() {
            return Err(Refusal::NeedsAdminToken);
        }

        let code = self.store.fresh_secret();
        *self.link() = Some(LoginLink { code_digest: code.digest(), until: Instant::now() + LINK_LIFETIME });
        Ok(code)
    }

    /// Consumes the login link, if `code` is its code and it has not expired.
    pub(crate) async fn redeem_link(&self, code: &Secret) -> Result<VerifiedUser, AccountError> {
        let owner = self.owner()?;
        let is_valid = |link: &mut LoginLink| link.code_digest == code.digest() && Instant::now() < link.until;
        self.link().take_if(is_valid).ok_or(Refusal::LoginOver)?;
        self.store_verifier(&owner.id, &owner.password_mark, json!({})).await
    }

    /// Whether this server is a leaf whose access the cluster has withdrawn. No credential of a user is valid then.
    pub(crate) async fn has_lost_access(&self) -> bool {
        let Some(leaf) = self.leaf.get() else { return false };
        leaf.cluster.has_lost_access().await
    }

    /// Whether the user's verifier and its sessions are invalid, although the leaf may not have erased it yet.
    pub(crate) async fn is_revoked(&self, user: &str) -> Result<bool, AccountError> {
        if self.has_lost_access().await {
            return Ok(true);
        }

        // A cluster server has no owner, and neither has a leaf before its first contact.
        let Ok(owner) = self.owner() else { return Ok(false) };
        let verifier = self.store.read(PASSWORDS, user).await?.unwrap_or_default();
        Ok(is_outdated(&verifier, Some(&owner.password_mark)))
    }

    fn owner(&self) -> Result<LeafOwner, Refusal> {
        self.leaf.get().ok_or(Refusal::NotALeaf)?.cluster.owner()
    }

    fn link(&self) -> MutexGuard<'_, Option<LoginLink>> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the marks to the fields in `verifier`, and merges them into the user's record.
    async fn store_verifier(
        &self,
        id: &str,
        cluster_mark: &str,
        mut verifier: Value,
    ) -> Result<VerifiedUser, AccountError> {
        let user = self.store.directory().user(id).cloned().ok_or(Refusal::WrongPassword)?;
        let _lock = self.store.lock().await;
        let known = self.store.read_intact(PASSWORDS, id).await?.filter(|known| known[CLUSTER_MARK] == cluster_mark);

        // A login link brings no hash. A stored hash with another cluster mark must not survive under this one.
        if known.is_none() && verifier.get("hash").is_none() {
            verifier["hash"] = Value::Null;
        }

        // Sessions carry a local mark, so that a sign-out ends them permanently.
        verifier["mark"] = known.map_or_else(|| self.store.fresh_id(), |known| text(&known, "mark")).into();
        verifier[CLUSTER_MARK] = cluster_mark.into();
        self.store.merge(PASSWORDS, id, verifier.clone()).await?;
        Ok(VerifiedUser { user, credential: Credential::new(verifier) })
    }

    /// Erases the verifiers whose cluster mark is not `mark`, with their history, and ends their sessions.
    pub(crate) async fn revoke_verifiers_except(&self, mark: Option<&str>) -> Result<(), AccountError> {
        let _lock = self.store.lock().await;
        let all = self.store.list(PASSWORDS, "", None, VERIFIERS_MAX).await?;
        for summary in all {
            let user = summary.id.key();
            let verifier = self.store.read_intact(PASSWORDS, user).await?.unwrap_or_default();
            if !is_outdated(&verifier, mark) {
                continue;
            }

            if !self.store.handle().transfer(summary.id.clone(), Transfer::Forget(Some(summary.etag))).await? {
                return Err(EditError::Busy.into());
            }

            // Trigger a new check of the user's rights, now that their sessions have ended.
            self.store.handle().rights().note(Some(user));
            if let Err(error) = self.store.handle().with_storage(|storage| storage.erase_removed()).await? {
                tracing::warn!(%error, "cannot erase the old password hash from the data files");
            }
        }
        Ok(())
    }

    /// Whether the leaf has a hash of its user's password, and the cluster has confirmed it recently enough.
    async fn allows_offline_login(&self, leaf: &OnLeaf) -> Result<bool, AccountError> {
        let Some(owner) = self.store.directory().users().next().map(|user| user.id.clone()) else { return Ok(false) };
        if self.is_revoked(&owner).await? {
            return Ok(false);
        }

        let verifier = self.store.read(PASSWORDS, &owner).await?.filter(|verifier| verifier["hash"].is_string());
        let Some(verified_at) = verifier.and_then(|verifier| time(&verifier, VERIFIED_AT)) else { return Ok(false) };

        // A contact counts like a login, because it would have revealed a changed password.
        let is_recent = |at: i64| Duration::from_millis(self.clock.now().abs_diff(at)) < leaf.offline_login;
        Ok(is_recent(verified_at) || leaf.cluster.last_contact().is_some_and(is_recent))
    }
}

/// Whether the verifier has a cluster mark other than `current`.
fn is_outdated(verifier: &Value, current: Option<&str>) -> bool {
    verifier[CLUSTER_MARK].as_str().is_some_and(|known| Some(known) != current)
}
