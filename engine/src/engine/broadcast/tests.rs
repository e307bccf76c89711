use super::*;
use crate::engine::fixture::{Fixture, NOW, document, node, session};

fn changes() -> Vec<DocumentChanges> {
    vec![DocumentChanges { document: document(Scope::Global), changes: vec![vec![0; 32].into()] }]
}

fn broadcast(acks_needed: usize) -> InEvent<'static> {
    InEvent::Broadcast(Broadcast { scope: Scope::Global, seq: 1, acks_needed, changes: changes() })
}

#[test]
fn spans_cover_every_other_member_once() {
    let mut local = Fixture::connected(&["a"; 40]);
    BroadcastTree::default().handle(&mut local.cx(), broadcast(0), NOW);
    let frames = local.frames();
    assert_eq!(frames.len(), FANOUT);
    for n in 0..=40 {
        let covers = |frame: &Frame| matches!(frame, Frame::Relay { span, .. } if span.holds(&node(n)));
        assert_eq!(frames.iter().filter(|(_, frame)| covers(frame)).count(), usize::from(n != 0));
    }
}

#[test]
fn forwards_only_what_becomes_durable_in_time() {
    for (complete, at, forwarded) in [(true, NOW, 2), (false, NOW, 0), (true, NOW + FORWARD_TIMEOUT, 0)] {
        let (mut tree, mut local) = (BroadcastTree::default(), Fixture::connected(&["a", "a", "b"]));
        let (ticket, span) = (Ticket(1), Span { from: node(3), to: node(3) });
        tree.handle(&mut local.cx(), InEvent::Forward { ticket, span, changes: &changes() }, NOW);
        tree.handle(&mut local.cx(), InEvent::Timeout, at);
        assert!(local.frames().is_empty());
        tree.handle(&mut local.cx(), InEvent::Delivered { ticket, complete }, at);
        assert_eq!(local.frames().len(), forwarded);
        assert!(tree.queues().iter().all(|queue| queue.depth == 0));
    }
}

#[test]
fn sends_once_the_head_is_connected() {
    let (mut tree, mut local) = (BroadcastTree::default(), Fixture::disconnected(&["a"]));
    tree.handle(&mut local.cx(), broadcast(1), NOW);
    assert_eq!(tree.poll_event(), Some(OutEvent::Connect(node(1))));
    local.connect(1, NOW);
    tree.handle(&mut local.cx(), InEvent::SessionOpened { peer: node(1), session: session(1) }, NOW);
    assert!(matches!(local.frames()[..], [(1, Frame::Push { ack: true, .. })]));
    assert_eq!(tree.poll_event(), Some(OutEvent::Sent { seq: 1, session: session(1) }));
}

#[test]
fn tries_other_heads_then_gives_up() {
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
