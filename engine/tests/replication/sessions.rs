//! Which of two sessions with the same peer survives, and when one is kept.

use std::mem::take;
use std::time::Duration;

use knot_engine::membership::Closed;
use knot_engine::wire::Frame;
use knot_engine::{Address, Boot, Instant, Limits, PeerIdentity, SessionEvent, SessionId};
use knot_testkit::cluster::Cluster;
use knot_testkit::{Disk, TestNode};

/// Two nodes, each with the other's identity. The lower id comes first.
fn pair() -> [(TestNode, PeerIdentity); 2] {
    let mut nodes: [TestNode; 2] =
        [1, 2].map(|number| TestNode::numbered(number, "au", Disk::new(), Limits::default()));
    nodes.iter_mut().for_each(TestNode::settle);
    nodes.sort_by_key(|node| node.engine.identity().node());
    let [low_identity, high_identity] = nodes.each_ref().map(|node| node.engine.identity());
    let [low, high] = nodes;
    [(low, high_identity), (high, low_identity)]
}

/// Opens a session and returns the sessions that the node closed.
fn open(node: &mut TestNode, session: SessionId, peer: &PeerIdentity) -> Vec<SessionId> {
    node.handle(session, SessionEvent::Opened(peer.clone()));
    take(&mut node.closed)
}

/// Fires the timers and returns the sessions that the node dialed.
fn dials(node: &mut TestNode) -> Vec<SessionId> {
    node.engine.handle_timeout(node.now);
    node.settle();
    node.dials.drain(..).map(|(session, _)| session).collect()
}

fn has_used(node: &TestNode, session: SessionId) -> bool {
    node.frames.iter().any(|(to, _)| *to == session)
}

/// The lower node dials, then accepts a session after `delay`. Returns the closed, dialed and accepted sessions.
fn dial_then_accept(delay: Duration) -> (Vec<SessionId>, SessionId, SessionId) {
    let [(mut node, peer), _] = pair();
    node.engine.join(vec![Address::from("higher:3100")], node.now);
    let (dialed, accepted) = (dials(&mut node)[0], SessionId(1));
    assert_eq!(open(&mut node, dialed, &peer), []);
    node.now = node.now + delay;
    node.handle(accepted, SessionEvent::Opened(peer));
    if node.closed.is_empty() {
        node.receive(accepted, &Frame::Roots(Vec::new()));
    }
    (node.closed, dialed, accepted)
}

#[test]
fn the_lower_node_wins_a_simultaneous_open() {
    let (closed, _, accepted) = dial_then_accept(Duration::from_millis(200));
    assert_eq!(closed, [accepted]);
}

#[test]
fn a_later_session_replaces_a_half_open_one() {
    let (closed, dialed, _) = dial_then_accept(Duration::from_secs(30));
    assert_eq!(closed, [dialed]);
}

#[test]
fn dialing_an_alias_of_a_peer_keeps_the_session() {
    for (mut node, peer) in pair() {
        node.engine.join(["one-name:3100", "another-name:3100"].map(Address::from).into(), node.now);
        let [first, second] = dials(&mut node)[..] else { panic!("both seeds must be dialed") };
        assert_eq!(open(&mut node, first, &peer), []);
        assert_eq!(open(&mut node, second, &peer), [second]);

        let mut retries = 0;
        while retries < 3 {
            let next = node.engine.poll_deadline().map_or(node.now, |(at, _)| at);
            node.now = next.max(node.now + Duration::from_millis(1));
            assert!(node.now < Instant::ZERO + Duration::from_secs(600), "seeds must be retried");
            let sessions = dials(&mut node);
            node.closed.clear();
            for session in sessions {
                retries += 1;
                assert_eq!(open(&mut node, session, &peer), [session]);
                assert!(!has_used(&node, session));
            }
        }
    }
}

#[test]
fn being_dialed_under_an_alias_keeps_the_session() {
    for (mut node, peer) in pair() {
        let [first, second, third] = [1, 3, 5].map(SessionId);
        assert_eq!(open(&mut node, first, &peer), []);
        for _ in 0..3 {
            assert_eq!(open(&mut node, second, &peer), []);
            node.handle(second, SessionEvent::Closed(Closed::Eof));
            assert_eq!(node.closed, []);
            node.now = node.now + Duration::from_secs(60);
        }
        assert_eq!(open(&mut node, second, &peer), []);
        assert_eq!(open(&mut node, third, &peer), [second], "only one session may stand by");
        node.frames.clear();
        node.handle(first, SessionEvent::Closed(Closed::Reset));
        assert!(has_used(&node, third), "the standby takes over");
    }
}

#[test]
fn a_restarted_peer_replaces_its_session_immediately() {
    let [(mut node, peer), _] = pair();
    assert_eq!(open(&mut node, SessionId(1), &peer), []);
    assert_eq!(open(&mut node, SessionId(3), &PeerIdentity { boot: Boot([9; 16]), ..peer }), [SessionId(1)]);
}

#[test]
fn a_partial_mesh_opens_and_keeps_a_session_for_the_driver() {
    const LONGER_THAN_IDLE_MS: u64 = 90_000;
    let mut cluster = Cluster::keeping(36, Duration::MAX);
    cluster.run(LONGER_THAN_IDLE_MS);
    let stream_to = |cluster: &Cluster, peer| cluster.nodes[0].engine.stream_to(peer);
    let mut peers = cluster.nodes[1..].iter().map(|node| node.engine.identity().node());
    let stranger = peers.find(|peer| stream_to(&cluster, *peer).is_none()).expect("the mesh is partial");
    let mut sessions = Vec::new();
    for _ in 0..LONGER_THAN_IDLE_MS / 1_000 {
        cluster.nodes[0].engine.keep_session(stranger, cluster.now);
        cluster.run(1_000);
        sessions.push(stream_to(&cluster, stranger));
    }
    sessions.dedup();
    assert!(matches!(sessions[..], [Some(_)]), "{sessions:?}");
    cluster.run(LONGER_THAN_IDLE_MS);
    assert_eq!(stream_to(&cluster, stranger), None);
}
