use std::time::Duration;

use super::*;
use crate::engine::fixture::{Fixture, NOW, document, node, session};
use crate::replication::Sum;
use crate::{Etag, Random};

const TIMEOUT: Duration = Duration::from_secs(1);

fn setup(zones: &[&str]) -> (Push, Fixture, Repair) {
    (Push::new(Faults::default()), Fixture::connected(zones), Repair::new(node(0), Random::new(&[0; 32], "test")))
}

fn edit(scope: Scope, replicas: usize) -> InEvent<'static> {
    let edited = Edited { etag: Etag([0; 16]), created: true, changed: true, held_by: 0, replicated: replicas == 0 };
    let authored = vec![(document(scope.clone()), Bytes::from_static(&[0; 32]))];
    let edit = DurableEdit { id: EditId(1), edited, document: document(scope), replicas, timeout: TIMEOUT };
    InEvent::Durable { authored, edits: vec![edit], numbers: [None; 2] }
}

fn ack(n: u8) -> InEvent<'static> {
    InEvent::Ack { seq: 1, session: session(n), peer: node(n) }
}

#[test]
fn skips_other_zones_and_congested_peers() {
    let (mut push, mut local, repair) = setup(&["a", "a", "b"]);
    local.congest(2);
    push.handle(&mut local.cx(), &repair, edit(Scope::Zone("a".into()), 0), NOW);
    assert!(matches!(local.frames()[..], [(1, Frame::Push { ack: false, .. })]));
}

#[test]
fn counts_each_recipient_once() {
    let (mut push, mut local, repair) = setup(&["a", "a", "b"]);
    for event in [edit(Scope::Zone("a".into()), 2), ack(1), ack(1), ack(3)] {
        push.handle(&mut local.cx(), &repair, event, NOW);
    }
    assert!(local.answers().is_empty());
    push.handle(&mut local.cx(), &repair, ack(2), NOW);
    assert!(matches!(local.answers()[..], [Edited { held_by: 2, replicated: true, .. }]));
    assert_eq!(push.poll_timeout(), None);
}

#[test]
fn timeout_reports_the_peers_with_equal_roots() {
    let (mut push, mut local, repair) = setup(&["a", "a"]);
    push.handle(&mut local.cx(), &repair, edit(Scope::Global, 2), NOW);
    for (n, sum) in [(1, Sum::default()), (2, Sum { count: 1, sum: 1 })] {
        let roots = &[Root { scope: Scope::Global, sum }];
        push.handle(&mut local.cx(), &repair, InEvent::Roots { peer: node(n), roots }, NOW);
    }
    assert_eq!(push.poll_timeout(), Some(NOW + TIMEOUT));
    push.handle(&mut local.cx(), &repair, InEvent::Timeout, NOW + TIMEOUT);
    assert!(matches!(local.answers()[..], [Edited { held_by: 1, replicated: false, .. }]));
}

#[test]
fn an_equal_root_does_not_count_for_a_listed_edit() {
    let (mut push, mut local, repair) = setup(&["a"]);
    let (listed, roots) = (document(Scope::Global), &[Root { scope: Scope::Global, sum: Sum::default() }]);
    for event in [edit(Scope::Global, 1), InEvent::EditsUnplaced(&listed), InEvent::Roots { peer: node(1), roots }] {
        push.handle(&mut local.cx(), &repair, event, NOW);
    }
    push.handle(&mut local.cx(), &repair, InEvent::Timeout, NOW + TIMEOUT);
    assert!(matches!(local.answers()[..], [Edited { held_by: 0, replicated: false, .. }]));
}

#[test]
fn an_acknowledgement_no_longer_counts_once_its_edit_is_listed() {
    let (mut push, mut local, repair) = setup(&["a", "a"]);
    for event in [edit(Scope::Global, 2), ack(1), InEvent::EditsUnplaced(&document(Scope::Global))] {
        push.handle(&mut local.cx(), &repair, event, NOW);
    }
    push.handle(&mut local.cx(), &repair, InEvent::Timeout, NOW + TIMEOUT);
    assert!(matches!(local.answers()[..], [Edited { held_by: 0, replicated: false, .. }]));
}

#[test]
fn acknowledges_only_complete_deliveries() {
    let (mut push, mut local, repair) = setup(&["a"]);
    for (seq, complete) in [(7, false), (8, true)] {
        let ticket = Ticket(seq);
        let ack = OwedAck { session: session(1), seq, forwarded_as: None };
        push.handle(&mut local.cx(), &repair, InEvent::AckRequested { ticket, ack }, NOW);
        push.handle(&mut local.cx(), &repair, InEvent::Delivered { ticket, complete }, NOW);
        assert!(!push.awaits(ticket));
    }
    assert!(matches!(local.frames()[..], [(1, Frame::Held { seq: 8 })]));
}

#[test]
fn large_cluster_broadcasts_through_relay() {
    let (mut push, mut local, repair) = setup(&["a"; 40]);
    push.handle(&mut local.cx(), &repair, edit(Scope::Global, 1), NOW);
    assert!(local.frames().is_empty());
    assert!(matches!(push.poll_event(), Some(OutEvent::Broadcast(Broadcast { seq: 1, acks_needed: 1, .. }))));
    for event in [InEvent::Sent { seq: 1, session: session(5) }, ack(5)] {
        push.handle(&mut local.cx(), &repair, event, NOW);
    }
    assert!(matches!(local.answers()[..], [Edited { replicated: true, .. }]));
}

#[test]
fn a_tested_relay_is_acknowledged_once_it_is_durable_here_and_on_a_recipient() {
    for is_durable_first in [true, false] {
        let (mut push, mut local, repair) = setup(&["b", "a"]);
        let ticket = Ticket(1);
        let ack = OwedAck { session: session(1), seq: 7, forwarded_as: Some(3) };
        push.handle(&mut local.cx(), &repair, InEvent::AckRequested { ticket, ack }, NOW);

        let durable = InEvent::Delivered { ticket, complete: true };
        let forwarded = InEvent::Ack { seq: 3, session: session(2), peer: node(2) };
        let [first, second] = if is_durable_first { [durable, forwarded] } else { [forwarded, durable] };
        push.handle(&mut local.cx(), &repair, first, NOW);
        assert!(local.frames().is_empty());
        push.handle(&mut local.cx(), &repair, second, NOW);
        assert!(matches!(local.frames()[..], [(1, Frame::Held { seq: 7 })]));
    }
}
