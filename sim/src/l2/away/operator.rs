//! Carries out absences as an operator would, and tells the ledger which writes each one may lose.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use knot_domain::backup::is_operational;
use knot_engine::archive::{self, ArchiveEntry, ClusterIdentity};
use knot_engine::seal::ClusterKey;
use knot_server::accounts::Permission::{EditDocuments, ReadDocuments, UseTokens};
use knot_server::storage::{Storage, StorageError};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::clients::{COLLECTIONS, Client, Pace};
use super::ledger::Ledger;
use super::{Absence, Cluster, LEAVES, MACHINES, SERVERS, Sabotage, audit};
use crate::draw::Draw;
use crate::l2::cluster::{is_success, text};
use crate::l2::host::Host;
use crate::l2::laptop;
use crate::l2::simulation::Simulation;
use crate::node::CLUSTER_KEY;
use crate::scenario::FaultKind;
use crate::servers::{Command, Request, joined};
use crate::shared::Shared;

const PASSWORD: &str = "correct horse battery";
/// Longer than a tick of the simulation, in which an order is carried out.
const ORDER_MS: u64 = 30;
/// How long the clients write before a fault, and after a machine has returned.
const WRITING_MS: u64 = 3_000;
/// Long enough to delete most jobs and to purge them.
const CLEANING_MS: u64 = 7_000;
const CRASH_PER_MILLE: u64 = 400;
const BACKUP_TRIES: u32 = 100;

/// The encoded entries of a backup.
type Backup = Vec<u8>;

pub(super) struct Operator {
    cluster: Arc<Cluster>,
    ledger: Shared<Ledger>,
    pace: Shared<Pace>,
    hosts: Vec<Host>,
    orders: Shared<VecDeque<Command>>,
    draw: Shared<Draw>,
}

impl Operator {
    pub(super) fn new(simulation: &Simulation, cluster: Arc<Cluster>, ledger: Shared<Ledger>) -> Self {
        let (hosts, orders) = (simulation.hosts.clone(), simulation.orders.clone());
        let draw = Shared::new(Draw::new(simulation.scenario.seed, "operator"));
        Self { cluster, ledger, pace: Shared::default(), hosts, orders, draw }
    }

    /// Stops at the first audit that finds a violation.
    pub(super) async fn run(self, absences: &[Absence]) -> Result<(), String> {
        self.set_up().await?;
        self.audited(async {
            sleep_ms(2 * WRITING_MS).await;
            Ok(())
        })
        .await?;
        for (index, absence) in absences.iter().enumerate() {
            self.pace.get().absence = index + 1;
            match *absence {
                Absence::Replaced { ref servers, backup_of, isolated_ms } => {
                    self.audited(self.replace(servers, backup_of, isolated_ms)).await?;
                }
                Absence::Partitioned { machine, for_ms, restores } => {
                    self.audited(self.partition(machine, for_ms)).await?;
                    for _ in 0..restores {
                        self.audited(self.clean()).await?;
                        self.audited(self.restore_disk(machine)).await?;
                    }
                }
                Absence::ClusterRestored { backup_of, backup_age_ms, loses_tokens } => {
                    self.audited(self.restore_cluster(backup_of, backup_age_ms, loses_tokens)).await?;
                }
            }
        }
        Ok(())
    }

    async fn set_up(&self) -> Result<(), String> {
        let permissions = [ReadDocuments, EditDocuments, UseTokens].map(|permission| permission.id());
        let role =
            self.cluster.send("POST", "/api/roles", json!({ "name": "writer", "permissions": permissions })).await?;
        let user =
            json!({ "username": "ann", "email": "ann@example.org", "password": PASSWORD, "roles": [role["role_id"]] });
        self.cluster.send("POST", "/api/users", user).await?;
        for leaf in LEAVES {
            self.issue_token(leaf).await?;
        }
        Ok(())
    }

