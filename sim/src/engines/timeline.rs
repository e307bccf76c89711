//! When servers last started and ended. Membership deadlines count from then.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::membership::Config;

use super::SERVERS_MAX;
use crate::checker::propagation::{Due, Timing};
use crate::observation::watch::End;
use crate::scenario::{FaultKind, NodeSpec, Scenario, Spread};

/// Events this close count as one, such as a leave and the following exit.
const AT_ONCE: Duration = Duration::from_secs(3);
const STREAMS_RECOVER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Timeline {
    /// `None` if timing bounds do not apply.
    timing: Option<Arc<Timing>>,
    /// The last fault transition, start or stop.
    changed_at: Instant,
    /// The quiet time before `changed_at`.
    quiet_before: Duration,
    /// The last fault other than a crash or leave.
    wrong_at: Option<Instant>,
    /// How each server's process last ended, and when.
    ended: BTreeMap<usize, (Due, End, Instant)>,
}

impl Timeline {
    pub(super) fn new(scenario: &Scenario, config: Config) -> Self {
        Self { timing: timing(scenario, config).map(Arc::new), ..Self::default() }
    }

    pub(super) fn on_change(&mut self, now: Instant) {
        let quiet = now.since(self.changed_at);
        if quiet > AT_ONCE {
            self.quiet_before = quiet;
        }
        self.changed_at = now;
    }

    /// A fault begins or ends.
    pub(super) fn on_fault(&mut self, kind: &FaultKind, now: Instant) {
        if !is_end(kind) {
            self.wrong_at = Some(now);
        }
        self.on_change(now);
    }

    pub(super) const fn on_trouble(&mut self, now: Instant) {
        self.wrong_at = Some(now);
    }

    /// The time since the last change, if timing bounds apply and the streams have recovered from other faults.
    pub(super) fn quiet(&self, now: Instant) -> Option<(Duration, Arc<Timing>)> {
        let is_recovered = self.wrong_at.is_none_or(|at| now.since(at) >= STREAMS_RECOVER);
        Some((now.since(self.changed_at), Arc::clone(self.timing.as_ref().filter(|_| is_recovered)?)))
    }

    pub(super) const fn quiet_before(&self) -> Duration {
        self.quiet_before
    }

    pub(super) fn end_of(&self, node: usize) -> Option<&(Due, End, Instant)> {
        self.ended.get(&node)
    }

    pub(super) fn changed_at(&self) -> Instant {
        self.changed_at
    }

    /// `None` after a graceful leave.
    pub(super) fn died_at(&self, node: usize) -> Option<Instant> {
        self.ended.get(&node).filter(|(due, ..)| *due == Due::Failed).map(|(.., at)| *at)
    }

    /// Whether crashes and leaves were the only faults.
    pub(super) fn is_untroubled(&self) -> bool {
        self.wrong_at.is_none()
    }

    pub(super) fn ends(&mut self, node: usize, left: bool, end: End, now: Instant) {
        self.ended.insert(node, (if left { Due::Left } else { Due::Failed }, end, now));
        self.on_change(now);
    }
}

pub(super) fn is_end(kind: &FaultKind) -> bool {
    matches!(kind, FaultKind::Crash { .. } | FaultKind::Stop { .. })
}

/// Timing bounds need a reliable network, accurate clocks and honest servers.
fn timing(scenario: &Scenario, config: Config) -> Option<Timing> {
    let (usual, nodes) = (&scenario.network, &scenario.nodes);
    let is_odd = |node: &NodeSpec| node.hostile || node.clock_drift_ppm != 0;
    let is_punctual = usual.loss_per_mille_most() == 0
        && usual.reorder_per_mille == 0
        && !usual.links.iter().any(|link| link.bytes_per_s.is_some())
        && matches!(usual.spread, Spread::Even)
        && scenario.core.is_empty()
        && nodes.len() <= SERVERS_MAX
        && !nodes.iter().any(is_odd);
    if !is_punctual {
        return None;
    }
    let zones = scenario.zones();
    let of = |zone: &&str| nodes.iter().filter(|node| node.zone == **zone).count();
    let most = zones.iter().map(of).max().unwrap_or(0);
    let in_small: usize = zones.iter().map(of).filter(|count| *count < 4).sum();
    let way = usual.links.iter().flat_map(|link| [Some(link.one_way_us), link.back_us]).flatten();
    let zoned = if zones.len() > 1 { usual.far_us } else { 0 };
    let latency_us = way.chain([usual.near_us, zoned]).max().unwrap_or(0);
    let micros = 2 * latency_us * (100 + usual.jitter_percent) / 100 + scenario.disk.commit_max_us;
    Some(Timing { config, nodes: nodes.len(), watched: most.max(in_small), round_trip: Duration::from_micros(micros) })
}
