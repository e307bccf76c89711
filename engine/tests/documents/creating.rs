//! The fast path that encodes a document's first change and its delete matches Automerge byte for byte.

use knot_engine::documents::{
    Actor, Authored, AutomergeDocument, CHANGE_BYTES_MAX, Document, Edit, EditRefused, Editor, JSON_DEPTH_MAX,
    JSON_NODES_MAX,
};
use knot_engine::{Boot, NodeId, Wall};
use knot_measure::sampled;
use knot_testkit::replica::id;
use quickcheck::{Arbitrary, Gen, QuickCheck};
use serde_json::{Value, json};

use super::both_paths::{actor, create};

const CASES: u64 = 4_000;

#[derive(Clone, Debug)]
pub(super) struct Creation {
    pub(super) value: Value,
    merge: bool,
    deleted: bool,
    pub(super) wall: i64,
}

impl Arbitrary for Creation {
    fn arbitrary(g: &mut Gen) -> Self {
        let depth = pick(g, 6);
        // Automerge subtracts times, which must not overflow.
        let wall = i64::arbitrary(g) >> pick(g, 63).max(1);
        Self { value: bounded_object(g, depth), merge: pick(g, 8) == 0, deleted: bool::arbitrary(g), wall }
    }
}

/// A rare huge value takes longer than all other cases together. So the bound is sampled twice: it is about 2,000
/// nodes in tier 1, and far beyond the limit of a document in `full`.
fn bounded_object(g: &mut Gen, depth: usize) -> Value {
    let nodes_max = sampled(sampled(2 * JSON_NODES_MAX));
    loop {
        let drawn = object(g, depth);
        if count_nodes(&drawn) <= nodes_max {
            return drawn;
        }
    }
}

