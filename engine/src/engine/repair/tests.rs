use super::*;
use crate::config::{PULL_TIMEOUT, RECENT};
use crate::engine::fixture::{Fixture, NOW, document, node, session};
use crate::replication::FANOUT;
use crate::wire::Wanted;

const UNKNOWN_ROOT: Sum = Sum { count: 9, sum: 9 };

fn setup() -> (Repair, Fixture) {
    let mut repair = Repair::new(node(0), Random::new(&[0; 32], "test"));
    let mut local = Fixture::connected(&["a", "b"]);
    local.write(document(Scope::Global), NOW);
    repair.handle(&mut local.cx(), InEvent::Started, NOW);
    for n in [1, 2] {
        repair.handle(&mut local.cx(), InEvent::SessionOpened { peer: node(n), session: session(n) }, NOW);
    }
    assert!(matches!(local.frames()[..], [(1, Frame::Roots(_)), (2, Frame::Roots(_))]));
    (repair, local)
}

fn root(n: u8, sum: Sum) -> InEvent<'static> {
    InEvent::Roots { peer: node(n), roots: vec![Root { scope: Scope::Global, sum }] }
}

#[test]
fn compares_a_scope_with_one_peer_at_a_time() {
    let (mut repair, mut local) = setup();
    for n in [1, 2] {
        repair.handle(&mut local.cx(), root(n, UNKNOWN_ROOT), NOW);
    }
    assert!(matches!(local.frames()[..], [(1, Frame::Compare { .. })]));
    repair.handle(&mut local.cx(), InEvent::SessionClosed { peer: node(1) }, NOW);
    repair.handle(&mut local.cx(), root(2, UNKNOWN_ROOT), NOW);
    assert!(matches!(local.frames()[..], [(2, Frame::Compare { .. })]));
}

#[test]
fn earlier_root_starts_a_pull_only_after_the_scope_shrank() {
    for (event, pulls) in [(InEvent::ScopeChanged(&Scope::Global), 0), (InEvent::ScopeShrunk(&Scope::Global), 1)] {
        let (mut repair, mut local) = setup();
        let earlier = local.cx().replica.index().root(&Scope::Global);
        local.write(DocumentId::new(Scope::Global, "notes", "second").unwrap(), NOW);
        repair.handle(&mut local.cx(), event, NOW);
        repair.handle(&mut local.cx(), root(1, earlier), NOW);
        assert_eq!(local.frames().len(), pulls);
    }
}

#[test]
fn only_the_session_takes_a_peer_back_to_an_earlier_root() {
    let (mut repair, mut local) = setup();
    let earlier = local.cx().replica.index().root(&Scope::Global);
    local.write(DocumentId::new(Scope::Global, "notes", "second").unwrap(), NOW);
    repair.handle(&mut local.cx(), InEvent::ScopeChanged(&Scope::Global), NOW);
    let (current, later) = (local.cx().replica.index().root(&Scope::Global), NOW + ROOT_TICK);
    repair.handle(&mut local.cx(), root(1, current), later);
    let roots = vec![Root { scope: Scope::Global, sum: earlier }];
    repair.handle(&mut local.cx(), InEvent::UnorderedRoots { peer: node(1), roots }, later);
    assert_eq!(repair.in_sync(&Scope::Global, current).count(), 1);
    repair.handle(&mut local.cx(), root(1, earlier), later);
    assert_eq!(repair.in_sync(&Scope::Global, current).count(), 0);
}

#[test]
fn requests_the_next_window_once_the_last_is_durable() {
    let (mut repair, mut local) = setup();
    let peer = node(1);
    repair.handle(&mut local.cx(), InEvent::Fetch { document: document(Scope::Global), from: peer }, NOW);
    let next = Some(Bytes::from_static(b"cursor"));
    repair.handle(&mut local.cx(), InEvent::Window { peer, request: 1, changes: Vec::new(), next }, NOW);
    assert!(matches!(local.frames()[..], [(1, Frame::Want { request: 1, .. })]));
    repair.handle(&mut local.cx(), InEvent::Delivered { ticket: Ticket(1), complete: true }, NOW);
    assert!(matches!(local.frames()[..], [(1, Frame::Want { wanted: Wanted::Documents { after: Some(_), .. }, .. })]));
}

#[test]
fn full_sync_is_complete_only_if_answered() {
    let answer = InEvent::Differences { peer: node(1), request: 1, differences: Differences::default() };
    for (event, expected) in [(answer, true), (InEvent::Timeout, false)] {
        let (mut repair, mut local) = setup();
        let sync = FullSync { wanted: 1, ..FullSync::default() };
        repair.handle(&mut local.cx(), InEvent::FullSync { peer: node(1), scope: &Scope::Global, sync }, NOW);
        repair.handle(&mut local.cx(), event, NOW + PULL_TIMEOUT);
        let OutEvent::FullSyncEnded { is_complete, .. } = repair.poll_event().unwrap() else {
            panic!("not a full sync")
        };
        assert_eq!(is_complete, expected);
    }
}

#[test]
fn lists_zone_documents_only_within_the_zone() {
    let (mut repair, mut local) = setup();
    let scope = Scope::Zone("a".into());
    local.write(document(scope.clone()), NOW);
    for n in [1, 2] {
        let body =
            RepairRequest::Compare { scope: scope.clone(), prefix: Vec::new(), sums: vec![Sum::default(); FANOUT] };
        let event = InEvent::Request { peer: node(n), session: session(n), request: 1, body };
        repair.handle(&mut local.cx(), event, NOW + RECENT * 2);
    }
    let [(1, Frame::Differences { differences, .. })] = &local.frames()[..] else { panic!("expected one answer") };
    assert_eq!(differences.documents.len(), 1);
}

#[test]
fn omits_recent_changes_only_if_the_session_carried_them() {
    let mut repair = Repair::new(node(0), Random::new(&[0; 32], "test"));
    let mut local = Fixture::disconnected(&["a"]);
    let [before, after] = ["before", "after"].map(|key| DocumentId::new(Scope::Global, "notes", key).unwrap());
    local.write(before.clone(), NOW);
    local.connect(1, NOW + RECENT / 4);
    local.write(after, NOW + RECENT / 2);
    let body = RepairRequest::Compare { scope: Scope::Global, prefix: Vec::new(), sums: vec![Sum::default(); FANOUT] };
    let event = InEvent::Request { peer: node(1), session: session(1), request: 1, body };
    repair.handle(&mut local.cx(), event, NOW + RECENT * 3 / 4);
    let [(1, Frame::Differences { differences, .. })] = &local.frames()[..] else { panic!("expected one answer") };
    assert!(matches!(&differences.documents[..], [(id, _)] if *id == before));
}
