//! In a large cluster, the relay tree reaches each entitled member exactly once.
//!
//! A `Relay` frame delegates a *span*, a range on the ring of node ids, to one member in it: the span's *head*. The
//! head passes the changes on to the members of its zone in that span. Equal bounds cover the whole ring.
//!
//! Only one server is real. A member counts as reached if that server pushes to it, or delegates a span that holds it.
//! Chances are per mille.

use std::collections::BTreeMap;
use std::time::Duration;

use knot_engine::documents::{Actor, Document, DocumentId, Edit, ModelDocument};
use knot_engine::membership::Record;
use knot_engine::wire::{DocumentChanges, Frame};
use knot_engine::{Address, Boot, EditOptions, EditRequest, Instant, Limits, NodeId, SessionId, Span, Wall};
use serde_json::json;

use crate::components::fixtures::{Generated, note};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{Peer, TestNode, ZONE};

/// The bounds of the number of members, which are too many for a full mesh.
const MEMBERS: [u64; 2] = [33, 80];
/// Up to this many members of a zone get direct pushes.
const DIRECT_MAX: usize = 16;
/// A member has up to three children for each digit that its id shares with others, and a span on each side of them.
/// More than four such digits are unlikely among so few members.
const FANOUT: usize = 3 * 4 + 2;
/// Extra direct pushes for an edit that waits for replicas.
const SPARE: usize = 2;
/// Of this many seeds, one checks the queue's limit on bytes, and one its limit on length.
const SEED_CYCLE: u64 = 32;
const QUEUE_BYTES_SEED: u64 = 9;
const QUEUE_LENGTH_SEED: u64 = 25;
/// Together, the large documents exceed `QUEUED_BYTES_MAX`.
const LARGE_DOCUMENTS: usize = 24;
const LARGE_BYTES: usize = 800_000;
/// Long enough to try three heads of a span.
const TIMEOUT: Duration = Duration::from_secs(4);
const STEP: Duration = Duration::from_millis(100);
/// Longer than the failover to the next head.
const SLOW: Duration = Duration::from_millis(1_500);
/// The engine's limits on the relays that wait for a session.
const QUEUED_MAX: usize = 1_024;
const QUEUED_BYTES_MAX: usize = 16 << 20;

struct RelayPeers {
    server: TestNode,
    members: BTreeMap<Address, Peer>,
    /// This member never answers a dial.
    silent: NodeId,
    /// This member answers a dial after `SLOW`.
    slow: NodeId,
    /// The unanswered dials, each with the time at which its member answers.
    dialed: Vec<(Instant, SessionId, Peer)>,
}

pub(super) fn run(draw: &mut Draw, seed: u64) -> Checked {
    match seed % SEED_CYCLE {
        QUEUE_BYTES_SEED => return check_queue_bytes(draw),
        QUEUE_LENGTH_SEED => return check_queue_length(draw),
        _ => {}
    }

    let (mut cluster, near) = RelayPeers::new(draw);
    let me = cluster.server.engine.me().record.node;
    let zone = draw.chance(300).then_some(ZONE);
    let document = Generated::by_two(draw, &note(zone, "k"), 3);
    if draw.chance(500) {
        return check_own_edit(draw, &mut cluster, &document, zone);
    }

    // A peer delegates a span that excludes itself.
    let sender = cluster.server.peer_of(near).node;
    let mut span = Span { from: cluster.random_member(draw), to: cluster.random_member(draw) };
    if span.holds(&sender) {
        span = Span { from: sender, to: sender };
    }
    let changes = vec![DocumentChanges { document: document.id.clone(), changes: document.chunks.clone() }];
    cluster.server.deliver(near, &Frame::Relay { seq: 1, ack: false, span, changes });
    cluster.answer_dials_for(TIMEOUT);
    let is_recipient = |record: &Record| record.zone == ZONE && span.holds(&record.node) && record.node != me;
    cluster.check(&document.id, is_recipient, FANOUT)
}

