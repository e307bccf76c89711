//! An empty server adopts a peer's cluster. Two servers with data from different clusters refuse each other.

use knot_engine::wire::Frame;
use knot_engine::{Boot, ClusterId, Event, Limits, PeerIdentity, SessionId};

use crate::components::fixtures::{Generated, note};
use crate::components::{Checked, check, node_key};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};

const STEPS: usize = 8;
const CHANGES: usize = 3;

/// A server, and the cluster that it should belong to.
struct Adoption {
    server: TestNode,
    written: Generated,
    has_data: bool,
    cluster: ClusterId,
}

pub(super) fn run(draw: &mut Draw) -> Checked {
    let server = TestNode::shuffled(draw, Limits::default());
    let written = Generated::new(draw, &note(None, "k"), CHANGES);
    let cluster = server.engine.cluster();
    let mut adoption = Adoption { server, written, has_data: false, cluster };
    for _ in 0..STEPS {
        match draw.index(8) {
            0 => adoption.write(),
            1 | 2 => adoption.server.restart(),
            _ => adoption.meet_foreign_peer(draw)?,
        }
        let shown = adoption.server.engine.cluster();
        let empty = adoption.server.engine.identity().empty;
        check!(shown == adoption.cluster, shown, adoption.cluster)?;
        check!(empty != adoption.has_data, adoption.has_data, empty)?;
    }
    Ok(())
}

impl Adoption {
    fn write(&mut self) {
        let peer = self.server.connect(ZONE);
        self.has_data |= self.server.push(peer, &self.written.id, self.written.chunks.clone());
    }

    fn meet_foreign_peer(&mut self, draw: &mut Draw) -> Checked {
        let key = node_key(draw);
        let peer_has_data = draw.chance(500);
        let cluster = ClusterId(node_key(draw).node_id().0);
        let boot = Boot(key.node_id().0);
        let identity = PeerIdentity { public: key.public(), boot, cluster, empty: !peer_has_data, wire: 1 };
        self.server.events.clear();
        let session = self.server.accept(identity);
        self.server.settle();

        // Only an empty peer gets an offer. Of two empty servers, the lower cluster id wins.
        let offers = !peer_has_data && (self.has_data || self.cluster < cluster);
        check!(self.has_offered(session) == offers, cluster, !offers)?;
        let refuses = peer_has_data && self.has_data;
        let has_refused = self.server.events.iter().any(|event| matches!(event, Event::ForeignCluster { .. }));
        check!(has_refused == refuses, cluster, has_refused)?;
        if offers || refuses {
            return Ok(());
        }

        // A write may race with the adoption.
        if draw.chance(300) {
            self.write();
        }
        self.server.receive(session, &Frame::Adopt { cluster, secret: draw.bytes() });
        if !self.has_data {
            self.cluster = cluster;
        }
        Ok(())
    }

    fn has_offered(&self, session: SessionId) -> bool {
        let is_offer = |frame: &Frame| matches!(frame, Frame::Adopt { cluster, .. } if *cluster == self.cluster);
        self.server.frames.iter().any(|(to, frame)| *to == session && is_offer(frame))
    }
}
