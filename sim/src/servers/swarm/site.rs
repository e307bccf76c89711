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

use crate::blackbox::{self, CLUSTER_KEY, Command, Transport};
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;
use crate::servers::host::{Host, WALL_ORIGIN_MS};
use crate::servers::simulation::{Simulation, Turmoil};
use crate::servers::wires::Wires;
use crate::swarm::history::Place;
use crate::swarm::scenario::{Swarm, Verb};
use crate::swarm::site::{Order, Pending, Site, Stream};

/// Longer than a tick of the simulation, in which a command is carried out.
const COMMAND_TAKES: Duration = Duration::from_millis(15);

pub(super) struct Simulated {
    scenario: Arc<Scenario>,
    hosts: Vec<Host>,
    wires: Wires,
    commands: Shared<VecDeque<Command>>,
    backup_file: Shared<Vec<u8>>,
}

impl Simulated {
    pub(super) fn new(simulation: &mut Simulation, swarm: &Swarm) -> Self {
        swarm.leaves().for_each(|leaf| simulation.hosts[leaf].laptop = Some(Shared::default()));
        let lines =
            [(swarm.settings.capped, "catch_up_kbps = 64\n"), (swarm.settings.retires, "retire_after = '1s'\n")];
        for (_, line) in lines.into_iter().filter(|(is_set, _)| *is_set) {
            swarm.servers().for_each(|server| simulation.hosts[server].cluster_settings.push_str(line));
        }
        let has_provider = swarm.has_step(|verb| verb == Verb::SignOn);
        swarm.servers().for_each(|server| simulation.hosts[server].has_provider = has_provider);
        let Simulation { scenario, hosts, wires, orders, .. } = simulation;
        let (scenario, hosts, wires, commands) = (scenario.clone(), hosts.clone(), wires.clone(), orders.clone());
        Self { scenario, hosts, wires, commands, backup_file: Shared::default() }
    }

    /// The route of backups writes on a thread of its own, so the file is written here, by the same code.
    fn back_up(&self, node: usize, status: &Value) -> Option<()> {
        let manifest = json!({
            "created_ms": 0, "version": status["version"], "server": status["name"], "zone": status["zone"],
            "other_zones": [], "cluster": status["cluster"], "cluster_name": "", "key_ids": [],
        });
        let (snapshot, mut file) = (self.hosts[node].storage()?.snapshot().ok()?, Vec::new());
        Backup::of(serde_json::from_value(manifest).expect("a status has these fields"), snapshot)
            .write(&mut file, None)
            .ok()?;
        *self.backup_file.get() = file;
        Some(())
    }

    /// Does what `knot backup restore` does with `--same-cluster` or `--new-cluster`.
    fn restore(&self, node: usize, new_cluster: Option<&str>) -> Option<()> {
        let file = self.backup_file.get().clone();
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

impl Site for Simulated {
    fn now(&self) -> Instant {
        crate::servers::host::now()
    }

    fn unix_time(&self) -> Duration {
        Duration::from_millis(WALL_ORIGIN_MS.unsigned_abs()) + self.now().since(Instant::ZERO)
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(Turmoil(self.scenario.clone()).connect(node).await?) as Box<dyn Stream>) })
    }

    fn carry_out(&self, order: Order) -> Pending<'_, bool> {
        Box::pin(async move {
            match order {
                Order::Machine(command) => {
                    self.commands.get().push_back(command);
                    tokio::time::sleep(COMMAND_TAKES).await;
                }
                Order::Connect { leaf, origin, token, collections } => {
                    let [own, origin] = [leaf, origin].map(|node| self.scenario.nodes[node].name.as_str());
                    let config = blackbox::leaf_config([own, origin], &token, &collections, "");
                    self.hosts[leaf].laptop.iter().for_each(|laptop| laptop.get().config = Some(config.clone()));
                }
                Order::Rename { node, cluster } => self.hosts[node].rename_cluster(&cluster),
                Order::BackUp(node, status) => return self.back_up(node, &status).is_some(),
                Order::Restore { node, new_cluster } => {
                    self.restore(node, new_cluster.as_deref()).expect("a backup that was written can be restored")
                }
            }
            true
        })
    }

    fn search(&self, leaf: usize, place: Place) -> Vec<u8> {
        let Some(laptop) = &self.hosts[leaf].laptop else { return Vec::new() };
        match place {
            Place::Received => self.wires.get().take_received(leaf),
            Place::Committed => std::mem::take(&mut laptop.get().committed),
            Place::Disk => laptop.get().rows().unwrap_or_default(),
            Place::Response | Place::Lists | Place::Memory => Vec::new(),
        }
    }
}
