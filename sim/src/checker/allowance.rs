//! How long a cluster may take to settle, given what it has left to do.
//!
//! It passes through three [stages](Stage). Each has its own allowance, so the time that one stage does not need cannot
//! hide a delay in another.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::{knobs, membership};

use super::Facts;
use crate::models::network::RETRANSMIT;
use crate::models::tap::ChangeNo;
use crate::scenario::{Bounds, Fault, FaultKind, Scenario};

/// A stream whose peer is gone breaks after this time.
const STREAM_GIVES_UP: Duration = Duration::from_secs(20);
/// The waits that can precede a repair: a pull from before the healing expires (4 s), the backoff after it passes
/// (4 s), the roots are announced (2 s), and the pull yields to a nearer server (5 s).
const REPAIR_BEGINS_WITHIN: Duration = Duration::from_secs(15);
/// A pull whose request the peer has dropped expires (4 s), and backs off (4 s).
const DROPPED_REQUEST_COSTS: Duration = Duration::from_secs(8);
/// Three mismatches of the roots, and a tick, start the next repair.
const REPAIR_INTERVAL: Duration = Duration::from_secs(2);
/// An attempt to connect times out (5 s), and backs off (5 s).
const RECONNECT_WITHIN: Duration = Duration::from_secs(10);
/// What a change costs beyond its bytes: its document's name and heads in a comparison, a request and a window.
const CHANGE_OVERHEAD_BYTES: u64 = 300;
const PACKET_BYTES: u64 = 1_200;
/// A tombstone is stable everywhere after five rounds, and most members wait for three more. Twice that covers rounds
/// that need a repair.
const ROUNDS_TO_PURGE: u32 = 16;
/// The knobs that make a server read a log with one job for every few changes.
const PAGE_KNOBS: [&str; 3] = ["log_page_bytes", "outline_page_bytes", "old_log_window_ops"];
/// A returning server passes its old log twice to set it aside, and three times to replay it.
const PASSES_OVER_A_LOG: u64 = 5;

/// What a cluster that has not settled is busy with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The servers find each other, and declare the dead ones failed.
    Meeting,
    /// They fetch what they lack, and answer their clients.
    CatchingUp,
    /// They trim and purge what has expired.
    Dropping,
}

/// The time to meet, from the timers of membership.
pub(crate) fn to_meet(timers: &membership::Config, nodes: usize, has_dead: bool) -> Duration {
    let count = u32::try_from(nodes).unwrap_or(u32::MAX);
    let retries = (2 * timers.failed_retry).max(timers.seed_refresh);
    let reconnect = STREAM_GIVES_UP + retries + 2 * count * timers.probe_interval;
    if !has_dead {
        return reconnect;
    }

    // This approximates the factor log10(n) of the suspicion timeout.
    let size_factor = if nodes > 10 { 2 } else { 1 };
    reconnect + timers.cut_off_hold + size_factor * timers.suspicion_max_factor * timers.suspicion_min
}

/// The time in which the servers on `nodes` fetch what they lack, one after the other and one window at a time.
/// `verification` is the longest background job.
pub(crate) fn to_catch_up(facts: &Facts, scenario: &Scenario, nodes: &[usize], verification: Duration) -> Duration {
    let Scenario { network, bounds, disk, .. } = scenario;
    let bytes = missing_bytes(facts, nodes);

    let links = network.links.iter().flat_map(|link| [link.one_way_us, link.back_us.unwrap_or_default()]);
    let one_way_us = links.chain([network.near_us, network.far_us]).max().unwrap_or_default();
    let round_trip = Duration::from_micros(2 * one_way_us * (100 + network.jitter_percent) / 100);
    // The peer loads a window, and the server loads its documents, verifies it and stores it.
    let mut per_window = round_trip + verification + 3 * Duration::from_micros(disk.commit_max_us);
    if !bounds.has_default_queues() || !bounds.keeps_orphans() {
        // A small queue refuses the rest of a window, which then needs another repair.
        per_window += REPAIR_INTERVAL;
    }
    if bounds.serves_per_peer < Bounds::default().serves_per_peer {
        // The first requests of two pulls can be more than the peer serves at once.
        per_window += DROPPED_REQUEST_COSTS;
    }
    let window_bytes = bounds.window_bytes.min(bounds.incoming_bytes).min(bounds.persist_bytes).max(1) as u64;
    let windows = nodes.len() as u64 + bytes / window_bytes;

    let lost_packets = (bytes / PACKET_BYTES + windows) * network.loss_per_mille_most() / 1_000;
    let slowest = network.links.iter().filter_map(|link| link.bytes_per_s).min();
    let on_the_wire = slowest.map_or(Duration::ZERO, |rate| Duration::from_millis(bytes * 1_000 / rate.max(1)));

    let transfer = times(per_window, windows) + times(RETRANSMIT + round_trip, lost_packets) + on_the_wire;
    stream_timeouts(scenario) + REPAIR_BEGINS_WITHIN + transfer
}

/// The waits for a stream that the servers may still face once they list each other as alive.
fn stream_timeouts(scenario: &Scenario) -> Duration {
    let mut waits = Duration::ZERO;
    if scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::HalfOpen { .. })) {
        waits += STREAM_GIVES_UP;
    }
    // Only in a full mesh does the earlier stage wait for the streams.
    if 2 * scenario.nodes.len() > scenario.bounds.full_mesh {
        waits += RECONNECT_WITHIN;
    }
    waits
}

/// The time in which the last changes expire, and the rounds pass that let servers drop them.
pub(crate) fn to_drop(scenario: &Scenario) -> Duration {
    let Some(retention) = scenario.bounds.retention() else { return Duration::ZERO };

    // A replay waits for a sync with each connected peer. If an operator removes a vanished host before it is declared
    // failed, its stream lasts until it times out.
    let vanishes = |fault: &Fault| matches!(fault.kind, FaultKind::Crash { power: true, .. }) && fault.for_ms.is_none();
    let stream_timeout = if scenario.faults.iter().any(vanishes) { STREAM_GIVES_UP } else { Duration::ZERO };

    // A server errs towards keeping history, by up to a quarter of the retention.
    let expiry = retention.history + retention.history / 4;
    expiry + ROUNDS_TO_PURGE * retention.round() + REPAIR_BEGINS_WITHIN + stream_timeout
}

/// The time for the jobs that read logs in pages, if a knob has made those small. Otherwise each log is one page.
pub(crate) fn to_read_pages(facts: &Facts, verification: Duration) -> Duration {
    if PAGE_KNOBS.iter().all(|name| knobs::get(name, u32::MAX) == u32::MAX) {
        return Duration::ZERO;
    }
    times(verification, PASSES_OVER_A_LOG * facts.tap.changes().count() as u64)
}

/// The size of the changes that some of these servers have and others lack, once for each that lacks them.
fn missing_bytes(facts: &Facts, nodes: &[usize]) -> u64 {
    let all: BTreeSet<ChangeNo> = nodes.iter().flat_map(|node| &facts.tap.nodes[*node].durable).copied().collect();

    let mut bytes = 0;
    for &node in nodes {
        for &number in all.difference(&facts.tap.nodes[node].durable) {
            let change = facts.tap.change(number);
            let write = change.write.and_then(|id| facts.ledger.get(id));
            if write.is_none_or(|write| write.operation.target.is_held_in(&facts.zones[node])) {
                bytes += change.bytes.len() as u64 + CHANGE_OVERHEAD_BYTES;
            }
        }
    }
    bytes
}

fn times(duration: Duration, count: u64) -> Duration {
    duration.saturating_mul(u32::try_from(count).unwrap_or(u32::MAX))
}
