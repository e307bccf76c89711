//! Checks probes and streams during quiet periods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::documents::Document;

use super::cluster::Cluster;
use crate::checker;
use crate::checker::Context;
use crate::checker::connectivity::STREAMS_MIN;
use crate::models::node::Running;

/// The smallest zone that monitors itself.
const ZONE_MIN: usize = 3;
/// Probe rounds for local health to recover and every member to be probed.
const ROUNDS: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Connectivity {
    /// Since when each server has had too few streams or been disconnected.
    short_of_streams: BTreeMap<usize, Instant>,
}

impl Connectivity {
    pub(super) fn check_connectivity<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>) {
        let quiet = cluster.quiet();
        let looks =
            quiet.as_ref().is_some_and(|(quiet, timing)| *quiet >= timing.stream()) && cluster.active_seeds() > 1;
        if !looks {
            self.short_of_streams.clear();
        }
        let Some((quiet, timing)) = quiet else { return };
        if looks {
            self.check_stream_graph(cluster, cx, timing.stream());
        }
        let round = timing.round() + timing.config.cross_zone_timeout_max;
        if quiet >= round * ROUNDS {
            for node in 0..cluster.nodes.len() {
                check_probes(cluster, cx, node, round);
            }
        }
    }

    /// Expects a full mesh in small clusters and a connected graph in large ones.
    fn check_stream_graph<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, takes: Duration) {
        let active: Vec<usize> = (0..cluster.nodes.len()).filter(|node| cluster.active(*node).is_some()).collect();
        let most = cluster.scenario.bounds.full_mesh;
        let with = |node: usize| -> Vec<usize> {
            let Some(here) = cluster.active(node) else { return Vec::new() };
            let open = |other: &usize| *other != node && here.engine.stream_to(cluster.id_of(*other)).is_some();
            active.iter().copied().filter(open).collect()
        };
        let streams: Vec<(usize, Vec<usize>, usize)> = active
            .iter()
            .filter_map(|node| Some((*node, with(*node), cluster.active(*node)?.engine.streams())))
            .collect();
        let (quiet, now) = (cluster.now.since(cluster.timeline.changed_at()), cluster.now);
        let disconnected = disconnected(&streams);
        let is_short =
            |(node, with, _): &&(usize, Vec<usize>, usize)| with.len() < STREAMS_MIN || disconnected == Some(*node);
        let short = streams.iter().filter(is_short).map(|(node, ..)| *node);
        let short: BTreeMap<usize, Instant> =
            short.map(|node| (node, self.short_of_streams.get(&node).copied().unwrap_or(now))).collect();
        // Allow time to reopen a stream that the peer closed as unneeded.
        let lasts = |node: &usize| short.get(node).is_some_and(|since| now.since(*since) >= takes);
        if cluster.is_full_mesh() {
            for (node, with, reported) in &streams {
                if let Some(other) = active.iter().find(|other| *other != node && !with.contains(other)) {
                    checker::connectivity::report_unconnected(cx, (*node, *other), quiet);
                }
                if active.len() > ZONE_MIN {
                    checker::connectivity::check_streams(cx, *node, with, *reported, false);
                }
            }
        } else if active.len() > most {
            for (node, with, reported) in &streams {
                checker::connectivity::check_streams(cx, *node, with, *reported, lasts(node));
            }
            if let Some(disconnected) = disconnected.filter(lasts) {
                checker::connectivity::report_disconnected(cx, disconnected);
            }
        }
        self.short_of_streams = short;
    }
}

/// Every zone peer was heard within a round and has a plausible round-trip time.
fn check_probes<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, node: usize, round: Duration) {
    let Some(here) = cluster.active(node) else { return };
    let zone = &cluster.nodes[node].spec.zone;
    let in_zone: Vec<usize> = (0..cluster.nodes.len())
        .filter(|other| cluster.nodes[*other].spec.zone == *zone && cluster.active(*other).is_some())
        .collect();
    if in_zone.len() < ZONE_MIN {
        return;
    }
    let heard: Vec<_> =
        in_zone.into_iter().filter(|other| *other != node).map(|other| heard(cluster, here, other)).collect();
    for (other, ago, rtt) in heard {
        if ago.is_none_or(|ago| ago > round) {
            checker::connectivity::report_unheard(cx, (node, other), ago);
        }
        if cluster.timeline.is_untroubled() {
            let base = cluster.links.base_latency(node, other) + cluster.links.base_latency(other, node);
            let jitter = u32::try_from(cluster.scenario.network.jitter_percent).unwrap_or(100);
            let most = base * (100 + jitter) / 100 + Duration::from_millis(1);
            checker::connectivity::check_round_trip(cx, (node, other), rtt, (base, most));
        }
    }
}

fn heard<D: Document>(
    cluster: &Cluster<D>,
    here: &Running<D>,
    other: usize,
) -> (usize, Option<Duration>, Option<Duration>) {
    let member = here.engine.member(&cluster.id_of(other));
    let ago = member.as_ref().and_then(|member| Some(cluster.now.since(member.last_seen?)));
    (other, ago, member.and_then(|member| member.rtt))
}

/// A server unreachable from the first over streams.
fn disconnected(streams: &[(usize, Vec<usize>, usize)]) -> Option<usize> {
    let (first, ..) = streams.first()?;
    let mut reached = BTreeSet::from([*first]);
    let mut next = vec![*first];
    while let Some(node) = next.pop() {
        let with = streams.iter().filter(|(at, ..)| *at == node).flat_map(|(_, with, _)| with);
        next.extend(with.copied().filter(|other| reached.insert(*other)));
    }
    streams.iter().map(|(node, ..)| *node).find(|node| !reached.contains(node))
}
