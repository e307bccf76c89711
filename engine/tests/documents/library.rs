//! Holds knot's merge to that of the Automerge library.
//!
//! Each edit is made twice: by knot from a request, and by the library through its own API. The two share no change.
//! They must agree, apart from the cases that docs/merging.md lists under "Beside Automerge".

use std::collections::BTreeMap;

use automerge::transaction::Transactable as _;
use automerge::{ActorId, AutoCommit, Change, ObjId, ObjType, Prop, ROOT, ReadDoc as _, ScalarValue};
use knot_engine::documents::{Document as _, Edit};
use knot_measure::sampled;
use knot_testkit::draw::Draw;
use serde_json::{Value, json};

use super::plain_replica::Auto;

const REPLICAS: usize = 3;
const EDITS: usize = 30;
/// The library writes and removes this field, to use as many operations as knot does.
const PADDING: &str = "padding";

/// The values of each conflict by its JSON pointer, winner first.
type Conflicts = BTreeMap<String, Vec<Value>>;

/// What an edit does to the field or element at a JSON pointer.
#[derive(Clone, Debug)]
enum Action {
    Set(Value),
    Insert(Value),
    Remove,
    Increment,
    /// The library has no move, so it removes the element and inserts its value at this index.
    MoveTo(usize),
    /// Inserts the value, by a PUT of the whole document.
    InsertByPut(Value),
}

/// One author, with its document in both implementations.
#[derive(Clone)]
struct Pair {
    knot: Auto,
    library: AutoCommit,
}

impl Pair {
    /// Authors that all hold the same document. Each has a counter for every pointer in `counters`.
    fn all(start: &Value, counters: &[&str]) -> [Self; REPLICAS] {
        let mut pairs: [Self; REPLICAS] = std::array::from_fn(|index| {
            let knot = Auto::new(u8::try_from(index + 1).unwrap());
            // Equal actors and operation counters make the arbitrary choices equal too.
            let library = AutoCommit::new().with_actor(ActorId::from(&knot.actor.0[..]));
            Self { knot, library }
        });

        let [first, others @ ..] = &mut pairs;
        first.knot.put(start.clone());
        fill(&mut first.library, &ROOT, start);
        for pointer in counters {
            first.edit(pointer, &Action::Increment);
        }
        for other in others {
            other.pull(first);
        }
        pairs
    }

    fn pull(&mut self, other: &mut Self) {
        self.knot.pull(&other.knot);
        self.library.merge(&mut other.library).unwrap();
    }

    fn edit(&mut self, pointer: &str, action: &Action) {
        self.library.commit();
        self.edit_library(pointer, action);
        let edit = self.request(pointer, action);
        let change = self.knot.edit(&edit).expect("each edit changes the document");

        let surplus = Change::try_from(&change[..]).unwrap().len().saturating_sub(self.library.pending_ops());
        for number in 1..surplus {
            self.library.put(ROOT, PADDING, number as u64).unwrap();
        }
        if surplus > 1 {
            self.library.delete(ROOT, PADDING).unwrap();
        }
        self.library.commit();
    }

    fn request(&mut self, pointer: &str, action: &Action) -> Edit {
        let (parent, last) = pointer.rsplit_once('/').unwrap();
        let mut value = self.knot.doc.value();
        let operation = match action {
            Action::Set(new) if value.pointer(pointer).is_some() => {
                json!({"op": "replace", "path": pointer, "value": new})
            }
            Action::Set(new) | Action::Insert(new) => json!({"op": "add", "path": pointer, "value": new}),
            Action::Remove => json!({"op": "remove", "path": pointer}),
            Action::MoveTo(index) => json!({"op": "move", "from": pointer, "path": format!("{parent}/{index}")}),
            Action::Increment => return Edit::Increment { pointer: pointer.to_owned(), by: 1 },
            Action::InsertByPut(new) => {
                let array = value.pointer_mut(parent).and_then(Value::as_array_mut).unwrap();
                array.insert(last.parse().unwrap(), new.clone());
                return Edit::Put(value);
            }
        };
        Edit::JsonPatch(json!([operation]))
    }

