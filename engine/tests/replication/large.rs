//! Work that grows with a document runs in a job.

use std::time::Duration;

use knot_engine::documents::{AutomergeDocument, DocumentId, Edit, IdempotencyKey, Scope};
use knot_engine::{EditOptions, EditRequest, Event, Limits, ReadOptions, ValueForm, Wall};
use knot_testkit::disk::chunks;
use knot_testkit::{Disk, TestNode, id};
use serde_json::{Value, json};

use super::values::stored;

type Node = TestNode<AutomergeDocument>;

fn large() -> DocumentId {
    id(Scope::Global, "large")
}

fn value(version: u8) -> Value {
    json!({"version": version, "items": (0..1_500).map(|id| json!({"id": id})).collect::<Vec<_>>()})
}

fn node() -> Node {
    let mut node = Node::numbered(1, "au", Disk::new(), Limits::default());
    node.engine.keep_values();
    node.put(&large(), value(0));
    node
}

fn is_answered(node: &mut Node, document: DocumentId, edit: Edit) -> bool {
    let edit = node.edit(EditRequest::new(document, edit));
    node.edited(edit).is_some()
}

#[test]
fn only_requests_that_grow_with_the_document_wait_for_a_job() {
    let patch = |operation: Value| Edit::JsonPatch(json!([operation]));
    for slow in [Edit::Put(value(2)), patch(json!({"op": "move", "from": "/items/0", "path": "/items/1"}))] {
        let mut node = node();
        node.read(&large()).unwrap();
        node.faults.drops_jobs = true;
        for quick in [
            Edit::MergePatch(json!({"version": 1})),
            patch(json!({"op": "add", "path": "/items/-", "value": 1})),
            Edit::Increment { pointer: "/version".to_owned(), by: 1 },
        ] {
            assert!(is_answered(&mut node, large(), quick));
        }
        assert!(!is_answered(&mut node, large(), slow));
        assert!(is_answered(&mut node, id(Scope::Global, "small"), Edit::Put(json!({"a": 1}))));
    }
}

#[test]
fn only_a_large_change_of_a_peer_waits_for_a_job() {
    for (elements, is_quick) in [(1, true), (1_000, false)] {
        let mut node = node();
        node.read(&large()).unwrap();
        let mut other = Node::numbered(2, "au", node.disk.clone(), Limits::default());
        other.settle();
        assert!(is_answered(&mut other, large(), Edit::MergePatch(json!({"version": vec![0; elements]}))));

        node.faults.drops_jobs = true;
        let peer = node.connect_from(2, "au");
        node.push(peer, &large(), chunks(&other.disk).split_off(1));
        assert_eq!(is_answered(&mut node, large(), Edit::MergePatch(json!({"seen": true}))), is_quick);
    }
}

#[test]
fn a_large_creation_waits_for_a_job_and_stores_no_value() {
    let mut node = node();
    assert_eq!(stored(&node, &large()), None);
    node.faults.drops_jobs = true;
    assert!(!is_answered(&mut node, id(Scope::Global, "other"), Edit::Put(value(0))));
}

#[test]
fn a_job_applies_a_large_change_after_it_is_acknowledged() {
    let mut node = node();
    let rewritten = json!({"other": vec![0; 3_000]});
    node.put(&large(), rewritten.clone());
    node.faults.drops_jobs = true;
    assert!(!is_answered(&mut node, large(), Edit::MergePatch(json!({"version": 1}))));
    node.faults.drops_jobs = false;
    node.restart();
    assert_eq!(node.read(&large()), Ok(rewritten));
}

#[test]
fn a_list_of_8_000_records_can_be_stored_and_replaced_in_another_order() {
    let (mut node, list) = (node(), id(Scope::Global, "list"));
    for step in [1, 3_001] {
        let record = |id: usize| {
            let text = format!("{:020}", id * step + step);
            json!({"id": id, "name": text, "mail": text, "score": id + step, "level": step, "is_new": step > 1})
        };
        let value = json!({"records": (0..8_000).map(|n| record(n * step % 8_000)).collect::<Vec<_>>()});
        node.put(&list, value.clone());
        assert_eq!(node.read(&list), Ok(value));
    }
}

#[test]
fn a_list_that_fits_a_creation_also_fits_with_a_key_in_place_of_another_and_after_a_delete() {
    let (mut node, list) = (node(), id(Scope::Global, "list"));
    let put = |name: &str| Edit::Put(json!({"l": (0..49_000).map(|n| json!({name: n})).collect::<Vec<_>>()}));
    for (turn, edit) in [put("a"), put("b"), Edit::Delete, put("c")].into_iter().enumerate() {
        let options = EditOptions::default().with_key(IdempotencyKey::new(&turn.to_le_bytes()));
        let request = node.engine.edit_with(EditRequest::new(list.clone(), edit.clone()), options, Wall(0), node.now);
        node.settle();
        assert_eq!(node.edited(request).map(|edited| edited.changed), Some(true), "{turn}");
        assert!(node.read(&list).map_or(Edit::Delete, Edit::Put) == edit, "{turn}");
    }
}

#[test]
fn only_concurrent_changes_make_a_document_a_suspect_for_conflicts() {
    let (mut node, ada) = (node(), id(Scope::Global, "ada"));
    let before = node.engine.sequence();
    (0..3).for_each(|n| node.put(&ada, json!({"n": n})));
    assert!(node.engine.is_plain_after(&ada, before));

    let mut other = Node::numbered(2, "au", Disk::new(), Limits::default());
    other.settle();
    other.put(&ada, json!({"n": 7}));
    let peer = node.connect_from(2, "au");
    assert!(node.push(peer, &ada, chunks(&other.disk)));
    let merged = node.engine.sequence();
    assert_eq!([before, merged].map(|after| node.engine.is_plain_after(&ada, after)), [false, true]);
    node.restart();
    assert!(!node.engine.is_plain_after(&large(), before), "earlier updates are not known");
}

#[test]
fn a_prepared_edit_is_recognised_when_it_is_retried() {
    let mut node = node();
    for changed in [true, false] {
        let options = EditOptions::default().with_key(IdempotencyKey::new(b"once"));
        let edit = node.engine.edit_with(EditRequest::new(large(), Edit::Put(value(1))), options, Wall(0), node.now);
        node.settle();
        assert_eq!(node.edited(edit).map(|edited| edited.changed), Some(changed));
        node.edit(EditRequest::new(large(), Edit::MergePatch(json!({"version": 2}))));
        node.restart();
    }
    assert_eq!(node.read(&large()), Ok(value(2)));
}

#[test]
fn a_large_value_is_stored_only_on_demand_and_never_after_a_later_edit() {
    let mut node = node();
    let read_text = |node: &mut Node, version: u8| {
        let read = node.engine.read_with(&large(), ReadOptions { value: ValueForm::Text, conflicts: false }, node.now);
        node.settle();
        let text = json!(value(version).to_string());
        assert!(
            node.events.iter().any(|it| matches!(it, Event::Read(id, Ok(view)) if *id == read && view.value == text))
        );
    };
    let store = |node: &mut Node, bytes_max: usize| {
        node.now = node.now + Duration::from_secs(2);
        let bytes = node.engine.store_value_within(&large(), bytes_max, node.now);
        node.settle();
        (bytes, stored(node, &large()))
    };
    node.put(&large(), value(1));
    read_text(&mut node, 1);
    assert_eq!(store(&mut node, 1_000), (Some(0), None));
    read_text(&mut node, 1);
    node.put(&large(), value(2));
    assert_eq!(store(&mut node, usize::MAX), (Some(value(2).to_string().len()), Some(value(2))));
}
