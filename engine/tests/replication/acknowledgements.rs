//! Edits that wait for acknowledgements.

use std::time::Duration;

use knot_engine::documents::{Edit, Scope};
use knot_engine::wire::Frame;
use knot_engine::{EditId, EditOptions, EditRequest, Limits, SessionId, Wall};
use knot_testkit::{TestNode, id};
use serde_json::json;

fn edit(node: &mut TestNode, scope: Scope, replicas: usize) -> (EditId, Vec<(SessionId, u64)>) {
    node.frames.clear();
    let request = EditRequest {
        replicas,
        timeout: Duration::from_secs(5),
        ..EditRequest::new(id(scope, "ada"), Edit::Put(json!({ "at": node.engine.sequence() })))
    };
    let edit = node.edit(request);
    (edit, take_awaited_pushes(node))
}

fn take_awaited_pushes(node: &mut TestNode) -> Vec<(SessionId, u64)> {
    node.take(|session, frame| if let Frame::Push { seq, ack: true, .. } = frame { Some((session, seq)) } else { None })
}

#[test]
fn a_peer_counts_only_once_it_has_acknowledged_every_frame_of_a_push() {
    let mut node = TestNode::new(Limits::default());
    let (one, two) = (node.connect_from(2, "au"), node.connect_from(3, "au"));

    // These edits share a commit, and are too large to share a frame.
    let edits = ["ada", "eve"].map(|key| {
        let put = Edit::Put(json!({ "text": "x".repeat(200 << 10) }));
        let request = EditRequest {
            replicas: 1,
            timeout: Duration::from_secs(5),
            ..EditRequest::new(id(Scope::Global, key), put)
        };
        node.engine.edit_with(request, EditOptions::default(), Wall(1), node.now)
    });
    node.settle();
    let mut pushes = take_awaited_pushes(&mut node);
    pushes.retain(|(session, _)| *session == one);
    let [(_, first), (_, second)] = pushes[..] else { panic!("{pushes:?}") };

    node.receive(one, &Frame::Held { seq: first });
    node.receive(two, &Frame::Held { seq: first });
    assert_eq!(node.edited(edits[1]), None, "no peer holds the second edit");

    node.receive(one, &Frame::Held { seq: second });
    assert!(node.edited(edits[1]).is_some_and(|edited| edited.replicated && edited.held_by == 1));
}

#[test]
fn leaving_answers_pending_edits_with_their_progress() {
    let mut node = TestNode::new(Limits::default());
    let (one, _) = (node.connect_from(2, "au"), node.connect_from(3, "au"));
    let (waiting, pushes) = edit(&mut node, Scope::Global, 2);
    let [(_, seq), _] = pushes[..] else { panic!("{pushes:?}") };
    node.receive(one, &Frame::Held { seq });
    node.faults.stalled = true;
    let request = EditRequest {
        replicas: 1,
        timeout: Duration::from_secs(5),
        ..EditRequest::new(id(Scope::Global, "eve"), Edit::Put(json!({})))
    };
    let unsynced = node.edit(request);
    node.engine.leave(false, node.now);
    node.settle();
    assert!(node.edited(waiting).is_some_and(|edited| !edited.replicated && edited.held_by == 1));
    assert_eq!(node.edited(unsynced), None, "it is not durable here yet");
    node.faults.stalled = false;
    node.settle();
    assert!(node.edited(unsynced).is_some_and(|edited| !edited.replicated && edited.held_by == 0));
}