/// The server's own edit reaches every member, or every member of the document's `zone`.
fn check_own_edit(draw: &mut Draw, cluster: &mut RelayPeers, document: &Generated, zone: Option<&str>) -> Checked {
    let replicas = draw.index(4);
    let edit = EditRequest::new(document.id.clone(), Edit::Put(json!({ "k": 1 })));
    let now = cluster.server.now;
    cluster.server.engine.edit_with(
        EditRequest { replicas, timeout: TIMEOUT, ..edit },
        EditOptions::default(),
        Wall(1),
        now,
    );
    cluster.answer_dials_for(TIMEOUT);
    let is_recipient = |record: &Record| zone.is_none_or(|zone| record.zone == zone);

    cluster.check(&document.id, is_recipient, FANOUT.max(replicas + SPARE))
}

/// Queued relay bytes are bounded and expire.
fn check_queue_bytes(draw: &mut Draw) -> Checked {
    let (mut server, _) = server_in_large_cluster(draw);
    let queued_bytes = |server: &TestNode| server.depth("relay_bytes").ok_or("unknown queue");
    let large = Edit::Put(json!({ "k": "x".repeat(LARGE_BYTES) }));
    let mut most = 0;
    for number in 0..LARGE_DOCUMENTS {
        let edit = EditRequest::new(note(None, &format!("large-{number}")), large.clone());
        let now = server.now;
        server.engine.edit_with(edit, EditOptions::default(), Wall(1), now);
        server.settle();
        most = most.max(queued_bytes(&server)?);
    }
    let expected = QUEUED_BYTES_MAX - LARGE_BYTES..=QUEUED_BYTES_MAX;
    check!(expected.contains(&most), most, expected)?;
    server.wait(TIMEOUT);
    let bytes = queued_bytes(&server)?;
    check!(bytes == 0, bytes)?;

    // The same limit holds for the changes of other servers.
    let peer = server.connect("us");
    let node = server.peer_of(peer).node;
    let mut most = 0;
    for seq in 0..LARGE_DOCUMENTS as u64 {
        let id = note(None, &format!("relayed-{seq}"));
        let actor = Actor::new(node, &Boot(node.0), &id, 0);
        let made = ModelDocument::new(&id).edit(&actor, &large, true, Wall(1)).ok().flatten().ok_or("no change")?;
        let changes = vec![DocumentChanges { document: id, changes: vec![made.chunk] }];
        server.deliver(peer, &Frame::Relay { seq, ack: false, span: Span { from: node, to: node }, changes });
        most = most.max(queued_bytes(&server)?);
    }
    check!(expected.contains(&most), most, expected)
}

/// The number of queued relays is bounded.
fn check_queue_length(draw: &mut Draw) -> Checked {
    let (mut server, _) = server_in_large_cluster(draw);
    let mut most = 0;
    for number in 0..QUEUED_MAX {
        let edit = EditRequest::new(note(None, &format!("k{number}")), Edit::Put(json!({ "k": 1 })));
        let now = server.now;
        server.engine.edit_with(edit, EditOptions::default(), Wall(1), now);
        server.settle();
        most = most.max(server.depth("relays").ok_or("unknown queue")?);
    }
    check!(most == QUEUED_MAX, most)?;
    server.wait(TIMEOUT);

    let peer = server.connect("us");
    let node = server.peer_of(peer).node;
    let document = Generated::by_two(draw, &note(None, "k"), 1);
    let changes = vec![DocumentChanges { document: document.id, changes: document.chunks }];
    let mut most = 0;
    for seq in 0..QUEUED_MAX as u64 + 3 {
        let span = Span { from: node, to: node };
        let changes = changes.clone();
        server.deliver(peer, &Frame::Relay { seq, ack: false, span, changes });
        most = most.max(server.depth("relays").ok_or("unknown queue")?);
    }
    check!(most == QUEUED_MAX, most)
}

