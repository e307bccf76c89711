//! Stored values: when the engine writes and removes them.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Document, DocumentId, Edit, Scope};
use knot_engine::storage::VALUE_PREFIX;
use knot_engine::{EditOptions, EditRequest, Event, Limits, NodeId, Recovered, Review, StoredValue, Table, Wall};
use knot_testkit::disk::{chunks, quarantine};
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

use super::displaced::{first, push, twice};

pub(super) fn keeping<D: Document>(disk: Disk) -> TestNode<D> {
    let mut node = TestNode::numbered(1, "au", disk, Limits::default());
    node.engine.keep_values();
    node.settle();
    node
}

fn rows(disk: &Disk) -> Vec<Bytes> {
    let keys = disk.keys().filter(|(table, key)| *table == Table::Meta && key.starts_with(VALUE_PREFIX));
    keys.map(|(_, key)| key.clone()).collect()
}

/// What a driver would serve.
pub(super) fn stored<D: Document>(node: &TestNode<D>, document: &DocumentId) -> Option<Value> {
    let place = node.engine.value_locator().place(document)?;
    let record = node.disk.get(&(Table::Documents, Bytes::copy_from_slice(&place)))?;
    let row = node.disk.get(&(Table::Meta, [VALUE_PREFIX, &place].concat().into()))?;
    let value =
        StoredValue::read(&place, record, row).filter(|it| Some(it.sequence) <= node.engine.value_sequence())?;
    assert_eq!(Some(value.etag), node.engine.summary(document).map(|summary| summary.etag));
    Some(serde_json::from_slice(&value.json).unwrap())
}

/// Reads a quiet document, and asks for its value to be stored.
pub(super) fn backfill<D: Document>(node: &mut TestNode<D>, document: &DocumentId) -> Option<usize> {
    node.now = node.now + Duration::from_secs(2);
    let _ = node.read(document);
    let bytes = node.engine.store_value(document, node.now);
    node.settle();
    bytes
}

fn ada() -> DocumentId {
    id(Scope::Global, "ada")
}

#[test]
fn a_driver_that_does_not_ask_gets_no_values() {
    let mut node = TestNode::new(Limits::default());
    node.put(&ada(), json!({"n": 1}));
    assert_eq!((backfill(&mut node, &ada()), node.engine.value_sequence(), rows(&node.disk)), (None, None, vec![]));
}

#[test]
fn an_edit_stores_its_value_in_its_batch_and_a_delete_removes_it() {
    let mut node = keeping::<AutomergeDocument>(Disk::new());
    let batches = node.engine.stats().batches;
    node.put(&ada(), json!({"n": 1, "list": [1.5, "two"]}));
    node.edit(EditRequest::new(ada(), Edit::Increment { pointer: "/n".to_owned(), by: 2 }));
    assert_eq!(stored(&node, &ada()), Some(json!({"n": 3, "list": [1.5, "two"]})));
    assert_eq!(node.engine.stats().batches, batches + 2);
    let is_recovered = |key: &Bytes| {
        let ranges = Recovered::ranges();
        ranges.iter().any(|(table, start, end)| *table == Table::Meta && start <= key && (end.is_empty() || key < end))
    };
    assert!(!rows(&node.disk).iter().any(is_recovered));
    node.edit(EditRequest::new(ada(), Edit::Delete));
    assert!(rows(&node.disk).is_empty() && backfill(&mut node, &ada()).is_none());
}

#[test]
fn documents_that_are_created_in_bulk_leave_the_cache_to_others() {
    let mut node = keeping::<AutomergeDocument>(Disk::new());
    node.write(&ada(), 2);
    let cached = node.engine.caches().map(|cache| cache.depth);

    let documents: Vec<DocumentId> = (0..128).map(|number| id(Scope::Global, &format!("k{number}"))).collect();
    for document in &documents {
        let request = EditRequest::new(document.clone(), Edit::Put(json!({"key": document.key()})));
        node.engine.edit_with(request, EditOptions::default(), Wall(1), node.now);
    }
    node.settle();
    assert_eq!(node.engine.caches().map(|cache| cache.depth), cached);
    assert!(documents.iter().all(|document| stored(&node, document) == Some(json!({"key": document.key()}))));

    node.load_bytes.clear();
    for (document, loads) in [(&ada(), 0), (&documents[7], 1)] {
        node.edit(EditRequest::new(document.clone(), Edit::MergePatch(json!({"n": 2}))));
        assert_eq!(node.load_bytes.len(), loads);
    }
    assert_eq!(stored(&node, &documents[7]), Some(json!({"key": "k7", "n": 2})));
}

#[test]
fn a_small_edit_of_a_large_document_stores_its_value_only_once_it_is_quiet() {
    let (mut node, text) = (keeping::<AutomergeDocument>(Disk::new()), "x".repeat(10_000));
    node.put(&ada(), json!({"text": text}));
    assert!(stored(&node, &ada()).is_some(), "a creation is as large as its value");
    node.edit(EditRequest::new(ada(), Edit::MergePatch(json!({"n": 1}))));
    assert_eq!((rows(&node.disk), node.engine.store_value(&ada(), node.now)), (vec![], None));

    let sequence = node.engine.sequence();
    assert!(backfill(&mut node, &ada()).is_some());
    assert_eq!(stored(&node, &ada()), Some(json!({"n": 1, "text": text})));
    assert!(node.engine.sequence() == sequence && !node.events.iter().any(|it| matches!(it, Event::Changed(_))));
    assert_eq!(backfill(&mut node, &ada()), None, "it is stored once");
}

