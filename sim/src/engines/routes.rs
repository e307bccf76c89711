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
    lacks: BTreeMap<(usize, usize), Instant>,
}

impl Routes {
    pub(super) fn check_routes<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>) {
        let direct = cluster.is_healthy();
        for node in 0..cluster.nodes.len() {
            for other in (0..cluster.nodes.len()).filter(|other| *other != node) {
                self.expect_relay(cluster, cx, node, other);
                if direct {
                    expect_direct(cluster, cx, node, other);
                }
            }
        }
    }

    /// Skipped if queues are too small for relaying.
    fn expect_relay<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, other: usize) {
        let pair = (node, other);
        let cut = cluster.links.is_blocked(node, other) && cluster.links.is_blocked(other, node);
        let peer = cluster.id_of(other);
        let lacks = |here: &Running<D>| {
            let is_live = here.engine.record_and_status(&peer).is_some_and(|(_, status)| status <= Status::Suspect);
            is_live && here.engine.stream_to(peer).is_none()
        };
        let both = cluster.active(node).zip(cluster.active(other));
        let needs_relay = cut && cluster.scenario.bounds.takes_all() && both.is_some_and(|(here, _)| lacks(here));
        let joined = needs_relay.then(|| cluster.joined_for(node, other)).flatten();
        let Some(joined) = joined else {
            self.lacks.remove(&pair);
            return;
        };
        let since = *self.lacks.entry(pair).or_insert(cluster.now);
        if !cluster.scenario.nodes.iter().any(|node| node.hostile) {
            checker::connected::check_relayed(cx, node, other, cluster.now.since(since).min(joined));
        }
    }
}

pub(super) fn has_relayed_streams<D: Document>(cluster: &Cluster<D>) -> bool {
    let uses_relay = |node: usize| {
        let others = 0..cluster.nodes.len();
        cluster.active(node).is_some_and(|here| others.into_iter().any(|other| is_relayed(cluster, here, other)))
    };
    (0..cluster.nodes.len()).any(uses_relay)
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

fn expect_direct<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, other: usize) {
    let Some((here, there)) = cluster.active(node).zip(cluster.active(other)) else { return };
    if is_relayed(cluster, here, other) {
        let healthy_for = cluster.both_healthy_for(here, there);
        let retry = cluster.nodes[node].membership().better_retry;
        checker::connected::check_direct(cx, node, other, retry, healthy_for);
    }
}