fn server_in_large_cluster(draw: &mut Draw) -> (TestNode, Vec<Peer>) {
    let mut server = TestNode::shuffled(draw, Limits::default());
    let peers: Vec<Peer> = (0..draw.between(MEMBERS[0], MEMBERS[1]))
        .map(|_| server.new_peer(if draw.chance(600) { ZONE } else { "us" }))
        .collect();
    let records: Vec<_> = peers.iter().map(|(_, record)| record.clone()).collect();
    let now = server.now;
    server.engine.introduce(&records, now);
    (server, peers)
}

impl RelayPeers {
    /// Connects the server to some of the members. Also returns the session of one peer in its zone.
    fn new(draw: &mut Draw) -> (Self, SessionId) {
        let (mut server, peers) = server_in_large_cluster(draw);
        let near = server.new_peer(ZONE);
        let [silent, slow] = [0, 1].map(|_| draw.pick(&peers).1.node);
        let near_session = server.open(near.clone());
        for peer in &peers {
            if ![silent, slow].contains(&peer.1.node) && draw.chance(300) {
                server.open(peer.clone());
            }
        }
        let members = peers.into_iter().chain([near]).map(|peer| (peer.1.addresses[0].clone(), peer)).collect();
        let mut cluster = Self { server, members, silent, slow, dialed: Vec::new() };
        cluster.answer_dials_for(STEP * 10);
        cluster.server.frames.clear();
        (cluster, near_session)
    }

    fn random_member(&self, draw: &mut Draw) -> NodeId {
        let nodes: Vec<NodeId> = self.members.values().map(|(_, record)| record.node).collect();
        *draw.pick(&nodes)
    }

    fn answer_dials_for(&mut self, time: Duration) {
        let end = self.server.now + time;
        while self.server.now < end {
            self.server.settle();
            let now = self.server.now;
            for (session, address) in std::mem::take(&mut self.server.dials) {
                let Some(peer) = self.members.get(&address) else { continue };
                let (_, record) = peer;
                if record.node == self.silent {
                    continue;
                }
                let wait = if record.node == self.slow { SLOW } else { Duration::ZERO };
                self.dialed.push((now + wait, session, peer.clone()));
            }

            for (_, session, peer) in self.dialed.extract_if(.., |(at, ..)| *at <= now) {
                self.server.answer(session, peer);
            }
            self.server.wait(STEP);
        }
    }

    /// Each recipient is covered once, by at most `branches + 1` sends.
    fn check(&self, document: &DocumentId, is_recipient: impl Fn(&Record) -> bool, branches: usize) -> Checked {
        let mut reached: BTreeMap<NodeId, usize> = BTreeMap::new();
        let mut sends = 0;
        for (session, frame) in &self.server.frames {
            let (span, changes) = if let Frame::Push { changes, .. } = frame {
                (None, changes)
            } else if let Frame::Relay { span, changes, .. } = frame {
                (Some(span), changes)
            } else {
                continue;
            };
            if changes.iter().all(|changes| changes.document != *document) {
                continue;
            }

            let to = self.server.peer_of(*session);
            sends += usize::from(to.zone == ZONE);
            let is_covered = |record: &Record| match span {
                Some(span) => record.zone == to.zone && span.holds(&record.node),
                None => record.node == to.node,
            };
            check!(is_covered(to), to.node)?;
            for (_, record) in self.members.values().filter(|(_, record)| is_covered(record)) {
                *reached.entry(record.node).or_default() += 1;
            }
        }

        for (_, record) in self.members.values() {
            let times = reached.get(&record.node).copied().unwrap_or(0);
            let expected = usize::from(is_recipient(record));
            // An unreachable member is left to repair.
            let is_silent = record.node == self.silent && times == 0;
            check!(times == expected || is_silent, record.node, record.zone, times, expected)?;
        }

        let near = self.members.values().filter(|(_, record)| record.zone == ZONE && is_recipient(record)).count();
        let most = if near <= DIRECT_MAX { near } else { branches + 1 };
        check!(sends <= most, sends, near, most)
    }
}
