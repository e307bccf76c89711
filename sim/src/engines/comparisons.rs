//! Checks that a repair which compares a whole scope brings all that the peer had when it began.
//!
//! If a server runs only one repair, its next comparison with a peer shows that the previous one has ended.
//! That one is judged unless something can have cut it short: a fault, a new stream, or a message that either side has
//! counted as dropped. A repair that leaves something out is always followed by another, because the roots still differ.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{Document, DocumentId, Scope};
use knot_engine::wire::Frame;
use knot_engine::{Instant, SessionId};

use super::SERVERS_MAX;
use super::cluster::Cluster;
use crate::checker::{Context, Invariant};
use crate::models::network::Process;
use crate::models::tap::ChangeNo;
use crate::models::wire;

/// A repair leaves a document to pushes and to other pulls if it has changed within the last second. This adds a margin.
const RECENT: Duration = Duration::from_millis(1_500);

#[derive(Debug, Default)]
pub(super) struct Comparisons {
    /// The latest comparison, by server, peer and scope.
    latest: BTreeMap<(usize, usize, Scope), Comparison>,
    /// When each document last changed on each server.
    changed_at: BTreeMap<usize, BTreeMap<DocumentId, Instant>>,
}

#[derive(Debug)]
struct Comparison {
    stream: (Process, SessionId),
    began: Instant,
    /// How many messages both engines had dropped by then.
    drops: u64,
    /// The changes that the peer had and the server lacked.
    missing: Vec<ChangeNo>,
}

impl Comparisons {
    pub(super) fn on_changed<D: Document>(&mut self, cluster: &Cluster<D>, node: usize, document: &DocumentId) {
        if applies(cluster) {
            self.changed_at.entry(node).or_default().insert(document.clone(), cluster.now);
        }
    }

    /// Looks at a frame that a server sends to `peer`.
    pub(super) fn on_frame<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        stream: (Process, SessionId),
        peer: usize,
        frame: &Bytes,
    ) {
        if wire::frame(frame) != wire::COMPARE || !applies(cluster) {
            return;
        }
        let Ok(Some(Frame::Compare { scope, prefix, .. })) = Frame::decode(frame) else { return };
        if !prefix.is_empty() {
            return;
        }

        let node = stream.0.node;
        let held = &cx.facts.tap.nodes;
        let missing = held[peer].durable.difference(&held[node].submitted).copied().collect();
        let drops = count_drops(cluster, node) + count_drops(cluster, peer);
        let next = Comparison { stream, began: cluster.now, drops, missing };

        let Some(ended) = self.latest.insert((node, peer, scope.clone()), next) else { return };
        let had_no_fault = cluster.calm.active().is_empty() && cluster.calm.changed_at() < ended.began;
        if had_no_fault && ended.stream == stream && ended.drops == drops && !has_several_repairs(cluster, node) {
            self.check_ended(cx, &ended, peer, &scope);
        }
    }

    fn check_ended(&self, cx: &mut Context<'_>, ended: &Comparison, peer: usize, scope: &Scope) {
        let facts = cx.facts;
        let node = ended.stream.0.node;
        for number in ended.missing.iter().filter(|number| !facts.tap.nodes[node].submitted.contains(number)) {
            let Some(write) = facts.tap.change(*number).write.and_then(|id| facts.ledger.get(id)) else { continue };
            let id = write.operation.target.id();
            if id.scope() != scope || [node, peer].iter().any(|side| self.has_changed(*side, &id, ended.began)) {
                continue;
            }

            let write = facts.describe(write.operation.id);
            let detail = || format!("its repair with n{peer} from {} has ended without {write}", ended.began);
            return cx.report(Invariant::Convergence, node, detail);
        }
    }

    /// Whether the document has changed on the server shortly before `began`, or since.
    fn has_changed(&self, node: usize, document: &DocumentId, began: Instant) -> bool {
        let changed_at = self.changed_at.get(&node).and_then(|documents| documents.get(document));
        changed_at.is_some_and(|at| *at + RECENT >= began)
    }
}

/// With a retention, a hostile member or faults without an end, a server may rightly never get a peer's change.
fn applies<D: Document>(cluster: &Cluster<D>) -> bool {
    let scenario = &cluster.scenario;
    cluster.nodes.len() <= SERVERS_MAX
        && scenario.bounds.history_ms.is_none()
        && scenario.core.is_empty()
        && !scenario.nodes.iter().any(|node| node.hostile)
}

/// A repair can begin beside one that only has the rest of a long document to fetch, and both may then compare.
fn has_several_repairs<D: Document>(cluster: &Cluster<D>, node: usize) -> bool {
    let Some(running) = &cluster.nodes[node].running else { return false };
    running.engine.queues().iter().any(|queue| queue.name == "repairs" && queue.depth > 1)
}

fn count_drops<D: Document>(cluster: &Cluster<D>, node: usize) -> u64 {
    cluster.nodes[node].running.as_ref().map_or(0, |running| running.engine.stats().drops.values().sum())
}
