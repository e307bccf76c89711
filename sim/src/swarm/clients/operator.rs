//! The operator: backs up, restores and replaces machines, and records what that may lose.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::Instant;
use serde_json::{Value, json};

use super::{Client, set_up};
use crate::blackbox::{Command, Loss, Request, rows};
use crate::primitives::shared::Shared;
use crate::swarm::scenario::{Mistake, Step, Verb};
use crate::swarm::site::Order;

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Default)]
pub(super) struct Operator(Shared<Shelf>);

#[derive(Default)]
struct Shelf {
    /// The server that the backup file is of. A new cluster makes the file useless.
    backup_of: Option<usize>,
    /// When each machine's disk was last copied.
    copies: BTreeMap<usize, Instant>,
    clusters: usize,
}

impl Operator {
    /// Does nothing if the step lacks what it needs, such as a backup.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the rest are requests of clients")]
    pub(super) async fn act(&self, client: &Client, step: Step) {
        let (node, began) = (step.node, client.now());
        let done = match step.action {
            Verb::BackUp => self.back_up(client, node).await,
            Verb::Replace | Verb::RestoreServer => self.replace(client, node, step.action == Verb::RestoreServer).await,
            Verb::RestoreCluster => self.restore_cluster(client, node).await,
            Verb::CopyDisk => {
                self.0.get().copies.insert(node, began);
                command(client, [Command::BackUp(node)]).await;
                Some(())
            }
            Verb::RestoreDisk => self.restore_disk(client, node).await,
            Verb::ForceLeave => force_leave(client, node, id_of(client, node).await).await,
            Verb::Reconnect => reconnect(client, node).await,
            _ => unreachable!("{step:?} is no action of an operator"),
        };
        client.history.get().operations.extend(done.map(|()| (step, began)));
    }

    async fn back_up(&self, client: &Client, node: usize) -> Option<()> {
        let status = client.get(node, "/api/cluster/status").await.ok()?;
        client.site.0.carry_out(Order::BackUp(node, status)).await.then(|| self.0.get().backup_of = Some(node))
    }

    /// A backup holds the documents of its own zone.
    fn has_backup_for(&self, client: &Client, node: usize) -> bool {
        let nodes = &client.swarm.stage.nodes;
        self.0.get().backup_of.is_some_and(|source| nodes[source].zone == nodes[node].zone)
    }

    async fn replace(&self, client: &Client, node: usize, from_backup: bool) -> Option<()> {
        (!from_backup || self.has_backup_for(client, node)).then_some(())?;
        let id = id_of(client, node).await;
        wipe(client, node).await;
        if from_backup {
            client.site.0.carry_out(Order::Restore { node, new_cluster: None }).await;
        }
        command(client, [Command::Release(node)]).await;
        force_leave(client, node, id).await;
        Some(())
    }

    async fn restore_cluster(&self, client: &Client, node: usize) -> Option<()> {
        self.has_backup_for(client, node).then_some(())?;
        let cluster = {
            let shelf = &mut *self.0.get();
            (shelf.backup_of, shelf.clusters) = (None, shelf.clusters + 1);
            shelf.copies.retain(|machine, _| client.swarm.is_leaf(*machine));
            format!("restored-{}", shelf.clusters)
        };
        for server in client.swarm.servers() {
            wipe(client, server).await;
            client.site.0.carry_out(Order::Rename { node: server, cluster: cluster.clone() }).await;
        }
        client.site.0.carry_out(Order::Restore { node, new_cluster: Some(cluster) }).await;
        command(client, client.swarm.servers().map(Command::Release).collect::<Vec<_>>()).await;
        Some(())
    }

    async fn restore_disk(&self, client: &Client, node: usize) -> Option<()> {
        let since = self.0.get().copies.get(&node).copied()?;
        command(client, [Command::Halt(node), Command::Restore(node)]).await;
        client.findings.get().lose(Loss { node, since, until: client.now() });
        command(client, [Command::Release(node)]).await;
        Some(())
    }
}

/// After the faults: force-leaves the members that were replaced, and reconnects the leaves whose tokens were lost.
/// Returns whether there was any.
pub(super) async fn tidy_up(client: &Client) -> bool {
    if client.findings.get().losses().is_empty() {
        return false;
    }
    let (mut has_acted, mut ids) = (false, Vec::new());
    for server in client.swarm.servers() {
        ids.push(id_of(client, server).await);
    }
    for server in client.swarm.servers().filter(|_| ids.iter().all(Option::is_some)) {
        let Ok(status) = client.get(server, "/api/cluster/sync").await else { continue };
        for gone in rows(&status["peers"]).filter(|peer| !ids.iter().flatten().any(|id| *id == peer["id"])) {
            has_acted |= client.send(server, &leave(&gone["id"])).await.is_ok();
        }
    }
    for leaf in client.swarm.leaves() {
        let Ok(status) = client.get(leaf, "/api/leaf").await else { continue };
        let is_lost = rows(&status["warnings"]).any(|warning| warning["code"] == "restored");
        if is_lost || matches!(status["problem"]["code"].as_str(), Some("other_cluster" | "token_unknown")) {
            has_acted |= reconnect(client, leaf).await.is_some();
        }
    }
    has_acted
}

/// Leaves an empty machine that is held down.
async fn wipe(client: &Client, node: usize) {
    command(client, [Command::Halt(node), Command::ReplaceDisk(node)]).await;
    client.findings.get().lose(Loss { node, since: Instant::ZERO, until: client.now() });
}

/// Asks the other servers in turn, while the faults last.
async fn force_leave(client: &Client, node: usize, id: Option<Value>) -> Option<()> {
    let request = leave(&id?);
    for other in client.swarm.servers().filter(|other| *other != node).collect::<Vec<_>>().into_iter().cycle() {
        (client.now() < client.swarm.stage.quiet_at()).then_some(())?;
        if client.send(other, &request).await.is_ok() {
            return Some(());
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    None
}

/// `knot leaf connect` and a restart.
async fn reconnect(client: &Client, node: usize) -> Option<()> {
    set_up::connect(client, node).await.ok()?;
    let erases = client.swarm.has_mistake(Mistake::LeafErases)
        && client.history.get().has_operation(&[Verb::RestoreCluster], Instant::ZERO);
    let erase = erases.then_some(Command::ReplaceDisk(node));
    let commands = [Some(Command::Crash { node, power: false }), erase, Some(Command::Release(node))];
    command(client, commands.into_iter().flatten().collect::<Vec<_>>()).await;
    Some(())
}

fn leave(id: &Value) -> Request {
    Request::json("DELETE", "/api/cluster", &json!({ "id": id, "force": true }))
}

async fn id_of(client: &Client, server: usize) -> Option<Value> {
    Some(client.get(server, "/api/cluster/status").await.ok()?["id"].take())
}

async fn command(client: &Client, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        client.site.0.carry_out(Order::Machine(command)).await;
    }
}
