//! A node among malicious members that hold the cluster key.
//!
//! An input scripts their frames, datagrams and timing. The node must bound its outputs and queues, and still serve its
//! client afterwards.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{Actor, Document, DocumentId, Edit, ModelDocument, Scope};
use knot_engine::membership::{BUCKETS, Closed, Message, Record, STARTS_MAX, Standing, Status, Update};
use knot_engine::seal::Datagrams;
use knot_engine::wire::{Differences, DocumentChanges, DocumentHeads, Frame, Packet, Root, Wanted};
use knot_engine::{
    Address, Boot, CIRCUIT_PIECE_BYTES, ChangeHash, CircuitId, EditOptions, EditRequest, Incarnation, Limits, NodeId,
    NodeKey, PeerIdentity, SessionEvent, SessionId, Span, Step, Sum, Wall,
};
use knot_testkit::{TestNode, id};
use serde_json::json;

use crate::{Script, Target};

/// Several times the node's configured limits.
pub const TARGET: Target = Target { name: "repair", run, memory_bytes_max: 48 << 20, memory_bytes_per_byte: 1_024 };

const STEPS_MAX: usize = 48;
const SUMS: usize = 256;
const PEERS: std::ops::Range<u8> = 2..5;

/// Returns the number of repair frames sent.
fn run(input: &[u8]) -> usize {
    let mut script = Script::new(input);
    let mut harness = Harness::new();
    for _ in 0..STEPS_MAX {
        if script.is_over() {
            break;
        }
        harness.step(&mut script);
        harness.check();
    }
    harness.end()
}

/// The node under test, and the state of its scripted peers.
struct Harness {
    node: TestNode,
    /// The open sessions, each with the number from which its peer derives its key.
    streams: Vec<(SessionId, u8)>,
    /// The node's unanswered requests.
    asked: Vec<(SessionId, Frame)>,
    changes: Vec<DocumentChanges>,
    edits: u64,
    repair_frames: usize,
}

fn limits() -> Limits {
    Limits {
        persist_bytes: 1 << 20,
        waiters: 64,
        versions: 2,
        incoming_bytes: 1 << 20,
        orphans: 64,
        orphan_bytes: 256 << 10,
        document_cache_bytes: 256 << 10,
        log_cache_bytes: 256 << 10,
        peer_queue_bytes: 1 << 20,
        replica_waits: 16,
        window_bytes: 4 << 10,
        serves_per_peer: 2,
        sessions: 8,
    }
}

impl Harness {
    fn new() -> Self {
        let mut node = TestNode::new(limits());
        for key in ["ada", "bob"] {
            node.write(&id(Scope::Global, key), 2);
        }
        node.write(&id(Scope::Zone("au".into()), "eve"), 2);
        let streams = PEERS.map(|number| (node.connect_from(number, "au"), number)).collect();
        Self { node, streams, asked: Vec::new(), changes: peer_changes(), edits: 0, repair_frames: 0 }
    }

    /// Picks a session and performs one action. If no session is open, a peer connects instead.
    fn step(&mut self, script: &mut Script<'_>) {
        let at = script.index(self.streams.len());
        let Some(&(stream, number)) = self.streams.get(at) else {
            let number = PEERS.start + script.byte() % 3;
            let stream = self.node.connect_from(number, "au");
            self.streams.push((stream, number));
            return;
        };

        match script.byte() % 16 {
            0 => self.send(stream, script.bytes().to_vec().into()),
            1 | 2 => self.answer_pending(script),

            // Replication frames.
            3 => {
                let frame = Frame::Roots(roots(script));
                self.send(stream, frame.encode());
            }
            4 => {
                let scope = scope(script);
                let prefix = script.bytes().to_vec();
                let frame = Frame::Compare { request: script.byte().into(), scope, prefix, sums: sums(script) };
                self.send(stream, frame.encode());
            }
            5 => {
                let wanted = self.wanted(script);
                self.send(stream, Frame::Want { request: script.byte().into(), wanted }.encode());
            }
            6 => {
                let seq = script.number();
                let ack = script.byte() & 1 == 1;
                let changes = self.some_changes(script);
                self.send(stream, Frame::Push { seq, ack, changes }.encode());
            }
            7 => {
                let seq = script.number();
                let span = Span { from: self.node(script), to: self.node(script) };
                let changes = self.some_changes(script);
                self.send(stream, Frame::Relay { seq, ack: seq & 1 == 1, span, changes }.encode());
            }

            // Membership messages and datagrams.
            8 => {
                let message = self.message(script);
                self.send(stream, Frame::Membership(message, roots(script)).encode());
            }
            9 => {
                let packet = Packet { message: self.message(script), roots: roots(script) };
                self.datagram(number, &packet.encode());
            }
            10 => self.datagram(number, script.bytes()),

            // Local events.
            11 => self.advance(Duration::from_millis(u64::from(script.byte()) * 40)),
            12 => self.client_request(script),

            // Circuits.
            14 => {
                let circuit =
                    CircuitId { opener: self.node(script), target: self.node(script), number: script.byte().into() };
                let step = circuit_step(script);
                self.send(stream, Frame::Circuit { circuit, step }.encode());
            }
            15 => self.circuit_event(script),

            _ => {
                let closed = [Closed::Eof, Closed::Reset, Closed::Timeout][script.index(3)];
                self.streams.remove(at);
                self.node.handle(stream, SessionEvent::Closed(closed));
            }
        }
        self.collect_outputs();
    }

