//! One simulated server: its clock, disk and engine process.
//!
//! A [`Node`] is the machine, with its active faults. A [`Running`] is its current process, with the requests that it
//! has not answered yet. `now` is the true time, and `local` is the time on the clock of the machine.
//!
//! An *image* is the rows of a disk. A *wake* is the event that fires the engine's timers. `Faults` are the engine's
//! planted bugs, and unrelated to the faults of the machine.

mod clock;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::{Document, DocumentId};
use knot_engine::membership::{self, BUCKETS, Records};
use knot_engine::seal::ClusterKey;
use knot_engine::{
    Address, ChangeHash, Config, EditId, EditOptions, EditRequest, Engine, Faults, HistoryStatus, Instant, NodeId,
    NodeKey, ReadId, Recovered, Seed, SessionId, Table, Wall,
};

use self::clock::Clock;
use super::ledger::ReadStart;
use crate::draw::Draw;
use crate::models::disk::{Disk, DiskContents, Image};
use crate::models::network::{own_address, seed_address};
use crate::scenario::{Bounds, NodeSpec, SEEDS, Scenario, Target};

/// The cluster key: it seals datagrams and authenticates streams that other servers relay.
pub(crate) const CLUSTER_KEY: &str = "0123456789abcdefghijklmnopqrstuv";

/// The share of node ids placed in the first or last of the buckets by which servers compare member tables, to expose
/// off-by-one errors.
const EDGE_PER_MILLE: u64 = 200;
/// For each of those two buckets, which draws of the random stream "edges" give a key in it: one for each of the first
/// eight servers. They are precomputed, because the search takes as long as a short run.
const EDGES: [[usize; 8]; 2] =
    [[33, 169, 255, 297, 349, 374, 444, 448], [464, 792, 821, 840, 1_029, 1_090, 1_127, 1_146]];

/// The share of runs in which some servers behave like earlier releases.
const MIXED_VERSIONS_PER_MILLE: u64 = 300;

/// With early snapshots, a document gets one at this many changes in memory, and keeps only the latest few.
const EARLY_SNAPSHOT_CHANGES: usize = 6;
const EARLY_SNAPSHOT_KEPT_CHANGES: usize = 2;

/// What a run's drivers do about stored values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueUse {
    /// They store none, like a driver of an earlier release.
    Never,
    /// They store the values that come with changes.
    WithChanges,
    /// They also store a value after each read, as the server does.
    AfterReads,
}

impl ValueUse {
    fn from_seed(seed: u64) -> Self {
        match Draw::new(seed, "stored values").index(8) {
            0 => Self::Never,
            1 | 2 => Self::AfterReads,
            _ => Self::WithChanges,
        }
    }
}

/// A version that a client has seen, and carries to another server.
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
    /// A client reads a value.
    Client(Target, ReadStart),
    /// A client reads a history.
    History(Target, ReadStart),
    /// Precedes the application edit with this operation index.
    Application(usize),
    /// Precedes the patch with this operation index.
    Patch(usize),
    /// Verifies a patch.
    Edited(Target),
    /// The final audit reads a value.
    AuditValue,
    /// Triggers the verification of forged changes.
    ForgedRead,
    /// An operator's quarantine review.
    Review,
    /// Releases changes that an earlier version quarantined.
    Release(DocumentId),
    /// Requests a version seen on another server.
    Carried(Box<Carried>),
    /// Verifies that the server has the ancestors of that version.
    CarriedHistory(Box<Carried>),
    /// The final audit reads a history.
    AuditHistory,
    /// The final audit reads a version.
    AuditVersion,
}

/// A server's process: its engine, and the bookkeeping that ends with it.
#[derive(Debug)]
pub(crate) struct Running<D: Document> {
    pub(crate) engine: Engine<D>,
    /// How often the server has started, including this time.
    pub(crate) start: u32,
    /// When the process started.
    pub(crate) since: Instant,
    /// The write id of each unanswered edit.
    pub(crate) edits: BTreeMap<EditId, u32>,
    /// Edits submitted while the storage queue was full.
    pub(crate) edits_over_limit: BTreeSet<EditId>,
    /// The purpose of each unanswered read.
    pub(crate) reads: BTreeMap<ReadId, ReadFor>,
    latest_read: Option<ReadId>,
    pub(crate) tally: Tally,
    /// The earliest scheduled wake.
    pub(crate) wake_at: Option<Instant>,
    /// The number of sessions accepted so far.
    accepted: u64,
    /// Consecutive wakes that left a timer due.
    pub(crate) idle_wakes: u32,
    /// Each member's last reported or restored status.
    pub(crate) reported: BTreeMap<NodeId, membership::Status>,
    /// Each member's last reported addresses.
    pub(crate) moved: BTreeMap<NodeId, Vec<Address>>,
    /// When the process gave way to a duplicate of itself.
    pub(crate) fenced: Option<Instant>,
    /// With a retention: the status after the last storage event.
    pub(crate) history: HistoryStatus,
    /// With a retention: the heads of each deleted document that is not purged yet.
    pub(crate) tombstones: BTreeMap<DocumentId, Vec<ChangeHash>>,
}

