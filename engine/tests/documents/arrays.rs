//! Concurrent array edits.

use knot_engine::documents::{AutomergeDocument, Document, Edit};
use knot_measure::sampled;
use knot_testkit::replica::{Replica, exchange};
use quickcheck::{Arbitrary, Gen, QuickCheck};
use serde_json::{Value, json};

type Auto = Replica<AutomergeDocument>;

fn pair(list: &Value) -> (Auto, Auto) {
    let (mut a, mut b) = (Auto::new(1), Auto::new(2));
    a.put(json!({ "list": list }));
    exchange(&mut a, &mut b);
    (a, b)
}

/// Syncs both replicas and returns the array.
fn synced(a: &mut Auto, b: &mut Auto) -> Value {
    exchange(a, b);
    assert_eq!(a.doc.conflicts(), b.doc.conflicts());
    a.doc.value()["list"].clone()
}

/// Drawn from few values, so that elements repeat.
#[derive(Clone, Debug)]
struct Array(Value);

impl Arbitrary for Array {
    fn arbitrary(g: &mut Gen) -> Self {
        Self((0..usize::arbitrary(g) % 7).map(|_| element(g, 2)).collect())
    }

    fn shrink(&self) -> Box<dyn Iterator<Item = Self>> {
        let elements = self.0.as_array().unwrap().clone();
        let without = move |index| {
            let mut elements = elements.clone();
            elements.remove(index);
            Self(elements.into())
        };
        Box::new((0..self.0.as_array().unwrap().len()).map(without))
    }
}

fn element(g: &mut Gen, depth: usize) -> Value {
    match usize::arbitrary(g) % if depth == 0 { 4 } else { 8 } {
        0 => json!(1),
        1 => json!(1.0),
        2 => json!("x"),
        3 => json!(u8::arbitrary(g) % 4),
        4 => (0..usize::arbitrary(g) % 3).map(|_| element(g, depth - 1)).collect(),
        5 => json!({ "id": u8::arbitrary(g) % 3, "value": element(g, depth - 1) }),
        6 => json!({ "a": element(g, depth - 1), "b": 1, "c": [2] }),
        _ => json!({}),
    }
}

fn equivalent_edits(to: &Value) -> [Edit; 3] {
    [
        Edit::Put(json!({ "list": to })),
        Edit::MergePatch(json!({ "list": to })),
        Edit::JsonPatch(json!([{ "op": "replace", "path": "/list", "value": to }])),
    ]
}

#[test]
fn sequential_edits_read_back() {
    fn holds(arrays: Vec<Array>) -> bool {
        let mut replica = Auto::new(1);
        replica.put(json!({ "list": [] }));
        arrays.iter().take(20).enumerate().all(|(index, array)| {
            replica.edit(&equivalent_edits(&array.0)[index % 3]);
            replica.doc.value() == json!({ "list": array.0 })
        })
    }
    QuickCheck::new().tests(100).quickcheck(holds as fn(Vec<Array>) -> bool);
}

#[test]
fn one_body_sent_to_two_replicas_reads_as_that_body() {
    fn holds(from: Array, to: Array, later: Array, way: usize) -> bool {
        let (mut a, mut b) = pair(&from.0);
        let equivalent_edits = equivalent_edits(&to.0);
        a.edit(&equivalent_edits[way % 2]);
        b.edit(&equivalent_edits[way / 2 % 2]);
        let once = synced(&mut a, &mut b) == to.0 && a.doc.conflicts().is_empty();
        a.put(json!({ "list": later.0 }));
        once && synced(&mut a, &mut b) == later.0 && a.doc.conflicts().is_empty()
    }
    QuickCheck::new().tests(sampled(500)).quickcheck(holds as fn(Array, Array, Array, usize) -> bool);
}

