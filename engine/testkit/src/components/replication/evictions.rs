//! An eviction closes sessions and blocks the member across restarts until it is deleted.
//!
//! An eviction is a document. The check first evicts some unknown nodes. Each step then evicts or readmits a random
//! peer, may restart the server, and compares the server's evictions with the expected ones.

use std::collections::BTreeSet;

use knot_engine::documents::Edit;
use knot_engine::wire::Frame;
use knot_engine::{EditOptions, EditRequest, Event, Limits, NodeId, Wall, eviction_of};
use serde_json::json;

use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{Peer, TestNode, ZONE};

const PEERS: usize = 5;
const STEPS: usize = 8;
const RESTART_PER_MILLE: u64 = 400;
/// Some runs have more evictions than one load returns.
const MANY_PER_MILLE: u64 = 50;
const MANY_EVICTIONS: usize = 1_030;

/// A server, and the nodes that it should block.
struct Evictions {
    server: TestNode,
    peers: Vec<Peer>,
    evicted: BTreeSet<NodeId>,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let mut server = TestNode::shuffled(draw, Limits::default());
    let peers: Vec<Peer> = (0..PEERS).map(|_| server.new_peer(ZONE)).collect();
    let mut evictions = Evictions { server, peers, evicted: BTreeSet::new() };
    let unknown_nodes = if draw.chance(MANY_PER_MILLE) { MANY_EVICTIONS } else { draw.index(3) };
    for _ in 0..unknown_nodes {
        evictions.set_evicted(NodeId(draw.bytes()[..16].try_into().unwrap_or([1; 16])), true);
    }

    for _ in 0..STEPS {
        evictions.check_admission()?;

        // Evict or readmit a peer. Only an eviction notifies it.
        let (_, record) = draw.pick(&evictions.peers);
        let node = record.node;
        let should_evict = !evictions.evicted.contains(&node);
        evictions.server.frames.clear();
        evictions.set_evicted(node, should_evict);
        let notices = evictions.server.frames.iter().filter(|(_, frame)| *frame == Frame::Evicted).count();
        check!(notices == usize::from(should_evict), node, should_evict, notices)?;

        if draw.chance(RESTART_PER_MILLE) {
            evictions.server.restart();
        }
        let known = evictions.server.engine.evicted();
        check!(*known == evictions.evicted, evictions.evicted.len(), known.len())?;
    }
    Ok(())
}

impl Evictions {
    fn set_evicted(&mut self, node: NodeId, is_evicted: bool) {
        let edit = if is_evicted { Edit::Put(json!({})) } else { Edit::Delete };
        let now = self.server.now;
        self.server.engine.edit_with(EditRequest::new(eviction_of(&node), edit), EditOptions::default(), Wall(1), now);
        self.server.settle();
        if is_evicted {
            self.evicted.insert(node)
        } else {
            self.evicted.remove(&node)
        };
    }

    /// Reconnects every disconnected peer. The server must refuse and report exactly the evicted ones.
    fn check_admission(&mut self) -> Checked {
        for peer in self.peers.clone() {
            let (_, record) = &peer;
            let node = record.node;
            if self.server.engine.stream_to(node).is_some() {
                continue;
            }
            self.server.events.clear();
            self.server.open(peer);
            let is_admitted = self.server.engine.stream_to(node).is_some();
            let is_reported = self
                .server
                .events
                .iter()
                .any(|event| matches!(event, Event::EvictedCame { node: came } if *came == node));
            let is_evicted = self.evicted.contains(&node);
            check!(
                (is_admitted, is_reported) == (!is_evicted, is_evicted),
                node,
                is_evicted,
                is_admitted,
                is_reported
            )?;
        }
        Ok(())
    }
}
