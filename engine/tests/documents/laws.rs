//! Samples of the histories that `just laws` compares with the reference model.

use knot_engine::documents::{AutomergeDocument, Conflict, ConflictValue, Document, Edit};
use knot_measure::sampled;
use knot_testkit::laws::{Model, Reading, Rejection, random};
use knot_testkit::replica::Replica;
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

/// A history that the engine performs and the model judges. Each write has a replica of its own.
#[derive(Default)]
struct History {
    model: Model,
    authors: Vec<Replica<AutomergeDocument>>,
}

impl History {
    /// A new replica that holds the writes up to `heads`, and what it reads.
    fn replica(&self, heads: &[usize]) -> (Replica<AutomergeDocument>, Reading) {
        let mut replica = Replica::<AutomergeDocument>::new(u8::try_from(self.authors.len() + 1).unwrap());
        for head in heads {
            replica.pull(&self.authors[*head]);
        }
        if heads.is_empty() || replica.log.is_deleted() {
            return (replica, Reading::default());
        }
        let reading = Reading::present(replica.doc.value(), replica.doc.conflicts());
        (replica, reading)
    }

    fn write(&mut self, heads: &[usize], edit: &Edit) -> usize {
        let (mut author, before) = self.replica(heads);
        author.edit(edit).unwrap();
        self.authors.push(author);
        self.model.write(heads, &before, edit).unwrap()
    }
}

#[test]
fn a_move_supersedes_only_the_moves_of_creations_that_its_author_read() {
    let create = Edit::Put(json!({"a": ["x", "y", "z"]}));
    let shift = |from: &str, to: &str| Edit::JsonPatch(json!([{"op": "move", "from": from, "path": to}]));
    let visit = Edit::Increment { pointer: "/n".to_owned(), by: 1 };
    let reading = |letters: &str| {
        Reading::present(json!({"a": letters.chars().map(String::from).collect::<Vec<_>>(), "n": 2}), Vec::new())
    };

    for is_early_move_shown in [false, true] {
        let mut history = History::default();
        let first = history.write(&[], &create);
        let second = history.write(&[], &create);
        let early_move = history.write(&[second], &shift("/a/0", "/a/1"));
        let delete = history.write(&[first, early_move], &Edit::Delete);

        // The author of the late move holds the early one, but reads it only if the second creation is revived too.
        let (held, from) = if is_early_move_shown { (vec![first, early_move], "/a/1") } else { (vec![first], "/a/0") };
        let revival = history.write(&held, &visit);
        let late_move = history.write(&[delete, revival], &shift(from, "/a/2"));
        let heads = [late_move, history.write(&[early_move], &visit)];

        let allows = |reading: &Reading| history.model.clone().read(&heads, reading).is_ok();
        let allowed = ["yzx", "yxz", "xyz"].map(|order| allows(&reading(order)));
        let (_, actual) = history.replica(&heads);
        assert_eq!(actual, reading(if is_early_move_shown { "yzx" } else { "yxz" }));
        assert_eq!(allowed, [true, !is_early_move_shown, false]);
    }
}

#[test]
fn the_model_lets_an_increment_of_two_equal_numbers_belong_to_one() {
    let set = |number: Value| Edit::MergePatch(json!({"n": number}));
    let add = |by: i64| Edit::Increment { pointer: "/n".to_owned(), by };

    let mut history = History::default();
    let first = history.write(&[], &Edit::Put(json!({"other": 0})));
    let counter = history.write(&[first], &add(64));
    let equal = [history.write(&[first], &set(json!(1_000))), history.write(&[first], &set(json!(1_000)))];
    let increment = history.write(&equal, &add(8));

    // One of these removes the number that the engine has incremented.
    for removed in equal {
        let heads = [counter, increment, history.write(&[removed], &set(Value::Null))];
        let (_, actual) = history.replica(&heads);
        assert_eq!(history.model.clone().read(&heads, &actual), Ok(()));
    }
}