#[test]
fn a_sequence_of_bodies_sent_to_two_replicas_reads_as_the_last() {
    fn holds(from: Array, edits: Vec<(Array, bool)>) -> bool {
        let (mut a, mut b) = pair(&from.0);
        let mut last = from.0;
        for (number, (Array(edit), is_a_busy)) in edits.into_iter().take(5).enumerate() {
            // Other writes decide whose operations get the greater ids.
            let busy = if is_a_busy { &mut a } else { &mut b };
            busy.edit(&Edit::MergePatch(json!({ "other": vec![number; 10] })));
            a.edit(&Edit::MergePatch(json!({ "list": edit })));
            b.edit(&Edit::MergePatch(json!({ "list": edit })));
            last = edit;
        }
        synced(&mut a, &mut b) == last && a.doc.conflicts().iter().all(|conflict| conflict.pointer == "/other")
    }
    QuickCheck::new().tests(sampled(500)).quickcheck(holds as fn(Array, Vec<(Array, bool)>) -> bool);
}

#[test]
fn an_array_created_on_two_replicas_is_one_array() {
    let (mut a, mut b) = (Auto::new(1), Auto::new(2));
    a.put(json!({ "list": ["x", { "id": 1, "tags": [] }, "z"] }));
    b.put(json!({ "list": ["x", { "id": 1, "tags": [] }, "z"] }));
    a.put(json!({ "list": ["first", "x", { "id": 1, "tags": ["a"] }, "z"] }));
    b.put(json!({ "list": ["z", "x", "y", { "id": 1, "tags": [], "b": 1 }] }));
    let list = synced(&mut a, &mut b);
    let rest = [json!("x"), json!("y"), json!({ "id": 1, "tags": ["a"], "b": 1 })];
    assert_eq!(list.as_array().unwrap()[2..], rest, "{list}");
    assert_eq!(a.doc.conflicts(), vec![]);
}

#[test]
fn edits_of_different_elements_merge() {
    fn holds(length: usize, one: usize, other: usize) -> bool {
        let length = 2 + length % 20;
        let (one, other) = (one % length, other % length);
        let list: Value = (0..length).map(|id| json!({ "id": id, "state": "old" })).collect();
        let (mut a, mut b) = pair(&list);
        let (mut left, mut right, mut both) = (list.clone(), list.clone(), list);
        left[one]["state"] = json!("left");
        right[other]["mark"] = json!("right");
        both[one]["state"] = json!("left");
        both[other]["mark"] = json!("right");
        a.put(json!({ "list": left }));
        b.put(json!({ "list": right }));
        synced(&mut a, &mut b) == both
    }
    QuickCheck::new().tests(100).quickcheck(holds as fn(usize, usize, usize) -> bool);
}

#[test]
fn scalars_changed_added_and_removed_at_once_merge() {
    let (mut a, mut b) = pair(&json!([1, 2, 3, 4, 5]));
    a.put(json!({ "list": [10, 2, 3, 4, 5, 6] }));
    b.put(json!({ "list": [1, 2, 4, 50] }));
    assert_eq!(synced(&mut a, &mut b), json!([10, 2, 4, 50, 6]));
}

#[test]
fn a_conflict_of_arrays_stays_until_a_write_sets_the_field() {
    let (mut a, mut b) = pair(&json!(null));
    a.put(json!({ "list": [1, 2] }));
    b.put(json!({ "list": [3, 4] }));
    let mut list = synced(&mut a, &mut b).as_array().unwrap().clone();
    list.push(json!(5));
    a.put(json!({ "list": list }));
    list.push(json!(6));
    a.edit(&Edit::MergePatch(json!({ "list": list })));
    list.push(json!(7));
    a.edit(&Edit::JsonPatch(json!([{ "op": "add", "path": "/list/-", "value": 7 }])));
    assert_eq!(synced(&mut a, &mut b), json!(list));
    assert_eq!(a.doc.conflicts().len(), 1);
    assert_eq!(a.put(json!({ "list": list })), None);

    for resolving in [
        Edit::MergePatch(json!({ "list": list })),
        Edit::JsonPatch(json!([{ "op": "replace", "path": "/list", "value": list }])),
        Edit::Put(json!({ "list": [1, 2, 3, 4, 5] })),
        Edit::Put(json!({ "list": ["other"] })),
    ] {
        let mut a = a.clone();
        a.edit(&resolving);
        assert_eq!(a.doc.conflicts(), vec![], "{resolving:?}");
    }
}

