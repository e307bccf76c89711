//! Checks probes and streams during quiet periods.
//!
//! A period is *quiet* if it has no fault, start or stop. A *stream* is a peer session, and a server is *active* if it
//! runs and has neither left nor been fenced. In one *round*, a server probes each member that it monitors.
//!
//! Once a period has been quiet long enough, each server must have the streams that its mesh calls for, and must have
//! heard from every peer in its zone within a round.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::documents::Document;

use super::cluster::Cluster;
use crate::checker;
use crate::checker::Context;
use crate::checker::connectivity::STREAMS_MIN;

/// The smallest zone that monitors itself.
const ZONE_MIN: usize = 3;
/// The rounds until a server that faults have slowed probes at full speed again, and has probed every member.
const RECOVERY_ROUNDS: u32 = 3;

/// In a full mesh of at least this many servers, each engine's own count of its streams is checked too.
const COUNTED_MESH_MIN: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Connectivity {
    /// Since when each server has had too few streams or been disconnected.
    short_of_streams: BTreeMap<usize, Instant>,
}

/// The streams of one active server.
struct ServerStreams {
    node: usize,
    /// The active servers to which it has a stream.
    peers: Vec<usize>,
    /// The engine's own count of its streams.
    reported: usize,
}

impl Connectivity {
    pub(super) fn check_connectivity<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>) {
        let Some((quiet, timing)) = cluster.quiet() else {
            self.short_of_streams.clear();
            return;
        };

        let time_to_connect = timing.stream();
        let has_several_seed_servers = cluster.active_seeds() > 1;
        if quiet >= time_to_connect && has_several_seed_servers {
            self.check_stream_graph(cluster, cx, time_to_connect);
        } else {
            self.short_of_streams.clear();
        }

        let round = timing.round() + timing.config.cross_zone_timeout_max;
        if quiet >= round * RECOVERY_ROUNDS {
            for node in 0..cluster.nodes.len() {
                check_probes(cluster, cx, node, round);
            }
        }
    }

    /// Expects a full mesh in small clusters and a connected graph in large ones. A cluster of a size in between may
    /// have either kind of mesh, and is not judged.
    fn check_stream_graph<D: Document>(&mut self, cluster: &Cluster<D>, cx: &mut Context<'_>, reopen_within: Duration) {
        let now = cluster.now;
        let graph = stream_graph(cluster);
        let disconnected = disconnected(&graph);
        self.track_shortages(&graph, disconnected, now);

        if cluster.is_full_mesh() {
            check_full_mesh(cx, &graph, now.since(cluster.timeline.changed_at()));
        } else if graph.len() > cluster.scenario.bounds.full_mesh {
            // Allow time to reopen a stream that the peer closed as unneeded.
            let is_overdue =
                |node: usize| self.short_of_streams.get(&node).is_some_and(|since| now.since(*since) >= reopen_within);
            for ServerStreams { node, peers, reported } in &graph {
                checker::connectivity::check_streams(cx, *node, peers, *reported, is_overdue(*node));
            }
            if let Some(node) = disconnected
                && is_overdue(node)
            {
                checker::connectivity::report_disconnected(cx, node);
            }
        }
    }

    /// Notes which servers lack streams now, and forgets the others.
    fn track_shortages(&mut self, graph: &[ServerStreams], disconnected: Option<usize>, now: Instant) {
        let before = std::mem::take(&mut self.short_of_streams);
        for server in graph {
            if server.peers.len() < STREAMS_MIN || disconnected == Some(server.node) {
                let since = before.get(&server.node).copied().unwrap_or(now);
                self.short_of_streams.insert(server.node, since);
            }
        }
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

    for other in in_zone.into_iter().filter(|other| *other != node) {
        let member = here.engine.member(&cluster.id_of(other));
        let ago = member.as_ref().and_then(|member| member.last_seen).map(|at| cluster.now.since(at));
        if ago.is_none_or(|ago| ago > round) {
            checker::connectivity::report_unheard(cx, node, other, ago);
        }

        if cluster.timeline.had_only_crashes_and_leaves() {
            let rtt_min = cluster.links.base_latency(node, other) + cluster.links.base_latency(other, node);
            let jitter = u32::try_from(cluster.scenario.network.jitter_percent).unwrap_or(100);
            let rtt_max = rtt_min * (100 + jitter) / 100 + Duration::from_millis(1);
            let rtt = member.and_then(|member| member.rtt);
            checker::connectivity::check_round_trip(cx, node, other, rtt, rtt_min..=rtt_max);
        }
    }
}

/// Every active server must have a stream to every other.
fn check_full_mesh(cx: &mut Context<'_>, graph: &[ServerStreams], quiet: Duration) {
    for ServerStreams { node, peers, reported } in graph {
        if let Some(other) = graph.iter().find(|other| other.node != *node && !peers.contains(&other.node)) {
            checker::connectivity::report_missing_stream(cx, *node, other.node, quiet);
        }
        if graph.len() >= COUNTED_MESH_MIN {
            // A missing stream was reported above, so only the count remains to be checked.
            let is_overdue = false;
            checker::connectivity::check_streams(cx, *node, peers, *reported, is_overdue);
        }
    }
}

/// The streams between all active servers.
fn stream_graph<D: Document>(cluster: &Cluster<D>) -> Vec<ServerStreams> {
    let active: Vec<_> = (0..cluster.nodes.len()).filter_map(|node| Some((node, cluster.active(node)?))).collect();
    let mut graph = Vec::new();
    for &(node, here) in &active {
        let others = active.iter().map(|(other, _)| *other).filter(|other| *other != node);
        let peers = others.filter(|other| here.engine.stream_to(cluster.id_of(*other)).is_some()).collect();
        graph.push(ServerStreams { node, peers, reported: here.engine.streams() });
    }
    graph
}

/// A server unreachable from the first over streams.
fn disconnected(graph: &[ServerStreams]) -> Option<usize> {
    let first = graph.first()?.node;
    let mut reached = BTreeSet::from([first]);
    let mut stack = vec![first];
    while let Some(node) = stack.pop() {
        let Some(server) = graph.iter().find(|server| server.node == node) else { continue };
        for &peer in &server.peers {
            if reached.insert(peer) {
                stack.push(peer);
            }
        }
    }

    graph.iter().map(|server| server.node).find(|node| !reached.contains(node))
}
