//! One engine on an in-memory disk. The test plays its peers, its clients and its clock.
//!
//! To *settle* is to perform all I/O that the engine has requested, without advancing the clock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{Document, DocumentId, Edit, ModelDocument};
use knot_engine::membership::{self, BUCKETS, Closed, Message, Record};
use knot_engine::wire::{DocumentChanges, Frame};
use knot_engine::{
    Address, BatchId, Boot, Config, EditId, EditOptions, EditRequest, Edited, Engine, Event, Faults, HistoryEntry,
    Incarnation, Instant, Job, Limits, LoadId, NodeId, NodeKey, Output, PeerIdentity, Query, ReadError, Recovered,
    Seed, SessionEvent, SessionId, Step, StorageEvent, Table, Wall, Write,
};
use serde_json::{Value, json};

use crate::disk::{self, Disk};
use crate::draw::Draw;

/// The default zone of a test node.
pub const ZONE: &str = "au";
/// More outputs in a row mean that the engine is looping.
const OUTPUTS_MAX: usize = 100_000;

/// A peer that the test plays: its identity in the handshake, and its member record.
pub type Peer = (PeerIdentity, Arc<Record>);

/// An engine, with switches for I/O faults and a record of its outputs. Tests clear the records as needed.
#[expect(missing_debug_implementations, reason = "a whole disk is too large to print")]
pub struct TestNode<D = ModelDocument> {
    /// After calling it directly, call [`Self::settle`] to perform its outputs.
    pub engine: Engine<D>,
    /// The virtual clock, which [`Self::wait`] advances.
    pub now: Instant,
    /// The committed writes. They survive a restart.
    pub disk: Disk,
    /// Tests may change these at any time.
    pub faults: IoFaults,

    /// The frames that the engine has sent, decoded.
    pub frames: Vec<(SessionId, Frame)>,
    /// The encoded size of each sent frame.
    pub frame_bytes: Vec<usize>,
    /// The events that the engine has reported to its application.
    pub events: Vec<Event>,
    /// The connections that the engine has requested. Complete one with [`Self::answer`].
    pub dials: Vec<(SessionId, Address)>,
    /// The sessions that the engine has closed.
    pub closed: Vec<SessionId>,
    /// Circuits that end here: session, relay, and whether this node is the opener.
    pub circuits: Vec<(SessionId, NodeId, bool)>,
    /// What the engine has passed to the relayed sessions that end here.
    pub steps: Vec<(SessionId, Step)>,
    /// The size of each completed load.
    pub load_bytes: Vec<usize>,
    /// The number of outputs of any kind, including datagrams.
    pub outputs: usize,

    config: Config,
    draw: Draw,
    is_shuffled: bool,
    io: PendingIo<D>,
    peers: BTreeMap<SessionId, Peer>,
    sessions: u64,
    pushes: u64,
}

/// Failures of a [`TestNode`]'s disk and workers. The default has none.
#[derive(Debug, Default)]
pub struct IoFaults {
    /// Commits wait until this is cleared.
    pub stalled: bool,
    /// Commits fail with `Full` and write nothing.
    pub full: bool,
    /// Loads fail with `LoadFailed`.
    pub reads_fail: bool,
    /// Commits fail until the next restart, but their writes are readable, as in a page cache.
    pub sync_fails: bool,
    /// Verification jobs never finish.
    pub drops_jobs: bool,
}

struct PendingIo<D> {
    batches: VecDeque<(BatchId, u32, Vec<Write>)>,
    loads: VecDeque<(LoadId, Query)>,
    jobs: VecDeque<Job<D>>,
    /// After `Full`, storage must refuse the rest of that epoch.
    refused_epoch: Option<u32>,
}

/// An unsealed configuration for node `number`.
pub fn config(number: u8, zone: &str, limits: Limits) -> Config {
    Config {
        node_key: NodeKey::from_bytes([number; 32]),
        name: format!("node-{number}"),
        zone: zone.to_owned(),
        addresses: vec![address(number)],
        version: "0".to_owned(),
        url: String::new(),
        cluster_name: "test".to_owned(),
        cluster_keys: None,
        membership: membership::Config::default(),
        limits,
    }
}

/// The address that node `number` advertises.
pub fn address(number: u8) -> Address {
    Address::from(format!("node-{number}:3100").as_str())
}

