//! One simulated server: its clock, disk and engine process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::{Document, DocumentId};
use knot_engine::membership::{self, BUCKETS, Records};
use knot_engine::seal::ClusterKey;
use knot_engine::{
    Address, ChangeHash, Config, EditId, EditOptions, EditRequest, Engine, Faults, HistoryStatus, Instant, NodeId,
    NodeKey, ReadId, Recovered, Seed, SessionId, Table, Wall,
};

use crate::draw::Draw;
use crate::models::disk::{Disk, Folder, Image};
use crate::models::network::{own_address, seed_address};
use crate::models::workload;
use crate::scenario::{Bounds, NodeSpec, SEEDS, Scenario, Target};

/// The cluster key: it seals datagrams and authenticates streams that other servers relay.
pub(crate) const CLUSTER_KEY: &str = "0123456789abcdefghijklmnopqrstuv";

/// The share of node ids placed in the first or last membership bucket, to expose off-by-one errors.
const EDGE_PER_MILLE: u64 = 200;
/// Key numbers for those two buckets. Precomputed, because the search takes as long as a short run.
const EDGES: [[usize; 8]; 2] =
    [[33, 169, 255, 297, 349, 374, 444, 448], [464, 792, 821, 840, 1_029, 1_090, 1_127, 1_146]];

#[derive(Clone, Debug)]
pub(crate) struct Clock {
    drift_ppm: i64,
    offset_s: i64,
    /// When the wall clock was last set.
    pub(crate) set_at: Instant,
}

const MILLION: i64 = 1_000_000;

impl Clock {
    fn new(spec: &NodeSpec) -> Self {
        Self { drift_ppm: spec.clock_drift_ppm, offset_s: spec.clock_offset_s, set_at: Instant::ZERO }
    }

    /// The local monotonic time.
    pub(crate) fn read(&self, now: Instant) -> Instant {
        if self.drift_ppm == 0 {
            return now;
        }
        Instant::from_micros(scale(now.as_micros(), MILLION + self.drift_ppm, MILLION))
    }

    pub(crate) fn wall(&self, now: Instant) -> Wall {
        let since_ms = i64::try_from(self.read(now).as_micros() / 1_000).unwrap_or(i64::MAX);
        Wall(workload::WALL_ORIGIN_MS + since_ms + self.offset_s * 1_000)
    }

    /// The maximum relative drift over `time`.
    pub(crate) fn drift_from(&self, other: &Self, time: Duration) -> Duration {
        let ppm = self.drift_ppm.unsigned_abs() + other.drift_ppm.unsigned_abs();
        let micros = time.as_micros() * u128::from(ppm) / u128::from(MILLION.unsigned_abs());
        Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    /// The timestamp that identifies write `id`.
    pub(crate) fn wall_of(&self, id: u32) -> Wall {
        workload::wall(id, self.offset_s)
    }

    /// The inverse of [`Self::read`], rounded up.
    pub(crate) fn shows_at(&self, local: Instant) -> Instant {
        if self.drift_ppm == 0 {
            return local;
        }
        let mut at = Instant::from_micros(scale(local.as_micros(), MILLION, MILLION + self.drift_ppm));
        while self.read(at) < local {
            at = at + Duration::from_micros(1);
        }
        at
    }
}

fn scale(micros: u64, by: i64, of: i64) -> u64 {
    let scaled = i128::from(micros) * i128::from(by) / i128::from(of);
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// What a run's drivers do about stored values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueUse {
    /// As a driver that was written before them.
    Never,
    WithChanges,
    /// Also after each read, as the server does.
    AfterReads,
}

impl ValueUse {
    fn of(seed: u64) -> Self {
        match Draw::new(seed, "stored values").index(8) {
            0 => Self::Never,
            1 | 2 => Self::AfterReads,
            _ => Self::WithChanges,
        }
    }
}

/// A version that a client has seen.
#[derive(Clone, Debug)]
pub(crate) struct Carried {
    pub(crate) target: Target,
    pub(crate) heads: Vec<ChangeHash>,
    /// The heads and their ancestors.
    pub(crate) past: BTreeSet<String>,
}

/// What the simulator has seen an engine do, to compare with the engine's own counters.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) edits: u64,
    pub(crate) reads: u64,
    pub(crate) batches: u64,
    pub(crate) repairs: u64,
}

