//! Changes stay ordinary Automerge changes. The Automerge library stands in for an earlier release here; the black-box
//! tests run the released binaries.

use automerge::legacy::{Key, ObjectId, Op, OpId, OpType};
use automerge::transaction::Transactable;
use automerge::{AutoCommit, ObjId, ObjType, ROOT, ReadDoc, ScalarValue};
use bytes::Bytes;
use knot_engine::documents::{Document, Edit, Judgement};
use knot_measure::sampled;
use knot_testkit::draw::Draw;
use knot_testkit::replica::exchange;
use serde_json::{Value, json};

use super::first::{encoded, expanded};
use super::long_lists::assert_list_reads_as_in_automerge;
use super::plain_replica::{Auto, Plain};

fn patch(operation: Value) -> Edit {
    Edit::JsonPatch(json!([operation]))
}

fn tasks() -> Auto {
    let mut a = Auto::new(1);
    a.put(json!({"l": [{"id": 1, "n": 0, "tags": ["x"]}, {"id": 2, "n": 0, "tags": []}]}));
    a
}

fn any_edit(draw: &mut Draw, mut value: Value) -> Edit {
    let length = value["l"].as_array().map_or(0, Vec::len);
    let (at, to, number) = (draw.index(length.max(1)), draw.index(length.max(1)), draw.index(4));
    let element = json!({"id": number, "n": 0, "tags": []});
    match draw.index(if length == 0 { 1 } else { 11 }) {
        0 => Edit::Put(json!({"l": [element]})),
        1 | 2 => patch(json!({"op": "move", "from": format!("/l/{at}"), "path": format!("/l/{to}")})),
        3 => patch(json!({"op": "remove", "path": format!("/l/{at}")})),
        4 => patch(json!({"op": "replace", "path": format!("/l/{at}"), "value": element})),
        5 => patch(json!({"op": "add", "path": format!("/l/{at}/tags/-"), "value": number})),
        6 => Edit::Increment { pointer: format!("/l/{at}/n"), by: 1 },
        7 => Edit::Increment { pointer: "/visits".to_owned(), by: 1 },
        8 => Edit::Delete,
        _ => {
            value["l"].as_array_mut().unwrap().insert(at, element);
            Edit::Put(value)
        }
    }
}

#[test]
fn automerge_reads_the_same_value_after_every_write() {
    for seed in 0..sampled(150) {
        let mut draw = Draw::new(seed, "plain");
        let mut replicas = [tasks(), Auto::new(2), Auto::new(3)];
        for _ in 0..16 {
            let (other, on) = (replicas[draw.index(3)].clone(), &mut replicas[draw.index(3)]);
            on.pull(&other);
            let edit = any_edit(&mut draw, if on.log.is_deleted() { json!({}) } else { on.doc.value() });
            if on.edit(&edit).is_some() && edit != Edit::Delete {
                assert_eq!(Plain::new(9, &on.changes).value(), on.doc.value(), "seed {seed}");
            }
        }
        let [last, ..] = &mut replicas;
        let mut whole = Plain::new(9, &last.changes);
        assert_eq!(Plain(AutoCommit::load(&whole.0.save()).unwrap()).value(), whole.value(), "seed {seed}");
        let kept = last.doc.compact(&last.log.cut(0).unwrap()).unwrap();
        assert_eq!(Plain(AutoCommit::load(&kept).unwrap()).value(), whole.value(), "a base, seed {seed}");
    }
}

