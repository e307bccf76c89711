//! The operator: backs up, restores and replaces machines, and records what that may lose.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::{Value, json};

use super::Client;
use super::set_up::{self, Connection};
use crate::harness::site::Order;
use crate::harness::{Command, Loss, Request, rows};
use crate::primitives::shared::Shared;
use crate::scenario::bugs::PlantedBug;
use crate::swarm::history::OperatorAction;
use crate::swarm::history::secrets::Setting;
use crate::swarm::scenario::{Step, Verb};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Carries out the operator's steps. The method for each step returns whether it could do so.
#[derive(Clone, Default)]
pub(super) struct Operator(Shared<Backups>);

/// What the operator can restore from.
#[derive(Default)]
struct Backups {
    /// The server that has written the backup file, and when. A new cluster makes the file useless.
    backup_of: Option<(usize, Instant)>,
    /// When each machine's disk was last copied.
    copies: BTreeMap<usize, Instant>,
    /// How often the operator has restored the whole cluster.
    clusters: usize,
}

impl Operator {
    /// Carries out a step and records it. Does nothing if the step lacks what it needs, such as a backup.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are requests of clients")]
    pub(super) async fn act(&self, client: &Client, step: Step) {
        let node = step.node;
        let began = client.now();
        let is_done = match step.action {
            Verb::BackUp => self.back_up(client, node).await,
            Verb::Replace | Verb::RestoreServer => self.replace(client, &step).await,
            Verb::Leave => leave(client, node).await,
            Verb::RestoreCluster => self.restore_cluster(client, node).await,
            Verb::CopyDisk => {
                self.0.lock().copies.insert(node, began);
                command(client, Command::BackUp(node)).await;
                true
            }
            Verb::RestoreDisk => self.restore_disk(client, node).await,
            Verb::ForceLeave => force_leave(client, node, id_of(client, node).await).await,
            Verb::Reconnect => reconnect(client, node, Connection { ttl_s: step.ttl_s, omits_jobs: false }).await,
            Verb::Deselect => reconnect(client, node, Connection { ttl_s: None, omits_jobs: true }).await,
            _ => unreachable!("{step:?} is no action of an operator"),
        };

        if is_done {
            client.history.lock().operator_actions.push(OperatorAction { step, at: began });
        }
    }

    async fn back_up(&self, client: &Client, node: usize) -> bool {
        let Ok(status) = client.get(node, "/api/cluster/status").await else { return false };
        let began = client.now();
        let is_written = client.carry_out(Order::BackUp(node, status)).await;
        if is_written {
            self.0.lock().backup_of = Some((node, began));
        }
        is_written
    }

    /// Whether the backup file suits this server. A backup holds the documents of its own zone.
    fn has_backup_for(&self, client: &Client, node: usize) -> bool {
        let nodes = &client.swarm.scenario.nodes;
        self.0.lock().backup_of.is_some_and(|(source, _)| nodes[source].zone == nodes[node].zone)
    }

    /// From when a server lacks its own writes if it starts from the backup file.
    fn lacks_since(&self, node: usize) -> Instant {
        self.0.lock().backup_of.filter(|(source, _)| *source == node).map_or(Instant::ZERO, |(_, written)| written)
    }

    /// Replaces a server with a new member, which starts empty or from the backup file.
    async fn replace(&self, client: &Client, step: &Step) -> bool {
        let node = step.node;
        let from_backup = step.action == Verb::RestoreServer;
        if from_backup && !self.has_backup_for(client, node) {
            return false;
        }

        let old_id = id_of(client, node).await;
        wipe(client, node, if from_backup { self.lacks_since(node) } else { Instant::ZERO }).await;
        if from_backup {
            client.carry_out(Order::Restore { node, new_cluster: None }).await;
        }
        command(client, Command::Release(node)).await;

        // If this fails, `tidy_up` removes the old member after the faults.
        force_leave(client, node, old_id).await;
        true
    }

    async fn restore_cluster(&self, client: &Client, node: usize) -> bool {
        if !self.has_backup_for(client, node) {
            return false;
        }

        let lacks_since = self.lacks_since(node);
        let cluster = self.begin_cluster(client);
        for server in client.swarm.servers() {
            wipe(client, server, if server == node { lacks_since } else { Instant::ZERO }).await;
            client.carry_out(Order::Rename { node: server, cluster: cluster.clone() }).await;
        }

        client.carry_out(Order::Restore { node, new_cluster: Some(cluster) }).await;
        for server in client.swarm.servers() {
            command(client, Command::Release(server)).await;
        }
        true
    }

    /// Returns a name for a new cluster. Forgets the backups of servers, because they belong to the old cluster.
    fn begin_cluster(&self, client: &Client) -> String {
        let mut backups = self.0.lock();
        backups.backup_of = None;
        backups.copies.retain(|machine, _| client.swarm.is_leaf(*machine));
        backups.clusters += 1;
        format!("restored-{}", backups.clusters)
    }

    async fn restore_disk(&self, client: &Client, node: usize) -> bool {
        let copied_at = self.0.lock().copies.get(&node).copied();
        let Some(since) = copied_at else { return false };

        command(client, Command::Halt(node)).await;
        command(client, Command::Restore(node)).await;
        client.findings.lock().lose(Loss::new(node, since, client.now()));
        command(client, Command::Release(node)).await;
        true
    }
}

