//! A request with an idempotency key counts once.

use knot_engine::Wall;
use knot_engine::documents::{
    AutomergeDocument, Document, Edit, EditRefused, Editor, IDEMPOTENCY_KEYS_KEPT, IdempotencyKey, Signature,
};
use knot_testkit::replica::{Replica, exchange, id};
use serde_json::json;

type Auto = Replica<AutomergeDocument>;

fn key(number: usize) -> IdempotencyKey {
    IdempotencyKey::new(&number.to_be_bytes())
}

fn visit() -> Edit {
    Edit::Increment { pointer: "/n".to_owned(), by: 1 }
}

fn send(to: &mut Auto, edit: &Edit, number: usize) {
    if to.doc.has_applied(edit, None, key(number)).unwrap() {
        return;
    }
    let mut by = Signature::new(&to.actor, Wall(0));
    by.key = Some(key(number));
    for made in to.doc.edit_signed(by, edit, to.log.is_deleted()).unwrap() {
        to.log.push(&made.header, None);
        to.changes.push(made.chunk);
    }
}

#[test]
fn attempts_on_replicas_that_have_not_met_count_once() {
    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/l/-", "value": {"item": "milk"}}]));
    let [mut a, mut b, mut c] = [1, 2, 3].map(Auto::new);
    a.put(json!({"l": []}));
    b.pull(&a);
    c.pull(&a);
    b.put(json!({"l": ["tea"]}));
    for replica in [&mut a, &mut b, &mut c] {
        for _ in 0..2 {
            send(replica, &append, 0);
            send(replica, &visit(), 1);
            send(replica, &visit(), 2);
        }
    }
    send(&mut c, &append, 3);
    exchange(&mut c, &mut b);
    exchange(&mut a, &mut b);
    let value = a.doc.value();
    assert_eq!((value["l"].as_array().unwrap().len(), &value["n"]), (3, &json!(2)), "{value}");
    assert_eq!(a.doc.conflicts(), []);
}

#[test]
fn a_retry_inserts_once_what_its_patch_has_added_and_moved() {
    let add = json!({"op": "add", "path": "/new", "value": "milk"});
    let patch = Edit::JsonPatch(json!([add, {"op": "move", "from": "/new", "path": "/l/-"}]));
    let [mut a, mut b] = [1, 2].map(Auto::new);
    a.put(json!({"l": []}));
    b.pull(&a);

    send(&mut a, &patch, 0);
    send(&mut b, &patch, 0);
    exchange(&mut a, &mut b);

    assert_eq!(a.doc.value(), json!({"l": ["milk"]}));
}

#[test]
fn two_moves_of_one_value_are_removed_together_only_if_both_have_a_key() {
    let shift = Edit::JsonPatch(json!([{"op": "move", "from": "/x", "path": "/l/-"}]));
    for keys in [[None, None], [Some(0), None], [None, Some(1)], [Some(0), Some(1)]] {
        let [mut a, mut b] = [1, 2].map(Auto::new);
        a.put(json!({"x": "v", "l": []}));
        b.pull(&a);
        for (replica, key) in [&mut a, &mut b].into_iter().zip(keys) {
            match key {
                Some(number) => send(replica, &shift, number),
                None => drop(replica.edit(&shift)),
            }
        }
        a.edit(&Edit::JsonPatch(json!([{"op": "remove", "path": "/l/0"}])));

        exchange(&mut a, &mut b);
        assert_eq!(a.doc.value()["l"], if keys.contains(&None) { json!(["v"]) } else { json!([]) }, "{keys:?}");
    }
}

#[test]
fn a_retry_brings_back_nothing_of_an_element_that_was_edited_or_removed() {
    let append = Edit::JsonPatch(json!([{"op": "add", "path": "/l/-", "value": {"state": "new", "tags": ["x"]}}]));
    for (later, expected) in [
        (json!({"op": "remove", "path": "/l/0"}), json!([])),
        (json!({"op": "remove", "path": "/l/0/tags/0"}), json!([{"state": "new", "tags": []}])),
        (json!({"op": "replace", "path": "/l/0/state", "value": "done"}), json!([{"state": "done", "tags": ["x"]}])),
    ] {
        let [mut a, mut b] = [1, 2].map(Auto::new);
        a.put(json!({"l": []}));
        b.pull(&a);
        send(&mut a, &append, 0);
        a.edit(&Edit::JsonPatch(json!([later])));
        send(&mut b, &append, 0);
        exchange(&mut a, &mut b);
        for replica in [&mut a, &mut b] {
            assert_eq!((replica.doc.value(), replica.doc.conflicts()), (json!({"l": expected}), Vec::new()));
        }
    }
}

#[test]
fn a_retry_on_a_replica_that_lags_takes_no_increment_away() {
    let [mut a, mut b] = [1, 2].map(Auto::new);
    a.put(json!({"n": 10}));
    b.pull(&a);
    a.put(json!({"n": 0}));
    send(&mut a, &visit(), 0);
    send(&mut b, &visit(), 0);
    exchange(&mut a, &mut b);
    assert_eq!(a.doc.value(), json!({"n": 1}));
    let mut c = a.clone();
    c.actor = Auto::new(3).actor;
    send(&mut a, &visit(), 1);
    send(&mut c, &visit(), 1);
    exchange(&mut a, &mut c);
    a.doc.compact(&a.log.cut(0).unwrap()).unwrap();
    assert_eq!(a.doc.value(), json!({"n": 2}));
}

#[test]
fn a_key_belongs_to_one_edit_and_one_editor() {
    let mut a = Auto::new(1);
    send(&mut a, &visit(), 0);
    assert_eq!(a.doc.has_applied(&Edit::Put(json!({})), None, key(0)), Err(EditRefused::KeyReused));
    assert_eq!(a.doc.has_applied(&visit(), Editor::new("ann").as_ref(), key(0)), Ok(false));
}

#[test]
fn a_snapshot_keeps_the_latest_keys() {
    let mut a = Auto::new(1);
    (0..=IDEMPOTENCY_KEYS_KEPT).for_each(|number| send(&mut a, &visit(), number));
    let cut = a.log.cut(0).unwrap();
    let mut resumed = AutomergeDocument::resume(&id(), &cut, &a.doc.compact(&cut).unwrap()).unwrap();
    assert_eq!([0, 1].map(|number| resumed.has_applied(&visit(), None, key(number))), [Ok(false), Ok(true)]);
    assert_eq!(resumed.value(), json!({"n": IDEMPOTENCY_KEYS_KEPT + 1}));
}