/// A large change has its operations in another order than a small one.
#[test]
fn automerge_and_peers_read_large_nested_values_as_they_were_written() {
    for seed in 0..sampled(20) {
        let mut draw = Draw::new(seed, "large");
        let mut replicas = [tasks(), Auto::new(2)];
        for turn in 0..10 {
            let (other, on) = (replicas[draw.index(2)].clone(), &mut replicas[draw.index(2)]);
            on.pull(&other);
            let mut value = if on.log.is_deleted() { json!({}) } else { on.doc.value() };
            if draw.index(3) == 0 {
                on.edit(&any_edit(&mut draw, value));
                continue;
            }
            let tags: Vec<Value> = (0..40).map(|n| json!({"at": [turn, [n]], "by": {"n": n}})).collect();
            let mut list = value["l"].as_array().cloned().unwrap_or_default();
            for _ in 0..=draw.index(2) {
                list.insert(draw.index(list.len() + 1), json!({"id": draw.index(99), "n": 0, "tags": tags}));
            }
            list.drain(..draw.index(2));
            (value["l"], value["turn"]) = (list.into(), json!({turn.to_string(): [tags.first()]}));
            on.put(value.clone());
            let mut peer = Auto::new(3);
            peer.pull(on);
            let read = [on.doc.value(), peer.doc.value(), Plain::new(9, &on.changes).value()];
            assert!(read.iter().all(|read| *read == value), "seed {seed}, turn {turn}");
        }
    }
}

#[test]
fn an_earlier_release_edits_a_moved_element() {
    let mut a = tasks();
    let mut b = Auto::new(2);
    b.pull(&a);
    a.edit(&patch(json!({"op": "move", "from": "/l/0", "path": "/l/1"})));
    a.increment("/l/1/n", 1);
    b.increment("/l/0/n", 10);

    let mut plain = Plain::new(9, &a.changes);
    let list = plain.at(&ROOT, "l");
    let moved = plain.at(&list, 1);
    plain.0.increment(&moved, "n", 100).unwrap();
    plain.0.put(&moved, "done", true).unwrap();
    plain.0.insert(plain.at(&moved, "tags"), 1, "y").unwrap();
    plain.send(&mut a);
    exchange(&mut a, &mut b);
    assert_eq!(a.doc.value()["l"][1], json!({"id": 1, "n": 111, "done": true, "tags": ["x", "y"]}));

    plain.receive(&a.changes);
    plain.0.delete(&list, 1).unwrap();
    plain.send(&mut a);
    assert_eq!(a.doc.value(), json!({"l": [{"id": 2, "n": 0, "tags": []}]}));
}

#[test]
fn deleting_one_copy_of_an_element_that_moved_twice_keeps_the_element() {
    let mut a = Auto::new(1);
    a.put(json!({"l": ["x", "y", "z"]}));
    let mut b = Auto::new(2);
    b.pull(&a);
    a.edit(&patch(json!({"op": "move", "from": "/l/0", "path": "/l/1"})));
    b.edit(&patch(json!({"op": "move", "from": "/l/0", "path": "/l/2"})));
    exchange(&mut a, &mut b);
    let mut plain = Plain::new(9, &a.changes);
    assert_eq!(plain.value(), json!({"l": ["y", "x", "z", "x"]}));
    plain.0.delete(plain.at(&ROOT, "l"), 1).unwrap();
    plain.send(&mut a);
    assert_eq!(a.doc.value(), json!({"l": ["y", "z", "x"]}));
}

#[test]
fn an_earlier_release_builds_on_a_creation_that_was_deleted() {
    let (mut one, mut other, mut a) = (Plain::new(8, &[]), Plain::new(9, &[]), Auto::new(1));
    one.0.put(ROOT, "x", 1).unwrap();
    one.delete_document();
    other.0.put(ROOT, "y", 1).unwrap();
    one.send(&mut a);
    other.send(&mut a);
    assert_eq!(a.doc.value(), json!({"y": 1}));
    // Such a release recreates a document by writing only what differs.
    one.receive(&a.changes);
    one.delete_document();
    one.0.delete(ROOT, "y").unwrap();
    one.send(&mut a);
    assert_eq!(a.doc.value(), json!({"x": 1}));
}

