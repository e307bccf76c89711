//! Reading history and old versions.

use knot_engine::documents::{Document, DocumentId, Edit, Scope};
use knot_engine::{EditRequest, Event, Limits, ReadError, Table, VersionView};
use knot_testkit::{Disk, TestNode, id};
use serde_json::json;

fn history_lengths(node: &TestNode) -> Vec<usize> {
    let entries = |event: &Event| {
        if let Event::History(_, answer) = event { Some(answer.as_ref().map_or(0, Vec::len)) } else { None }
    };
    node.events.iter().filter_map(entries).collect()
}

/// After an unclean stop, recovered data may exist only in the page cache until the start rewrites it.
#[test]
fn reads_wait_until_recovered_data_is_durable() {
    let ada = id(Scope::Global, "ada");
    let disk = {
        let mut node = TestNode::new(Limits::default());
        node.put(&ada, json!({ "name": "Ada" }));
        node.disk
    };
    let mut node = TestNode::recovered("au", disk, Limits::default());
    node.faults.stalled = true;
    node.engine.read(&ada, false, node.now);
    node.engine.history(&ada, node.now);
    node.settle();
    let answered = |event: &&Event| matches!(event, Event::Read(..) | Event::History(..));
    assert_eq!(node.events.iter().filter(answered).count(), 0, "{:?}", node.events);
    node.faults.stalled = false;
    node.settle();
    assert_eq!(node.events.iter().filter(answered).count(), 2, "{:?}", node.events);
    assert_eq!(history_lengths(&node), [1]);
}

#[test]
fn a_history_with_lost_changes_is_refused() {
    let ada = id(Scope::Global, "ada");
    // Each bit stands for one of three changes.
    for lost in 1..8_u8 {
        let mut node = TestNode::new(Limits::default());
        node.write(&ada, 3);
        assert_eq!(node.history(&ada).map(|history| history.len()), Ok(3));
        let rows: Vec<_> = node.disk.keys().filter(|(table, _)| *table == Table::Changes).cloned().collect();
        assert_eq!(rows.len(), 3);
        for (_, row) in rows.iter().enumerate().filter(|(order, _)| lost & (1 << order) != 0) {
            node.disk.remove(row);
        }
        assert_eq!(node.history(&ada).map(|history| history.len()), Err(ReadError::Unreadable), "{lost:03b}");
    }
}

#[test]
fn a_history_that_waits_for_a_start_is_answered_when_storage_fails() {
    let ada = id(Scope::Global, "ada");
    let mut node = TestNode::recovered("au", Disk::new(), Limits::default());
    node.faults.stalled = true;
    node.engine.history(&ada, node.now);
    node.settle();
    node.engine.handle_storage(knot_engine::StorageEvent::Failed(knot_engine::BatchId(1)), node.now);
    node.engine.history(&ada, node.now);
    node.settle();
    assert_eq!(history_lengths(&node), [0, 0]);
    assert!(node.engine.queues().iter().all(|queue| queue.name != "waiters" || queue.depth == 0));
}

#[test]
fn history_shows_only_durable_changes() {
    let ada = id(Scope::Global, "ada");
    let mut node = TestNode::new(Limits::default());
    node.put(&ada, json!({ "name": "Ada" }));
    node.faults.stalled = true;
    let edit = EditRequest::new(ada.clone(), Edit::Put(json!({ "name": "Ann" })));
    node.edit(edit);
    node.engine.history(&ada, node.now);
    node.settle();
    assert_eq!(history_lengths(&node), [1]);
}

fn versions<D: Document>(node: &TestNode<D>) -> Vec<Result<VersionView, ReadError>> {
    let answer = |event: &Event| if let Event::Version(_, answer) = event { Some(answer.clone()) } else { None };
    node.events.iter().filter_map(answer).collect()
}

pub(super) fn version<D: Document>(
    node: &mut TestNode<D>,
    document: &DocumentId,
    heads: &[&str],
) -> Result<VersionView, ReadError> {
    let heads = heads.iter().map(|hash| hash.parse().expect("a hash")).collect();
    node.engine.version(document, heads, node.now);
    node.settle();
    versions(node).pop().expect("an answer")
}

#[test]
fn a_document_is_read_as_of_each_version_of_its_history() {
    let ada = id(Scope::Global, "ada");
    let mut node = TestNode::new(Limits::default());
    let states = [json!({"name": "Ada"}), json!({"name": "Ada", "born": 1815}), json!({"born": 1815})];
    for state in &states {
        node.put(&ada, state.clone());
    }
    node.edit(EditRequest::new(ada.clone(), Edit::Delete));
    node.put(&ada, json!({"name": "anew"}));
    node.settle();
    let entries = node.history(&ada).unwrap();
    assert_eq!(entries.len(), 5);
    assert!(entries[0].deps.is_empty());
    for (before, after) in entries.iter().zip(&entries[1..]) {
        assert_eq!(after.deps, [before.hash.as_str()]);
    }
    for (entry, state) in entries.iter().zip(&states) {
        let view = version(&mut node, &ada, &[&entry.hash]).unwrap();
        assert_eq!((&view.value, view.deleted), (state, false));
    }
    assert!(version(&mut node, &ada, &[&entries[3].hash]).unwrap().deleted);
    let last = version(&mut node, &ada, &[&entries[4].hash]).unwrap();
    assert_eq!((last.value, last.deleted), (json!({"name": "anew"}), false));
    // An ancestor among the heads adds nothing.
    let both = version(&mut node, &ada, &[&entries[0].hash, &entries[1].hash]).unwrap();
    assert_eq!(both.value, states[1]);
}
