//! Injects extra messages after the real ones of a hostile member, or of a member that poses as a later release.
//!
//! Both run an ordinary engine. The hostile member adds forged frames, and the later release adds message types that
//! this version does not know. Both stop when the faults end.

use bytes::Bytes;
use knot_engine::documents::Document;
use knot_engine::{NodeId, SessionId};

use super::circuits::Circuits;
use super::cluster::Cluster;
use super::queue::SimEvent;
use crate::checker::Referee;
use crate::models::hostile::{Endpoints, Hostile};
use crate::models::later::LaterRelease;
use crate::models::network::{Plan, Process};
use crate::models::node::ReadFor;
use crate::scenario::Target;

/// A hostile member follows real frames with forged ones.
pub(super) fn send_forged<D: Document>(
    cluster: &mut Cluster<D>,
    referee: &mut Referee,
    hostile: &mut Hostile,
    circuits: &mut Circuits,
    end: (Process, SessionId),
    sent: &Bytes,
    plan: &mut Plan,
) {
    let (process, session) = end;
    let node = &cluster.nodes[process.node];
    if !node.spec.hostile || cluster.now >= cluster.scenario.quiet_at() {
        return;
    }
    let Some(to) = circuits.peer_of(cluster, &referee.facts, process, session) else { return };

    let members: Vec<NodeId> = cluster.nodes.iter().map(|node| node.key.node_id()).collect();
    let endpoints = Endpoints {
        me: node.key.node_id(),
        my_zone: &node.spec.zone,
        their_zone: &cluster.nodes[to].spec.zone,
        members: &members,
    };
    let frames = hostile.frames(endpoints, sent);
    if !frames.is_empty() {
        referee.facts.on_forged(hostile);
    }

    for frame in frames {
        cluster.trace.log(cluster.now, process.node, || format!("sends n{to} a forged frame of {} bytes", frame.len()));
        circuits.send(cluster, end, frame, plan);
    }

    if let Some(target) = hostile.draw_read() {
        cluster.schedule(cluster.now, SimEvent::ForgedRead(to, target));
    }
}

/// Reads a forged document so that the server verifies its changes, and sometimes reviews the quarantine.
pub(super) fn on_forged_read<D: Document>(
    cluster: &mut Cluster<D>,
    hostile: &mut Hostile,
    node: usize,
    target: &Target,
) -> Option<Process> {
    let process = cluster.process_of(node)?;
    let local = cluster.nodes[node].clock.read(cluster.now);
    if let Some(running) = &mut cluster.nodes[node].running {
        let read = running.engine.read(&target.id(), false, local);
        running.expect(read, ReadFor::ForgedRead);
        if let Some((document, review)) = hostile.draw_review(target) {
            cluster.trace.log(cluster.now, node, || format!("reviews {document}: {review:?}"));
            let asked = running.engine.review(&document, review, local);
            running.expect(asked, ReadFor::Review);
        }
    }
    Some(process)
}

/// Lets a server of a later version follow a real datagram with an unknown one.
pub(super) fn send_unknown<D: Document>(cluster: &mut Cluster<D>, later: &mut LaterRelease, node: usize, to: usize) {
    let to = cluster.nodes[to].key.node_id();
    if is_later(cluster, node)
        && let Some(unknown) = later.datagram()
        && let Some(running) = &mut cluster.nodes[node].running
    {
        running.engine.send_sealed(to, &unknown);
    }
}

/// Whether a server sends unknown messages now. They stop with the faults, so that idle budgets apply.
pub(super) fn is_later<D: Document>(cluster: &Cluster<D>, node: usize) -> bool {
    cluster.nodes[node].spec.later_version && cluster.now < cluster.scenario.quiet_at()
}