#[test]
fn a_difference_resolves_a_losing_array_only_if_it_holds_each_of_its_equal_elements() {
    let (mut a, mut b) = pair(&json!(null));
    a.put(json!({ "list": ["milk", "milk"] }));
    b.put(json!({ "list": ["jam", "tea", "egg"] }));
    assert_eq!(synced(&mut a, &mut b), json!(["jam", "tea", "egg"]));
    a.put(json!({ "list": ["tea", "milk"] }));
    assert_eq!(a.doc.conflicts()[0].values[1].value, json!(["milk", "milk"]));
    a.put(json!({ "list": ["milk", "tea", "milk"] }));
    assert_eq!(a.doc.conflicts(), vec![]);
}

#[test]
fn whole_numbers_and_doubles_keep_their_kind() {
    let (mut a, mut b) = pair(&json!([1, 2.0, 3]));
    a.put(json!({ "list": [1.0, 2, 3] }));
    assert_eq!(synced(&mut a, &mut b).to_string(), "[1.0,2,3]");
}

#[test]
fn increments_within_an_array_add_up_beside_other_edits() {
    let (mut a, mut b) = pair(&json!([{ "id": 1, "n": 5 }, { "id": 2 }]));
    a.increment("/list/0/n", 0);
    exchange(&mut a, &mut b);
    a.increment("/list/0/n", 2);
    b.put(json!({ "list": [{ "id": 0 }, { "id": 1, "n": 5 }, { "id": 2 }] }));
    b.increment("/list/1/n", 3);
    assert_eq!(synced(&mut a, &mut b), json!([{ "id": 0 }, { "id": 1, "n": 10 }, { "id": 2 }]));
    a.increment("/list/1/n", 1);
    assert_eq!(a.doc.value()["list"][1]["n"], 11);
}

#[test]
fn an_edit_within_an_element_follows_it_where_another_moved_it() {
    fn holds(length: usize, from: usize, to: usize, edited: usize) -> bool {
        let length = 2 + length % 8;
        let mut elements: Vec<Value> = (0..length).map(|id| json!({ "id": id, "state": "old" })).collect();
        let (mut a, mut b) = pair(&json!(elements));
        let moved = elements.remove(from % length);
        elements.insert(to % length, moved);
        a.put(json!({ "list": elements }));
        let edited = edited % length;
        b.edit(&Edit::JsonPatch(json!([
            { "op": "replace", "path": format!("/list/{edited}/state"), "value": "new" },
            { "op": "add", "path": format!("/list/{edited}/mark"), "value": true },
        ])));
        let element = elements.iter_mut().find(|element| element["id"] == edited).unwrap();
        *element = json!({ "id": edited, "state": "new", "mark": true });
        let merged = synced(&mut a, &mut b) == json!(elements);
        b.edit(&Edit::MergePatch(json!({ "else": 1 })));
        merged && synced(&mut a, &mut b) == json!(elements)
    }
    QuickCheck::new().tests(100).quickcheck(holds as fn(usize, usize, usize, usize) -> bool);
}

#[test]
fn an_element_moved_to_two_places_is_there_once() {
    let (mut a, mut b) = pair(&json!([{ "id": 1 }, { "id": 2 }, { "id": 3 }, 4]));
    a.put(json!({ "list": [{ "id": 3 }, { "id": 1 }, { "id": 2 }, 4] }));
    b.put(json!({ "list": [{ "id": 1 }, { "id": 2 }, 4, { "id": 3 }] }));
    let list = synced(&mut a, &mut b);
    assert_eq!(list.as_array().unwrap().len(), 4, "{list}");
}

/// Applies two concurrent sequences of puts. Returns the result and its number of conflicts.
fn merged(first: &Value, ones: &[Value], others: &[Value]) -> (Value, usize) {
    let (mut a, mut b) = pair(first);
    for one in ones {
        a.put(json!({ "list": one }));
    }
    for other in others {
        b.put(json!({ "list": other }));
    }
    (synced(&mut a, &mut b), a.doc.conflicts().len())
}