impl TestNode {
    /// A started node. I/O completes immediately, and peers read every frame at once.
    pub fn new(limits: Limits) -> Self {
        let mut node = Self::recovered(ZONE, Disk::new(), limits);
        node.settle();
        node
    }

    /// A started node with a random key. I/O completes in random order, and only the test reports `Writable`.
    pub fn shuffled(draw: &mut Draw, limits: Limits) -> Self {
        let mut draw = Draw::new(draw.between(0, u64::MAX), "node");
        let config = Config { node_key: NodeKey::from_bytes(draw.bytes()), ..config(1, ZONE, limits) };
        let mut node =
            Self { config, draw, is_shuffled: true, ..Self::recovered(ZONE, Disk::new(), Limits::default()) };
        node.boot();
        node.settle();
        node
    }

    /// Like [`Self::numbered`], for node 1 with model documents.
    pub fn recovered(zone: &str, disk: Disk, limits: Limits) -> Self {
        Self::numbered(1, zone, disk, limits)
    }
}

impl<D: Document> TestNode<D> {
    /// A node that boots from `disk` after an unclean stop. Call [`Self::settle`] to finish its start.
    pub fn numbered(number: u8, zone: &str, disk: Disk, limits: Limits) -> Self {
        let config = config(number, zone, limits);
        Self {
            engine: recover(&config, &disk, true, [number; 32], Instant::ZERO),
            now: Instant::ZERO,
            disk,
            faults: IoFaults::default(),
            frames: Vec::new(),
            frame_bytes: Vec::new(),
            events: Vec::new(),
            dials: Vec::new(),
            closed: Vec::new(),
            circuits: Vec::new(),
            steps: Vec::new(),
            load_bytes: Vec::new(),
            outputs: 0,
            config,
            draw: Draw::new(number.into(), "node"),
            is_shuffled: false,
            io: PendingIo {
                batches: VecDeque::new(),
                loads: VecDeque::new(),
                jobs: VecDeque::new(),
                refused_epoch: None,
            },
            peers: BTreeMap::new(),
            sessions: 0,
            pushes: 0,
        }
    }

    /// Stops cleanly, boots a new engine from the disk and settles.
    pub fn restart(&mut self) {
        self.begin_restart();
        self.settle();
    }

    /// Restarts cleanly, but performs none of the new engine's I/O yet.
    pub fn begin_restart(&mut self) {
        self.settle();
        self.boot();
    }

    /// A new random peer, not yet connected.
    pub fn new_peer(&mut self, zone: &str) -> Peer {
        let key = NodeKey::from_bytes(self.draw.bytes());
        self.peer(&key, Boot(key.node_id().0), key.node_id().to_string(), zone)
    }

    /// Opens a session from a new random peer.
    pub fn connect(&mut self, zone: &str) -> SessionId {
        let peer = self.new_peer(zone);
        self.open(peer)
    }

    /// Opens a session from node `number`.
    pub fn connect_from(&mut self, number: u8, zone: &str) -> SessionId {
        self.open(self.peer(&NodeKey::from_bytes([number; 32]), Boot([number; 16]), format!("node-{number}"), zone))
    }

    /// Resets a session and opens a new one from the same peer.
    pub fn reconnect(&mut self, session: SessionId) -> SessionId {
        self.handle(session, SessionEvent::Closed(Closed::Reset));
        let peer = self.peers.remove(&session).expect("an open session");
        self.open(peer)
    }

    /// Opens an inbound session without sending a member record.
    pub fn accept(&mut self, identity: PeerIdentity) -> SessionId {
        self.sessions += 1;
        let session = SessionId(2 * self.sessions - 1);
        self.engine.handle_session(session, SessionEvent::Opened(identity), self.now);
        session
    }

    /// Opens an inbound session, sends the peer's member record and settles.
    pub fn open(&mut self, peer: Peer) -> SessionId {
        let session = self.accept(peer.0.clone());
        self.introduce(session, peer);
        session
    }

    /// Completes an outbound session.
    pub fn answer(&mut self, session: SessionId, peer: Peer) {
        self.engine.handle_session(session, SessionEvent::Opened(peer.0.clone()), self.now);
        self.introduce(session, peer);
    }

    /// The member record of the session's peer. Panics if no peer was introduced on it.
    pub fn peer_of(&self, session: SessionId) -> &Arc<Record> {
        &self.peers[&session].1
    }

