//! Measures resource use and propagation times by cluster size.
//!
//! Uses real engines and checkers, a fault-free network and model documents. [`measure`] covers membership, and
//! [`replication`] covers writes and stability rounds.
//!
//! A *view* is the member table of one server, and a *stream* is a peer session. A *model document* is a cheap
//! last-writer-wins map that stands in for Automerge.

pub mod replication;

use std::ops::Range;
use std::time::Duration;

use knot_engine::documents::ModelDocument;
use knot_engine::membership::Status;
use serde::Serialize;

use crate::checker::idle::Sent;
use crate::draw::Draw;
use crate::engines::ManualWorld;
use crate::scenario::{
    Action, Bounds, DiskSpec, DocumentKind, FORMAT, LinkSpec, NetworkSpec, NodeSpec, Operation, Promises, Scenario,
    Target,
};

/// Larger clusters start with complete member tables instead of joining.
pub const JOIN_MAX: usize = 1_000;
/// The resolution of measured times.
const STEP: Duration = Duration::from_millis(10);
const TIMEOUT: Duration = Duration::from_secs(180);
/// The wait before measuring, so that on-demand streams close.
const WARM_UP: Duration = Duration::from_secs(90);
/// The wait before measuring if the servers started with complete member tables.
const WARM_UP_INTRODUCED: Duration = Duration::from_secs(20);
/// The measurement window.
const IDLE: Duration = Duration::from_secs(10);
/// Servers start within this time.
const STARTS_MS: u64 = 400;
/// The scheduled time of manually triggered events.
const NEVER_MS: u64 = u64::MAX / 1_000_000;
/// The one-way latency between two zones.
const FAR_US: Range<u64> = 4_000..120_000;
/// The server that crashes, and then restarts at a new address.
const CRASHED_NODE: usize = 1;

/// Reports this process's resource use.
pub trait Meter {
    /// The processor time used so far. Only differences count.
    fn cpu(&self) -> Duration;
    /// The memory in use, in bytes.
    fn memory(&self) -> u64;
}

/// Results for one cluster size. Times are simulated; `None` means a timeout.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The size of the cluster.
    pub nodes: usize,
    /// The number of zones over which the servers are spread.
    pub zones: usize,
    /// From a simultaneous start to complete views. `None` above [`JOIN_MAX`].
    pub join_all_ms: Option<u64>,
    /// Until one more server has joined all views.
    pub join_one_ms: Option<u64>,
    /// Until all servers detect a crash.
    pub crash_ms: Option<u64>,
    /// Until all know the restarted server's new address.
    pub record_ms: Option<u64>,
    /// Until a write is on every disk.
    pub push_ms: Option<u64>,
    /// Mean and maximum idle datagram bytes per server and second.
    pub idle_bytes: (u64, u64),
    /// Mean idle frame bytes per server and second.
    pub idle_frame_bytes: u64,
    /// Mean open streams per server.
    pub streams: usize,
    /// Process memory per server, including simulated disks and the simulator.
    pub memory_bytes: u64,
    /// CPU time per idle simulated second.
    pub cpu_ms: u64,
    /// Failure declarations about healthy servers.
    pub false_failures: u64,
    /// A violation, which invalidates later measurements.
    pub broken: Option<String>,
}

/// Measures a cluster of `nodes` servers in `zones` zones.
#[must_use]
pub fn measure(nodes: usize, zones: usize, seed: u64, meter: &dyn Meter) -> Row {
    let zones = zones.clamp(1, nodes.max(1));
    let mut run = MembershipRun { world: ManualWorld::new(scenario(nodes, zones, seed)) };

    // All servers but the last form the cluster.
    let joins_through_seeds = nodes <= JOIN_MAX;
    let join_all_ms = if joins_through_seeds {
        run.time_until(|run| run.views_are_complete(nodes - 1))
    } else {
        run.world.introduce_all();
        None
    };
    run.world.advance(if joins_through_seeds { WARM_UP } else { WARM_UP_INTRODUCED });
    let idle = run.measure_idle(meter);

    run.world.start(nodes - 1);
    let join_one_ms = run.time_until(|run| run.views_are_complete(nodes));
    run.rest();

    // The scenario's only operation is a write.
    run.world.operate(0);
    let push_ms = run.time_until(MembershipRun::all_hold_write);
    run.rest();

    run.world.kill(CRASHED_NODE);
    let crash_ms = run.time_until(MembershipRun::all_detected_crash);

    run.world.move_away(CRASHED_NODE);
    run.world.start(CRASHED_NODE);
    let record_ms = run.time_until(MembershipRun::all_know_new_address);

    Row {
        nodes,
        zones,
        join_all_ms,
        join_one_ms,
        crash_ms,
        record_ms,
        push_ms,
        idle_bytes: (idle.datagram_bytes_mean, idle.datagram_bytes_max),
        idle_frame_bytes: idle.frame_bytes_mean,
        streams: idle.streams,
        memory_bytes: idle.memory_bytes,
        cpu_ms: idle.cpu_ms,
        false_failures: run.world.false_failures(),
        broken: run.world.first_violation(),
    }
}

/// What a cluster without writes costs, in the units of [`Row`].
struct IdleCost {
    cpu_ms: u64,
    datagram_bytes_mean: u64,
    datagram_bytes_max: u64,
    frame_bytes_mean: u64,
    memory_bytes: u64,
    streams: usize,
}

/// A cluster whose events the measurement triggers one by one.
struct MembershipRun {
    world: ManualWorld<ModelDocument>,
}