    /// Answers one of the node's requests, if any is pending.
    fn answer_pending(&mut self, script: &mut Script<'_>) {
        let which = script.index(self.asked.len());
        if which < self.asked.len() {
            let (stream, asked) = self.asked.remove(which);
            let answer = self.answer(script, &asked);
            self.send(stream, answer.encode());
        }
    }

    fn send(&mut self, stream: SessionId, frame: Bytes) {
        self.node.handle(stream, SessionEvent::Frame(frame));
    }

    fn circuit_event(&mut self, script: &mut Script<'_>) {
        let which = script.index(self.node.circuits.len());
        let Some(session) = self.node.circuits.get(which).map(|(session, ..)| *session) else { return };
        let event = match script.byte() % 4 {
            0 => SessionEvent::Closed(Closed::Eof),
            1 => {
                let key = NodeKey::from_bytes([PEERS.start + script.byte() % 3; 32]);
                let public = key.public();
                let cluster = self.node.engine.cluster();
                SessionEvent::Opened(PeerIdentity { public, boot: Boot([2; 16]), cluster, empty: false, wire: 1 })
            }
            _ => SessionEvent::Circuit(circuit_step(script)),
        };
        self.node.handle(session, event);
    }

    fn datagram(&mut self, number: u8, body: &[u8]) {
        let key = NodeKey::from_bytes([number; 32]);
        let me = self.node.engine.me().record.clone();
        let mut sender = Datagrams::new(None, key.node_id(), Boot([number; 16]));
        if let Some(bytes) = sender.seal(me.node, me.boot, body) {
            self.node.engine.handle_datagram(bytes, self.node.now);
            self.node.settle();
        }
    }

    fn advance(&mut self, wait: Duration) {
        let until = self.node.now + wait;
        // The bound catches a timer that never advances.
        for _ in 0..10_000 {
            let next = self.node.engine.poll_deadline().map(|(at, _)| at).filter(|at| *at <= until);
            self.node.now = next.unwrap_or(until).max(self.node.now);
            self.node.engine.handle_timeout(self.node.now);
            self.node.settle();
            if next.is_none() {
                return;
            }
        }
        panic!("a timer does not advance");
    }

    fn collect_outputs(&mut self) {
        for (stream, frame) in std::mem::take(&mut self.node.frames) {
            let asks = matches!(frame, Frame::Compare { .. } | Frame::Want { .. });
            let answers = matches!(frame, Frame::Differences { .. } | Frame::Window { .. });
            self.repair_frames += usize::from(asks || answers);
            if asks {
                self.asked.push((stream, frame));
            }
        }

        let closed = std::mem::take(&mut self.node.closed);
        self.streams.retain(|(stream, _)| !closed.contains(stream));
        let open = &self.streams;
        self.asked.retain(|(stream, _)| open.iter().any(|(known, _)| known == stream));

        self.node.events.clear();
        self.node.load_bytes.clear();
        self.node.steps.clear();
        self.node.dials.clear();
    }