    /// Runs `work` under the clients' writes and perhaps a crash, and then audits.
    async fn audited(&self, work: impl Future<Output = Result<(), String>>) -> Result<(), String> {
        if self.cluster.findings.get().has_violations() {
            return Ok(());
        }
        self.pace.get().is_stopped = false;
        let mut clients = JoinSet::new();
        for node in MACHINES {
            let draw = Draw::new(self.draw.get().between(0, u64::from(u32::MAX)), "client");
            let (cluster, ledger, pace) = (self.cluster.clone(), self.ledger.clone(), self.pace.clone());
            clients.spawn(Client { cluster, ledger, pace, node, draw }.run());
        }
        let (done, ()) = tokio::join!(biased; Box::pin(work), self.maybe_crash());
        {
            let mut pace = self.pace.get();
            (pace.is_stopped, pace.is_cleaning, pace.hurried) = (true, false, Vec::new());
        }
        while let Some(client) = clients.join_next().await {
            joined(client);
        }
        done?;
        self.cluster.laptops.values().for_each(|laptop| laptop.get().committed.clear());
        if let Some(state) = audit::read_settled(&self.cluster).await? {
            let breaches = self.ledger.get().audit(&state);
            breaches.into_iter().for_each(|(invariant, node, detail)| self.cluster.violation(invariant, node, detail));
        }
        Ok(())
    }

    async fn maybe_crash(&self) {
        let (node, power, after_ms, for_ms, crashes) = {
            let mut draw = self.draw.get();
            let (node, power) = (draw.index(MACHINES.end), draw.chance(500));
            (node, power, draw.between(1_000, 12_000), draw.between(200, 1_500), draw.chance(CRASH_PER_MILLE))
        };
        if crashes {
            sleep_ms(after_ms).await;
            self.order([Command::Crash { node, power }]).await;
            sleep_ms(for_ms).await;
            self.order([Command::Release(node)]).await;
        }
    }

    async fn replace(&self, servers: &[usize], backup_of: Option<usize>, isolated_ms: u64) -> Result<(), String> {
        sleep_ms(WRITING_MS).await;
        let mut old_ids = Vec::new();
        for &server in servers {
            old_ids.push(self.id_of(server).await?);
        }
        let mut backup = None;
        if let Some(source) = backup_of {
            backup = Some(self.back_up(source).await?);
            sleep_ms(WRITING_MS / 2).await;
        }
        let others: Vec<usize> = SERVERS.filter(|server| !servers.contains(server)).collect();
        let partition = self.cut(servers, others.clone());
        for &server in servers {
            self.wipe(server).await;
            if let Some(backup) = &backup {
                let Some(ArchiveEntry::Cluster(identity)) = entries(backup).next() else {
                    return Err("the backup names no cluster".to_owned());
                };
                let all = entries(backup).chain([ArchiveEntry::replacement()]);
                self.hosts[server].restore(all.flat_map(|entry| entry.into_writes(&identity)).collect());
            }
        }
        self.order(servers.iter().map(|server| Command::Release(*server))).await;
        self.pace.get().hurried = servers.to_vec();
        for id in old_ids {
            self.force_leave(others[0], id).await?;
        }
        sleep_ms(isolated_ms).await;
        self.cluster.wires.get().set(&partition, false);
        sleep_ms(WRITING_MS).await;
        Ok(())
    }

    async fn partition(&self, machine: usize, for_ms: u64) -> Result<(), String> {
        sleep_ms(WRITING_MS).await;
        let others: Vec<usize> = SERVERS.filter(|server| *server != machine).collect();
        let partition = self.cut(&[machine], others.clone());
        self.pace.get().hurried = vec![machine];
        if SERVERS.contains(&machine) {
            self.force_leave(others[0], self.id_of(machine).await?).await?;
        }
        sleep_ms(for_ms).await;
        self.order([Command::BackUp(machine)]).await;
        self.cluster.wires.get().set(&partition, false);
        if LEAVES.contains(&machine) {
            self.cluster.ask(machine, &Request::json("POST", "/api/leaf/retry", &json!({}))).await;
        }
        sleep_ms(WRITING_MS).await;
        self.ledger.get().doubt_jobs(machine);
        Ok(())
    }

    async fn clean(&self) -> Result<(), String> {
        self.pace.get().is_cleaning = true;
        sleep_ms(CLEANING_MS).await;
        Ok(())
    }

    async fn restore_disk(&self, machine: usize) -> Result<(), String> {
        self.order([Command::Halt(machine), Command::Restore(machine)]).await;
        self.ledger.get().lose_disk(machine);
        self.order([Command::Release(machine)]).await;
        sleep_ms(WRITING_MS).await;
        Ok(())
    }