    /// Delivers a session event and settles.
    pub fn handle(&mut self, session: SessionId, event: SessionEvent) {
        self.engine.handle_session(session, event, self.now);
        self.settle();
    }

    /// Delivers a frame and settles.
    pub fn receive(&mut self, session: SessionId, frame: &Frame) {
        self.handle(session, SessionEvent::Frame(frame.encode()));
    }

    /// Delivers a frame without settling.
    pub fn deliver(&mut self, session: SessionId, frame: &Frame) {
        self.engine.handle_session(session, SessionEvent::Frame(frame.encode()), self.now);
    }

    /// Delivers a push and returns whether it was acknowledged.
    pub fn push(&mut self, session: SessionId, document: &DocumentId, changes: Vec<Bytes>) -> bool {
        self.pushes += 1;
        let changes = vec![DocumentChanges { document: document.clone(), changes }];
        self.receive(session, &Frame::Push { seq: self.pushes, ack: true, changes });
        self.frames.contains(&(session, Frame::Held { seq: self.pushes }))
    }

    /// Drains the sent frames through `select`.
    pub fn take<T>(&mut self, select: impl Fn(SessionId, Frame) -> Option<T>) -> Vec<T> {
        self.frames.drain(..).filter_map(|(session, frame)| select(session, frame)).collect()
    }

    /// Submits an edit and settles. Get the result from [`Self::edited`].
    pub fn edit(&mut self, request: EditRequest) -> EditId {
        let id = self.engine.edit_with(request, EditOptions::default(), Wall(1), self.now);
        self.settle();
        id
    }

    /// The result of an edit, or `None` while it is pending. Panics if it failed.
    pub fn edited(&self, edit: EditId) -> Option<Edited> {
        self.events.iter().rev().find_map(|event| {
            let Event::Edited(id, result) = event else { return None };
            (*id == edit).then(|| result.clone().expect("the edit succeeds"))
        })
    }

    /// Writes a whole document. Panics unless the write is acknowledged at once.
    pub fn put(&mut self, id: &DocumentId, value: Value) {
        let edit = self.edit(EditRequest::new(id.clone(), Edit::Put(value)));
        assert!(self.edited(edit).is_some(), "the put is still pending");
    }

    /// Writes `count` changes to one document.
    pub fn write(&mut self, id: &DocumentId, count: u32) {
        for count in 0..count {
            self.put(id, json!({ "count": count }));
        }
    }

    /// Reads a document. Drains the events.
    pub fn read(&mut self, document: &DocumentId) -> Result<Value, ReadError> {
        let request = self.engine.read(document, false, self.now);
        self.response(|event| {
            let Event::Read(id, result) = event else { return None };
            (id == request).then(|| result.map(|view| view.value))
        })
    }

    /// Reads a document's history. Drains the events.
    pub fn history(&mut self, document: &DocumentId) -> Result<Vec<HistoryEntry>, ReadError> {
        let request = self.engine.history(document, self.now);
        self.response(|event| {
            let Event::History(id, result) = event else { return None };
            (id == request).then_some(result)
        })
    }

    /// The depth of the engine's queue with this name; `None` if there is no such queue.
    pub fn depth(&self, queue: &str) -> Option<usize> {
        self.engine.queues().iter().find(|known| known.name == queue).map(|known| known.depth)
    }

    /// Advances the clock, firing each timer on the way.
    pub fn wait(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some((at, _)) = self.engine.poll_deadline().filter(|(at, _)| *at <= end) {
            self.now = self.now.max(at);
            self.engine.handle_timeout(self.now);
            self.settle();
        }
        self.now = end;
    }

    /// Performs I/O until the engine is idle.
    pub fn settle(&mut self) {
        while self.step() {}
    }

    /// Drains the outputs, then completes one pending I/O operation. Returns false if there was none.
    pub fn step(&mut self) -> bool {
        for _ in 0..OUTPUTS_MAX {
            while !self.is_shuffled && self.complete_io() {}
            let Some(output) = self.engine.poll_output() else { return self.complete_io() };
            self.record(output);
        }
        panic!("the engine produces outputs without end");
    }

    fn response<T>(&mut self, select: impl Fn(Event) -> Option<T>) -> T {
        self.settle();
        self.events.drain(..).find_map(select).expect("the request is answered")
    }

