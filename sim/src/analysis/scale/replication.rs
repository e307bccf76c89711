//! Measures what writes and stability rounds cost, by cluster size.
//!
//! The cluster first runs some rounds without writes. It then runs as many under a write load. What it sends beyond its
//! idle rate is the cost of those writes, including their roots and repairs, and the sessions that they open.

use std::time::Duration;

use knot_engine::documents::ModelDocument;
use knot_engine::{Instant, Retention};
use serde::Serialize;

use super::{CALM_MET, IDLE, NEVER_MS, STEP, millis, scenario, target};
use crate::engines::Manual;
use crate::scenario::{Action, Operation, Target};

/// Each phase takes whole rounds: at least this many, and at least [`IDLE`].
const ROUNDS_MIN: u32 = 2;
/// A round times out after this many of its intervals, and this time.
const ROUND_TIMEOUT: (u32, Duration) = (4, Duration::from_secs(60));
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
    /// The same under the load.
    pub loaded_round_ms: Option<u64>,
    /// The frames that a server sends in a round without writes, for both of its scopes.
    pub round_frames: u64,
    /// Their bytes.
    pub round_bytes: u64,
    /// The number of writes. Each creates a small global document, and the servers take turns.
    pub writes: u32,
    /// The bytes that all servers together send within their zones for one write.
    pub write_bytes_within: u64,
    /// The same between zones.
    pub write_bytes_between: u64,
    /// A violation, or writes that have not reached every server.
    pub broken: Option<String>,
}

/// What all servers have sent on their sessions.
#[derive(Clone, Copy)]
struct Traffic {
    at: Instant,
    frames: u64,
    within: u64,
    between: u64,
}

struct Run {
    world: Manual<ModelDocument>,
    round_timeout: Duration,
}

/// Measures a cluster of `nodes` servers in `zones` zones, which keeps its history for `history`.
#[must_use]
pub fn measure(nodes: usize, zones: usize, seed: u64, history: Duration, writes_per_second: u32) -> ReplicationRow {
    let (zones, interval) = (zones.clamp(1, nodes.max(1)), Retention::new(history).round());
    let mut scenario = scenario(nodes, zones, seed);
    scenario.bounds.history_ms = Some(millis(history));
    scenario.nodes.iter_mut().for_each(|node| node.start_at_ms = 0);
    scenario.operations = (0..WRITES_MAX).map(|number| write(number, nodes)).collect();
    // Introduced servers connect only to neighbours, so those of a full mesh must join.
    let world = if nodes > scenario.bounds.full_mesh { Manual::introduced(scenario) } else { Manual::new(scenario) };
    let mut run = Run { world, round_timeout: interval * ROUND_TIMEOUT.0 + ROUND_TIMEOUT.1 };
    let mut row = ReplicationRow { nodes, zones, interval_ms: millis(interval), ..ReplicationRow::default() };
    run.world.advance(STEP);
    run.rounds(CALM_MET, &mut |_| {});

    let start = run.traffic();
    let rounds = run.rounds(IDLE, &mut |_| {});
    let idle = run.traffic();
    row.round_ms = rounds.map(|rounds| millis(idle.at.since(start.at) / rounds));
    let server_rounds = nodes.max(1) as u64 * u64::from(rounds.unwrap_or(1));
    row.round_frames = (idle.frames - start.frames) / server_rounds;
    row.round_bytes = (idle.within + idle.between - start.within - start.between) / server_rounds;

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
    let per_write = |bytes: fn(Traffic) -> u64| {
        let (loaded_ms, idle_ms) = (millis(end.at.since(idle.at)), millis(idle.at.since(start.at)));
        let usual = (bytes(idle) - bytes(start)) * loaded_ms / idle_ms.max(1);
        (bytes(end) - bytes(idle)).saturating_sub(usual).checked_div(row.writes.into()).unwrap_or(0)
    };
    (row.write_bytes_within, row.write_bytes_between) = (per_write(|it| it.within), per_write(|it| it.between));
    let lacking = run.world.engines().filter(|(_, engine)| engine.scopes()[0].documents < row.writes.into()).count();
    row.broken = run.world.broken().or((lacking > 0).then(|| format!("{lacking} servers lack writes")));
    row
}

impl Run {
    /// Runs until the slowest server enters a round after `at_least`. Returns the number of rounds, unless one times out.
    fn rounds(&mut self, at_least: Duration, each_step: &mut impl FnMut(&mut Manual<ModelDocument>)) -> Option<u32> {
        let (begun, mut rounds) = (self.world.now(), 0);
        while rounds < ROUNDS_MIN || self.world.now().since(begun) < at_least {
            let round = self.world.engines().map(|(_, engine)| engine.stability_round()).min()?;
            let deadline = self.world.now() + self.round_timeout;
            while self.world.engines().any(|(_, engine)| engine.stability_round() <= round) {
                each_step(&mut self.world);
                (self.world.now() < deadline && self.world.advance(STEP)).then_some(())?;
            }
            rounds += 1;
        }
        Some(rounds)
    }

    fn traffic(&self) -> Traffic {
        let mut total = Traffic { at: self.world.now(), frames: self.world.frames(), within: 0, between: 0 };
        for (_, engine) in self.world.engines() {
            for bytes in engine.bytes_by_zone() {
                *(if bytes.zone == engine.me().record.zone { &mut total.within } else { &mut total.between }) +=
                    bytes.sent;
            }
        }
        total
    }
}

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