    async fn restore_cluster(&self, source: usize, backup_age_ms: u64, loses_tokens: bool) -> Result<(), String> {
        sleep_ms(WRITING_MS).await;
        let backup = self.back_up(source).await?;
        if loses_tokens {
            self.reconnect_leaves().await?;
        }
        sleep_ms(backup_age_ms).await;
        let name = format!("restored-{}", self.pace.get().absence);
        for server in SERVERS {
            self.wipe(server).await;
            self.hosts[server].rename_cluster(&name);
        }
        self.ledger.get().lose_deletes();
        let key = ClusterKey::new(CLUSTER_KEY).map_err(|error| error.to_string())?;
        let identity = ClusterIdentity { id: key.cluster_id(&name), secret: key.replication_secret(&name) };
        let kept = entries(&backup).filter(|entry| !is_operational(entry));
        self.hosts[source].restore(kept.flat_map(|entry| entry.into_writes(&identity)).collect());
        self.order(SERVERS.map(Command::Release)).await;
        sleep_ms(2 * WRITING_MS).await;
        if loses_tokens {
            if self.cluster.has(Sabotage::LeafErases) {
                self.order(
                    LEAVES.flat_map(|leaf| [Command::Halt(leaf), Command::ReplaceDisk(leaf), Command::Release(leaf)]),
                )
                .await;
            }
            self.reconnect_leaves().await?;
        }
        sleep_ms(WRITING_MS).await;
        Ok(())
    }

    /// `knot leaf connect` and a restart, on each leaf.
    async fn reconnect_leaves(&self) -> Result<(), String> {
        for leaf in LEAVES {
            self.issue_token(leaf).await?;
            self.order([Command::Crash { node: leaf, power: false }, Command::Release(leaf)]).await;
        }
        Ok(())
    }

    async fn issue_token(&self, leaf: usize) -> Result<(), String> {
        let login = json!({ "email": "ann@example.org", "password": PASSWORD });
        let session = text(&self.cluster.send("POST", "/api/auth", login).await?["token"]);
        let request = Request::json("POST", "/api/tokens", &json!({ "name": "laptop", "scopes": ["leaf"] }));
        let token = text(&self.cluster.until(0, &request.by(&session), is_success).await?["token"]);
        let config = laptop::config(&self.cluster.scenario, leaf, leaf - LEAVES.start, &token, &COLLECTIONS);
        self.cluster.laptops[&leaf].get().config = Some(config);
        Ok(())
    }

    /// The server does not run during the export, so it needs no snapshot.
    async fn back_up(&self, server: usize) -> Result<Backup, String> {
        for _ in 0..BACKUP_TRIES {
            let export = |storage: Arc<dyn Storage>| {
                let mut backup = Backup::new();
                let mut add = |entry: ArchiveEntry| {
                    entry.encode(&mut backup);
                    Ok::<_, StorageError>(())
                };
                archive::export(&|query| Ok(storage.scan(query)?.entries), &mut add).map(|()| backup)
            };
            if let Some(Ok(backup)) = self.hosts[server].storage().map(export) {
                return Ok(backup);
            }
            sleep_ms(ORDER_MS).await;
        }
        Err(format!("n{server} gives no backup"))
    }

    /// Leaves an empty machine that is held down.
    async fn wipe(&self, server: usize) {
        self.order([Command::Halt(server), Command::ReplaceDisk(server)]).await;
        self.ledger.get().lose_disk(server);
    }

    /// Returns the fault, to end it with.
    fn cut(&self, left: &[usize], right: Vec<usize>) -> FaultKind {
        let partition = FaultKind::Partition { left: left.to_vec(), right, one_way: false };
        self.cluster.wires.get().set(&partition, true);
        partition
    }

    async fn id_of(&self, server: usize) -> Result<Value, String> {
        Ok(self.cluster.get(server, "/api/cluster/status").await?["id"].take())
    }

    async fn force_leave(&self, on: usize, id: Value) -> Result<(), String> {
        let request = Request::json("DELETE", "/api/cluster", &json!({ "id": id, "force": true }));
        self.cluster.until(on, &request, is_success).await.map(drop)
    }

    async fn order(&self, commands: impl IntoIterator<Item = Command>) {
        self.orders.get().extend(commands);
        sleep_ms(ORDER_MS).await;
    }
}

fn entries(mut backup: &[u8]) -> impl Iterator<Item = ArchiveEntry> {
    std::iter::from_fn(move || {
        let (entry, rest) = ArchiveEntry::decode(backup)?;
        backup = rest;
        Some(entry)
    })
}

async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}