    fn edit_library(&mut self, pointer: &str, action: &Action) {
        let library = &mut self.library;
        let (container, place) = resolve(library, pointer);
        match action {
            Action::Set(new) => set(library, &container, place, new),
            Action::Insert(new) | Action::InsertByPut(new) => insert(library, &container, index_of(&place), new),
            Action::Remove => library.delete(&container, place).unwrap(),
            Action::Increment => match library.get(&container, place.clone()).unwrap() {
                Some((value, _)) if value.is_counter() => library.increment(&container, place, 1).unwrap(),
                // The library can add only to a counter that exists.
                earlier => {
                    let start = earlier.and_then(|(value, _)| value.as_i64()).unwrap_or(0);
                    library.put(&container, place, ScalarValue::counter(start + 1)).unwrap();
                }
            },
            Action::MoveTo(index) => {
                let moved = values_at(library, &container, &place).swap_remove(0);
                library.delete(&container, place).unwrap();
                insert(library, &container, *index, &moved);
            }
        }
    }

    fn knot_conflicts(&mut self) -> Conflicts {
        let conflicts = self.knot.doc.conflicts().into_iter();
        conflicts.map(|found| (found.pointer, found.values.into_iter().map(|side| side.value).collect())).collect()
    }

    fn library_conflicts(&self) -> Conflicts {
        let mut conflicts = Conflicts::new();
        for pointer in pointers(&read(&self.library, &ROOT), "") {
            let (container, place) = resolve(&self.library, &pointer);
            let values = values_at(&self.library, &container, &place);
            if values.len() > 1 {
                conflicts.insert(pointer, values);
            }
        }
        conflicts
    }
}

/// The library's container and place for a JSON pointer.
fn resolve(library: &AutoCommit, pointer: &str) -> (ObjId, Prop) {
    let place = |token: &str| token.parse::<usize>().map_or_else(|_| Prop::from(token), Prop::from);
    let (parent, last) = pointer.rsplit_once('/').unwrap();

    let mut container = ROOT;
    for token in parent.split('/').skip(1) {
        (_, container) = library.get(&container, place(token)).unwrap().unwrap();
    }
    (container, place(last))
}

fn index_of(place: &Prop) -> usize {
    place.to_string().parse().unwrap()
}

fn set(library: &mut AutoCommit, container: &ObjId, place: Prop, value: &Value) {
    match container_type(value) {
        Some(kind) => {
            let child = library.put_object(container, place, kind).unwrap();
            fill(library, &child, value);
        }
        None => library.put(container, place, scalar(value)).unwrap(),
    }
}

fn insert(library: &mut AutoCommit, list: &ObjId, index: usize, value: &Value) {
    match container_type(value) {
        Some(kind) => {
            let child = library.insert_object(list, index, kind).unwrap();
            fill(library, &child, value);
        }
        None => library.insert(list, index, scalar(value)).unwrap(),
    }
}

fn fill(library: &mut AutoCommit, container: &ObjId, value: &Value) {
    for (field, value) in value.as_object().into_iter().flatten() {
        set(library, container, field.into(), value);
    }
    for (index, value) in value.as_array().into_iter().flatten().enumerate() {
        insert(library, container, index, value);
    }
}

fn container_type(value: &Value) -> Option<ObjType> {
    match value {
        Value::Object(_) => Some(ObjType::Map),
        Value::Array(_) => Some(ObjType::List),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    }
}

fn scalar(value: &Value) -> ScalarValue {
    value.as_i64().map_or_else(|| value.as_str().unwrap().into(), ScalarValue::from)
}