impl<D: Document> Running<D> {
    /// Allocates the id of an incoming session. These ids are odd.
    pub(crate) fn accept(&mut self) -> SessionId {
        self.accepted += 1;
        SessionId(2 * self.accepted - 1)
    }

    /// Submits the edit of a client's operation, and registers it as pending.
    pub(crate) fn ask(&mut self, request: EditRequest, operation: u32, wall: Wall, local: Instant) -> EditId {
        let edit = self.engine.edit_with(request, EditOptions::default(), wall, local);
        self.tally.edits += 1;
        self.edits.insert(edit, operation);
        edit
    }

    /// Registers a pending read.
    pub(crate) fn expect(&mut self, read: ReadId, why: ReadFor) {
        assert!(self.latest_read.is_none_or(|latest_read| latest_read < read), "{read:?} has been given before");
        self.latest_read = Some(read);

        // The engine does not count a review as a read.
        if !matches!(why, ReadFor::Review | ReadFor::Release(_)) {
            self.tally.reads += 1;
        }
        self.reads.insert(read, why);
    }
}

/// A crash that a fault has set for a later storage operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingCrash {
    /// The storage operations until the crash, including the fatal one.
    pub(crate) operations_left: u64,
    pub(crate) is_power_cut: bool,
}

/// A machine's own data and identity.
#[derive(Debug)]
struct OriginalServer {
    contents: DiskContents,
    key: NodeKey,
    clean: bool,
}

/// A server's machine, which outlives its processes.
#[derive(Debug)]
pub(crate) struct Node<D: Document> {
    pub(crate) index: usize,
    pub(crate) spec: NodeSpec,
    pub(crate) key: NodeKey,
    bounds: Bounds,
    /// The member records that all servers of the run share.
    records: Records,
    pub(crate) disk: Disk,
    pub(crate) running: Option<Running<D>>,
    /// The number of active pause faults.
    pub(crate) paused: u32,
    /// The number of faults that keep it down.
    pub(crate) held_down: u32,
    /// How often its IP address has changed.
    pub(crate) moves: u32,
    pub(crate) moved_at: Instant,
    pub(crate) clock: Clock,
    /// With a slow CPU, when the current event ends.
    pub(crate) busy_until: Instant,
    /// With a slow CPU, whether the next waiting event is already scheduled.
    pub(crate) has_turn: bool,
    /// The time per event of each active slow-CPU fault.
    pub(crate) slow: Vec<Duration>,
    /// A crash that waits for a storage operation.
    pub(crate) pending_crash: Option<PendingCrash>,
    /// Triggered storage crashes with a fault that is still active.
    pub(crate) storage_crashes: u32,
    /// Whether datagrams are encrypted.
    sealed: bool,
    /// Whether membership uses the fast timers of [`fast_membership`].
    has_fast_timers: bool,
    /// Whether documents get a snapshot after only a few changes.
    compacts: bool,
    pub(crate) values: ValueUse,
    /// In this run, some servers repair only by comparing sums, like earlier releases.
    mixes_versions: bool,
    /// When the disk was last restored or replaced.
    pub(crate) restored: Instant,
    /// The machine that runs a duplicate of this server.
    pub(crate) duplicate: Option<usize>,
    /// When the process of its duplicate last ended.
    pub(crate) duplicate_ended: Option<Instant>,
    /// What the machine has set aside while it runs a copy of another server.
    original: Option<OriginalServer>,
    starts: u32,
    /// Whether the last process shut down cleanly.
    clean: bool,
    /// Draws the node key, also for each replacement of the machine.
    keys: Draw,
    /// Draws the random seed of each process.
    draw: Draw,
}

