//! Measures what writes and stability rounds cost, by cluster size.
//!
//! The cluster first runs some rounds without writes. It then runs as many under a write load. What it sends beyond its
//! idle rate is the cost of those writes, including their roots and repairs, and the sessions that they open.

use std::time::Duration;

use knot_engine::documents::ModelDocument;
use knot_engine::{Instant, Retention};
use serde::Serialize;

use super::{IDLE, NEVER_MS, STEP, WARM_UP_INTRODUCED, millis, scenario, target};
use crate::engines::ManualWorld;
use crate::scenario::{Action, Operation, Target};

/// Each phase takes whole rounds: at least this many, and at least [`IDLE`].
const ROUNDS_MIN: u32 = 2;
/// A round times out after this many of its intervals plus [`ROUND_TIMEOUT_EXTRA`].
const ROUND_TIMEOUT_INTERVALS: u32 = 4;
const ROUND_TIMEOUT_EXTRA: Duration = Duration::from_secs(60);
/// The load ends early after this many writes.
const WRITES_MAX: u32 = 2_000;
/// Lets the last writes and roots arrive.
const DRAIN: Duration = Duration::from_secs(4);

/// Results for one cluster size. Times are simulated; `None` means a timeout.
#[derive(Clone, Debug, Default, Serialize)]
#[non_exhaustive]
pub struct ReplicationRow {
    /// The size of the cluster.
    pub nodes: usize,
    /// The number of zones over which the servers are spread.
    pub zones: usize,
    /// The least time between two rounds of a server, which follows from the retention.
    pub interval_ms: u64,
    /// The mean duration of a round without writes.
    pub round_ms: Option<u64>,
    /// The mean duration of a round under the write load.
    pub loaded_round_ms: Option<u64>,
    /// The frames that a server sends in a round without writes, for both of its scopes.
    pub round_frames: u64,
    /// The bytes of those frames.
    pub round_bytes: u64,
    /// The number of writes. Each creates a small global document, and the servers take turns.
    pub writes: u32,
    /// The bytes that all servers together send within their zones for one write.
    pub write_bytes_within: u64,
    /// The bytes that all servers together send to other zones for one write.
    pub write_bytes_between: u64,
    /// A violation, or writes that have not reached every server.
    pub broken: Option<String>,
}

/// What all servers have sent on their sessions.
#[derive(Clone, Copy)]
struct TrafficSnapshot {
    at: Instant,
    frames: u64,
    /// The bytes to servers of the sender's zone.
    within: u64,
    /// The bytes to servers of other zones.
    between: u64,
}

/// A cluster that advances by whole stability rounds.
struct ReplicationRun {
    world: ManualWorld<ModelDocument>,
    round_timeout: Duration,
}

/// Measures a cluster of `nodes` servers in `zones` zones, which keeps its history for `history`.
#[must_use]
pub fn measure(nodes: usize, zones: usize, seed: u64, history: Duration, writes_per_second: u32) -> ReplicationRow {
    let zones = zones.clamp(1, nodes.max(1));
    let interval = Retention::new(history).round();
    let round_timeout = interval * ROUND_TIMEOUT_INTERVALS + ROUND_TIMEOUT_EXTRA;
    let mut run = ReplicationRun { world: cluster(nodes, zones, seed, history), round_timeout };
    let mut row = ReplicationRow { nodes, zones, interval_ms: millis(interval), ..ReplicationRow::default() };

    // Warm up.
    run.world.advance(STEP);
    run.rounds(WARM_UP_INTRODUCED, &mut |_| {});

    // Measure rounds without writes.
    let start = run.traffic();
    let rounds = run.rounds(IDLE, &mut |_| {});
    let idle = run.traffic();
    row.round_ms = rounds.map(|rounds| millis(idle.at.since(start.at) / rounds));
    let server_rounds = nodes.max(1) as u64 * u64::from(rounds.unwrap_or(1));
    row.round_frames = (idle.frames - start.frames) / server_rounds;
    row.round_bytes = (idle.within + idle.between - start.within - start.between) / server_rounds;

    // Measure rounds under the write load.
    let rounds = run.rounds(IDLE, &mut |world| {
        let due = millis(world.now().since(idle.at)) * u64::from(writes_per_second) / 1_000;
        while u64::from(row.writes) < due.min(WRITES_MAX.into()) {
            world.operate(row.writes as usize);
            row.writes += 1;
        }
    });
    row.loaded_round_ms = rounds.map(|rounds| millis(run.world.now().since(idle.at) / rounds));
    run.world.advance(DRAIN);
    let end = run.traffic();

    // The writes have caused whatever exceeds the idle rate.
    let idle_ms = millis(idle.at.since(start.at));
    let loaded_ms = millis(end.at.since(idle.at));
    let writes = u64::from(row.writes);
    let per_write = |idle_bytes: u64, loaded_bytes: u64| {
        let background_bytes = idle_bytes * loaded_ms / idle_ms.max(1);
        loaded_bytes.saturating_sub(background_bytes).checked_div(writes).unwrap_or(0)
    };
    row.write_bytes_within = per_write(idle.within - start.within, end.within - idle.within);
    row.write_bytes_between = per_write(idle.between - start.between, end.between - idle.between);

    row.broken = run.problem(writes);
    row
}