impl MembershipRun {
    /// Leaves the cluster alone for [`IDLE`], and measures what it uses.
    fn measure_idle(&mut self, meter: &dyn Meter) -> IdleCost {
        let cpu_before = meter.cpu();
        let sent_before = self.world.sent();
        self.world.advance(IDLE);
        let cpu = meter.cpu().saturating_sub(cpu_before);
        let sent: Vec<Sent> = self.world.sent().iter().map(|(node, after)| after.since(sent_before[node])).collect();

        let seconds = IDLE.as_secs();
        let servers = sent.len().max(1);
        let datagram_bytes: u64 = sent.iter().map(|sent| sent.datagram_bytes).sum();
        let frame_bytes: u64 = sent.iter().map(|sent| sent.frame_bytes).sum();
        IdleCost {
            cpu_ms: millis(cpu) / seconds,
            datagram_bytes_mean: datagram_bytes / servers as u64 / seconds,
            datagram_bytes_max: sent.iter().map(|sent| sent.datagram_bytes).max().unwrap_or(0) / seconds,
            frame_bytes_mean: frame_bytes / servers as u64 / seconds,
            memory_bytes: meter.memory() / servers as u64,
            streams: self.streams() / servers,
        }
    }

    /// Advances the simulation until `done`, and returns the milliseconds that this took, or `None` on timeout.
    fn time_until(&mut self, done: impl Fn(&Self) -> bool) -> Option<u64> {
        let begun = self.world.now();
        while self.world.now().since(begun) < TIMEOUT && self.world.advance(STEP) {
            if done(self) {
                return Some(millis(self.world.now().since(begun)));
            }
        }
        None
    }

    /// Lets the cluster settle between two measurements.
    fn rest(&mut self) {
        self.world.advance(Duration::from_secs(10));
    }

    /// Whether all running servers have the same view, in which `count` members are alive.
    fn views_are_complete(&self, count: usize) -> bool {
        let mut engines = self.world.engines().map(|(_, engine)| engine);
        let Some(first) = engines.next() else { return false };
        let view = first.view_hash();
        engines.all(|engine| engine.view_hash() == view)
            && first.members().filter(|member| member.status == Status::Alive).count() == count
    }

    fn all_detected_crash(&self) -> bool {
        let mut others = self.world.engines().filter(|(observer, _)| *observer != CRASHED_NODE);
        others.all(|(_, engine)| matches!(self.world.seen(engine, CRASHED_NODE), Some((Status::Failed, _))))
    }

    fn all_know_new_address(&self) -> bool {
        let Some((_, moved)) = self.world.engines().find(|(node, _)| *node == CRASHED_NODE) else { return false };
        let me = moved.me();
        let mut others = self.world.engines().filter(|(observer, _)| *observer != CRASHED_NODE);
        others.all(|(_, engine)| {
            let seen = self.world.seen(engine, CRASHED_NODE);
            seen.is_some_and(|(status, member)| {
                status == Status::Alive && member.record.addresses == me.record.addresses
            })
        })
    }

    fn all_hold_write(&self) -> bool {
        let id = target().id();
        self.world.engines().all(|(_, engine)| engine.summary(&id).is_some())
    }

    fn streams(&self) -> usize {
        self.world.engines().map(|(_, engine)| engine.streams()).sum()
    }
}

fn target() -> Target {
    Target { zone: None, collection: "users".to_owned(), key: "ann".to_owned() }
}

/// A scenario without faults. Its last server and its only write wait for a manual trigger.
fn scenario(nodes: usize, zones: usize, seed: u64) -> Scenario {
    let write = Operation {
        id: 1,
        at_us: NEVER_MS * 1_000,
        node: nodes / 2,
        action: Action::Put,
        replicas: 0,
        target: target(),
    };

    Scenario {
        format: FORMAT,
        seed,
        document: DocumentKind::Model,
        sealed: false,
        hasty: false,
        canary: false,
        administrators: false,
        loss_allowed: false,
        promises: Promises::default(),
        tenants: false,
        quiet_at_ms: NEVER_MS,
        core: Vec::new(),
        network: NetworkSpec { links: links(zones, seed), ..NetworkSpec::default() },
        disk: DiskSpec::default(),
        bounds: Bounds::default(),
        nodes: node_specs(nodes, zones, seed),
        clients: Vec::new(),
        faults: Vec::new(),
        operations: vec![write],
    }
}

/// Assigns zones round-robin. The last server is started manually.
fn node_specs(nodes: usize, zones: usize, seed: u64) -> Vec<NodeSpec> {
    let mut draw = Draw::new(seed, "scale");
    let mut specs = Vec::with_capacity(nodes);
    for index in 0..nodes {
        let usual_start_ms = if nodes > JOIN_MAX { 0 } else { draw.between(0, STARTS_MS) };
        let start_at_ms = if index + 1 == nodes { NEVER_MS } else { usual_start_ms };
        specs.push(NodeSpec { start_at_ms, ..NodeSpec::new(&format!("n{index}"), &zone_name(index % zones)) });
    }
    specs
}

/// Draws a latency for each pair of zones.
fn links(zones: usize, seed: u64) -> Vec<LinkSpec> {
    let mut draw = Draw::new(seed, "scale network");
    let mut links = Vec::new();
    for one in 0..zones {
        for other in 0..one {
            links.push(LinkSpec::new(&zone_name(one), &zone_name(other), draw.between(FAR_US.start, FAR_US.end)));
        }
    }
    links
}

fn zone_name(zone: usize) -> String {
    format!("zone-{zone:02}")
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
