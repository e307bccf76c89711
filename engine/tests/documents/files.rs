//! The Automerge library opens an exported file with the value that knot reads.

use automerge::transaction::Transactable;
use automerge::{AutoSerde, Automerge, ObjType, ROOT, ReadDoc, hydrate};
use knot_engine::Etag;
use knot_engine::documents::{Authored, AutomergeDocument, Document, Edit};
use knot_measure::sampled;
use knot_testkit::Backend;
use knot_testkit::draw::Draw;
use knot_testkit::edits::{self, Base};
use knot_testkit::laws::board;
use knot_testkit::replica::id;
use serde_json::{Value, json};

use super::plain_replica::{Auto, Plain};

/// The library has separate code for single values and for whole documents.
fn read(library: &Automerge) -> [Value; 2] {
    [json!(AutoSerde::from(library)), to_json(&library.hydrate(None))]
}

fn to_json(value: &hydrate::Value) -> Value {
    match value {
        hydrate::Value::Scalar(scalar) => json!(scalar),
        hydrate::Value::Map(map) => map.iter().map(|(name, field)| (name.clone(), to_json(&field.value))).collect(),
        hydrate::Value::List(list) => list.iter().map(|element| to_json(&element.value)).collect(),
        hydrate::Value::Text(_) => panic!("knot writes no collaborative text"),
    }
}

/// Checks the files with and without history, and returns the former.
#[track_caller]
fn open(replica: &mut Auto, context: &str) -> Automerge {
    let value = [replica.doc.value(), replica.doc.value()];
    let single = Automerge::load(&replica.doc.file_without_history()).expect(context);
    assert_eq!(read(&single), value, "{context}");
    assert_eq!(single.stats().num_changes, 1);

    let authored = |chunk| Authored { header: AutomergeDocument::header(&chunk).unwrap(), chunk };
    let changes: Vec<Authored> = replica.changes.iter().cloned().map(authored).collect();
    let whole = Automerge::load(&AutomergeDocument::file_with_history(&id(), &changes).unwrap()).expect(context);
    assert_eq!(read(&whole), value, "{context}");

    let hashes: Vec<_> = changes.iter().map(|change| automerge::ChangeHash(change.header.hash.0)).collect();
    assert_eq!(whole.get_missing_deps(&hashes), [], "{context}");
    whole
}

/// Whether the file has more than the genesis and the stored changes.
fn has_closing_change(library: &Automerge, replica: &Auto) -> bool {
    library.stats().num_changes > 1 + replica.changes.len() as u64
}

/// Without `kinds` of edits on a board, it draws arbitrary JSON.
fn draw_edit(draw: &mut Draw, kinds: &[usize], value: Option<Value>) -> Edit {
    if value.is_some() && draw.chance(120) {
        // Notes use the field with the empty name too.
        let field = draw.pick(&[json!(null), json!("k1"), json!(3), json!({"": [1]}), json!({"a": 1})]).clone();
        let increment = Edit::Increment { pointer: "/".to_owned(), by: 2 };
        return if draw.chance(300) { increment } else { Edit::MergePatch(json!({"": field})) };
    }
    if kinds.is_empty() {
        let base = value.map_or(Base::Nothing, |value| Base::Present(Etag([0; 16]), value));
        return edits::draw(draw, &base, Backend::Automerge, false).edit;
    }
    board::numbered(draw.index(30) * board::KINDS.len() + draw.pick(kinds), value.as_ref())
}

/// Makes counters clash with each other and with other values, in a field and in an element.
fn draw_counter_edit(draw: &mut Draw, exists: bool) -> Edit {
    if !exists {
        return Edit::Put(json!({"n": 0, "l": [0, 1]}));
    }
    let pointer = *draw.pick(&["/n", "/l/0"]);
    let value = draw.pick(&[json!(0), json!(5), json!("x"), json!({})]).clone();
    match draw.index(10) {
        0 => Edit::JsonPatch(json!([{"op": "remove", "path": pointer}])),
        1 => Edit::JsonPatch(json!([{"op": "add", "path": pointer, "value": value}])),
        2..5 => Edit::JsonPatch(json!([{"op": "replace", "path": pointer, "value": value}])),
        _ => Edit::Increment { pointer: pointer.to_owned(), by: 1 },
    }
}

fn exists(replica: &Auto) -> bool {
    !replica.changes.is_empty() && !replica.log.is_deleted()
}