/// The purpose of a pending read.
#[derive(Clone, Debug)]
pub(crate) enum ReadFor {
    /// With its start time.
    Client(Target, Instant),
    History(Target, Instant),
    /// Precedes the application edit with this operation index.
    Application(usize),
    /// Precedes the patch with this operation index.
    Patch(usize),
    /// Verifies a patch.
    Edited(Target),
    AuditValue,
    /// Triggers the trial of forged changes.
    ForgedRead,
    /// An operator's quarantine review.
    Review,
    /// Releases changes that an earlier version quarantined.
    Release(DocumentId),
    /// Requests a version seen on another server.
    Carried(Box<Carried>),
    CarriedHistory(Box<Carried>),
    AuditHistory,
    AuditVersion,
}

#[derive(Debug)]
pub(crate) struct Running<D: Document> {
    pub(crate) engine: Engine<D>,
    pub(crate) start: u32,
    pub(crate) since: Instant,
    pub(crate) edits: BTreeMap<EditId, u32>,
    /// Edits submitted while the storage queue was full.
    pub(crate) crowded: BTreeSet<EditId>,
    pub(crate) reads: BTreeMap<ReadId, ReadFor>,
    latest: Option<ReadId>,
    pub(crate) tally: Tally,
    /// The earliest scheduled wake.
    pub(crate) wake_at: Option<Instant>,
    /// Accepted sessions get odd ids.
    accepted: u64,
    /// Consecutive wakes that left a timer due.
    pub(crate) idle_wakes: u32,
    /// Each member's last reported or restored status.
    pub(crate) reported: BTreeMap<NodeId, membership::Status>,
    /// Each member's last reported addresses.
    pub(crate) moved: BTreeMap<NodeId, Vec<Address>>,
    pub(crate) fenced: Option<Instant>,
    /// With a retention: the status after the last storage event.
    pub(crate) history: HistoryStatus,
    pub(crate) tombstones: BTreeMap<DocumentId, Vec<ChangeHash>>,
}

impl<D: Document> Running<D> {
    pub(crate) fn accept(&mut self) -> SessionId {
        self.accepted += 1;
        SessionId(2 * self.accepted - 1)
    }

    pub(crate) fn ask(&mut self, request: EditRequest, operation: u32, wall: Wall, local: Instant) -> EditId {
        let edit = self.engine.edit_with(request, EditOptions::default(), wall, local);
        self.tally.edits += 1;
        self.edits.insert(edit, operation);
        edit
    }

    /// Registers a pending read.
    pub(crate) fn expect(&mut self, read: ReadId, why: ReadFor) {
        assert!(self.latest.is_none_or(|latest| latest < read), "{read:?} has been given before");
        self.latest = Some(read);
        self.tally.reads += u64::from(!matches!(why, ReadFor::Review | ReadFor::Release(_)));
        self.reads.insert(read, why);
    }
}

#[derive(Debug)]
pub(crate) struct Node<D: Document> {
    pub(crate) index: usize,
    pub(crate) spec: NodeSpec,
    pub(crate) key: NodeKey,
    bounds: Bounds,
    records: Records,
    pub(crate) disk: Disk,
    pub(crate) running: Option<Running<D>>,
    /// The number of active pause faults.
    pub(crate) paused: u32,
    /// The number of faults that keep it down.
    pub(crate) held_down: u32,
    pub(crate) moves: u32,
    pub(crate) moved_at: Instant,
    pub(crate) clock: Clock,
    /// With a slow CPU, when the current event ends.
    pub(crate) busy_until: Instant,
    /// Whether a backlog turn is scheduled.
    pub(crate) has_turn: bool,
    /// The time per event of each active slow-CPU fault.
    pub(crate) slow: Vec<Duration>,
    /// Storage operations left until a crash, and whether it is a power cut.
    pub(crate) fuse: Option<(u64, bool)>,
    /// Triggered storage crashes with a fault that is still active.
    pub(crate) blown: u32,
    sealed: bool,
    hasty: bool,
    compacts: bool,
    pub(crate) values: ValueUse,
    /// In this run, some servers exchange no hints, like earlier releases.
    mixes_versions: bool,
    /// When the disk was last restored or replaced.
    pub(crate) restored: Instant,
    /// The machine that runs a duplicate of this server.
    pub(crate) duplicate: Option<usize>,
    pub(crate) duplicate_ended: Option<Instant>,
    /// The original folder, key and clean flag while it runs a copy.
    own: Option<(Folder, NodeKey, bool)>,
    starts: u32,
    clean: bool,
    keys: Draw,
    draw: Draw,
}

