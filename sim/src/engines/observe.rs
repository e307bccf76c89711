//! Builds the events for the optional `Observer` of a run, which records a page or takes measurements.
//!
//! The *tap*, the simulator's record of each disk, tells which client write a stored change carries.

use bytes::Bytes;
use knot_engine::documents::Document;
use knot_engine::membership::Status;
use knot_engine::{MemberChange, SessionId};

use super::cluster::Cluster;
use super::detection;
use crate::checker::{Context, Facts, Referee};
use crate::models::disk::Batch;
use crate::models::network::{Plan, Process, arrivals};
use crate::models::tap::ChangeNo;
use crate::observation::watch::Observed;

/// Reports a start, with the writes and scopes that the process has found on its disk.
pub(super) fn observe_start<D: Document>(cluster: &mut Cluster<D>, facts: &Facts, node: usize) {
    if !cluster.trace.is_observed() {
        return;
    }
    cluster.trace.observe(cluster.now, || Observed::Starts { node });
    let held: Vec<ChangeNo> = facts.tap.nodes[node].submitted.iter().copied().collect();
    observe_held(cluster, facts, node, &held);
    observe_scopes(cluster, node);
}

pub(super) fn observe_durable<D: Document>(
    cluster: &mut Cluster<D>,
    referee: &mut Referee,
    node: usize,
    batches: &[Batch],
) {
    if cluster.trace.is_observed() {
        let held: Vec<ChangeNo> = batches.iter().flat_map(|batch| referee.facts.tap.read(&batch.writes)).collect();
        observe_held(cluster, &referee.facts, node, &held);
    }
}

fn observe_held<D: Document>(cluster: &mut Cluster<D>, facts: &Facts, node: usize, changes: &[ChangeNo]) {
    for write in changes.iter().filter_map(|&number| facts.tap.change(number).write) {
        cluster.trace.observe(cluster.now, || Observed::Holds { node, write });
    }
}

pub(super) fn observe_scopes<D: Document>(cluster: &mut Cluster<D>, node: usize) {
    if let Some(running) = &cluster.nodes[node].running {
        cluster.trace.observe(cluster.now, || Observed::Scopes { node, scopes: running.engine.scopes() });
    }
}

/// Reports a change in a membership view, and checks how soon a crash was detected.
pub(super) fn observe_member<D: Document>(
    cluster: &mut Cluster<D>,
    cx: &mut Context<'_>,
    observer: usize,
    change: &MemberChange,
) {
    let Some(subject) = cx.facts.machines.node_of(change.node) else { return };
    // Events about a replaced server count for its index only while the replacement is not running.
    let is_replaced = cx.facts.machines.present(change.node).is_none();
    if is_replaced && cluster.nodes[subject].running.is_some() {
        return;
    }

    cluster.trace.observe(cluster.now, || Observed::Member { observer, subject, status: change.to });
    if change.to == Status::Failed {
        detection::on_noticed(cluster, cx, observer, subject);
    }
}

/// Reports a datagram. `plan` must contain only this datagram's deliveries.
pub(super) fn observe_datagram<D: Document>(
    cluster: &mut Cluster<D>,
    from: usize,
    to: usize,
    bytes: &Bytes,
    plan: &Plan,
) {
    let links = &cluster.links;
    cluster.trace.observe(cluster.now, || {
        let arrives = arrivals(plan);
        let blocked = from != to && links.is_blocked(from, to);
        Observed::Datagram { from, to, bytes: bytes.clone(), arrives, blocked }
    });
}

/// Reports a frame on a direct stream. A relayed frame appears as the circuit frames that carry it.
pub(super) fn observe_frame<D: Document>(
    cluster: &mut Cluster<D>,
    process: Process,
    session: SessionId,
    to: usize,
    frame: &Bytes,
) {
    let from = process.node;
    if let Some(end) = cluster.streams.far_end(process, session) {
        cluster.trace.observe(cluster.now, || Observed::Frame { end, from, to, bytes: frame.clone() });
    }
}

/// Reports the final state of all servers.
pub(super) fn observe_state<D: Document>(cluster: &mut Cluster<D>) {
    if cluster.trace.is_observed() {
        let state = cluster.state();
        cluster.trace.observe(cluster.now, || Observed::State(state));
    }
}