fn count_nodes(value: &Value) -> usize {
    match value {
        Value::Array(elements) => 1 + elements.iter().map(count_nodes).sum::<usize>(),
        Value::Object(fields) => 1 + fields.values().map(count_nodes).sum::<usize>(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 1,
    }
}

fn pick(g: &mut Gen, below: usize) -> usize {
    usize::arbitrary(g) % below
}

/// Usually small, sometimes beyond a one-byte count.
fn width(g: &mut Gen) -> usize {
    match pick(g, 40) {
        0 => 60 + pick(g, 80),
        1..=5 => 0,
        _ => pick(g, 6),
    }
}

fn object(g: &mut Gen, depth: usize) -> Value {
    let wide = width(g);
    Value::Object((0..wide).map(|number| (key(g, number), value(g, depth))).collect())
}

fn key(g: &mut Gen, number: usize) -> String {
    match pick(g, 6) {
        0 => String::arbitrary(g),
        1 => ["", "a/b~", "é", "日本", "\u{1f600}", "\u{0}"][pick(g, 6)].to_owned(),
        2 => "k".repeat(pick(g, 200)),
        _ => format!("{}{number}", ["a", "b"][pick(g, 2)]),
    }
}

fn value(g: &mut Gen, depth: usize) -> Value {
    match pick(g, if depth == 0 { 5 } else { 8 }) {
        0 => [Value::Null, json!(true), json!(false)][pick(g, 3)].clone(),
        1 => number(g),
        2 => json!(pick(g, 3)),
        3 => json!(["x", "", "yes", "é\u{1f600}"][pick(g, 4)]),
        4 => match pick(g, 10) {
            0 => json!("long ".repeat(pick(g, 4_000))),
            _ => json!(String::arbitrary(g)),
        },
        5 => {
            let repeated = value(g, depth - 1);
            Value::Array(vec![repeated; width(g)])
        }
        6 => (0..width(g)).map(|_| value(g, depth - 1)).collect(),
        _ => object(g, depth - 1),
    }
}

fn number(g: &mut Gen) -> Value {
    match pick(g, 5) {
        0 => json!(i64::arbitrary(g) >> pick(g, 64)),
        1 => json!(u64::arbitrary(g) | 1 << 63),
        2 => json!([i64::MIN, i64::MAX, -1, -64, -65, 63, 64, 127, 128][pick(g, 9)]),
        3 => json!([0.0, -0.0, 2.0, 0.1, 5e-324, f64::MAX, f64::MIN][pick(g, 7)]),
        _ => json!(f64::arbitrary(g)),
    }
}

#[test]
fn a_created_document_is_the_change_that_automerge_makes() {
    fn holds(creation: Creation) -> bool {
        let Creation { value, merge, deleted, wall } = creation;
        let edit = if merge { Edit::MergePatch(value.clone()) } else { Edit::Put(value.clone()) };
        let made = match create(&edit, deleted, Wall(wall)) {
            Ok(made) => made,
            Err(refused) => return matches!(refused, EditRefused::TooManyNodes | EditRefused::TooLarge),
        };
        let Some(Authored { chunk, .. }) = made else { return !deleted };
        let mut elsewhere = AutomergeDocument::new(&id());
        elsewhere.apply(std::slice::from_ref(&chunk)).unwrap();
        let trial = AutomergeDocument::new(&id()).trial(&[chunk]).unwrap();
        assert_eq!(trial.refused, []);
        merge || elsewhere.value() == value
    }
    QuickCheck::new().tests(sampled(CASES)).quickcheck(holds as fn(Creation) -> bool);
}

#[test]
fn deleting_a_created_document_gives_the_changes_that_automerge_makes() {
    fn holds(Creation { value, wall, .. }: Creation, has_editor: bool, is_same_actor: bool) {
        let editor = Editor::new("ann").filter(|_| has_editor);
        let deleter = Actor::new(NodeId([1; 16]), &Boot([2; 16]), &id(), (!is_same_actor).into());
        let run = |is_read: bool| {
            let mut document = AutomergeDocument::new(&id());
            let created = document.edit(&actor(), &Edit::Put(value.clone()), true, Wall(0));
            if is_read {
                document.value();
            }
            let deleted = document.edit_by(&deleter, &Edit::Delete, false, Wall(wall), editor.as_ref());
            let recreated = document.edit(&actor(), &Edit::Put(json!({"again": true})), true, Wall(1));
            (created, deleted, recreated, document.value())
        };
        assert_eq!(run(false), run(true));
    }
    QuickCheck::new().tests(CASES / 10).quickcheck(holds as fn(Creation, bool, bool));
}

#[test]
fn both_paths_reject_the_same_edits() {
    let nested = |levels| (1..levels).fold(json!({}), |inner, _| json!({"a": [inner]}));
    let flat = |levels| (1..levels).fold(json!({}), |inner, _| json!({"a": inner}));
    let cases = [
        (Edit::Put(flat(JSON_DEPTH_MAX)), None),
        (Edit::Put(flat(JSON_DEPTH_MAX + 1)), Some(EditRefused::TooDeep)),
        (Edit::Put(nested(JSON_DEPTH_MAX)), Some(EditRefused::TooDeep)),
        (Edit::MergePatch(flat(JSON_DEPTH_MAX + 1)), Some(EditRefused::TooDeep)),
        (Edit::Put(json!([1])), Some(EditRefused::NotAnObject("an array"))),
        (Edit::MergePatch(json!(1)), Some(EditRefused::NotAnObject("a number"))),
        (Edit::JsonPatch(json!([{"op": "add", "path": "/a", "value": [{}]}])), None),
        (Edit::JsonPatch(json!([{"op": "remove", "path": ""}])), Some(EditRefused::NotAnObject("null"))),
        (Edit::JsonPatch(json!([{"op": "test", "path": "/a", "value": 1}])), Some(EditRefused::PatchTest(0))),
        (Edit::Increment { pointer: "/n".to_owned(), by: 2 }, None),
    ];
    for (edit, refused) in cases {
        for deleted in [true, false] {
            assert_eq!(create(&edit, deleted, Wall(7)).err(), refused);
        }
    }
    assert!(create(&Edit::Delete, false, Wall(7)).unwrap().is_some());
    assert_eq!(create(&Edit::Delete, true, Wall(7)), Ok(None));
}

#[test]
fn the_longest_document_that_fits_a_change_is_created_and_the_next_refused() {
    let put = |len: usize| Edit::Put(json!({"short": 1, "text": "x".repeat(len), "list": ["x"]}));
    let over = create(&put(CHANGE_BYTES_MAX), true, Wall(7));
    assert_eq!(over, Err(EditRefused::TooLarge));
    let sized = |len: usize| create(&put(len), true, Wall(7)).map(|made| made.unwrap().chunk.len());
    let frame = sized(CHANGE_BYTES_MAX - 1_000).unwrap() - (CHANGE_BYTES_MAX - 1_000);
    assert_eq!(sized(CHANGE_BYTES_MAX - frame), Ok(CHANGE_BYTES_MAX));
    for beyond in 1..8 {
        assert_eq!(sized(CHANGE_BYTES_MAX - frame + beyond), Err(EditRefused::TooLarge));
    }
}

#[test]
fn an_unopened_document_is_small() {
    let mut document = AutomergeDocument::new(&id());
    let made = document.edit(&actor(), &Edit::Put(json!({"a": "x".repeat(1_000)})), true, Wall(7)).unwrap().unwrap();
    assert!(document.weight() < made.chunk.len() + 500, "{}", document.weight());
    assert_eq!(document.conflicts(), vec![]);
    document.value();
    assert!(document.weight() > 4_000);
}