    fn check(&self) {
        for queue in self.node.engine.queues() {
            assert!(queue.depth <= queue.limit, "{} is over its bound: {queue:?}", queue.name);
        }
        assert!(!self.node.engine.has_left(), "gossip made the node leave");
        assert!(!self.node.engine.is_storage_failed());
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "only two kinds of frame ask")]
    fn answer(&self, script: &mut Script<'_>, asked: &Frame) -> Frame {
        match asked {
            Frame::Want { request, .. } => {
                let next = (script.byte() & 1 == 1).then(|| Bytes::copy_from_slice(script.bytes()));
                Frame::Window { request: *request, changes: self.some_changes(script), next }
            }
            Frame::Compare { request, .. } => Frame::Differences {
                request: *request,
                differences: Differences {
                    documents: self.heads(script),
                    deeper: script.bytes().to_vec(),
                    whole: script.bytes().to_vec(),
                },
            },
            _ => unreachable!("only these are noted"),
        }
    }

    fn wanted(&self, script: &mut Script<'_>) -> Wanted {
        let after = (script.byte() & 1 == 1).then(|| Bytes::copy_from_slice(script.bytes()));
        if script.byte() & 1 == 1 {
            Wanted::Range { scope: scope(script), prefix: script.bytes().to_vec(), after }
        } else {
            Wanted::Documents { documents: self.heads(script), after }
        }
    }

    fn heads(&self, script: &mut Script<'_>) -> Vec<DocumentHeads> {
        let one = |script: &mut Script<'_>| {
            let heads = (0..script.byte() % 4).map(|_| self.hash(script)).collect();
            (document(script), heads)
        };
        (0..script.byte() % 8).map(|_| one(script)).collect()
    }

    fn hash(&self, script: &mut Script<'_>) -> ChangeHash {
        let all: Vec<&Bytes> = self.changes.iter().flat_map(|changes| &changes.changes).collect();
        let at = usize::from(script.byte());
        let hash = |chunk: &&Bytes| ModelDocument::header(chunk).ok().map(|header| header.hash);
        all.get(at).and_then(hash).unwrap_or(ChangeHash([script.byte(); 32]))
    }

    /// Picks from the peers' changes. Some are corrupted or attributed to the wrong document.
    fn some_changes(&self, script: &mut Script<'_>) -> Vec<DocumentChanges> {
        let one = |script: &mut Script<'_>| {
            let all = &self.changes[script.index(self.changes.len())];
            let document = if script.byte() & 7 == 7 { document(script) } else { all.document.clone() };
            let changes = (0..1 + script.byte() % 4).map(|_| {
                let chunk = &all.changes[script.index(all.changes.len())];
                maybe_corrupt(script, chunk)
            });
            DocumentChanges { document, changes: changes.collect() }
        };
        (0..script.byte() % 4).map(|_| one(script)).collect()
    }

    /// The node itself, a peer or an unknown node.
    fn node(&self, script: &mut Script<'_>) -> NodeId {
        let number = script.byte() % 8;
        if number == 0 { self.node.engine.me().record.node } else { NodeKey::from_bytes([number; 32]).node_id() }
    }

    fn message(&self, script: &mut Script<'_>) -> Message {
        let clock = |script: &mut Script<'_>| Some(Wall(script.number().cast_signed()));
        let updates = |script: &mut Script<'_>| (0..script.byte() % 6).map(|_| self.update(script)).collect();
        let seq = u32::from(script.byte());

        match script.byte() % 9 {
            0 => Message::Ping { seq, view: [script.byte(); 8], updates: updates(script) },
            1 => Message::Ack { seq, view: [script.byte(); 8], clock: clock(script), updates: updates(script) },
            2 => Message::PingReq { seq, target: self.node(script) },
            3 => Message::Vouch { seq },
            4 => Message::Nack { seq },
            5 => Message::Gossip { updates: updates(script) },
            6 => Message::SyncDigest {
                record: self.record(script).into(),
                answer: script.byte() & 1 == 1,
                buckets: (0..BUCKETS).map(|_| script.number()).collect(),
            },
            7 => Message::Sync { mask: script.number(), answer: script.byte() & 1 == 1, updates: updates(script) },
            _ => Message::Leave { boot: self.boot(script), incarnation: incarnation(script), retired: seq & 1 == 1 },
        }
    }

    fn update(&self, script: &mut Script<'_>) -> Update {
        let standing = Standing {
            status: [Status::Alive, Status::Suspect, Status::Failed, Status::Left][script.index(4)],
            retired: script.byte() & 3 == 3,
            refused: script.byte() & 1 == 1,
            accuser: (script.byte() & 1 == 1).then(|| self.node(script)),
            age_s: u32::try_from(script.number()).unwrap_or(u32::MAX),
        };
        if script.byte() & 1 == 1 {
            Update::Full { record: self.record(script).into(), standing }
        } else {
            let node = self.node(script);
            let boot = self.boot(script);
            Update::Brief { node, boot, incarnation: incarnation(script), standing }
        }
    }

    fn record(&self, script: &mut Script<'_>) -> Record {
        Record {
            node: self.node(script),
            boot: self.boot(script),
            incarnation: incarnation(script),
            name: label(script),
            zone: ["au", "gb", ""][script.index(3)].to_owned(),
            addresses: (0..script.byte() % 3).map(|_| Address::from(label(script).as_str())).collect(),
            version: label(script),
            url: label(script),
        }
    }

    fn boot(&self, script: &mut Script<'_>) -> Boot {
        let number = script.byte() % 8;
        if number == 0 { self.node.engine.me().record.boot } else { Boot([number; 16]) }
    }

    fn client_request(&mut self, script: &mut Script<'_>) {
        let document = document(script);
        match script.byte() % 4 {
            0 => {
                self.node.engine.read(&document, true, self.node.now);
            }
            1 => {
                self.node.engine.history(&document, self.node.now);
            }
            2 => self.edit(document, Edit::Delete),
            _ => {
                self.edits += 1;
                let edit = Edit::MergePatch(json!({ "own": self.edits }));
                self.edit(document, edit);
            }
        }
        self.node.settle();
    }

    fn edit(&mut self, document: DocumentId, edit: Edit) {
        self.node.engine.edit_with(EditRequest::new(document, edit), EditOptions::default(), Wall(1), self.node.now);
    }

    /// Checks that the node still accepts a write a minute later. Returns the number of repair frames sent.
    fn end(mut self) -> usize {
        self.advance(Duration::from_secs(60));
        self.check();
        self.collect_outputs();

        let own = id(Scope::Global, "its-own");
        self.node.put(&own, json!({"still": "here"}));
        assert!(self.node.engine.summary(&own).is_some_and(|summary| !summary.deleted));
        let members = self.node.engine.members().count();
        assert!(members <= 9, "{members} members, but only nine ids exist");
        self.repair_frames
    }
}

