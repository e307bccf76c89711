//! When servers last started and ended. Membership deadlines count from then.
//!
//! The *quiet* time is the time since the last start, stop or change of faults. The deadlines cover crashes and leaves.
//! Any *other fault* suspends them until the streams have recovered from it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::membership::Config;

use super::SERVERS_MAX;
use crate::checker::propagation::Timing;
use crate::observation::watch::End;
use crate::scenario::{FaultKind, Scenario, Spread};

/// Events this close count as one, such as a leave and the following exit.
const AT_ONCE: Duration = Duration::from_secs(3);
/// How long streams may still suffer from a fault that has ended: the longest retransmission backoff plus a keepalive.
pub(super) const STREAMS_RECOVER: Duration = Duration::from_secs(60);

/// The bounds allow for the servers of all zones up to this size probing each other.
const SMALL_ZONE_MAX: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// `None` if timing bounds do not apply.
    timing: Option<Arc<Timing>>,
    /// The last fault transition, start or stop.
    changed_at: Instant,
    /// The quiet time before `changed_at`.
    quiet_before: Duration,
    /// The last fault other than a crash or leave.
    other_fault_at: Option<Instant>,
    /// How each server's process last ended, and when.
    ended: BTreeMap<usize, ProcessEnd>,
}

/// How and when a process ended.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProcessEnd {
    /// Whether it announced its leave, so that peers should see it as left instead of failed.
    pub(super) left_gracefully: bool,
    pub(super) how: End,
    pub(super) at: Instant,
}

impl Timeline {
    pub(super) fn new(scenario: &Scenario, config: Config) -> Self {
        Self { timing: timing(scenario, config).map(Arc::new), ..Self::default() }
    }

    /// Records a start, a stop or another event that restarts the deadlines.
    pub(super) fn on_change(&mut self, now: Instant) {
        let quiet = now.since(self.changed_at);
        if quiet > AT_ONCE {
            self.quiet_before = quiet;
        }
        self.changed_at = now;
    }

    /// A fault begins or ends.
    pub(super) fn on_fault(&mut self, kind: &FaultKind, now: Instant) {
        if !is_crash_or_leave(kind) {
            self.other_fault_at = Some(now);
        }
        self.on_change(now);
    }

    /// Records that a fault other than a crash or leave is still active.
    pub(super) const fn on_other_fault(&mut self, now: Instant) {
        self.other_fault_at = Some(now);
    }

    /// The time since the last change, if timing bounds apply and the streams have recovered from other faults.
    pub(super) fn quiet(&self, now: Instant) -> Option<(Duration, Arc<Timing>)> {
        if self.other_fault_at.is_some_and(|at| now.since(at) < STREAMS_RECOVER) {
            return None;
        }
        let timing = self.timing.as_ref()?;
        Some((now.since(self.changed_at), Arc::clone(timing)))
    }

    pub(super) const fn quiet_before(&self) -> Duration {
        self.quiet_before
    }

    pub(super) fn end_of(&self, node: usize) -> Option<ProcessEnd> {
        self.ended.get(&node).copied()
    }

    pub(super) fn changed_at(&self) -> Instant {
        self.changed_at
    }

    /// When a server's process last ended; `None` if it never has, or left gracefully.
    pub(super) fn died_at(&self, node: usize) -> Option<Instant> {
        let end = self.end_of(node)?;
        if end.left_gracefully { None } else { Some(end.at) }
    }

    /// Whether crashes and leaves were the only faults.
    pub(super) fn had_only_crashes_and_leaves(&self) -> bool {
        self.other_fault_at.is_none()
    }

    pub(super) fn on_process_end(&mut self, node: usize, left_gracefully: bool, how: End, now: Instant) {
        self.ended.insert(node, ProcessEnd { left_gracefully, how, at: now });
        self.on_change(now);
    }
}

pub(super) fn is_crash_or_leave(kind: &FaultKind) -> bool {
    matches!(kind, FaultKind::Crash { .. } | FaultKind::Stop { .. })
}

/// The parameters of the scenario's timing bounds; `None` if no bounds apply.
fn timing(scenario: &Scenario, config: Config) -> Option<Timing> {
    let nodes = scenario.nodes.len();
    if nodes > SERVERS_MAX || !has_predictable_timing(scenario) {
        return None;
    }
    Some(Timing { config, nodes, watched: monitored_max(scenario), round_trip: round_trip_max(scenario) })
}

/// Timing bounds need a reliable network, accurate clocks and honest servers.
fn has_predictable_timing(scenario: &Scenario) -> bool {
    let network = &scenario.network;
    let is_reliable = network.loss_per_mille_most() == 0
        && network.reorder_per_mille == 0
        && network.links.iter().all(|link| link.bytes_per_s.is_none())
        && matches!(network.spread, Spread::Even);
    let has_ordinary_servers = scenario.nodes.iter().all(|node| !node.hostile && node.clock_drift_ppm == 0);
    is_reliable && has_ordinary_servers && scenario.core.is_empty()
}

/// The most members that one server monitors: the largest zone, or all small zones together.
fn monitored_max(scenario: &Scenario) -> usize {
    let mut largest_zone = 0;
    let mut in_small_zones = 0;
    for zone in scenario.zones() {
        let size = scenario.nodes.iter().filter(|node| node.zone == zone).count();
        largest_zone = size.max(largest_zone);
        if size <= SMALL_ZONE_MAX {
            in_small_zones += size;
        }
    }
    largest_zone.max(in_small_zones)
}

/// The longest round trip with full jitter, plus the longest commit.
fn round_trip_max(scenario: &Scenario) -> Duration {
    let network = &scenario.network;
    let mut latency_us = network.near_us;
    if scenario.zones().len() > 1 {
        latency_us = latency_us.max(network.far_us);
    }
    for link in &network.links {
        latency_us = latency_us.max(link.one_way_us).max(link.back_us.unwrap_or(0));
    }

    let round_trip_us = 2 * latency_us * (100 + network.jitter_percent) / 100;
    Duration::from_micros(round_trip_us + scenario.disk.commit_max_us)
}