impl<D: Document> Node<D> {
    pub(crate) fn new(index: usize, scenario: &Scenario, records: &Records) -> Self {
        let seed = scenario.seed;
        let mut keys = Draw::new(seed, &format!("key {index}"));
        let at_an_edge = Draw::new(seed, &format!("edge {index}")).chance(EDGE_PER_MILLE);

        Self {
            index,
            spec: scenario.nodes[index].clone(),
            key: first_key(index, &mut keys, at_an_edge),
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
            pending_crash: None,
            storage_crashes: 0,
            sealed: scenario.sealed,
            has_fast_timers: scenario.hasty,
            compacts: scenario.compacts_early(),
            values: ValueUse::from_seed(seed),
            mixes_versions: Draw::new(seed, "versions").chance(MIXED_VERSIONS_PER_MILLE),
            restored: Instant::ZERO,
            duplicate: None,
            duplicate_ended: None,
            original: None,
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
    /// It joins a cluster of `nodes` servers; with 0, it dials none.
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
            edits_over_limit: BTreeSet::new(),
            reads: BTreeMap::new(),
            tally: Tally::default(),
            latest_read: None,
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

    /// Shifts the wall clock, and tells the engine.
    pub(crate) fn set_clock(&mut self, by_s: i64, now: Instant) {
        self.clock.shift(by_s, now);
        if let Some(running) = &mut self.running {
            running.engine.set_wall(self.clock.wall(now), self.clock.read(now));
        }
    }

    /// Recovers an engine from a disk image, with the settings of this run.
    fn engine(&self, image: &Image, seed: Seed, faults: Faults, now: Instant) -> Engine<D> {
        let faults = faults.with_mixed_versions(self.mixes_versions);
        let mut engine = Engine::new(self.config(), recovered(image, !self.clean), seed, faults, self.clock.read(now));

        if let Some(retention) = self.bounds.retention() {
            engine.retain(retention, self.clock.read(now));
        }
        if self.compacts {
            engine.compact_after(EARLY_SNAPSHOT_CHANGES, EARLY_SNAPSHOT_KEPT_CHANGES);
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
        self.disk.erase();
        self.clean = true;
    }

    /// Sets the machine's own data aside, so that its next process duplicates another server.
    pub(crate) fn install_copy(&mut self, contents: DiskContents, key: NodeKey) {
        self.original = Some(OriginalServer {
            contents: self.disk.exchange(contents),
            key: std::mem::replace(&mut self.key, key),
            clean: self.clean,
        });
        self.clean = false;
    }

    /// Undoes [`Self::install_copy`].
    pub(crate) fn discard_copy(&mut self) {
        if let Some(OriginalServer { contents, key, clean }) = self.original.take() {
            self.disk.exchange(contents);
            self.key = key;
            self.clean = clean;
        }
    }

    /// Counts a storage operation. Returns the pending crash if it is due now.
    pub(crate) fn count_storage_operation(&mut self) -> Option<PendingCrash> {
        let crash = self.pending_crash.as_mut()?;
        if crash.operations_left > 1 {
            crash.operations_left -= 1;
            return None;
        }
        self.pending_crash.take()
    }

    /// Ends the process and returns it, if there is one.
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
        let defaults = if self.has_fast_timers { fast_membership() } else { membership::Config::default() };
        membership::Config { records: self.records.clone(), ..self.bounds.membership(defaults) }
    }

    /// The addresses through which the server joins a cluster of `nodes` servers.
    fn seeds(&self, nodes: usize) -> Vec<Address> {
        (0..nodes.min(SEEDS)).filter(|&seed| self.spec.own_seed || seed != self.index).map(seed_address).collect()
    }
}

/// Reads the rows that an engine needs at startup.
pub(crate) fn recovered(image: &Image, unclean: bool) -> Recovered {
    let mut recovered = Recovered::new(unclean);
    for table in [Table::Meta, Table::Documents] {
        for ((_, key), value) in image.iter().filter(|((row_table, _), _)| *row_table == table) {
            recovered.push(table, key, value).expect("an engine reads what it wrote");
        }
    }
    recovered
}

/// A server's initial key. Only the servers for which [`EDGES`] has a number can be at an edge.
fn first_key(index: usize, keys: &mut Draw, at_an_edge: bool) -> NodeKey {
    let secret = keys.bytes();
    if at_an_edge && let Some(number) = keys.pick(&EDGES).get(index) {
        return edge_key(*number);
    }
    NodeKey::from_bytes(secret)
}

/// The key that a number of [`EDGES`] stands for.
fn edge_key(number: usize) -> NodeKey {
    let mut draw = Draw::new(0, "edges");
    let secret = std::iter::repeat_with(|| draw.bytes()).nth(number).expect("draws have no end");
    let key = NodeKey::from_bytes(secret);
    assert!([0, BUCKETS - 1].contains(&(usize::from(key.node_id().0[0]) % BUCKETS)), "{key:?} is at no edge");
    key
}

/// Membership timers at about a fifth of their defaults. Round-trip timeouts are unchanged.
pub(crate) fn fast_membership() -> membership::Config {
    let defaults = membership::Config::default();
    membership::Config {
        probe_interval: defaults.probe_interval / 5,
        gossip_interval: defaults.gossip_interval / 4,
        suspicion_min: defaults.suspicion_min / 4,
        cut_off_hold: defaults.cut_off_hold / 5,
        seed_retry: defaults.seed_retry / 5,
        seed_retry_slow: defaults.seed_retry_slow / 5,
        seed_refresh: defaults.seed_refresh / 5,
        connect_retry_min: defaults.connect_retry_min / 5,
        connect_retry_max: defaults.connect_retry_max / 5,
        better_retry: defaults.better_retry / 5,
        connect_courtesy: defaults.connect_courtesy / 5,
        failed_retry: defaults.failed_retry / 5,
        failed_patience: defaults.failed_patience / 5,
        failed_probe: defaults.failed_probe / 5,
        restored_grace: defaults.restored_grace / 5,
        ..defaults
    }
}
