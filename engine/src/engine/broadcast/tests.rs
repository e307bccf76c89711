use super::*;
use crate::engine::fixture::{Fixture, NOW, document, node, session};

fn changes() -> Vec<DocumentChanges> {
    vec![DocumentChanges { document: document(Scope::Global), changes: vec![vec![0; 32].into()] }]
}

fn broadcast(acks_needed: usize) -> InEvent<'static> {
    InEvent::Broadcast(Broadcast {
        scope: Scope::Global,
        seq: 1,
        acks_needed,
        zones: None,
        changes: changes(),
        first: None,
    })
}

#[test]
fn spans_cover_every_other_member_once() {
    for acks_needed in [0, 1] {
        let mut local = Fixture::connected(&["a"; 40]);
        BroadcastTree::default().handle(&mut local.cx(), broadcast(acks_needed), NOW);
        let frames = local.frames();
        assert!(frames.len() <= FANOUT);
        for n in 0..=40 {
            let covers = |(forwarder, frame): &&(u8, Frame)| {
                if let Frame::Relay { span, .. } = frame { span.holds(&node(n)) } else { *forwarder == n }
            };
            assert_eq!(frames.iter().filter(covers).count(), usize::from(n != 0));
        }
    }
}

#[test]
fn a_large_zone_goes_around_a_relative_that_it_cannot_reach() {
    let (mut tree, mut local) = (BroadcastTree::default(), Fixture::disconnected(&["a"; 40]));
    let mut dialed = |tree: &mut BroadcastTree, event, now| {
        tree.handle(&mut local.cx(), event, now);
        std::iter::from_fn(|| tree.poll_event()).collect::<Vec<_>>()
    };
    let relatives = dialed(&mut tree, broadcast(0), NOW);
    dialed(&mut tree, InEvent::Timeout, NOW + CONNECT_TIMEOUT);
    assert_ne!(dialed(&mut tree, broadcast(0), NOW + CONNECT_TIMEOUT * 2), relatives);
}

#[test]
fn forwards_at_once_what_its_zone_holds() {
    for (zone, forwarded) in [("a", 2), ("b", 0)] {
        let (mut tree, mut local) = (BroadcastTree::default(), Fixture::connected(&["a", "a", "b"]));
        let changes = &[DocumentChanges { document: document(Scope::Zone(zone.into())), ..changes().remove(0) }];
        let (from, span) = (node(3), Span { from: node(3), to: node(3) });
        tree.handle(&mut local.cx(), InEvent::Forward { from, span, changes, seq: 1, ack: false, first: None }, NOW);
        assert_eq!(local.frames().len(), forwarded);
    }
}

#[test]
fn replaces_a_forwarder_that_does_not_acknowledge_in_time() {
    let (mut tree, mut local) = (BroadcastTree::default(), Fixture::connected(&["b"; 3]));
    let mut forwarders = Vec::new();
    for (turn, held_after_ms) in [(0, 900), (1, 1_100), (2, 1_100), (3, 1_100), (4, 0), (5, 0)] {
        let now = NOW + Duration::from_secs(2 * turn);
        tree.handle(&mut local.cx(), broadcast(0), now);
        let [(forwarder, Frame::Relay { ack: true, seq, .. })] = local.frames()[..] else {
            panic!("expected one relay")
        };
        tree.handle(
            &mut local.cx(),
            InEvent::Held { peer: node(forwarder), seq },
            now + Duration::from_millis(held_after_ms),
        );
        forwarders.push(forwarder);
    }
    let [first, second, third] = [forwarders[0], forwarders[2], forwarders[3]];
    assert!(first != second && second != third && third != first, "{forwarders:?}");
    assert_eq!(
        forwarders,
        [first, first, second, third, first, first],
        "once all have failed, the earliest gets another turn"
    );
}

#[test]
fn another_forwarder_takes_over_the_relays_since_the_last_acknowledgement() {
    let (mut tree, mut local) = (BroadcastTree::default(), Fixture::connected(&["b"; 2]));
    let mut relays = Vec::new();
    for seq in 1..=3 {
        let now = NOW + Duration::from_millis(400 * seq);
        let write =
            Broadcast { scope: Scope::Global, seq, acks_needed: 0, zones: None, changes: changes(), first: None };
        tree.handle(&mut local.cx(), InEvent::Broadcast(write), now);
        relays.extend(local.frames());
        tree.handle(&mut local.cx(), InEvent::Held { peer: node(relays[0].0), seq: 1 }, now);
    }

    // The second forwarder misses its acknowledgement too, and the relays do not return to the first.
    let mut repeated = Vec::new();
    while let Some(now) = tree.poll_timeout() {
        tree.handle(&mut local.cx(), InEvent::Timeout, now);
        repeated.extend(local.frames());
    }
    let [(one, Frame::Relay { seq: 2, .. }), (other, Frame::Relay { seq: 3, .. })] = repeated[..] else {
        panic!("{repeated:?}")
    };
    assert!(one == other && one != relays[0].0);
}

#[test]
fn sends_once_the_forwarder_is_connected() {
    let (mut tree, mut local) = (BroadcastTree::default(), Fixture::disconnected(&["a"]));
    tree.handle(&mut local.cx(), broadcast(1), NOW);
    assert_eq!(tree.poll_event(), Some(OutEvent::Connect(node(1))));
    local.connect(1, NOW);
    tree.handle(&mut local.cx(), InEvent::SessionOpened { peer: node(1), session: session(1) }, NOW);
    assert!(matches!(local.frames()[..], [(1, Frame::Push { ack: true, .. })]));
    assert_eq!(tree.poll_event(), Some(OutEvent::Sent { seq: 1, session: session(1) }));
}

#[test]
fn tries_other_forwarders_then_gives_up() {
    let (mut tree, mut local) = (BroadcastTree::default(), Fixture::disconnected(&["b"; 5]));
    tree.handle(&mut local.cx(), broadcast(0), NOW);
    let mut tried = Vec::new();
    while let Some(event) = tree.poll_event() {
        assert!(!tried.contains(&event));
        tried.push(event);
        tree.handle(&mut local.cx(), InEvent::Timeout, tree.poll_timeout().unwrap());
    }
    assert_eq!((tried.len(), tree.poll_timeout()), (TRIES_MAX, None));
}