/// After the faults: force-leaves the members that were replaced, and reconnects the leaves whose tokens were lost or
/// expire, or that omit a collection. Returns whether it has done any of that.
pub(super) async fn tidy_up(client: &Client) -> bool {
    let mut has_acted = false;
    for leaf in client.swarm.leaves() {
        let has_expiring_token = client.history.lock().credentials.leaf_token(leaf).is_some();
        if has_expiring_token || client.partial_leaves.lock().contains(&leaf) {
            has_acted |= reconnect(client, leaf, Connection::default()).await;
        }
    }
    if client.findings.lock().losses().is_empty() {
        return has_acted;
    }

    has_acted |= force_leave_replaced(client).await;
    for leaf in client.swarm.leaves() {
        let Ok(status) = client.get(leaf, "/api/leaf").await else { continue };
        if needs_new_token(&status) && !is_disconnected(client, leaf) {
            has_acted |= reconnect(client, leaf, Connection::default()).await;
        }
    }
    has_acted
}

/// Force-leaves each member whose id no current server has. Returns whether there was one.
async fn force_leave_replaced(client: &Client) -> bool {
    let mut ids = Vec::new();
    for server in client.swarm.servers() {
        ids.push(id_of(client, server).await);
    }
    // A server that has not told its id would look like a replaced one.
    let Some(ids) = ids.into_iter().collect::<Option<Vec<Value>>>() else { return false };

    let mut has_acted = false;
    for server in client.swarm.servers() {
        let Ok(status) = client.get(server, "/api/cluster/sync").await else { continue };
        for replaced in rows(&status["peers"]).filter(|peer| !ids.contains(&peer["id"])) {
            has_acted |= client.send(server, &force_leave_request(&replaced["id"])).await.is_ok();
        }
    }
    has_acted
}

/// Whether the administrator has revoked the leaf's token on purpose.
fn is_disconnected(client: &Client, leaf: usize) -> bool {
    let revoked = Setting::LeafTokens(false);
    client.swarm.owner(leaf).is_some_and(|user| client.history.lock().last_setting(user, &revoked).is_some())
}

fn needs_new_token(leaf_status: &Value) -> bool {
    rows(&leaf_status["warnings"]).any(|warning| warning["code"] == "restored")
        || matches!(leaf_status["problem"]["code"].as_str(), Some("other_cluster" | "token_unknown"))
}

async fn leave(client: &Client, node: usize) -> bool {
    let request = Request::json("POST", "/api/cluster/leave", &json!({"wait": true}));
    if client.send(node, &request).await.is_err() {
        return false;
    }
    wipe(client, node, Instant::ZERO).await;
    command(client, Command::Release(node)).await;
    true
}

/// Kills a server and empties its disk, which loses its writes from `lost_since` on. The server stays down until a
/// [`Command::Release`].
async fn wipe(client: &Client, node: usize, lost_since: Instant) {
    command(client, Command::Halt(node)).await;
    command(client, Command::ReplaceDisk(node)).await;
    client.findings.lock().lose(Loss::new(node, lost_since, client.now()));
}

/// Asks the other servers in turn to force-leave the member `id`, until one does so or the faults end.
async fn force_leave(client: &Client, node: usize, id: Option<Value>) -> bool {
    let Some(id) = id else { return false };
    let request = force_leave_request(&id);

    let others: Vec<usize> = client.swarm.servers().filter(|other| *other != node).collect();
    for other in others.into_iter().cycle() {
        if client.now() >= client.swarm.scenario.quiet_at() {
            break;
        }
        if client.send(other, &request).await.is_ok() {
            return true;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    false
}

/// Gives a leaf a new token, as `knot leaf connect` does, and restarts it.
async fn reconnect(client: &Client, node: usize, connection: Connection) -> bool {
    if set_up::connect(client, node, connection).await.is_err() {
        return false;
    }
    if connection.omits_jobs {
        client.partial_leaves.lock().insert(node);
    } else {
        client.partial_leaves.lock().remove(&node);
    }

    let erases = client.swarm.has_planted_bug(PlantedBug::LeafErases)
        && client.history.lock().has_restored_cluster_since(Instant::ZERO);

    command(client, Command::Crash { node, power: false }).await;
    if let Some(token) = client.history.lock().credentials.leaf_token(node) {
        // A second reconnect may have written this token a moment ago, but the leaf is down until after that.
        token.installed.get_or_insert(client.now());
    }
    if erases {
        command(client, Command::ReplaceDisk(node)).await;
    }
    command(client, Command::Release(node)).await;
    true
}

fn force_leave_request(id: &Value) -> Request {
    Request::json("DELETE", "/api/cluster", &json!({ "id": id, "force": true }))
}

/// Asks a server for its member id.
async fn id_of(client: &Client, server: usize) -> Option<Value> {
    Some(client.get(server, "/api/cluster/status").await.ok()?["id"].take())
}

async fn command(client: &Client, command: Command) {
    client.carry_out(Order::Machine(command)).await;
}