impl<D: Document> Node<D> {
    pub(crate) fn new(index: usize, scenario: &Scenario, records: &Records) -> Self {
        let seed = scenario.seed;
        let mut keys = Draw::new(seed, &format!("key {index}"));
        Self {
            index,
            spec: scenario.nodes[index].clone(),
            key: first_key(index, &mut keys, Draw::new(seed, &format!("edge {index}")).chance(EDGE_PER_MILLE)),
            keys,
            bounds: scenario.bounds.clone(),
            records: records.clone(),
            disk: Disk::new(scenario.disk.clone(), Draw::new(seed, &format!("disk {index}"))),
            running: None,
            paused: 0,
            held_down: 0,
            moves: 0,
            moved_at: Instant::ZERO,
            clock: Clock::new(&scenario.nodes[index]),
            busy_until: Instant::ZERO,
            has_turn: false,
            slow: Vec::new(),
            fuse: None,
            blown: 0,
            sealed: scenario.sealed,
            hasty: scenario.hasty,
            compacts: scenario.compacts_early(),
            values: ValueUse::of(seed),
            mixes_versions: Draw::new(seed, "versions").chance(300),
            restored: Instant::ZERO,
            duplicate: None,
            duplicate_ended: None,
            own: None,
            starts: 0,
            clean: true,
            draw: Draw::new(seed, &format!("process {index}")),
        }
    }

    pub(crate) fn address(&self) -> Address {
        own_address(self.index, self.moves)
    }

    /// Starts a process and returns the image that it read.
    ///
    /// # Panics
    /// If one is running, or the engine rejects its own data.
    pub(crate) fn start(&mut self, nodes: usize, faults: Faults, now: Instant) -> Image {
        assert!(self.running.is_none(), "one process at a time");
        let image = self.disk.visible();
        let seed = self.draw.bytes();
        let mut engine = self.engine(&image, seed, faults, now);
        engine.join(self.seeds(nodes), self.clock.read(now));
        engine.set_wall(self.clock.wall(now), self.clock.read(now));
        self.starts += 1;
        self.clean = false;
        let reported = engine.members().map(|member| (member.record.node, member.status)).collect();
        self.running = Some(Running {
            engine,
            start: self.starts,
            since: now,
            edits: BTreeMap::new(),
            crowded: BTreeSet::new(),
            reads: BTreeMap::new(),
            tally: Tally::default(),
            latest: None,
            wake_at: None,
            accepted: 0,
            idle_wakes: 0,
            reported,
            moved: BTreeMap::new(),
            fenced: None,
            history: HistoryStatus::default(),
            tombstones: BTreeMap::new(),
        });
        image
    }

    pub(crate) fn set_clock(&mut self, by_s: i64, now: Instant) {
        self.clock.offset_s += by_s;
        self.clock.set_at = now;
        if let Some(running) = &mut self.running {
            running.engine.set_wall(self.clock.wall(now), self.clock.read(now));
        }
    }

    fn engine(&self, image: &Image, seed: Seed, faults: Faults, now: Instant) -> Engine<D> {
        let faults = faults.with_mixed_versions(self.mixes_versions);
        let mut engine = Engine::new(self.config(), recovered(image, !self.clean), seed, faults, self.clock.read(now));
        if let Some(retention) = self.bounds.retention() {
            engine.retain(retention, self.clock.read(now));
        }
        if self.compacts {
            engine.compact_after(6, 2);
        }
        if self.values != ValueUse::Never {
            engine.keep_values();
        }
        engine
    }

    /// An engine recovered from the disk, for comparison only.
    pub(crate) fn recover_engine(&self, faults: Faults, now: Instant) -> Engine<D> {
        self.engine(&self.disk.visible(), self.draw.clone().bytes(), faults, now)
    }

