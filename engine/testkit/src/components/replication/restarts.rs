//! A restart raises the incarnation, keeps the member table and answers requests made during startup.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::membership::{Message, Standing, Status, Update};
use knot_engine::wire::Frame;
use knot_engine::{Event, Incarnation, Limits, NodeId, Queue, SessionId};

use crate::components::fixtures::{Generated, note};
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};

const STARTS: usize = 4;
const CHANGES: usize = 5;
const MEMBERS_SAVED: Duration = Duration::from_secs(1);

/// A server, and the state that must survive its restarts.
struct Restarts {
    server: TestNode,
    written: Generated,
    highest: Incarnation,
    peers: BTreeSet<NodeId>,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let server = TestNode::shuffled(draw, Limits::default());
    let target = note(None, "k");
    let written = Generated::new(draw, &target, CHANGES);
    let highest = server.engine.me().record.incarnation;
    let mut restarts = Restarts { server, written, highest, peers: BTreeSet::new() };
    for _ in 0..STARTS {
        let peer = restarts.connect_peer();
        for _ in 0..draw.index(3) {
            restarts.accuse(draw, peer)?;
        }
        restarts.server.push(peer, &restarts.written.id, restarts.written.chunks.clone());
        restarts.server.wait(MEMBERS_SAVED);
        restarts.check_restart()?;
    }
    Ok(())
}

impl Restarts {
    fn connect_peer(&mut self) -> SessionId {
        let before: BTreeSet<NodeId> = self.server.engine.members().map(|member| member.record.node).collect();
        let session = self.server.connect(ZONE);
        let members = self.server.engine.members().map(|member| member.record.node);
        self.peers.extend(members.filter(|node| !before.contains(node)));
        session
    }

    /// Gossips that the server is suspect. It must refute that with a higher incarnation.
    fn accuse(&mut self, draw: &mut Draw, peer: SessionId) -> Checked {
        let me = self.server.engine.me().record.clone();
        let refutations = *draw.pick(&[me.incarnation.refutations, u32::MAX]);
        let claimed = Incarnation { refutations, ..me.incarnation };
        let standing = Standing { status: Status::Suspect, ..Standing::ALIVE };
        let updates = vec![Update::Brief { node: me.node, boot: me.boot, incarnation: claimed, standing }];
        self.server.receive(peer, &Frame::Membership(Message::Gossip { updates }, Vec::new()));
        self.highest = self.server.engine.me().record.incarnation;
        check!(self.highest > claimed, claimed, self.highest)
    }

    fn check_restart(&mut self) -> Checked {
        self.server.begin_restart();
        let now = self.server.now;
        self.server.events.clear();
        let asked = self.server.engine.history(&self.written.id, now);
        self.server.settle();

        // The request that arrived during startup is answered exactly once.
        let mut actual = Vec::new();
        for event in &self.server.events {
            if let Event::History(id, Ok(history)) = event
                && *id == asked
            {
                actual.push(history.len());
            }
        }
        let expected = self.written.chunks.len();
        check!(actual == [expected], actual, expected)?;
        let waits = |queue: &Queue| queue.name == "waiters" && queue.depth > 0;
        check!(!self.server.engine.queues().iter().any(waits))?;

        let begins = self.server.engine.me().record.incarnation;
        check!(begins > self.highest, self.highest, begins)?;
        self.highest = begins;
        let known: BTreeSet<NodeId> = self.server.engine.members().map(|member| member.record.node).collect();
        check!(known.is_superset(&self.peers), self.peers, known)
    }
}
