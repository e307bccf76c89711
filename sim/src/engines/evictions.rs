//! Plays the operator for evictions and checks traffic to evicted servers.
//!
//! An eviction is a replicated document. The operator puts it to evict a server, and deletes it to readmit the server.

use std::collections::BTreeSet;

use knot_engine::documents::Document;
use knot_engine::wire::Frame;
use knot_engine::{EVICTED, NodeId, Summary, eviction_of};

use super::clients;
use super::cluster::Cluster;
use crate::checker;
use crate::checker::{Context, Referee};
use crate::models::network::Process;
use crate::models::workload;
use crate::scenario::{Action, Operation, Target};

#[derive(Debug, Default)]
pub(super) struct Evictions {
    /// Which server has reported which eviction.
    known: BTreeSet<(usize, NodeId)>,
    /// Nodes due for readmission.
    readmitted: BTreeSet<NodeId>,
    /// The number of operator writes.
    writes: u32,
}

impl Evictions {
    /// Evicts `node` through the server `by`, or through the first running one if `by` is down. Returns the process
    /// that was asked.
    pub(super) fn evict<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        referee: &mut Referee,
        node: usize,
        by: usize,
    ) -> Option<Process> {
        let runs = |other: &usize| *other != node && cluster.active(*other).is_some();
        let by = std::iter::once(by).chain(0..cluster.nodes.len()).find(runs)?;
        let id = cluster.id_of(node);
        self.readmitted.remove(&id);
        if let Some(trimmed) = &mut referee.facts.trimmed {
            trimmed.awaited.give_up(id);
        }
        self.change_eviction(cluster, referee, by, id, Action::Put)
    }

    /// Marks a server for readmission, which is retried until no server holds the eviction.
    pub(super) fn readmit<D: Document>(&mut self, cluster: &Cluster<D>, node: usize) {
        let id = cluster.id_of(node);
        self.readmitted.insert(id);
    }

    /// Whether a server still holds an eviction that has ended, as it does while its disk is full.
    pub(super) fn is_readmitting<D: Document>(&self, cluster: &Cluster<D>) -> bool {
        let engines = || (0..cluster.nodes.len()).filter_map(|node| Some(&cluster.active(node)?.engine));
        let is_held =
            |id: &NodeId| engines().any(|engine| engine.evicted().contains(id) && engine.me().record.node != *id);
        self.readmitted.iter().any(is_held)
    }

    pub(super) fn readmissions(&self) -> BTreeSet<NodeId> {
        self.readmitted.clone()
    }

    /// Deletes the eviction of `id` on the first other server that still holds it.
    pub(super) fn retry_readmission<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        referee: &mut Referee,
        id: NodeId,
    ) -> Option<Process> {
        let holds = |other: &usize| {
            let engine = cluster.active(*other).map(|running| &running.engine);
            engine.is_some_and(|engine| engine.evicted().contains(&id) && engine.me().record.node != id)
        };
        let by = (0..cluster.nodes.len()).find(holds)?;
        cluster.timeline.on_change(cluster.now);
        self.change_eviction(cluster, referee, by, id, Action::Delete)
    }

    /// Submits a put or a delete of an eviction, like a client's write.
    fn change_eviction<D: Document>(
        &mut self,
        cluster: &mut Cluster<D>,
        referee: &mut Referee,
        node: usize,
        id: NodeId,
        action: Action,
    ) -> Option<Process> {
        let document = eviction_of(&id);
        referee.facts.expect_document(D::genesis_hash(&document));
        let target =
            Target { zone: None, collection: document.collection().to_owned(), key: document.key().to_owned() };

        // The operator's write ids follow those of the scenario.
        let last = cluster.scenario.operations.iter().map(|operation| operation.id).max().unwrap_or(0);
        self.writes += 1;
        let operation =
            Operation { id: last + self.writes, at_us: cluster.now.as_micros(), node, action, replicas: 0, target };

        let process = cluster.process_of(node)?;
        clients::submit_edit(cluster, referee, &operation, workload::request(&operation)?);
        Some(process)
    }

    /// Reloads a server's evictions after a restart.
    pub(super) fn reload_evictions<D: Document>(&mut self, cluster: &Cluster<D>, node: usize) {
        self.known.retain(|(by, _)| *by != node);
        if let Some(running) = &cluster.nodes[node].running {
            self.known.extend(running.engine.evicted().iter().map(|evicted| (node, *evicted)));
        }
    }

    /// Updates what a server knows, if the changed document is an eviction.
    pub(super) fn on_eviction(&mut self, node: usize, summary: &Summary) {
        if summary.id.collection() != EVICTED {
            return;
        }
        let Ok(evicted) = summary.id.key().parse() else { return };
        if summary.deleted {
            self.known.remove(&(node, evicted));
        } else {
            self.known.insert((node, evicted));
        }
    }

    /// Checks that a message does not go to a server that its sender knows to be evicted. `frame` is `None` for a
    /// datagram.
    pub(super) fn check_eviction<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        from: usize,
        to: usize,
        frame: Option<&[u8]>,
    ) {
        let is_eviction_notice = frame.is_some_and(|frame| frame == Frame::Evicted.encode());
        let to_id = cluster.id_of(to);
        // The datagram may be a probe for the replaced server at this address.
        let is_for_another = frame.is_none() && cx.facts.machines.is_replaced(to);
        if !is_eviction_notice && !is_for_another && self.known.contains(&(from, to_id)) {
            let what = if frame.is_some() { "a frame" } else { "a datagram" };
            checker::eviction::report_sent_to_evicted(cx, from, to, what);
        }
    }
}
