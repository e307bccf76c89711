//! The observer that measures one run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use knot_engine::membership::Status;
use knot_engine::{Faults, Instant};

use crate::checker::Violation;
use crate::observation::spread::Spread;
use crate::observation::watch::{End, Kind, Observed, Observer, Watch};
use crate::scenario::{Scenario, Target};
use crate::search::campaign::run_watched;

/// The traffic from one sender to one receiver.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Volume {
    pub(super) bytes: u64,
    /// The part of `bytes` that replication caused.
    pub(super) document_bytes: u64,
    /// The bytes in the busiest second.
    pub(super) peak_bytes_per_s: u64,
}

impl Volume {
    pub(super) fn add(&mut self, other: &Self) {
        self.bytes += other.bytes;
        self.document_bytes += other.document_bytes;
        self.peak_bytes_per_s = self.peak_bytes_per_s.max(other.peak_bytes_per_s);
    }
}

/// Counts traffic second by second, to find its peak.
#[derive(Clone, Copy, Debug, Default)]
struct Meter {
    volume: Volume,
    /// The second of the latest message.
    second: u64,
    bytes_this_second: u64,
}

/// One meter for each sender and receiver, which are the indices of either servers or zones.
#[derive(Clone, Debug, Default)]
pub(super) struct Meters(BTreeMap<(usize, usize), Meter>);

impl Meters {
    fn add(&mut self, now: Instant, pair: (usize, usize), kind: Kind, bytes: usize) {
        let meter = self.0.entry(pair).or_default();
        let second = now.as_micros() / 1_000_000;
        if meter.second != second {
            meter.second = second;
            meter.bytes_this_second = 0;
        }

        let bytes = bytes as u64;
        meter.bytes_this_second += bytes;
        meter.volume.bytes += bytes;
        meter.volume.peak_bytes_per_s = meter.volume.peak_bytes_per_s.max(meter.bytes_this_second);
        if kind.is_replication() {
            meter.volume.document_bytes += bytes;
        }
    }

    pub(super) fn volume(&self) -> BTreeMap<(usize, usize), Volume> {
        self.0.iter().map(|(pair, meter)| (*pair, meter.volume)).collect()
    }
}

/// A crash, and how soon the other servers detected it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Crash {
    node: usize,
    at: Instant,
    has_restarted: bool,
    /// The time until the first server declared the failure.
    pub(super) first_detection_us: Option<u64>,
    /// The time until the last server did so, before the restart.
    pub(super) last_detection_us: Option<u64>,
}

/// How long a write took from its acknowledgement to its replicas. `None` means that it never got that far.
pub(super) struct WriteLatency {
    pub(super) majority_us: Option<u64>,
    pub(super) all_us: Option<u64>,
}

/// The measurements of one run.
#[derive(Clone, Debug, Default)]
pub(super) struct Gauge {
    pub(super) seed: u64,
    pub(super) simulated_us: u64,
    pub(super) settled_us: Option<u64>,
    pub(super) violation: Option<Violation>,
    pub(super) links: Meters,
    pub(super) zones: Meters,
    spread: Spread,
    /// Each write's server and document.
    writes: BTreeMap<u32, (usize, Target)>,
    crashes: Vec<Crash>,
    /// The index of each server's zone.
    zone_of: Vec<usize>,
}

/// Runs the scenario at level 1 and measures it.
pub(super) fn measure(scenario: Scenario) -> Gauge {
    let zones = scenario.zones();
    let zone_of = scenario.nodes.iter().map(|node| zones.iter().position(|zone| *zone == node.zone));
    let zone_of = zone_of.map(Option::unwrap_or_default).collect();

    let gauge = Rc::new(RefCell::new(Gauge { seed: scenario.seed, zone_of, ..Gauge::default() }));
    let observer: Box<dyn Observer> = Box::new(Rc::clone(&gauge));
    let report = run_watched(scenario, Faults::default(), Watch { observer: Some(observer), ..Watch::default() });

    let mut gauge = Rc::unwrap_or_clone(gauge).into_inner();
    gauge.simulated_us = report.simulated_us;
    gauge.settled_us = report.settled_us;
    gauge.violation = report.violations.into_iter().next();
    gauge
}