/// The library's value of a container.
fn read(library: &AutoCommit, container: &ObjId) -> Value {
    let winner = |place: Prop| values_at(library, container, &place).swap_remove(0);
    if library.object_type(container).unwrap() == ObjType::List {
        (0..library.length(container)).map(|index| winner(index.into())).collect()
    } else {
        library.keys(container).map(|field| (field.clone(), winner(field.into()))).collect()
    }
}

/// All values of a place, winner first.
fn values_at(library: &AutoCommit, container: &ObjId, place: &Prop) -> Vec<Value> {
    let values = library.get_all(container, place.clone()).unwrap().into_iter().rev();
    let as_json = |(value, id): (automerge::Value<'_>, ObjId)| match value {
        automerge::Value::Object(_) => read(library, &id),
        automerge::Value::Scalar(scalar) => serde_json::to_value(scalar).unwrap(),
    };
    values.map(as_json).collect()
}

/// The pointers of all fields and elements inside a value.
fn pointers(value: &Value, prefix: &str) -> Vec<String> {
    let fields = value.as_object().into_iter().flatten().map(|(field, value)| (field.clone(), value));
    let elements = value.as_array().into_iter().flatten().enumerate().map(|(index, value)| (index.to_string(), value));

    let mut all = Vec::new();
    for (token, child) in fields.chain(elements) {
        let pointer = format!("{prefix}/{token}");
        all.extend(pointers(child, &pointer));
        all.push(pointer);
    }
    all
}

/// Draws edits that meet none of the listed cases in which the values differ.
struct EditDraw {
    draw: Draw,
    /// Whether edits may remove or replace containers and counters, inside which others can write concurrently.
    removes_containers: bool,
    /// Makes every written value and every new field unique.
    count: usize,
}

impl EditDraw {
    fn next(&mut self, pair: &mut Pair) -> (String, Action) {
        self.count += 1;
        let document = pair.knot.doc.value();
        let mut targets = pointers(&document, "");
        targets.push(String::new());
        let pointer = self.draw.pick(&targets).clone();
        let target = document.pointer(&pointer).unwrap();

        let may_remove = !pointer.is_empty() && (target.is_string() || self.removes_containers);
        if may_remove && (target.is_string() || self.draw.chance(300)) {
            return (pointer, self.overwrite());
        }
        match target {
            Value::Array(elements) => {
                let index = self.draw.index(elements.len() + 1);
                (format!("{pointer}/{index}"), Action::Insert(self.any_value()))
            }
            Value::Object(_) if self.draw.chance(500) => (format!("{pointer}/shared"), Action::Set(self.text())),
            Value::Object(_) => (format!("{pointer}/new{}", self.count), Action::Set(self.any_value())),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => (pointer, Action::Increment),
        }
    }

    /// Never sets an object, because knot would merge it with another one that is set concurrently.
    fn overwrite(&mut self) -> Action {
        match self.draw.index(4) {
            0 => Action::Remove,
            1 if self.removes_containers => Action::Set(json!([self.text()])),
            _ => Action::Set(self.text()),
        }
    }

    fn any_value(&mut self) -> Value {
        let text = self.text();
        self.draw.pick(&[json!({"shared": text}), json!([text]), text]).clone()
    }

    fn text(&self) -> Value {
        format!("v{}", self.count).into()
    }
}

/// Returns the number of the library's conflicts.
#[track_caller]
fn assert_agree(pair: &mut Pair, may_show_more: bool, seed: u64) -> usize {
    assert_eq!(pair.knot.doc.value(), read(&pair.library, &ROOT), "seed {seed}");

    let ours = pair.knot_conflicts();
    let theirs = pair.library_conflicts();
    if may_show_more {
        for (pointer, values) in &theirs {
            let is_shown = |value| ours.get(pointer).is_some_and(|shown| shown.contains(value));
            assert!(values.iter().all(is_shown), "seed {seed}: {ours:?} lacks a value of {theirs:?}");
        }
    } else {
        assert_eq!(ours, theirs, "seed {seed}");
    }
    theirs.len()
}