#[test]
fn a_conflict_that_an_earlier_release_guessed_survives_the_next_write() {
    let mut a = Auto::new(1);
    a.put(json!({"l": [{"id": 1}, "z"]}));
    let (mut mover, mut editor) = (Plain::new(8, &a.changes), Plain::new(9, &a.changes));
    let list = mover.at(&ROOT, "l");
    mover.0.delete(&list, 0).unwrap();
    let copy = mover.0.insert_object(&list, 1, ObjType::Map).unwrap();
    mover.0.put(&copy, "id", 1).unwrap();
    let edited = editor.at(&list, 0);
    for (plain, element, by) in [(&mut mover, copy, "mover"), (&mut editor, edited, "editor")] {
        let owner = plain.0.put_object(&element, "owner", ObjType::List).unwrap();
        plain.0.insert(&owner, 0, by).unwrap();
        plain.0.put(&element, by, ScalarValue::counter(1)).unwrap();
        plain.send(&mut a);
    }
    let listed = |a: &mut Auto| {
        let conflicts = a.doc.conflicts();
        let values =
            conflicts.iter().flat_map(|found| found.values.iter().map(|side| json!([found.pointer, side.value])));
        values.collect::<Vec<_>>()
    };
    let expected = [json!(["/l/1/owner", ["mover"]]), json!(["/l/1/owner", ["editor"]])];
    assert_eq!(listed(&mut a), expected);
    let mut b = Auto::new(2);
    b.pull(&a);
    a.increment("/l/1/editor", 1);
    b.increment("/l/1/editor", 1);
    assert_eq!(listed(&mut a), expected);
    exchange(&mut a, &mut b);
    assert_eq!(a.doc.value()["l"], json!(["z", {"id": 1, "owner": ["mover"], "mover": 1, "editor": 3}]));
    a.edit(&patch(json!({"op": "replace", "path": "/l/1/owner", "value": ["mover"]})));
    assert_eq!(a.doc.conflicts(), []);
}

#[test]
fn an_element_too_large_to_copy_still_moves_and_takes_edits() {
    let mut a = tasks();
    for field in ["a", "b"] {
        a.edit(&patch(json!({"op": "add", "path": format!("/l/0/{field}"), "value": "x".repeat(600_000)})));
    }
    a.edit(&patch(json!({"op": "move", "from": "/l/0", "path": "/l/1"})));
    a.increment("/l/1/n", 2);
    a.edit(&patch(json!({"op": "add", "path": "/l/1/tags/0", "value": {"new": [1]}})));
    a.edit(&patch(json!({"op": "remove", "path": "/l/1/a"})));
    let mut b = Auto::new(2);
    b.pull(&a);
    let value = b.doc.value();
    assert_eq!((&value["l"][1]["n"], &value["l"][1]["tags"]), (&json!(2), &json!([{"new": [1]}, "x"])));
    assert!(Plain::new(9, &a.changes).value() == value, "the last change had room for the copy");
}

#[test]
fn small_edits_retry_a_copy_that_did_not_fit_at_doubling_intervals() {
    // The element shrinks by 10 kB with each edit, and fits into a change after the tenth.
    let mut a = tasks();
    let parts: Value = (0..50).map(|part| (part.to_string(), "x".repeat(10_000))).collect();
    a.edit(&patch(json!({"op": "add", "path": "/l/0/parts", "value": parts})));
    a.edit(&patch(json!({"op": "add", "path": "/l/0/text", "value": "x".repeat(638_000)})));
    a.edit(&patch(json!({"op": "add", "path": "/l/-", "value": "last"})));
    a.edit(&patch(json!({"op": "move", "from": "/l/0", "path": "/l/2"})));

    let mut edits_with_copy = Vec::new();
    for edit in 1..=20 {
        a.edit(&patch(json!({"op": "remove", "path": format!("/l/2/parts/{edit}")})));
        if a.changes.last().unwrap().len() > 638_000 {
            edits_with_copy.push(edit);
        }
    }
    assert_eq!(edits_with_copy, [16]);
    assert!(Plain::new(9, &a.changes).value() == a.doc.value());
}

#[test]
fn lists_of_hundreds_of_elements_merge_as_in_automerge() {
    for seed in 0..sampled(20) {
        assert_list_reads_as_in_automerge(seed, 300, 4);
    }
}

/// Two replicas that have created the same body concurrently, and merged. A later edit has left its arrays uncopied.
fn created_twice(body: &Value) -> [Auto; 2] {
    let [mut a, mut b] = [1, 2].map(Auto::new);
    a.put(body.clone());
    b.put(body.clone());
    a.pull(&b);
    a.edit(&Edit::MergePatch(json!({"merged": true})));
    exchange(&mut a, &mut b);
    [a, b]
}