#[test]
fn concurrent_histories_open_with_the_same_value() {
    let mut closed = 0;
    for seed in 0..sampled(120) {
        let context = format!("seed {seed}");
        let mut draw = Draw::new(seed, "files");
        let kinds: Vec<usize> = (0..*draw.pick(&[0, 4, 8, 50])).map(|_| draw.index(board::KINDS.len())).collect();
        let mut replicas = [1, 2, 3].map(Auto::new);

        for _ in 0..20 {
            let other = draw.pick(&replicas).clone();
            let replica = &mut replicas[draw.index(3)];
            if draw.chance(500) {
                replica.pull(&other);
            }
            let value = exists(replica).then(|| replica.doc.value());
            let edit = if seed % 3 == 0 {
                draw_counter_edit(&mut draw, value.is_some())
            } else {
                draw_edit(&mut draw, &kinds, value)
            };
            // The library must agree whether or not knot accepts this edit.
            let _ = replica.try_edit(&edit);
        }

        // An application may merge files of different times, and save the result in the library's own format.
        let mut merged = Auto::new(4);
        let mut application = Automerge::new();
        for replica in &replicas {
            merged.pull(replica);
            if exists(&merged) {
                let mut library = open(&mut merged, &context);
                closed += usize::from(has_closing_change(&library, &merged));
                application.merge(&mut library).expect(&context);
            }
        }
        assert_eq!(read(&Automerge::load(&application.save()).expect(&context)), read(&application), "{context}");
    }
    assert!(closed > 0, "no history has needed a closing change");
}

#[test]
fn an_ordinary_conflict_stays_one_and_adds_no_change() {
    let [mut a, mut b] = [1, 2].map(Auto::new);
    a.put(json!({"city": "Perth", "tags": [{"b": 1, "a": [0.5, u64::MAX]}]}));
    a.increment("/visits", 2);
    b.pull(&a);
    a.edit(&Edit::MergePatch(json!({"city": "Leeds"})));
    b.edit(&Edit::MergePatch(json!({"city": "York"})));
    a.pull(&b);

    let library = open(&mut a, "a conflict");
    assert!(!has_closing_change(&library, &a));
    assert_eq!(library.get_all(ROOT, "city").unwrap().len(), 2);

    let single = Automerge::load(&a.doc.file_without_history()).unwrap();
    assert!(single.get(ROOT, "visits").unwrap().unwrap().0.is_counter());
}

#[test]
fn an_empty_document_opens() {
    let mut a = Auto::new(1);
    a.put(json!({}));
    open(&mut a, "empty");
}

#[test]
fn the_closing_change_may_exceed_the_size_of_a_stored_one() {
    let mut a = Auto::new(1);
    a.put(json!({"l": [{}, "y", "z"]}));
    for field in ["a", "b"] {
        a.edit(&Edit::JsonPatch(json!([{"op": "add", "path": format!("/l/0/{field}"), "value": "x".repeat(600_000)}])));
    }
    a.edit(&Edit::JsonPatch(json!([{"op": "move", "from": "/l/0", "path": "/l/2"}])));
    a.increment("/l/2/n", 2);
    assert!(has_closing_change(&open(&mut a, "a large move"), &a));
}

#[test]
fn a_history_that_is_pruned_in_memory_opens() {
    let [mut a, mut b] = [1, 2].map(Auto::new);
    a.put(json!({"l": [{"n": 0}, "y"], "bulk": 0}));
    for round in 0..22 {
        a.increment("/l/0/n", 1);
        a.increment("/visits", 1);
        a.edit(&Edit::JsonPatch(json!([{"op": "replace", "path": "/bulk", "value": vec![round; 1_000]}])));
    }
    b.pull(&a);
    a.edit(&Edit::JsonPatch(json!([{"op": "move", "from": "/l/0", "path": "/l/1"}])));
    b.increment("/l/0/n", 1);
    a.pull(&b);
    assert!(has_closing_change(&open(&mut a, "pruned"), &a));
}

#[test]
fn concurrent_changes_of_an_earlier_release_open_as_it_read_them() {
    let mut a = Auto::new(1);
    a.put(json!({"l": [{"id": 1}, "z"]}));
    let [mut mover, mut editor] = [8, 9].map(|number| Plain::new(number, &a.changes));
    let list = mover.at(&ROOT, "l");
    mover.0.delete(&list, 0).unwrap();
    let copy = mover.0.insert_object(&list, 1, ObjType::Map).unwrap();
    mover.0.put(&copy, "id", 1).unwrap();
    editor.0.put(editor.at(&list, 0), "done", true).unwrap();
    mover.send(&mut a);
    editor.send(&mut a);

    assert_eq!(read(&open(&mut a, "legacy"))[0], json!({"l": ["z", {"id": 1, "done": true}]}));
}
