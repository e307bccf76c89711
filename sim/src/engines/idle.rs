//! Measures and judges a cluster that has nothing left to do.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::InSync;
use knot_engine::documents::Document;

use super::cluster::Cluster;
use super::settle::CHECK_EVERY;
use super::{World, audit, routes, unchanged};
use crate::checker;
use crate::checker::Facts;
use crate::checker::idle::{IDLE_AFTER, IDLE_AFTER_LARGE, IDLE_DATAGRAM_BYTES_MIN, IDLE_FOR, IDLE_FOR_LARGE, Sent};
use crate::models::network::RETRANSMIT;

/// Samples of the sync status.
const STEP_LOOKS: usize = 4;
/// The longest retransmission backoff plus a keepalive.
const STREAMS_RECOVER: Duration = Duration::from_secs(60);
/// Idle budgets apply up to this loss, per thousand.
const IDLE_LOSS_MAX: u64 = 1;
/// How long poor local health may slow probing after a partition.
const HEALTH_RECOVERS: Duration = Duration::from_secs(60);

/// Measures idle traffic.
pub(super) fn idle<D: Document>(world: &mut World<D>) {
    // Loss and partly reachable servers cause extra probes.
    let loses = world.cluster.scenario.network.loss_per_mille_most() > IDLE_LOSS_MAX;
    if loses
        || world.cluster.scenario.hasty
        || world.referee.facts.trimmed.is_some()
        || !world.referee.facts.outside.is_empty()
    {
        return;
    }
    // Let delayed stream data drain first.
    let deadline = world.cluster.now + STREAMS_RECOVER;
    while world.cluster.streams.are_disturbed(RETRANSMIT, world.cluster.now)
        && world.cluster.now < deadline
        && !world.is_over()
    {
        world.run_until(world.cluster.now + CHECK_EVERY);
    }
    let is_large = world.cluster.nodes.len() > world.cluster.scenario.bounds.full_mesh;
    let (after, lasting) = if is_large { (IDLE_AFTER_LARGE, IDLE_FOR_LARGE) } else { (IDLE_AFTER, IDLE_FOR) };
    let begins = world.cluster.now + after;
    world.run_until(begins);
    let mut before = world.cluster.sent();
    world.run_until(begins + lasting);
    let all_probe = |sent: Sent| sent.datagram_bytes >= IDLE_DATAGRAM_BYTES_MIN * lasting.as_secs();
    let active = world.cluster.nodes.iter().filter(|node| node.running.is_some()).count();
    if active > 1 && !sent_since(&world.cluster, &before).values().copied().all(all_probe) {
        world.run_until(world.cluster.now + HEALTH_RECOVERS);
        before = world.cluster.sent();
        world.run_until(world.cluster.now + lasting);
    }
    if world.is_over() {
        return;
    }
    let some_failed =
        world.referee.facts.machines.has_replaced() || world.cluster.nodes.iter().any(|node| node.running.is_none());
    let sent = sent_since(&world.cluster, &before);
    audit_idle(world);
    for (node, sent) in sent {
        checker::idle::check_idle(&mut world.referee.at(world.cluster.now), node, sent, lasting, (some_failed, active));
    }
    unchanged::audit_noop_edits(world);
}

fn sent_since<D: Document>(cluster: &Cluster<D>, before: &BTreeMap<usize, Sent>) -> BTreeMap<usize, Sent> {
    let earlier = |node: &usize| before.get(node).copied().unwrap_or_default();
    cluster.sent().into_iter().map(|(node, sent)| (node, sent.since(earlier(&node)))).collect()
}

fn audit_idle<D: Document>(world: &mut World<D>) {
    let circuits = routes::has_relayed_streams(&world.cluster);
    // A single sample could catch a stream that is just opening.
    for (node, mut queues) in audit::min_queue_depths(world).into_iter().enumerate() {
        let Some(running) = &world.cluster.nodes[node].running else { continue };
        // The only server in a zone has no replica for its zone's documents.
        let zone = &world.cluster.nodes[node].spec.zone;
        let alone = !world
            .cluster
            .nodes
            .iter()
            .any(|other| other.index != node && other.spec.zone == *zone && other.running.is_some());
        let held = alone || running.engine.is_held_elsewhere();
        queues.retain(|queue| !(circuits && queue.name.starts_with("circuits")));
        checker::views::check_at_rest(&mut world.referee.at(world.cluster.now), node, &queues, held);
        checker::queues::check_caches(
            &mut world.referee.at(world.cluster.now),
            node,
            &running.engine.caches(),
            running.engine.cached_documents(),
        );
    }
    let all_run = world.cluster.nodes.iter().all(|node| node.running.is_some());
    if all_run && world.cluster.is_full_mesh() && !world.hostile.has_forged() {
        audit_sync_status(world);
    }
}

/// In a full mesh, all peers must be in sync. Retries, because switching to a better route resets that status.
fn audit_sync_status<D: Document>(world: &mut World<D>) {
    for _ in 0..STEP_LOOKS {
        if out_of_step(&world.cluster, &world.referee.facts).is_none() {
            return;
        }
        world.run_until(world.cluster.now + CHECK_EVERY);
    }
    if let Some((node, behind)) = out_of_step(&world.cluster, &world.referee.facts) {
        checker::views::report_out_of_step(&mut world.referee.at(world.cluster.now), node, behind);
    }
}

/// A server that is not in sync, and the peer concerned, if any.
fn out_of_step<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<(usize, Option<usize>)> {
    (0..cluster.nodes.len()).find_map(|node| {
        let here = cluster.active(node)?;
        let mut others = (0..cluster.nodes.len()).filter(|other| *other != node);
        let behind = others.find(|other| here.engine.in_sync_with(cluster.id_of(*other)) != Some(InSync::Yes));
        let held_by_all = facts.machines.has_replaced() || here.engine.is_held_by_all();
        (behind.is_some() || !held_by_all).then_some((node, behind))
    })
}