fn rows(count: usize) -> Value {
    (0..count).map(|id| json!({"id": id, "name": format!("row {id}"), "tags": ["x"]})).collect()
}

/// The size of a snapshot of all changes. Asserts that Automerge reads the same value from it.
fn snapshot_bytes(mut replica: Auto) -> usize {
    let value = replica.doc.value();
    let snapshot = replica.doc.compact(&replica.log.cut(0).unwrap()).unwrap();
    assert_eq!(Plain(AutoCommit::load(&snapshot).unwrap()).value(), value);
    snapshot.len()
}

#[test]
fn a_snapshot_of_twins_loads_in_automerge_and_is_about_twice_as_large() {
    let body = json!({"l": rows(100)});
    let [duplicated, _] = created_twice(&body);
    let mut single = Auto::new(1);
    single.put(body);

    let [single, double] = [single, duplicated].map(snapshot_bytes);
    assert!(double < 3 * single, "{double} bytes against {single}");
}

/// Concurrent changes use the same operation counters, so their operations alternate in the order of ids.
#[test]
fn a_snapshot_of_interleaved_changes_loads_in_automerge_and_is_about_twice_as_large() {
    let mut single = tasks();
    let mut a = tasks();
    let mut b = Auto::new(2);
    b.pull(&a);
    for round in 0..5 {
        for (replica, name) in [(&mut single, "a"), (&mut a, "a"), (&mut b, "b")] {
            replica.edit(&patch(json!({"op": "add", "path": format!("/{name}{round}"), "value": rows(20)})));
        }
        exchange(&mut a, &mut b);
    }

    let [single, double] = [single, a].map(snapshot_bytes);
    assert!(double < 3 * single, "{double} bytes against {single}");
}

/// Edits the winner of two lists `l` as release 4847fd2 does: the same change deletes the loser.
fn edit_winning_list(changes: &[Bytes]) -> Bytes {
    let mut plain = Plain::new(9, changes);
    let winner = plain.at(&ROOT, "l");
    let loser = plain.0.get_all(ROOT, "l").unwrap().into_iter().map(|(_, id)| id).find(|id| *id != winner);
    let Some(ObjId::Id(counter, actor, _)) = loser else { panic!("an edit has copied the duplicate lists") };

    plain.0.put(plain.at(&winner, 0), "n", 1).unwrap();
    plain.0.delete(&winner, 1).unwrap();
    plain.0.insert(&winner, 2, "new").unwrap();
    plain.0.commit();

    // Automerge's API can only delete all values of a field.
    let mut change = expanded(plain.0.get_last_local_change().unwrap().raw_bytes());
    change.operations.push(Op {
        action: OpType::Delete,
        obj: ObjectId::Root,
        key: Key::Map("l".into()),
        pred: vec![OpId(counter, actor)].into(),
        insert: false,
    });
    encoded(change)
}

#[test]
fn an_earlier_release_edits_twin_arrays_that_were_never_copied() {
    for is_concurrent in [false, true] {
        let [mut a, mut b] = created_twice(&json!({"l": [{"id": 1, "n": 0}, "removed", "kept"]}));
        let change = edit_winning_list(&a.changes);
        if is_concurrent {
            b.edit(&Edit::MergePatch(json!({"other": 1})));
        }
        assert_eq!(a.receive(&change), Judgement::Admit);
        exchange(&mut a, &mut b);
        assert_eq!(a.doc.value()["l"], json!([{"id": 1, "n": 1}, "kept", "new"]));
        assert_eq!(a.doc.conflicts(), []);

        b.edit(&patch(json!({"op": "remove", "path": "/l/1"})));
        exchange(&mut a, &mut b);
        assert_eq!(a.doc.value()["l"], json!([{"id": 1, "n": 1}, "new"]));
        assert_eq!(Plain::new(8, &a.changes).value(), a.doc.value());
    }
}