/// Valid histories of three documents: three edits and a delete each.
fn peer_changes() -> Vec<DocumentChanges> {
    let write = |(number, document): (u8, DocumentId)| {
        let actor = Actor::new(NodeKey::from_bytes([number; 32]).node_id(), &Boot([number; 16]), &document, 0);
        let mut content = ModelDocument::new(&document);
        let changes = (0..4).map(|count| {
            let edit = if count == 3 { Edit::Delete } else { Edit::MergePatch(json!({ "theirs": count })) };
            content.edit(&actor, &edit, false, Wall(2)).expect("a valid edit").expect("a difference").chunk
        });
        DocumentChanges { changes: changes.collect(), document }
    };
    let of = [(2, Scope::Global, "ada"), (3, Scope::Global, "theirs"), (2, Scope::Zone("au".into()), "eve")];
    of.into_iter().map(|(number, scope, key)| write((number, id(scope, key)))).collect()
}

/// Returns arbitrary bytes, `chunk` with up to three bytes replaced, or `chunk` intact.
fn maybe_corrupt(script: &mut Script<'_>, chunk: &Bytes) -> Bytes {
    match script.byte() % 4 {
        0 => script.bytes().to_vec().into(),
        1 => {
            let mut chunk = chunk.to_vec();
            let at = script.index(chunk.len());
            let end = chunk.len().min(at + usize::from(script.byte() & 3));
            chunk.splice(at..end, script.bytes().iter().copied());
            chunk.into()
        }
        _ => chunk.clone(),
    }
}

fn circuit_step(script: &mut Script<'_>) -> Step {
    match script.byte() % 4 {
        0 => Step::Open,
        1 => Step::Bytes(Bytes::from(vec![0; CIRCUIT_PIECE_BYTES >> (script.byte() % 16)])),
        2 => Step::Room(u32::try_from(script.number()).unwrap_or(u32::MAX)),
        _ => Step::End,
    }
}

fn document(script: &mut Script<'_>) -> DocumentId {
    id(scope(script), ["ada", "bob", "eve", "theirs"][script.index(4)])
}

fn scope(script: &mut Script<'_>) -> Scope {
    [Scope::Global, Scope::Zone("au".into()), Scope::Zone("gb".into())][script.index(3)].clone()
}

fn roots(script: &mut Script<'_>) -> Vec<Root> {
    (0..script.byte() % 3).map(|_| Root { scope: scope(script), sum: sum(script) }).collect()
}

fn sums(script: &mut Script<'_>) -> Vec<Sum> {
    let mut sums = vec![Sum::default(); SUMS];
    for _ in 0..script.byte() % 8 {
        sums[script.index(SUMS)] = sum(script);
    }
    sums
}

fn sum(script: &mut Script<'_>) -> Sum {
    Sum { count: script.number(), sum: u128::from(script.number()) << 64 | u128::from(script.number()) }
}

fn incarnation(script: &mut Script<'_>) -> Incarnation {
    let number = |script: &mut Script<'_>| u32::try_from(script.number()).unwrap_or(STARTS_MAX);
    Incarnation { starts: number(script), refutations: number(script) }
}

fn label(script: &mut Script<'_>) -> String {
    String::from_utf8_lossy(script.bytes()).into_owned()
}