    /// Replaces the machine: new key, empty disk.
    pub(crate) fn replace(&mut self) {
        self.key = NodeKey::from_bytes(self.keys.bytes());
        self.disk.lose();
        self.clean = true;
    }

    pub(crate) fn wear(&mut self, folder: Folder, key: NodeKey) {
        let own = (self.disk.exchange(folder), std::mem::replace(&mut self.key, key), self.clean);
        self.own = Some(own);
        self.clean = false;
    }

    pub(crate) fn take_off(&mut self) {
        if let Some((folder, key, clean)) = self.own.take() {
            self.disk.exchange(folder);
            (self.key, self.clean) = (key, clean);
        }
    }

    /// Counts a storage operation. Returns `Some(power_cut)` if the process crashes now.
    pub(crate) fn count_storage_operation(&mut self) -> Option<bool> {
        let (left, power) = self.fuse?;
        self.fuse = (left > 1).then_some((left - 1, power));
        (left <= 1).then_some(power)
    }

    pub(crate) fn stop(&mut self, clean: bool) -> Option<Running<D>> {
        self.clean = clean;
        self.running.take()
    }

    fn config(&self) -> Config {
        Config {
            node_key: self.key.clone(),
            name: self.spec.name.clone(),
            zone: self.spec.zone.clone(),
            addresses: vec![self.address()],
            version: "sim".to_owned(),
            url: format!("http://{}", self.spec.name),
            cluster_name: if self.spec.own_cluster { self.spec.name.clone() } else { "sim".to_owned() },
            cluster_keys: self.sealed.then(|| ClusterKey::new(CLUSTER_KEY).expect("a key of its length").into()),
            membership: self.membership(),
            limits: self.bounds.limits(),
        }
    }

    pub(crate) fn membership(&self) -> membership::Config {
        let usual = if self.hasty { hasty() } else { membership::Config::default() };
        membership::Config { records: self.records.clone(), ..self.bounds.membership(usual) }
    }

    fn seeds(&self, nodes: usize) -> Vec<Address> {
        (0..nodes.min(SEEDS)).filter(|&seed| self.spec.own_seed || seed != self.index).map(seed_address).collect()
    }
}

pub(crate) fn recovered(image: &Image, unclean: bool) -> Recovered {
    let mut recovered = Recovered::new(unclean);
    for table in [Table::Meta, Table::Documents] {
        for ((_, key), value) in image.iter().filter(|((of, _), _)| *of == table) {
            recovered.push(table, key, value).expect("an engine reads what it wrote");
        }
    }
    recovered
}

fn first_key(index: usize, keys: &mut Draw, at_an_edge: bool) -> NodeKey {
    let usual = keys.bytes();
    let edge = at_an_edge.then(|| keys.pick(&EDGES).get(index)).flatten();
    edge.map_or_else(|| NodeKey::from_bytes(usual), |number| edge_key(*number))
}

fn edge_key(number: usize) -> NodeKey {
    let mut draw = Draw::new(0, "edges");
    let secret = std::iter::repeat_with(|| draw.bytes()).nth(number).expect("draws have no end");
    let key = NodeKey::from_bytes(secret);
    assert!([0, BUCKETS - 1].contains(&(usize::from(key.node_id().0[0]) % BUCKETS)), "{key:?} is at no edge");
    key
}

/// Membership timers at about a fifth of their defaults. Round-trip timeouts are unchanged.
pub(crate) fn hasty() -> membership::Config {
    let usual = membership::Config::default();
    membership::Config {
        probe_interval: usual.probe_interval / 5,
        gossip_interval: usual.gossip_interval / 4,
        suspicion_min: usual.suspicion_min / 4,
        cut_off_hold: usual.cut_off_hold / 5,
        seed_retry: usual.seed_retry / 5,
        seed_retry_slow: usual.seed_retry_slow / 5,
        seed_refresh: usual.seed_refresh / 5,
        connect_retry_min: usual.connect_retry_min / 5,
        connect_retry_max: usual.connect_retry_max / 5,
        better_retry: usual.better_retry / 5,
        connect_courtesy: usual.connect_courtesy / 5,
        failed_retry: usual.failed_retry / 5,
        failed_patience: usual.failed_patience / 5,
        failed_probe: usual.failed_probe / 5,
        restored_grace: usual.restored_grace / 5,
        ..usual
    }
}
