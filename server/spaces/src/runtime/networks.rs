//! One network for each owner, so that the spaces of different users cannot reach each other.
//!
//! Docker isolates its bridge networks from each other. Since release 4.2, Podman does the same for those that are
//! created through this API. Each network takes a subnet from a small pool, so unused ones are removed before a new one
//! is created.

use serde::Deserialize;
use serde_json::json;
use tokio::sync::RwLockReadGuard;

use super::client::{Call, encoded};
use super::read::{Phase, Summary};
use super::{CALL_TIMEOUT, LABEL_CLUSTER, LABEL_NETWORK, LABEL_NODE, LOG_TARGET, Runtime, RuntimeError, optional};
use crate::templates::Platform;

pub(crate) const NETWORK_PREFIX: &str = "knot-owner-";
const NODE_ID_CHARS: usize = 8;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Network {
    name: String,
}

impl Runtime {
    /// The name of an owner's network. Servers that share a runtime have separate networks, so none removes what
    /// another is about to use.
    pub(super) fn network_of(&self, owner_id: &str) -> String {
        format!("{NETWORK_PREFIX}{:.NODE_ID_CHARS$}-{owner_id}", self.owner.node_id)
    }

    /// Creates the network if it is missing. It is not pruned while the returned guard is held.
    pub(super) async fn ensure_network(&self, name: &str) -> Result<RwLockReadGuard<'_, ()>, RuntimeError> {
        let guard = self.network_lock.write().await;
        let found = self.client.execute(Call::get(format!("/networks/{}", encoded(name))));
        if optional(self.within("inspect a network", CALL_TIMEOUT, found).await)?.is_none() {
            self.prune_networks().await?;
            let labels = json!({LABEL_CLUSTER: self.owner.cluster, LABEL_NODE: self.owner.node_id});
            let body = json!({"Name": name, "Driver": "bridge", "CheckDuplicate": true, "Labels": labels});
            let created = self.client.execute(Call::post("/networks/create").with_body(body));
            self.within("create the owner's network", CALL_TIMEOUT, created).await.map_err(explain)?;
        }
        Ok(guard.downgrade())
    }

    /// Prunes the networks. A failure is harmless, because the next new network repeats this.
    pub(super) async fn remove_unused_networks(&self) {
        let _guard = self.network_lock.write().await;
        if let Err(error) = self.prune_networks().await {
            tracing::debug!(target: LOG_TARGET, %error, "cannot list unused networks");
        }
    }

    /// Removes this server's networks that no container uses. The caller holds the write lock.
    async fn prune_networks(&self) -> Result<(), RuntimeError> {
        let own = [format!("{LABEL_NODE}={}", self.owner.node_id)];
        let networks: Option<Vec<Network>> = self.listing("list networks", "/networks?", &own).await?;
        let containers = self.containers(None).await?;

        let own_prefix = self.network_of("");
        for Network { name } in networks.into_iter().flatten() {
            if !name.starts_with(&own_prefix) || containers.iter().any(|container| self.uses_network(container, &name))
            {
                continue;
            }

            // The runtime refuses if another program has joined it.
            let removed = self.client.execute(Call::delete(format!("/networks/{}", encoded(&name))));
            let _ = self.within("remove a network", CALL_TIMEOUT, removed).await;
        }
        Ok(())
    }

    fn uses_network(&self, container: &Summary, name: &str) -> bool {
        // Podman keeps the network of a stopped container.
        let is_attached =
            self.platform == Platform::Podman || matches!(container.phase(), Phase::Created | Phase::Running);
        is_attached && container.label(LABEL_NETWORK) == name
    }
}

/// Adds a hint if Docker has run out of subnets.
fn explain(mut error: RuntimeError) -> RuntimeError {
    if let RuntimeError::Refused { message, .. } = &mut error
        && message.contains("address pool")
    {
        message.push_str("; set `default-address-pools` in Docker's daemon.json, as docs/spaces/spaces.md shows");
    }
    error
}
