//! Stored logs that do not decode.

use bytes::Bytes;
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::wire::{DocumentChanges, Frame, Wanted};
use knot_engine::{EditError, EditRequest, Event, Limits, ReadError, Table};
use knot_testkit::{Disk, TestNode, id};
use serde_json::json;

/// Per request. More would indicate a retry loop.
const OUTPUTS_MAX: usize = 16;

/// Starts a node after applying `damage` to every stored change.
fn damaged(damage: impl Fn(&Bytes) -> Option<Bytes>) -> (TestNode, DocumentId, Bytes) {
    let ada = id(Scope::Global, "ada");
    let mut before = TestNode::new(Limits::default());
    before.write(&ada, 3);
    let is_change = |table: &Table| *table == Table::Changes;
    let last = before.disk.iter().rfind(|((table, _), _)| is_change(table)).map(|(_, value)| value.slice(2..));
    let spoil = |((table, key), value): ((Table, Bytes), Bytes)| {
        let value = if is_change(&table) { damage(&value)? } else { value };
        Some(((table, key), value))
    };
    let disk: Disk = before.disk.into_iter().filter_map(spoil).collect();
    let mut node = TestNode::recovered("au", disk, Limits::default());
    node.settle();
    (node, ada, last.expect("it was written"))
}

fn outputs(node: &mut TestNode, call: impl FnOnce(&mut TestNode)) -> usize {
    let before = node.outputs;
    call(node);
    node.settle();
    node.outputs - before
}

#[test]
fn a_corrupt_log_fails_each_request_without_looping() {
    let rubbish = |_: &Bytes| Some(Bytes::from_static(b"\x01\x00rubbish that is no change"));
    let cut = |value: &Bytes| Some(value.slice(..value.len() / 2));
    let newer = |value: &Bytes| Some([&[9], &value[1..]].concat().into());
    let gone = |_: &Bytes| None;
    for (number, (mut node, ada, change)) in
        [damaged(rubbish), damaged(cut), damaged(newer), damaged(gone)].into_iter().enumerate()
    {
        let session = node.connect_from(2, "au");
        for _ in 0..3 {
            let read = outputs(&mut node, |node| {
                node.engine.read(&ada, false, node.now);
            });
            let edited = outputs(&mut node, |node| {
                node.edit(EditRequest::new(ada.clone(), Edit::MergePatch(json!({ "a": 1 }))));
            });
            let listed = outputs(&mut node, |node| {
                node.engine.history(&ada, node.now);
            });
            let pushed = outputs(&mut node, |node| {
                let changes = vec![DocumentChanges { document: ada.clone(), changes: vec![change.clone()] }];
                node.receive(session, &Frame::Push { seq: 1, ack: true, changes });
            });
            let asked = outputs(&mut node, |node| {
                let documents = vec![(ada.clone(), vec![knot_engine::ChangeHash([7; 32])])];
                node.receive(
                    session,
                    &Frame::Want { request: 7, wanted: Wanted::Documents { documents, after: None } },
                );
                let documents = vec![(ada.clone(), Vec::new())];
                node.receive(
                    session,
                    &Frame::Want { request: 8, wanted: Wanted::Documents { documents, after: None } },
                );
            });
            let all = [read, edited, listed, pushed, asked];
            assert!(all.iter().all(|outputs| *outputs <= OUTPUTS_MAX), "{number}: {all:?}");
        }
        if number != 3 {
            let unreadable = |event: &&Event| {
                matches!(event, Event::Read(_, Err(ReadError::Unreadable)))
                    || matches!(event, Event::Edited(_, Err(EditError::Unreadable)))
            };
            assert_eq!(node.events.iter().filter(unreadable).count(), 6, "{number}: {:?}", node.events);
        }
        let held = node.take(|_, frame| matches!(frame, Frame::Held { .. }).then_some(()));
        assert!(number == 3 || held.is_empty(), "an unstored push must not be acknowledged");
        let windows = node.engine.queues().into_iter().find(|queue| queue.name == "repair_answers");
        assert_eq!(windows.map(|queue| queue.depth), Some(0), "no repair response is leaked");
    }
}
