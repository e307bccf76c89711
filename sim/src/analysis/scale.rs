//! Measures resource use and propagation times by cluster size.
//!
//! Uses real engines and checkers, a fault-free network and model documents. [`measure`] covers membership, and
//! [`replication`] covers writes and stability rounds.

pub mod replication;

use std::time::Duration;

use knot_engine::Engine;
use knot_engine::documents::ModelDocument;
use knot_engine::membership::Status;
use serde::Serialize;

use crate::checker::idle::Sent;
use crate::draw::Draw;
use crate::engines::Manual;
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
const CALM: Duration = Duration::from_secs(90);
/// The same for servers that have not joined through seeds.
const CALM_MET: Duration = Duration::from_secs(20);
/// The measurement window.
const IDLE: Duration = Duration::from_secs(10);
/// Servers start within this time.
const STARTS_MS: u64 = 400;
/// The scheduled time of manually triggered events.
const NEVER_MS: u64 = u64::MAX / 1_000_000;
/// One way between two zones, in microseconds.
const FAR_US: (u64, u64) = (4_000, 120_000);

/// Reports this process's resource use.
pub trait Meter {
    /// The processor time used so far. Only differences count.
    fn cpu(&self) -> Duration;
    /// In bytes.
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
    let mut run = Run { world: Manual::new(scenario(nodes, zones, seed)) };
    let meets = nodes <= JOIN_MAX;
    let join_all_ms = if meets {
        run.until(|run| run.all_know_all(nodes - 1))
    } else {
        run.world.introduce_all();
        None
    };
    run.world.advance(if meets { CALM } else { CALM_MET });
    let (cpu, sent) = (meter.cpu(), run.world.sent());
    run.world.advance(IDLE);
    let cpu_ms = millis(meter.cpu().saturating_sub(cpu)) / IDLE.as_secs();
    let idle: Vec<Sent> = run.world.sent().iter().map(|(node, after)| after.since(sent[node])).collect();
    let per_second = |bytes: u64| bytes / IDLE.as_secs();
    let mean = |of: fn(&Sent) -> u64| per_second(idle.iter().map(of).sum::<u64>() / idle.len().max(1) as u64);
    let most = idle.iter().map(|sent| sent.datagram_bytes).max().unwrap_or(0);
    let idle_bytes = (mean(|sent| sent.datagram_bytes), per_second(most));
    let idle_frame_bytes = mean(|sent| sent.frame_bytes);
    let memory_bytes = meter.memory() / idle.len().max(1) as u64;
    let streams = run.streams() / idle.len().max(1);

    let last = nodes - 1;
    run.world.begin(last);
    let join_one_ms = run.until(|run| run.all_know_all(nodes));
    run.rest();
    run.world.operate(0);
    let push_ms = run.until(Run::all_hold);
    run.rest();
    run.world.kill(1);
    let crash_ms = run.until(|run| run.all_see(1, |status, _| status == Status::Failed));
    run.world.move_away(1);
    run.world.begin(1);
    let record_ms = run.until(Run::all_know_new_address);
    Row {
        nodes,
        zones,
        join_all_ms,
        join_one_ms,
        crash_ms,
        record_ms,
        push_ms,
        idle_bytes,
        idle_frame_bytes,
        streams,
        memory_bytes,
        cpu_ms,
        false_failures: run.world.false_failures(),
        broken: run.world.broken(),
    }
}

struct Run {
    world: Manual<ModelDocument>,
}

impl Run {
    /// Milliseconds until `done`, or `None` on timeout.
    fn until(&mut self, done: impl Fn(&Self) -> bool) -> Option<u64> {
        let begun = self.world.now();
        while self.world.now().since(begun) < TIMEOUT && self.world.advance(STEP) {
            if done(self) {
                return Some(millis(self.world.now().since(begun)));
            }
        }
        None
    }

    fn rest(&mut self) {
        self.world.advance(Duration::from_secs(10));
    }

    fn all_know_all(&self, count: usize) -> bool {
        let mut engines = self.world.engines().map(|(_, engine)| engine);
        let Some(first) = engines.next() else { return false };
        let view = first.view_hash();
        let complete = |first: &Engine<_>| first.members().filter(|member| member.status == Status::Alive).count();
        engines.all(|engine| engine.view_hash() == view) && complete(first) == count
    }

    fn all_see(&self, node: usize, as_wanted: impl Fn(Status, &Engine<ModelDocument>) -> bool) -> bool {
        let mut others = self.world.engines().filter(|(observer, _)| *observer != node);
        others.all(|(_, engine)| self.world.seen(engine, node).is_some_and(|(status, _)| as_wanted(status, engine)))
    }

    fn all_know_new_address(&self) -> bool {
        let Some((_, moved)) = self.world.engines().find(|(node, _)| *node == 1) else { return false };
        let me = moved.me();
        let mut others = self.world.engines().filter(|(observer, _)| *observer != 1);
        others.all(|(_, engine)| {
            let seen = self.world.seen(engine, 1);
            seen.is_some_and(|(status, member)| {
                status == Status::Alive && member.record.addresses == me.record.addresses
            })
        })
    }

    fn all_hold(&self) -> bool {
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

/// Assigns zones round-robin. The last server is started manually.
fn scenario(nodes: usize, zones: usize, seed: u64) -> Scenario {
    let mut draw = Draw::new(seed, "scale");
    let zone = |index: usize| format!("zone-{:02}", index % zones);
    let node = |index: usize| {
        let begins = if nodes > JOIN_MAX { 0 } else { draw.between(0, STARTS_MS) };
        let start_at_ms = if index + 1 == nodes { NEVER_MS } else { begins };
        NodeSpec { start_at_ms, ..NodeSpec::new(&format!("n{index}"), &zone(index)) }
    };
    let write = Operation {
        id: 1,
        at_us: NEVER_MS * 1_000,
        node: nodes / 2,
        action: Action::Put,
        replicas: 0,
        target: target(),
    };
    let nodes: Vec<NodeSpec> = (0..nodes).map(node).collect();
    let mut draw = Draw::new(seed, "scale network");
    let pairs = (0..zones).flat_map(|one| (0..one).map(move |other| (one, other)));
    let links = pairs.map(|(one, other)| LinkSpec::new(&zone(one), &zone(other), draw.between(FAR_US.0, FAR_US.1)));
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
        network: NetworkSpec { links: links.collect(), ..NetworkSpec::default() },
        disk: DiskSpec::default(),
        bounds: Bounds::default(),
        nodes,
        clients: Vec::new(),
        faults: Vec::new(),
        operations: vec![write],
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