#[test]
fn moving_an_element_away_and_back_keeps_concurrent_writes() {
    let of = |id: u32, n: &str| json!({ "id": id, "n": n });
    let [a, b, c] = [of(1, "a"), of(2, "b"), of(3, "c")];
    let first = json!([a, b, c]);
    for away in [json!([b, c, a]), json!([b, a, c])] {
        let found = merged(&first, &[away.clone(), first.clone()], &[json!([of(1, "AA"), b, c])]);
        assert_eq!(found, (json!([of(1, "AA"), b, c]), 0), "{away}");
    }
    let marked = json!({ "id": 2, "n": "b", "s": 1 });
    let found = merged(&first, &[json!([a, c, b]), json!([b, a, c])], &[json!([a, marked, c])]);
    assert_eq!(found, (json!([marked, a, c]), 0));
}

#[test]
fn concurrent_moves_with_writes_do_not_duplicate() {
    let of = |n: &str| json!({ "id": 1, "n": n });
    let b = json!({ "id": 2 });
    let marked = json!({ "id": 1, "n": "a", "x": 1 });
    let found = merged(&json!([of("a"), b]), &[json!([marked, b]), json!([b, marked])], &[json!([b, of("a")])]);
    assert_eq!(found, (json!([b, marked]), 0));
    let (list, conflicts) = merged(&json!([of("a"), b]), &[json!([b, of("AA")])], &[json!([b, of("BB")])]);
    assert_eq!((list.as_array().unwrap().len(), conflicts), (2, 1), "{list}");
}

#[test]
fn moved_counters_keep_counting() {
    let increment = |by: i64, pointer: &str| Edit::Increment { pointer: pointer.to_owned(), by };
    let [x, y] = ["x", "y"].map(|id| json!({"id": id, "n": 0}));
    let moves = [
        Edit::Put(json!({"l": [y, x]})),
        Edit::MergePatch(json!({"l": [y, x]})),
        Edit::JsonPatch(json!([{"op": "move", "from": "/l/0", "path": "/l/1"}])),
    ];
    for edit in moves {
        let mut one = Replica::<AutomergeDocument>::new(1);
        one.edit(&Edit::Put(json!({"l": [x, y]})));
        one.edit(&increment(0, "/l/0/n"));
        let mut before = Replica::new(2);
        before.pull(&one);
        one.edit(&edit);
        // Increments after the move.
        let mut other = Replica::new(3);
        other.pull(&one);
        one.edit(&increment(1, "/l/1/n"));
        other.edit(&increment(10, "/l/1/n"));
        one.pull(&other);
        assert_eq!(one.doc.value(), json!({"l": [{"id": "y", "n": 0}, {"id": "x", "n": 11}]}), "{edit:?}");
        assert!(one.doc.conflicts().is_empty());
        // An increment concurrent with the move.
        before.edit(&increment(100, "/l/0/n"));
        one.pull(&before);
        assert_eq!(one.doc.value(), json!({"l": [{"id": "y", "n": 0}, {"id": "x", "n": 111}]}), "{edit:?}");
        one.edit(&increment(1_000, "/l/1/n"));
        assert_eq!(one.doc.value(), json!({"l": [{"id": "y", "n": 0}, {"id": "x", "n": 1_111}]}), "{edit:?}");
    }
}

