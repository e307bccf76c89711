//! Measures a topology: replication latency, traffic and failure detection.

mod gauge;
mod rows;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Mutex;
use std::time::Duration;

use knot_measure::percentile;
use serde::Serialize;

use self::gauge::{Crash, Gauge, Meters, Volume, WriteLatency};
pub use self::rows::Row;
use crate::checker::Violation;
use crate::primitives::jobs;
use crate::scenario::Scenario;

/// A distribution in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Times {
    /// The number of samples. Without any, the other fields are zero.
    pub count: usize,
    /// The median.
    pub p50: f64,
    /// 95 % of the samples took at most this long.
    pub p95: f64,
    /// 99 % of the samples took at most this long.
    pub p99: f64,
    /// The longest sample.
    pub max: f64,
}

impl Times {
    fn from_micros(mut micros: Vec<u64>) -> Self {
        let [p50, p95, p99, max] = [50, 95, 99, 100].map(|percent| {
            let micros = percentile(&mut micros, percent).unwrap_or_default();
            Duration::from_micros(micros).as_secs_f64() * 1e3
        });
        Self { count: micros.len(), p50, p95, p99, max }
    }
}

/// Replication latency for writes from one zone.
#[derive(Clone, Debug, Serialize)]
pub struct Convergence {
    /// The zone of the servers that accepted the writes.
    pub writer_zone: String,
    /// From the acknowledgement until a majority of replicas has the write.
    pub most_ms: Times,
    /// From the acknowledgement until all replicas have the write.
    pub all_ms: Times,
    /// Writes that missed a replica. Permanently stopped servers are ignored.
    pub never: usize,
}

/// Traffic from one zone or server to another.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Traffic {
    /// The name of the sending zone or server.
    pub from: String,
    /// The name of the receiving zone or server.
    pub to: String,
    /// Mean bytes per run, before sealing and compression and without IP headers.
    pub bytes: u64,
    /// The mean over all simulated time.
    pub bytes_per_s: u64,
    /// The bytes in the busiest second of any run.
    pub peak_bytes_per_s: u64,
    /// The replication part of `bytes`.
    pub document_bytes: u64,
}

/// Failure detection times.
#[derive(Clone, Debug, Serialize)]
pub struct Detection {
    /// All crashes in all runs, detected or not.
    pub crashes: usize,
    /// Crashed servers that restarted before detection.
    pub back_first: usize,
    /// From the crash until the first server declares the failure.
    pub first_ms: Times,
    /// From the crash until the last server declares it.
    pub last_ms: Times,
}

/// The output of `knot-sim plan`.
#[derive(Clone, Debug, Serialize)]
pub struct Plan {
    /// One run for each seed.
    pub runs: u64,
    /// The sum over all runs.
    pub simulated_s: f64,
    /// One entry for each zone, sorted by name.
    pub convergence: Vec<Convergence>,
    /// Traffic between and within zones, with one entry for each direction.
    pub zones: Vec<Traffic>,
    /// The busiest link between two servers.
    pub busiest: Option<Traffic>,
    /// How soon servers noticed crashes.
    pub detection: Detection,
    /// From the end of the last fault until convergence.
    pub settled_ms: Times,
    /// Failed seeds.
    pub broken: Vec<(u64, Violation)>,
}

/// Measures `seeds` consecutive seeds, starting at the scenario's own.
#[must_use]
pub fn plan(scenario: &Scenario, seeds: u64, jobs: usize) -> Plan {
    let gauges: Mutex<BTreeMap<u64, Gauge>> = Mutex::default();
    jobs::each(0..seeds, jobs, |offset| {
        let seed = scenario.seed.wrapping_add(offset);
        let gauge = gauge::measure(Scenario { seed, ..scenario.clone() });
        jobs::lock(&gauges).insert(offset, gauge);
        ControlFlow::Continue(())
    });
    summary(scenario, jobs::into_inner(gauges).into_values().collect())
}

