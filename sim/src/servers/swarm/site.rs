//! The simulated machines, as the swarm's clients and operator reach them.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use knot_domain::backup::{Backup, BackupReader, is_operational};
use knot_engine::Instant;
use knot_engine::archive::{ArchiveEntry, ClusterIdentity};
use knot_engine::seal::ClusterKey;
use serde_json::{Value, json};

use crate::harness::site::{KeyStage, Order, Pending, Site, SpaceResources, Stream};
use crate::harness::{self, CLUSTER_KEY, Command};
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;
use crate::servers::client_links::ClientLinks;
use crate::servers::host::{Host, WALL_ORIGIN_MS};
use crate::servers::provider;
use crate::servers::runtimes::Runtimes;
use crate::servers::simulation::Simulation;
use crate::servers::wires::Wires;
use crate::swarm::history::Location;
use crate::swarm::scenario::{RETIRE_AFTER_S, Swarm};

/// How long the operator waits after a command. The simulation carries it out within one tick, which is shorter.
const COMMAND_TAKES: Duration = Duration::from_millis(15);

/// The [`Site`] of level 2.
pub(in crate::servers) struct SimulatedSite {
    scenario: Arc<Scenario>,
    hosts: Vec<Host>,
    wires: Wires,
    client_links: ClientLinks,
    runtimes: Shared<Runtimes>,
    commands: Shared<VecDeque<Command>>,
    backup_file: Shared<Vec<u8>>,
}

impl SimulatedSite {
    /// Also applies the swarm's settings to the machines of the simulation.
    pub(in crate::servers) fn new(simulation: &mut Simulation, swarm: &Swarm) -> Self {
        for leaf in swarm.leaves() {
            simulation.hosts[leaf].leaf_state = Some(Shared::default());
        }

        let has_provider = swarm.has_provider();
        for server in swarm.servers() {
            let host = &mut simulation.hosts[server];
            if has_provider {
                host.provider_settings = provider::config(swarm);
            }
            host.has_containers = swarm.has_spaces();
            if swarm.settings.capped {
                host.cluster_settings.push_str("catch_up_kbps = 64\n");
            }
            if swarm.settings.retires {
                host.cluster_settings.push_str(&format!("retire_after = '{RETIRE_AFTER_S}s'\n"));
            }
        }

        Self {
            scenario: simulation.scenario.clone(),
            hosts: simulation.hosts.clone(),
            wires: simulation.wires.clone(),
            client_links: simulation.client_links.clone(),
            runtimes: simulation.runtimes.clone(),
            commands: simulation.orders.clone(),
            backup_file: Shared::default(),
        }
    }

    /// Writes the backup file with the server's code. It avoids the route for backups, which needs a thread of its own.
    fn back_up(&self, node: usize, status: &Value) -> Option<()> {
        let manifest = json!({
            "created_ms": 0, "version": status["version"], "server": status["name"], "zone": status["zone"],
            "other_zones": [], "cluster": status["cluster"], "cluster_name": "", "key_ids": [],
        });

        let snapshot = self.hosts[node].storage()?.snapshot().ok()?;
        let mut file = Vec::new();
        Backup::of(serde_json::from_value(manifest).expect("a status has these fields"), snapshot)
            .write(&mut file, None)
            .ok()?;
        *self.backup_file.lock() = file;
        Some(())
    }

    /// Changes a server's keys, and waits until its process has read them or has ended.
    async fn set_keys(&self, node: usize, stage: KeyStage, restart: bool) {
        let keys = &self.hosts[node].keys;
        keys.write(stage);
        if restart {
            self.commands.lock().extend([Command::Stop(node), Command::Release(node)]);
        } else {
            keys.reload();
        }

        loop {
            tokio::time::sleep(COMMAND_TAKES).await;
            if !keys.is_behind(stage) {
                return;
            }
        }
    }

    /// Does what `knot backup restore` does with `--same-cluster` or `--new-cluster`.
    fn restore(&self, node: usize, new_cluster: Option<&str>) -> Option<()> {
        let file = self.backup_file.lock().clone();
        let mut reader = BackupReader::open(Box::new(&file[..]), &mut || None).ok()?;
        let mut entries = std::iter::from_fn(|| reader.next_entry().transpose()).collect::<Result<Vec<_>, _>>().ok()?;

        let identity = if let Some(name) = new_cluster {
            let key = ClusterKey::new(CLUSTER_KEY).ok()?;
            entries.retain(|entry| !is_operational(entry));
            ClusterIdentity { id: key.cluster_id(name), secret: key.replication_secret(name) }
        } else {
            let ArchiveEntry::Cluster(identity) = *entries.first()? else { return None };
            entries.push(ArchiveEntry::replacement());
            identity
        };

        self.hosts[node].restore(entries.into_iter().flat_map(|entry| entry.into_writes(&identity)).collect());
        Some(())
    }
}

impl Site for SimulatedSite {
    fn now(&self) -> Instant {
        crate::servers::host::now()
    }

    fn unix_time(&self) -> Duration {
        Duration::from_millis(WALL_ORIGIN_MS.unsigned_abs()) + self.now().since(Instant::ZERO)
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move {
            if self.hosts[node].keys.keeps_clients_away() {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            let stream = self.client_links.connect(node).await?;
            Ok(Box::new(stream) as Box<dyn Stream>)
        })
    }

    fn carry_out(&self, order: Order) -> Pending<'_, bool> {
        Box::pin(async move {
            match order {
                Order::Machine(command) => {
                    self.commands.lock().push_back(command);
                    tokio::time::sleep(COMMAND_TAKES).await;
                }
                Order::Connect { leaf, origin, token, collections } => {
                    let [own, origin] = [leaf, origin].map(|node| self.scenario.nodes[node].name.as_str());
                    let config = harness::leaf_config(own, origin, &token, &collections, "");
                    if let Some(leaf_state) = &self.hosts[leaf].leaf_state {
                        leaf_state.lock().config = Some(config);
                    }
                }
                Order::RemoveContainer { node, space_id, generation } => {
                    return self.runtimes.lock().remove_externally(&space_id, node, generation);
                }
                Order::Rename { node, cluster } => self.hosts[node].rename_cluster(&cluster),
                Order::SetKeys { node, stage, restart } => self.set_keys(node, stage, restart).await,
                Order::BackUp(node, status) => return self.back_up(node, &status).is_some(),
                Order::Restore { node, new_cluster } => {
                    self.restore(node, new_cluster.as_deref()).expect("a backup that was written can be restored")
                }
            }
            true
        })
    }

    fn resources(&self, node: usize, space_id: &str) -> SpaceResources {
        let runtimes = self.runtimes.lock();
        SpaceResources { running: runtimes.running(node, space_id), has_any: runtimes.has(node, space_id) }
    }

    fn search(&self, leaf: usize, location: Location) -> Vec<u8> {
        let Some(leaf_state) = &self.hosts[leaf].leaf_state else { return Vec::new() };
        match location {
            Location::Received => self.wires.lock().take_received(leaf),
            Location::Committed => std::mem::take(&mut leaf_state.lock().committed),
            Location::Disk => leaf_state.lock().rows().unwrap_or_default(),
            Location::Response | Location::Lists | Location::Memory => Vec::new(),
        }
    }
}
