//! Measures and judges a cluster that has nothing left to do.
//!
//! This is the last phase of a run, after the replicas have converged. *Local health* is Lifeguard's score with which a
//! server slows its probes after it has missed answers.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::InSync;
use knot_engine::documents::Document;

use super::cluster::Cluster;
use super::settle::CHECK_EVERY;
use super::timeline::STREAMS_RECOVER;
use super::{World, audit, routes, unchanged};
use crate::checker;
use crate::checker::Facts;
use crate::checker::idle::{
    IDLE_AFTER, IDLE_AFTER_LARGE, IDLE_DATAGRAM_BYTES_MIN, IDLE_FOR, IDLE_FOR_LARGE, IdleWindow, Sent,
};
use crate::models::network::RETRANSMIT;

/// Samples of the sync status.
const SYNC_SAMPLES: usize = 4;
/// Idle budgets apply up to this loss, per thousand.
const IDLE_LOSS_MAX: u64 = 1;
/// How long poor local health may slow probing after a partition.
const HEALTH_RECOVERS: Duration = Duration::from_secs(60);

/// Measures idle traffic, and checks what else must hold in an idle cluster.
pub(super) fn measure_idle<D: Document>(world: &mut World<D>) {
    if !has_idle_budget(&world.cluster, &world.referee.facts) {
        return;
    }
    await_stream_recovery(world);

    let is_large = world.cluster.nodes.len() > world.cluster.scenario.bounds.full_mesh;
    let wait = if is_large { IDLE_AFTER_LARGE } else { IDLE_AFTER };
    let length = if is_large { IDLE_FOR_LARGE } else { IDLE_FOR };
    let mut before = run_window(world, wait, length);

    // A server with poor local health probes slowly, so it gets time to recover and a second measurement.
    let running_servers = world.cluster.nodes.iter().filter(|node| node.running.is_some()).count();
    let probes_enough = |sent: &Sent| sent.datagram_bytes >= IDLE_DATAGRAM_BYTES_MIN * length.as_secs();
    if running_servers > 1 && !sent_since(&world.cluster, &before).values().all(probes_enough) {
        before = run_window(world, HEALTH_RECOVERS, length);
    }
    if world.is_over() {
        return;
    }

    let has_failed_members =
        world.referee.facts.machines.has_replaced() || world.cluster.nodes.iter().any(|node| node.running.is_none());
    let window = IdleWindow { length, running_servers, has_failed_members };
    let sent = sent_since(&world.cluster, &before);
    audit_idle(world);
    for (node, sent) in sent {
        checker::idle::check_idle(&mut world.referee.at(world.cluster.now), node, sent, window);
    }
    unchanged::audit_noop_edits(world);
}

/// Whether the idle budgets apply to this run.
fn has_idle_budget<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> bool {
    // Loss and partly reachable servers cause extra probes.
    if cluster.scenario.network.loss_per_mille_most() > IDLE_LOSS_MAX || !facts.unhealed.is_empty() {
        return false;
    }

    // Short membership timers and the rounds of a short retention add traffic too.
    !cluster.scenario.hasty && facts.trimmed.is_none()
}

/// Lets delayed stream data drain.
fn await_stream_recovery<D: Document>(world: &mut World<D>) {
    let deadline = world.cluster.now + STREAMS_RECOVER;
    while world.cluster.streams.are_disturbed(RETRANSMIT, world.cluster.now)
        && world.cluster.now < deadline
        && !world.is_over()
    {
        world.run_until(world.cluster.now + CHECK_EVERY);
    }
}

/// Runs the world for `wait`, and then for a window of `length`. Returns the traffic counters at the window's start.
fn run_window<D: Document>(world: &mut World<D>, wait: Duration, length: Duration) -> BTreeMap<usize, Sent> {
    world.run_until(world.cluster.now + wait);
    let before = world.cluster.sent();
    world.run_until(world.cluster.now + length);
    before
}

fn sent_since<D: Document>(cluster: &Cluster<D>, before: &BTreeMap<usize, Sent>) -> BTreeMap<usize, Sent> {
    let earlier = |node: &usize| before.get(node).copied().unwrap_or_default();
    cluster.sent().into_iter().map(|(node, sent)| (node, sent.since(earlier(&node)))).collect()
}

/// Checks the queues, caches and sync status of every server.
fn audit_idle<D: Document>(world: &mut World<D>) {
    let uses_circuits = routes::has_relayed_streams(&world.cluster);
    // A single sample could catch a stream that is just opening.
    for (node, mut queues) in audit::min_queue_depths(world).into_iter().enumerate() {
        let Some(running) = &world.cluster.nodes[node].running else { continue };
        let engine = &running.engine;
        // The only server in a zone has no replica for its zone's documents.
        let is_replicated = !has_zone_peer(&world.cluster, node) || engine.is_held_elsewhere();
        if uses_circuits {
            queues.retain(|queue| !queue.name.starts_with("circuits"));
        }

        let cx = &mut world.referee.at(world.cluster.now);
        checker::views::check_at_rest(cx, node, &queues, is_replicated);
        checker::queues::check_caches(cx, node, &engine.caches(), engine.cached_documents());
    }

    let all_run = world.cluster.nodes.iter().all(|node| node.running.is_some());
    if all_run && world.cluster.is_full_mesh() && !world.hostile.has_forged() {
        audit_sync_status(world);
    }
}

/// Whether another server of the same zone is running.
fn has_zone_peer<D: Document>(cluster: &Cluster<D>, node: usize) -> bool {
    let zone = &cluster.nodes[node].spec.zone;
    cluster.nodes.iter().any(|other| other.index != node && other.spec.zone == *zone && other.running.is_some())
}

/// In a full mesh, all peers must be in sync. Retries, because switching to a better route resets that status.
fn audit_sync_status<D: Document>(world: &mut World<D>) {
    for _ in 0..SYNC_SAMPLES {
        if out_of_sync(&world.cluster, &world.referee.facts).is_none() {
            return;
        }
        world.run_until(world.cluster.now + CHECK_EVERY);
    }
    if let Some((node, behind)) = out_of_sync(&world.cluster, &world.referee.facts) {
        checker::views::report_out_of_sync(&mut world.referee.at(world.cluster.now), node, behind);
    }
}

/// A server that is not in sync, and the peer concerned, if any.
fn out_of_sync<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<(usize, Option<usize>)> {
    for node in 0..cluster.nodes.len() {
        let Some(here) = cluster.active(node) else { continue };
        let mut others = (0..cluster.nodes.len()).filter(|other| *other != node);
        let behind = others.find(|other| here.engine.in_sync_with(cluster.id_of(*other)) != Some(InSync::Yes));
        // A replaced server stays in the member table, but holds nothing.
        let held_by_all = facts.machines.has_replaced() || here.engine.is_held_by_all();
        if behind.is_some() || !held_by_all {
            return Some((node, behind));
        }
    }
    None
}