/// Combines the measurements of all runs.
fn summary(scenario: &Scenario, gauges: Vec<Gauge>) -> Plan {
    let simulated_us = simulated_us(&gauges);
    Plan {
        runs: gauges.len() as u64,
        simulated_s: Duration::from_micros(simulated_us).as_secs_f64(),
        convergence: scenario.zones().into_iter().map(|zone| convergence(scenario, &gauges, zone)).collect(),
        zones: zone_traffic(scenario, &gauges),
        busiest: busiest_link(scenario, &gauges),
        detection: detection(&gauges),
        settled_ms: Times::from_micros(gauges.iter().filter_map(|gauge| gauge.settled_us).collect()),
        broken: gauges.into_iter().filter_map(|gauge| Some((gauge.seed, gauge.violation?))).collect(),
    }
}

fn simulated_us(gauges: &[Gauge]) -> u64 {
    gauges.iter().map(|gauge| gauge.simulated_us).sum()
}

fn detection(gauges: &[Gauge]) -> Detection {
    let crashes: Vec<Crash> = gauges.iter().flat_map(Gauge::crashes).collect();
    Detection {
        crashes: crashes.len(),
        back_first: crashes.iter().filter(|crash| crash.first_detection_us.is_none()).count(),
        first_ms: Times::from_micros(crashes.iter().filter_map(|crash| crash.first_detection_us).collect()),
        last_ms: Times::from_micros(crashes.iter().filter_map(|crash| crash.last_detection_us).collect()),
    }
}

fn convergence(scenario: &Scenario, gauges: &[Gauge], zone: &str) -> Convergence {
    let writes: Vec<WriteLatency> = gauges.iter().flat_map(|gauge| gauge.write_latencies(scenario, zone)).collect();
    Convergence {
        writer_zone: zone.to_owned(),
        most_ms: Times::from_micros(writes.iter().filter_map(|write| write.majority_us).collect()),
        all_ms: Times::from_micros(writes.iter().filter_map(|write| write.all_us).collect()),
        never: writes.iter().filter(|write| write.all_us.is_none()).count(),
    }
}

fn zone_traffic(scenario: &Scenario, gauges: &[Gauge]) -> Vec<Traffic> {
    let zones = scenario.zones();
    let name = |zone: usize| zones.get(zone).map_or_else(String::new, |name| (*name).to_owned());
    let totals = sum(gauges.iter().map(|gauge| &gauge.zones));
    totals.into_iter().map(|((from, to), total)| mean_traffic(name(from), name(to), total, gauges)).collect()
}

fn busiest_link(scenario: &Scenario, gauges: &[Gauge]) -> Option<Traffic> {
    let name = |node: usize| scenario.nodes.get(node).map_or_else(String::new, |node| node.name.clone());
    let totals = sum(gauges.iter().map(|gauge| &gauge.links));
    let ((from, to), total) = totals.into_iter().max_by_key(|(_, total)| total.bytes)?;
    Some(mean_traffic(name(from), name(to), total, gauges))
}

/// Turns the `total` of all runs into means per run and per second.
fn mean_traffic(from: String, to: String, total: Volume, gauges: &[Gauge]) -> Traffic {
    let runs = gauges.len().max(1) as u64;
    Traffic {
        from,
        to,
        bytes: total.bytes / runs,
        bytes_per_s: total.bytes.saturating_mul(1_000_000) / simulated_us(gauges).max(1),
        peak_bytes_per_s: total.peak_bytes_per_s,
        document_bytes: total.document_bytes / runs,
    }
}

/// Adds up the traffic of several runs, by sender and receiver.
fn sum<'a>(meters: impl Iterator<Item = &'a Meters>) -> BTreeMap<(usize, usize), Volume> {
    let mut all: BTreeMap<(usize, usize), Volume> = BTreeMap::new();
    for (pair, volume) in meters.flat_map(Meters::volume) {
        all.entry(pair).or_default().add(&volume);
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_in_milliseconds() {
        let times = Times::from_micros((1..=100).map(|millis| millis * 1_000).collect());
        assert_eq!(times, Times { count: 100, p50: 50.0, p95: 95.0, p99: 99.0, max: 100.0 });
        assert_eq!(Times::from_micros(vec![7_000]), Times { count: 1, p50: 7.0, p95: 7.0, p99: 7.0, max: 7.0 });
        assert_eq!(Times::from_micros(Vec::new()), Times::default());
    }
}
