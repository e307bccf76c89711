//! Checks that servers use a relay when they must and a direct stream when they can.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::documents::Document;
use knot_engine::membership::Status;

use super::World;
use super::cluster::Cluster;
use crate::checker;
use crate::checker::Context;
use crate::models::node::Running;

/// Longer than the checker's deadline for leaving a relay.
const DIRECT_WITHIN: Duration = Duration::from_secs(150);
const CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// Since when a pair with an available relay has lacked a stream.
    unconnected_since: BTreeMap<(usize, usize), Instant>,
}

impl Routes {
    pub(super) fn check_routes<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>) {
        let is_healthy = cluster.is_healthy();
        for node in 0..cluster.nodes.len() {
            for other in (0..cluster.nodes.len()).filter(|other| *other != node) {
                self.expect_relay(cluster, cx, node, other);
                if is_healthy {
                    expect_direct(cluster, cx, node, other);
                }
            }
        }
    }

    /// Checks for how long `node` has lacked a stream to `other` although a relay was available.
    fn expect_relay<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, other: usize) {
        let pair = (node, other);
        let available_for =
            if needs_relay(cluster, node, other) { cluster.relay_available_for(node, other) } else { None };
        let Some(available_for) = available_for else {
            self.unconnected_since.remove(&pair);
            return;
        };

        let since = *self.unconnected_since.entry(pair).or_insert(cluster.now);
        if !cluster.scenario.nodes.iter().any(|node| node.hostile) {
            checker::connected::check_relayed(cx, node, other, cluster.now.since(since).min(available_for));
        }
    }
}

/// Whether `node` is partitioned from a peer that it considers live, and has no stream to it.
fn needs_relay<D: Document>(cluster: &Cluster<D>, node: usize, other: usize) -> bool {
    let is_partitioned = cluster.links.is_blocked(node, other) && cluster.links.is_blocked(other, node);
    // Reduced queues may be too small for relaying.
    if !is_partitioned || !cluster.scenario.bounds.has_default_queues() || cluster.active(other).is_none() {
        return false;
    }

    let Some(here) = cluster.active(node) else { return false };
    let peer = cluster.id_of(other);
    let is_live = here.engine.record_and_status(&peer).is_some_and(|(_, status)| status <= Status::Suspect);
    is_live && here.engine.stream_to(peer).is_none()
}

pub(super) fn has_relayed_streams<D: Document>(cluster: &Cluster<D>) -> bool {
    let mut active = (0..cluster.nodes.len()).filter_map(|node| cluster.active(node));
    active.any(|here| (0..cluster.nodes.len()).any(|other| is_relayed(cluster, here, other)))
}

/// Extends the run while streams are still relayed.
pub(super) fn await_direct_routes<D: Document>(world: &mut World<D>) {
    let end = world.cluster.now + DIRECT_WITHIN;
    while world.cluster.is_healthy()
        && has_relayed_streams(&world.cluster)
        && world.cluster.now < end
        && !world.is_over()
    {
        world.run_until(world.cluster.now + CHECK_EVERY);
    }
}

fn is_relayed<D: Document>(cluster: &Cluster<D>, here: &Running<D>, other: usize) -> bool {
    let peer = cluster.id_of(other);
    here.engine.stream_to(peer).is_some() && !here.engine.is_direct_to(peer)
}

/// Checks for how long a stream has stayed relayed in a healthy cluster.
fn expect_direct<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, other: usize) {
    let Some(here) = cluster.active(node) else { return };
    let Some(there) = cluster.active(other) else { return };
    if is_relayed(cluster, here, other) {
        let healthy_for = cluster.both_healthy_for(here, there);
        let retry = cluster.nodes[node].membership().better_retry;
        checker::connected::check_direct(cx, node, other, retry, healthy_for);
    }
}