impl Observer for Gauge {
    fn observe(&mut self, now: Instant, what: Observed) {
        self.spread.observe(now, &what);
        match what {
            Observed::Asked(operation) => {
                self.writes.insert(operation.id, (operation.node, operation.target));
            }
            Observed::Datagram { from, to, bytes, .. } => {
                self.count_message(now, (from, to), Kind::of_datagram(&bytes), &bytes)
            }
            Observed::Frame { from, to, bytes, .. } => {
                self.count_message(now, (from, to), Kind::of_frame(&bytes), &bytes)
            }
            Observed::Ends { node, how } if how != End::Clean => {
                self.crashes.push(Crash {
                    node,
                    at: now,
                    has_restarted: false,
                    first_detection_us: None,
                    last_detection_us: None,
                });
            }
            Observed::Starts { node } => {
                for crash in self.crashes.iter_mut().filter(|crash| crash.node == node) {
                    crash.has_restarted = true;
                }
            }
            Observed::Member { subject, status: Status::Failed, .. } => self.on_failed(now, subject),
            Observed::Ends { .. }
            | Observed::Member { .. }
            | Observed::Pauses { .. }
            | Observed::FaultBegins(_)
            | Observed::FaultEnds(_)
            | Observed::Answered { .. }
            | Observed::Holds { .. }
            | Observed::FrameArrives { .. }
            | Observed::StreamEnds { .. }
            | Observed::Scopes { .. }
            | Observed::Repairs { .. }
            | Observed::State(_) => {}
        }
    }
}

impl Gauge {
    /// Counts a message for its link and its pair of zones, unless a server sent it to itself.
    fn count_message(&mut self, now: Instant, (from, to): (usize, usize), kind: Kind, bytes: &[u8]) {
        if from == to {
            return;
        }
        self.links.add(now, (from, to), kind, bytes.len());
        if let Some((from, to)) = self.zone_of.get(from).zip(self.zone_of.get(to)) {
            self.zones.add(now, (*from, *to), kind, bytes.len());
        }
    }

    /// Records that some server has declared `subject` failed.
    fn on_failed(&mut self, now: Instant, subject: usize) {
        let crash = self.crashes.iter_mut().rfind(|crash| crash.node == subject && !crash.has_restarted);
        if let Some(crash) = crash {
            let after_us = now.as_micros() - crash.at.as_micros();
            crash.first_detection_us.get_or_insert(after_us);
            crash.last_detection_us = Some(after_us);
        }
    }

    pub(super) fn crashes(&self) -> impl Iterator<Item = Crash> + '_ {
        self.crashes.iter().copied()
    }

    /// The latency of each write that a server of `zone` acknowledged.
    pub(super) fn write_latencies(&self, scenario: &Scenario, zone: &str) -> Vec<WriteLatency> {
        let nodes = &scenario.nodes;
        let survivors: Vec<usize> = (0..nodes.len()).filter(|node| !has_permanent_fault(scenario, *node)).collect();

        let mut latencies = Vec::new();
        for write in self.spread.writes() {
            let Some((writer, target)) = self.writes.get(&write) else { continue };
            if nodes.get(*writer).is_none_or(|writer| writer.zone != zone) {
                continue;
            }

            let replicas: Vec<usize> =
                survivors.iter().copied().filter(|node| target.is_held_in(&nodes[*node].zone)).collect();
            let majority = (replicas.len() / 2 + 1).min(replicas.len());
            latencies.push(WriteLatency {
                majority_us: self.spread.took_us(write, &replicas, majority),
                all_us: self.spread.took_us(write, &replicas, replicas.len()),
            });
        }
        latencies
    }
}

fn has_permanent_fault(scenario: &Scenario, node: usize) -> bool {
    scenario.faults.iter().any(|fault| fault.for_ms.is_none() && fault.kind.nodes().contains(&node))
}
