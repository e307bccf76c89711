//! One network for each owner, so that the spaces of different users cannot reach each other.
//!
//! Docker isolates its bridge networks from each other. Since release 4.2, Podman does the same for those that are
//! created through this API. Each network takes a [subnet](super::subnets) from a limited range, so unused ones are
//! removed before a new one is created.

use std::time::Duration;

use ipnet::Ipv4Net;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::RwLockReadGuard;
use tokio::time::{Instant, sleep};

use super::client::{Call, encoded};
use super::read::{Phase, Summary};
use super::subnets::Addressing;
use super::{
    CALL_TIMEOUT, LABEL_CLUSTER, LABEL_NAME, LABEL_NETWORK, LABEL_NODE, LABEL_SPACE, LOG_TARGET, Runtime, RuntimeError,
    STOP_GRACE, Start, optional,
};

pub(crate) const NETWORK_PREFIX: &str = "knot-owner-";
const NODE_ID_CHARS: usize = 8;
/// How many subnets one start offers to the runtime, which may know of a use that this server cannot see.
const SUBNET_ATTEMPTS_MAX: usize = 16;
/// Long enough for a space that was just stopped or deleted to give up its name.
const NAME_TIMEOUT: Duration = STOP_GRACE.saturating_add(Duration::from_secs(5));
const NAME_POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Network {
    name: String,
    #[serde(rename = "IPAM")]
    addresses: Option<NetworkAddresses>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct NetworkAddresses {
    config: Option<Vec<AddressPool>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct AddressPool {
    subnet: String,
}

impl Network {
    fn subnets(&self) -> impl Iterator<Item = Ipv4Net> {
        let pools = self.addresses.iter().flat_map(|addresses| addresses.config.iter().flatten());
        pools.filter_map(|pool| pool.subnet.parse().ok())
    }
}

impl Runtime {
    /// The name of an owner's network. Servers that share a runtime have separate networks, so none removes what
    /// another is about to use.
    pub(super) fn network_of(&self, owner_id: &str) -> String {
        format!("{NETWORK_PREFIX}{:.NODE_ID_CHARS$}-{owner_id}", self.owner.node_id)
    }

    /// Waits until no other space answers to `name` in the network of `start`.
    ///
    /// A container keeps its name after a rename or a transfer. With two of one name, a client would get either.
    pub(super) async fn await_free_name(&self, start: Start<'_>, name: &str) -> Result<(), RuntimeError> {
        let has_name = |container: &&Summary| {
            let is_other = container.label(LABEL_SPACE) != start.space_id && container.phase() == Phase::Running;
            let is_neighbour = container.label(LABEL_NETWORK) == start.spec.network;
            is_other && is_neighbour && !name.is_empty() && container.label(LABEL_NAME).eq_ignore_ascii_case(name)
        };

        let deadline = Instant::now() + NAME_TIMEOUT;
        while let Some(holder) = self.containers(None).await?.iter().find(has_name) {
            if Instant::now() >= deadline {
                let space = holder.label(LABEL_SPACE).to_owned();
                return Err(RuntimeError::NameInUse { name: name.to_owned(), space });
            }
            sleep(NAME_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Creates the network if it is missing. It is not pruned while the returned guard is held.
    pub(super) async fn ensure_network(
        &self,
        name: &str,
        addressing: &Addressing,
    ) -> Result<RwLockReadGuard<'_, ()>, RuntimeError> {
        let guard = self.network_lock.write().await;
        let found = self.client.read::<Network>(Call::get(format!("/networks/{}", encoded(name))));
        let found = optional(self.within("inspect a network", CALL_TIMEOUT, found).await)?;
        if found.is_some_and(|network| network.subnets().all(|subnet| addressing.range.contains(&subnet))) {
            return Ok(guard.downgrade());
        }

        // A network from another range is replaced, unless the owner's other spaces are running in it.
        self.prune_networks().await?;
        let listed = self.client.read::<Option<Vec<Network>>>(Call::get("/networks"));
        let networks = self.within("list networks", CALL_TIMEOUT, listed).await?.unwrap_or_default();
        if networks.iter().all(|network| network.name != name) {
            let mut taken = addressing.taken().await;
            taken.extend(networks.iter().flat_map(Network::subnets));
            self.create_network(name, addressing, taken).await?;
        }
        Ok(guard.downgrade())
    }

    async fn create_network(
        &self,
        name: &str,
        addressing: &Addressing,
        taken: Vec<Ipv4Net>,
    ) -> Result<(), RuntimeError> {
        let labels = json!({LABEL_CLUSTER: self.owner.cluster, LABEL_NODE: self.owner.node_id});
        for subnet in addressing.range.free_subnets(taken).take(SUBNET_ATTEMPTS_MAX) {
            let pool = json!({"Subnet": subnet.to_string()});
            let body = json!({
                "Name": name, "Driver": "bridge", "CheckDuplicate": true, "Labels": labels, "IPAM": {"Config": [pool]},
            });
            let created = self.client.execute(Call::post("/networks/create").with_body(body));
            match self.within("create the owner's network", CALL_TIMEOUT, created).await {
                Err(RuntimeError::Refused { message, .. }) if is_subnet_in_use(&message) => {}
                outcome => return outcome,
            }
        }
        Err(RuntimeError::NoSubnet { range: addressing.range.to_string() })
    }

    /// Prunes the networks. A failure is harmless, because the next new network repeats this.
    pub(super) async fn remove_unused_networks(&self) {
        let _guard = self.network_lock.write().await;
        if let Err(error) = self.prune_networks().await {
            tracing::debug!(target: LOG_TARGET, %error, "cannot list unused networks");
        }
    }

    /// Removes this server's networks in which no container runs. The caller holds the write lock.
    async fn prune_networks(&self) -> Result<(), RuntimeError> {
        let own = [format!("{LABEL_NODE}={}", self.owner.node_id)];
        let networks: Option<Vec<Network>> = self.listing("list networks", "/networks?", &own).await?;
        let containers = self.containers(None).await?;

        let own_prefix = self.network_of("");
        for Network { name, .. } in networks.into_iter().flatten() {
            let members: Vec<&Summary> = containers.iter().filter(|it| it.label(LABEL_NETWORK) == name).collect();
            let is_used = members.iter().any(|member| matches!(member.phase(), Phase::Created | Phase::Running));
            if name.starts_with(&own_prefix) && !is_used {
                self.remove_network(&name, &members).await;
            }
        }
        Ok(())
    }

    /// The runtime refuses if another program has joined the network, which then stays.
    pub(super) async fn remove_network(&self, name: &str, stopped: &[&Summary]) {
        let path = format!("/networks/{}", encoded(name));

        // Podman keeps a network for its stopped containers. They never run again, because each start creates a new one.
        for container in stopped {
            let call = Call::post(format!("{path}/disconnect")).with_body(json!({"Container": container.id}));
            let _ = self.within("disconnect a container", CALL_TIMEOUT, self.client.execute(call)).await;
        }
        let _ = self.within("remove a network", CALL_TIMEOUT, self.client.execute(Call::delete(path))).await;
    }
}

/// Recognises the refusals of Docker and of Podman.
fn is_subnet_in_use(message: &str) -> bool {
    message.contains("overlap") || (message.contains("subnet") && message.contains("already used"))
}
