//! Samples of the histories that `just laws` compares with the reference model.

use knot_engine::documents::{Conflict, ConflictValue, Edit};
use knot_measure::sampled;
use knot_testkit::laws::{Model, Reading, Rejection, random};
use serde_json::{Value, json};

use super::histories::assert_all_pass;

/// `.ci/run full` tries every history of up to this many edits.
const EDITS_ALL: usize = 3;
const RANDOM_SEEDS: u64 = 150;
const RANDOM_EDITS: usize = 25;

#[test]
fn short_histories_obey_the_laws() {
    assert_all_pass(EDITS_ALL, sampled(1_000));
}

#[test]
fn random_histories_obey_the_laws() {
    let mut unfinished = 0;
    for seed in 0..sampled(RANDOM_SEEDS) {
        match random::run(seed, RANDOM_EDITS) {
            Ok(()) => {}
            Err(Rejection::Wrong(why)) => panic!("seed {seed}: {why}"),
            Err(_) => unfinished += 1,
        }
    }
    assert!(unfinished < sampled(RANDOM_SEEDS) / 5, "the model gave up on {unfinished} histories");
}

/// Whether the model allows this value and these conflicts after two concurrent edits of `start`.
fn allows(start: &Value, edits: &[Edit; 2], value: Value, conflicts: &[(&str, Value)]) -> bool {
    let conflict = |(pointer, values): &(&str, Value)| {
        let side = |value: &Value| ConflictValue { value: value.clone(), node: String::new() };
        Conflict { pointer: (*pointer).to_owned(), values: values.as_array().unwrap().iter().map(side).collect() }
    };
    let mut model = Model::default();
    let first = model.write(&[], &Reading::default(), &Edit::Put(start.clone())).unwrap();
    let before = Reading::present(start.clone(), Vec::new());
    let heads = edits.each_ref().map(|edit| model.write(&[first], &before, edit).unwrap());
    model.read(&heads, &Reading::present(value, conflicts.iter().map(conflict).collect())).is_ok()
}

#[test]
fn the_model_allows_only_the_orders_that_the_authors_meant() {
    let start = json!({"a": ["x", "y"]});
    let add = |value: &str| Edit::JsonPatch(json!([{"op": "add", "path": "/a/1", "value": value}]));
    let shift = |to: &str| Edit::JsonPatch(json!([{"op": "move", "from": "/a/1", "path": to}]));
    let reads = |start, edits, letters: &str| {
        allows(start, edits, json!({"a": letters.chars().map(String::from).collect::<Vec<_>>()}), &[])
    };
    let edits = [add("p"), add("q")];
    let allowed = ["xpqy", "xqpy", "pxqy", "xpyq", "ypqx", "xpy", "xpqqy"].map(|order| reads(&start, &edits, order));
    assert_eq!(allowed, [true, true, false, false, false, false, false]);
    let (start, edits) = (json!({"a": ["x", "y", "z"]}), [shift("/a/0"), shift("/a/2")]);
    let allowed = ["yxz", "xzy", "xyz", "yxzy", "yzx"].map(|order| reads(&start, &edits, order));
    assert_eq!(allowed, [true, true, false, false, false]);
}

#[test]
fn the_model_demands_exactly_the_conflicts_of_the_specification() {
    let start = json!({"a": [{"n": 1, "m": 1}]});
    let remove = Edit::JsonPatch(json!([{"op": "remove", "path": "/a/0"}]));
    let edits = [remove, Edit::Increment { pointer: "/a/0/n".to_owned(), by: 2 }];
    let with = |conflicts: &[(&str, Value)]| allows(&start, &edits, json!({"a": []}), conflicts);
    let required = ("/a/-", json!([null, {"n": 3, "m": 1}]));
    assert!(with(std::slice::from_ref(&required)));
    assert!(!with(&[]));
    assert!(!with(&[("/a/-", json!([null, {"n": 3}]))]));
    assert!(!with(&[required, ("/b", json!([null, 1]))]));
}

#[test]
fn the_model_counts_the_equal_elements_of_a_losing_array() {
    let (winner, loser) = (json!(["tea"]), json!(["milk", "milk"]));
    let reading = |array: &Value, has_conflict: bool| {
        let values = [array, &loser].map(|value| ConflictValue { value: value.clone(), node: String::new() }).to_vec();
        let conflict = has_conflict.then(|| Conflict { pointer: "/a".to_owned(), values });
        Reading::present(json!({"a": array}), conflict.into_iter().collect())
    };
    let put = |array: &Value| Edit::Put(json!({"a": array}));
    let allows_after = |new: &Value, has_conflict: bool| {
        let mut model = Model::default();
        let heads = [&winner, &loser].map(|array| model.write(&[], &Reading::default(), &put(array)).unwrap());
        let last = model.write(&heads, &reading(&winner, true), &put(new)).unwrap();
        model.read(&[last], &reading(new, has_conflict)).is_ok()
    };
    for (new, stays) in [(json!(["tea", "milk"]), true), (json!(["milk", "tea", "milk"]), false)] {
        assert!(allows_after(&new, stays), "{new}");
        assert!(!allows_after(&new, !stays), "{new}");
    }
}