    fn boot(&mut self) {
        self.io.batches.clear();
        self.io.refused_epoch = None;
        self.faults.sync_fails = false;
        self.engine = recover(&self.config, &self.disk, false, self.draw.bytes(), self.now);
        self.engine.join(Vec::new(), self.now);
    }

    fn peer(&self, key: &NodeKey, boot: Boot, name: String, zone: &str) -> Peer {
        let cluster = self.engine.cluster();
        let record = Record {
            node: key.node_id(),
            boot,
            incarnation: Incarnation { starts: 1, refutations: 0 },
            addresses: vec![Address::from(format!("{name}:3100").as_str())],
            name,
            zone: zone.to_owned(),
            version: String::new(),
            url: String::new(),
        };
        (PeerIdentity { public: key.public(), boot, cluster, empty: false, wire: 1 }, record.into())
    }

    fn introduce(&mut self, session: SessionId, peer: Peer) {
        let digest = Message::SyncDigest { record: peer.1.clone(), answer: false, buckets: vec![0; BUCKETS] };
        self.peers.insert(session, peer);
        self.receive(session, &Frame::Membership(digest, Vec::new()));
    }

    fn record(&mut self, output: Output<D>) {
        self.outputs += 1;
        match output {
            Output::Persist { batch, epoch, writes, .. } => self.io.batches.push_back((batch, epoch, writes)),
            Output::Load { load, query } => self.io.loads.push_back((load, query)),
            Output::Verify(_) if self.faults.drops_jobs => {}
            Output::Verify(job) => self.io.jobs.push_back(job),
            Output::SendFrame { session, frame } => {
                self.frame_bytes.push(frame.len());
                self.frames.push((session, Frame::decode(&frame).ok().flatten().expect("a valid frame")));
                if !self.is_shuffled {
                    self.engine.handle_session(session, SessionEvent::Writable { queued: 0 }, self.now);
                }
            }
            Output::Event(event) => self.events.push(event),
            Output::OpenSession { session, address } => self.dials.push((session, address)),
            Output::CloseSession { session, .. } => self.closed.push(session),
            Output::OpenCircuit { session, carrier, opens } => self.circuits.push((session, carrier, opens)),
            Output::Circuit { session, step } => self.steps.push((session, step)),
            Output::SendDatagram { .. } => {}
        }
    }

    fn complete_io(&mut self) -> bool {
        let mut kinds = [Self::complete_commit, Self::complete_load, Self::complete_job];
        if self.is_shuffled {
            self.draw.shuffle(&mut kinds);
        }
        kinds.iter().any(|complete| complete(self))
    }

    /// Commits a random prefix of the pending batches, as a group commit does.
    fn complete_commit(&mut self) -> bool {
        if self.faults.stalled || self.io.batches.is_empty() {
            return false;
        }
        let last = self.draw.index(self.io.batches.len());
        for (batch, epoch, writes) in self.io.batches.drain(..=last) {
            if self.faults.full {
                self.io.refused_epoch = self.io.refused_epoch.max(Some(epoch));
            }
            let event = if Some(epoch) <= self.io.refused_epoch {
                StorageEvent::Full(batch)
            } else {
                disk::apply(&mut self.disk, writes);
                if self.faults.sync_fails { StorageEvent::Failed(batch) } else { StorageEvent::Persisted(batch) }
            };
            self.engine.handle_storage(event, self.now);
        }
        true
    }

    fn complete_load(&mut self) -> bool {
        let Some((load, query)) = self.io.loads.pop_front() else { return false };
        let (entries, complete, bytes) = disk::scan(&self.disk, &query);
        self.load_bytes.push(bytes);
        let event = if self.faults.reads_fail {
            StorageEvent::LoadFailed(load)
        } else {
            StorageEvent::Loaded { load, entries, complete }
        };
        self.engine.handle_storage(event, self.now);
        true
    }

    fn complete_job(&mut self) -> bool {
        let Some(job) = self.io.jobs.pop_front() else { return false };
        self.engine.handle_verdict(job.run(), self.now);
        true
    }
}

fn recover<D: Document>(config: &Config, disk: &Disk, unclean: bool, seed: Seed, now: Instant) -> Engine<D> {
    let mut recovered = Recovered::new(unclean);
    for ((table, key), value) in disk.iter().filter(|((table, _), _)| *table != Table::Changes) {
        recovered.push(*table, key, value).expect("a valid record");
    }
    Engine::new(config.clone(), recovered, seed, Faults::default(), now)
}