#[test]
fn a_change_of_a_peer_removes_the_value_until_it_is_verified() {
    let mut node: TestNode = keeping(Disk::new());
    let peer = node.connect_from(2, "au");
    node.put(&ada(), json!({"own": 1}));
    push(&mut node, peer, &ada(), &[first(&ada(), NodeId([9; 16]), json!({"other": 2})).0]);
    node.settle();
    node.now = node.now + Duration::from_secs(2);
    assert_eq!((rows(&node.disk), node.engine.store_value(&ada(), node.now)), (vec![], None));
    backfill(&mut node, &ada());
    assert_eq!(stored(&node, &ada()), Some(json!({"own": 1, "other": 2})));
}

#[test]
fn a_displaced_change_takes_its_value_with_it() {
    let mut node: TestNode = keeping(Disk::new());
    let peer = node.connect_from(2, "au");
    let mut values = Vec::new();
    for (chunk, _) in twice(&ada()) {
        push(&mut node, peer, &ada(), &[chunk]);
        node.settle();
        assert_eq!(stored(&node, &ada()), None);
        backfill(&mut node, &ada());
        values.push(stored(&node, &ada()));
        assert_eq!(values.last(), Some(&node.read(&ada()).ok()));
    }
    assert_ne!(values[0], values[1]);
}

#[test]
fn a_release_removes_the_value_although_the_heads_stay() {
    let mut node = TestNode::new(Limits::default());
    node.put(&ada(), json!({"n": 1}));
    node.put(&ada(), json!({"n": 2}));
    let refused = chunks(&node.disk).remove(1);
    quarantine(&mut node.disk, |chunk| *chunk == refused);
    let mut node: TestNode = keeping(node.disk);
    backfill(&mut node, &ada());
    assert_eq!(stored(&node, &ada()), Some(json!({"n": 1})));
    node.engine.review(&ada(), Review::Release(None), node.now);
    node.settle();
    assert!(rows(&node.disk).is_empty());
    backfill(&mut node, &ada());
    assert_eq!(stored(&node, &ada()), Some(json!({"n": 2})));
}

#[test]
fn a_value_that_outlives_its_record_is_not_served() {
    let mut node: TestNode = keeping(Disk::new());
    node.put(&ada(), json!({"n": 1}));
    // This run keeps no values.
    node.restart();
    node.put(&ada(), json!({"n": 2}));
    let mut node: TestNode = keeping(node.disk);
    assert_eq!((rows(&node.disk).len(), stored(&node, &ada())), (1, None));
    backfill(&mut node, &ada());
    assert_eq!(stored(&node, &ada()), Some(json!({"n": 2})));
}

#[test]
fn a_read_neither_waits_for_a_value_nor_fails_with_it() {
    let mut node = TestNode::new(Limits::default());
    node.put(&ada(), json!({"n": 1}));
    let mut node: TestNode = keeping(node.disk);
    node.faults.stalled = true;
    assert!(backfill(&mut node, &ada()).is_some());
    assert_eq!(node.read(&ada()), Ok(json!({"n": 1})));
    (node.faults.stalled, node.faults.full) = (false, true);
    node.settle();
    assert_eq!((node.read(&ada()), backfill(&mut node, &ada())), (Ok(json!({"n": 1})), None));

    node.faults.full = false;
    node.put(&id(Scope::Global, "bob"), json!({}));
    backfill(&mut node, &ada());
    assert_eq!(stored(&node, &ada()), Some(json!({"n": 1})));
}

#[test]
fn damage_removes_the_value() {
    for table in [Table::Meta, Table::Documents, Table::Changes] {
        let mut node = TestNode::recovered("au", Disk::new(), Limits::default());
        node.engine.retain(knot_engine::Retention::new(Duration::from_secs(3_600)), node.now);
        node.engine.keep_values();
        node.put(&ada(), json!({"n": 1}));
        let row = rows(&node.disk).remove(0);
        let key = if table == Table::Meta { &row[..] } else { &row[VALUE_PREFIX.len()..] };
        node.engine.handle_damage(table, key, node.now);
        node.settle();
        assert!(rows(&node.disk).is_empty(), "{table:?}");
    }
}

#[test]
fn nothing_is_served_before_the_start_after_a_failure_or_in_another_zone() {
    let (mut node, local): (TestNode, _) = (keeping(Disk::new()), id(Scope::Zone("au".into()), "ada"));
    node.put(&local, json!({"n": 1}));
    node.put(&ada(), json!({"n": 1}));
    assert!(stored(&node, &local).is_some());

    let mut moved = TestNode::recovered("us", node.disk, Limits::default());
    moved.engine.keep_values();
    assert_eq!(stored(&moved, &ada()), None);
    moved.settle();
    assert!(stored(&moved, &ada()).is_some() && stored(&moved, &local).is_none());
    moved.faults.sync_fails = true;
    moved.edit(EditRequest::new(ada(), Edit::Put(json!({"n": 2}))));
    assert_eq!(stored(&moved, &ada()), None);
}

#[test]
fn a_first_change_of_a_peer_brings_its_value_if_that_needs_no_trial() {
    let (mut author, value) =
        (TestNode::<AutomergeDocument>::numbered(2, "au", Disk::new(), Limits::default()), json!({"n": 1}));
    author.settle();
    author.put(&ada(), value.clone());
    let mut node = keeping::<AutomergeDocument>(Disk::new());
    let (peer, changes) = (node.connect_from(2, "au"), chunks(&author.disk));
    assert!(node.push(peer, &ada(), changes.clone()));
    assert_eq!(stored(&node, &ada()), AutomergeDocument::first_value(&changes[0]).map(|_| value.clone()));
    assert_eq!(node.read(&ada()), Ok(value));
}