#[test]
fn concurrent_moves_keep_both_writes() {
    let [x, y, z] = ["x", "y", "z"].map(|id| json!({ "id": id }));
    let with = |fields: Value| {
        let mut object = x.as_object().unwrap().clone();
        object.extend(fields.as_object().unwrap().clone());
        Value::Object(object)
    };
    let list = |a: &mut Auto, elements: [&Value; 3]| drop(a.put(json!({ "list": elements })));
    let (mut a, mut b) = pair(&json!([x, y, z]));
    list(&mut a, [&with(json!({"a": 1})), &y, &z]);
    list(&mut a, [&y, &with(json!({"a": 1})), &z]);
    list(&mut b, [&with(json!({"b": 1})), &y, &z]);
    list(&mut b, [&y, &z, &with(json!({"b": 1}))]);
    let found = synced(&mut a, &mut b);
    let found = found.as_array().unwrap().iter().find(|element| element["id"] == "x").unwrap();
    assert_eq!(found, &with(json!({"a": 1, "b": 1})));

    // A replica's later value beats its earlier one.
    let (mut a, mut b) = pair(&json!([x, y, z]));
    list(&mut a, [&y, &x, &z]);
    list(&mut b, [&with(json!({"b": "old"})), &y, &z]);
    list(&mut b, [&y, &z, &with(json!({"b": "old"}))]);
    list(&mut b, [&y, &z, &with(json!({"b": "new"}))]);
    let found = synced(&mut a, &mut b);
    let found: Vec<&Value> = found.as_array().unwrap().iter().filter(|element| element["id"] == "x").collect();
    assert_eq!(found, [&with(json!({"b": "new"}))]);
    assert!(a.doc.conflicts().is_empty());
}

#[test]
fn repeated_reordering_does_not_duplicate() {
    fn order(number: u8) -> Value {
        let mut left: Vec<Value> = (0..4).map(|id| json!({ "id": id })).collect();
        let mut number = usize::from(number);
        let mut ordered = Vec::new();
        while !left.is_empty() {
            let next = number % left.len();
            number /= left.len();
            ordered.push(left.remove(next));
        }
        ordered.into()
    }
    fn holds(phases: Vec<(Vec<u8>, Vec<u8>)>) -> bool {
        let (mut a, mut b) = pair(&order(0));
        phases.into_iter().take(3).all(|(ours, theirs)| {
            ours.into_iter().take(2).for_each(|to| drop(a.put(json!({ "list": order(to) }))));
            theirs.into_iter().take(2).for_each(|to| drop(b.put(json!({ "list": order(to) }))));
            let found = synced(&mut a, &mut b);
            let mut ids: Vec<u64> =
                found.as_array().unwrap().iter().filter_map(|object| object["id"].as_u64()).collect();
            ids.sort_unstable();
            ids == [0, 1, 2, 3]
        })
    }
    QuickCheck::new().tests(sampled(100)).quickcheck(holds as fn(Vec<(Vec<u8>, Vec<u8>)>) -> bool);
}

#[test]
fn the_rules_hold_beyond_ten_thousand_concurrent_changes() {
    let (mut a, mut b) = pair(&json!([{ "id": 1 }, { "id": 2 }]));
    a.put(json!({ "list": ["milk", { "id": 2 }, { "id": 1 }] }));
    b.put(json!({ "list": ["milk", { "id": 1, "done": true }, { "id": 2 }] }));
    let from = b.changes.len() - 1;
    for _ in 0..10_000 {
        b.increment("/n", 1);
    }
    let value = a.doc.trial(&b.changes[from..]).unwrap().document.value();
    assert_eq!(value["n"], 10_000);
    assert_eq!(value["list"], json!(["milk", { "id": 2 }, { "id": 1, "done": true }]));
}

#[test]
fn restoring_a_removed_element_resolves_only_its_conflict() {
    let (mut a, mut b) = pair(&json!([{ "id": 1 }, { "id": 2 }]));
    a.put(json!({ "list": [] }));
    b.put(json!({ "list": [{ "id": 1, "n": 1 }, { "id": 2, "n": 2 }] }));
    assert_eq!(synced(&mut a, &mut b), json!([]));
    let listed = |a: &mut Auto| {
        a.doc.conflicts().iter().map(|found| json!([found.pointer, found.values[1].value])).collect::<Value>()
    };
    assert_eq!(listed(&mut a), json!([["/list/-", { "id": 1, "n": 1 }], ["/list/-", { "id": 2, "n": 2 }]]));
    a.put(json!({ "list": [{ "id": 2, "n": 2 }] }));
    assert_eq!(listed(&mut a), json!([["/list/-", { "id": 1, "n": 1 }]]));
}