#[test]
fn concurrent_histories_merge_as_in_the_library() {
    let mut conflicts = 0;
    for seed in 0..sampled(120) {
        let removes_containers = seed % 2 == 1;
        let mut edits = EditDraw { draw: Draw::new(seed, "library"), removes_containers, count: 0 };
        let start = json!({"shared": "a", "list": ["b", {"shared": "c"}], "object": {"shared": "d"}});
        let mut pairs = Pair::all(&start, &["/visits", "/object/visits"]);

        for _ in 0..EDITS {
            let author = edits.draw.index(REPLICAS);
            if edits.draw.chance(250) {
                let mut other = pairs[edits.draw.index(REPLICAS)].clone();
                pairs[author].pull(&mut other);
                assert_agree(&mut pairs[author], removes_containers, seed);
            }
            let (pointer, action) = edits.next(&mut pairs[author]);
            pairs[author].edit(&pointer, &action);
        }

        let [first, others @ ..] = &mut pairs;
        for other in others {
            first.pull(other);
        }
        conflicts += assert_agree(first, removes_containers, seed);
    }
    assert!(conflicts > 0, "no history had a conflict");
}

/// Merges the concurrent edits of two authors.
fn merged(start: &Value, edits: [(&str, Action); 2]) -> Pair {
    let [mut first, mut second, _] = Pair::all(start, &[]);
    for (pair, (pointer, action)) in [&mut first, &mut second].into_iter().zip(edits) {
        pair.edit(pointer, &action);
    }
    first.pull(&mut second);
    first
}

/// The values of knot and of the library.
fn values(mut pair: Pair) -> [Value; 2] {
    [pair.knot.doc.value(), read(&pair.library, &ROOT)]
}

#[test]
fn only_knot_merges_objects_that_are_set_to_one_field() {
    let edits = [("/o", Action::Set(json!({"a": 1}))), ("/o", Action::Set(json!({"b": 2})))];
    let [knot, library] = values(merged(&json!({}), edits));
    assert_eq!(knot, json!({"o": {"a": 1, "b": 2}}));
    assert_eq!(library["o"].as_object().unwrap().len(), 1);
}

#[test]
fn only_knot_counts_the_first_increments_of_a_field() {
    let edits = [("/n", Action::Increment), ("/n", Action::Increment)];
    assert_eq!(values(merged(&json!({"n": 10}), edits)), [json!({"n": 12}), json!({"n": 11})]);
}

#[test]
fn only_knot_keeps_an_edit_with_an_element_that_moves() {
    let edits = [("/l/0", Action::MoveTo(1)), ("/l/0/n", Action::Set(json!(2)))];
    let expected = [json!({"l": ["x", {"n": 2}]}), json!({"l": ["x", {"n": 1}]})];
    assert_eq!(values(merged(&json!({"l": [{"n": 1}, "x"]}), edits)), expected);
}

#[test]
fn only_knot_inserts_once_for_equal_puts() {
    let put = || ("/l/0", Action::InsertByPut(json!("milk")));
    let expected = [json!({"l": ["milk"]}), json!({"l": ["milk", "milk"]})];
    assert_eq!(values(merged(&json!({"l": []}), [put(), put()])), expected);
}

#[test]
fn only_knot_shows_an_edit_of_a_removed_value() {
    let mut pair = merged(&json!({"o": {"n": 1}}), [("/o", Action::Remove), ("/o/n", Action::Set(json!(2)))]);
    assert_eq!(pair.knot_conflicts()["/o"], [Value::Null, json!({"n": 2})]);
    assert_eq!(pair.library_conflicts(), Conflicts::new());
}

#[test]
fn only_the_library_lists_equal_values_as_a_conflict() {
    let set = || ("/l", Action::Set(json!(["x"])));
    let mut pair = merged(&json!({}), [set(), set()]);
    assert_eq!(pair.knot_conflicts(), Conflicts::new());
    assert_eq!(pair.library_conflicts()["/l"], [json!(["x"]), json!(["x"])]);
}