/// A cluster whose servers all start at once, and whose writes wait for a manual trigger.
fn cluster(nodes: usize, zones: usize, seed: u64, history: Duration) -> ManualWorld<ModelDocument> {
    let mut scenario = scenario(nodes, zones, seed);
    scenario.bounds.history_ms = Some(millis(history));
    for node in &mut scenario.nodes {
        node.start_at_ms = 0;
    }
    scenario.operations = (0..WRITES_MAX).map(|number| write(number, nodes)).collect();

    // Servers that start with complete member tables connect only to neighbours, so those of a full mesh must join.
    if nodes > scenario.bounds.full_mesh { ManualWorld::introduced(scenario) } else { ManualWorld::new(scenario) }
}

impl ReplicationRun {
    /// Runs until the slowest server enters a round after `at_least`. Returns the number of rounds, or `None` if one
    /// times out.
    fn rounds(
        &mut self,
        at_least: Duration,
        each_step: &mut impl FnMut(&mut ManualWorld<ModelDocument>),
    ) -> Option<u32> {
        let begun = self.world.now();
        let mut rounds = 0;
        while rounds < ROUNDS_MIN || self.world.now().since(begun) < at_least {
            let round = self.world.engines().map(|(_, engine)| engine.stability_round()).min()?;
            let deadline = self.world.now() + self.round_timeout;
            while self.world.engines().any(|(_, engine)| engine.stability_round() <= round) {
                each_step(&mut self.world);
                if self.world.now() >= deadline || !self.world.advance(STEP) {
                    return None;
                }
            }
            rounds += 1;
        }
        Some(rounds)
    }

    fn traffic(&self) -> TrafficSnapshot {
        let mut total = TrafficSnapshot { at: self.world.now(), frames: self.world.frames(), within: 0, between: 0 };
        for (_, engine) in self.world.engines() {
            for bytes in engine.bytes_by_zone() {
                if bytes.zone == engine.me().record.zone {
                    total.within += bytes.sent;
                } else {
                    total.between += bytes.sent;
                }
            }
        }
        total
    }

    /// Why the measurement is invalid: a violation, or servers that hold fewer than `writes` documents.
    fn problem(&self, writes: u64) -> Option<String> {
        if let Some(violation) = self.world.first_violation() {
            return Some(violation);
        }
        let lacking = self.world.engines().filter(|(_, engine)| engine.scopes()[0].documents < writes).count();
        (lacking > 0).then(|| format!("{lacking} servers lack writes"))
    }
}

/// One write of the load. Each creates a document, and the servers take turns.
fn write(number: u32, nodes: usize) -> Operation {
    let target = Target { key: format!("k{number}"), ..target() };
    Operation {
        id: number + 1,
        at_us: NEVER_MS * 1_000,
        node: number as usize % nodes,
        action: Action::Put,
        replicas: 0,
        target,
    }
}
