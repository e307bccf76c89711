//! Reading a first change without a document agrees with a trial.

use std::panic::catch_unwind;

use automerge::legacy::{ElementId, Key, ObjectId, OpId, OpType};
use automerge::{ActorId, Change, ExpandedChange, ObjType, ScalarValue};
use bytes::Bytes;
use knot_engine::documents::{
    Actor, AutomergeDocument, ChangeKind, Document, Edit, Editor, IdempotencyKey, JSON_DEPTH_MAX, JSON_NODES_MAX,
    Judgement, Log, ModelDocument, Signature, judge,
};
use knot_engine::{Boot, NodeId, Random, Wall};
use knot_measure::sampled;
use knot_testkit::replica::id;
use quickcheck::QuickCheck;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::creating::Creation;
use super::hostile::{body, mutate, unsigned};

const CASES: u64 = 1_500;
const MUTATIONS: usize = 150_000;
const FORGERIES: usize = 40_000;

fn actor() -> Actor {
    Actor::new(NodeId([1; 16]), &Boot([2; 16]), &id(), 0)
}

fn created(value: &Value, wall: Wall) -> Option<Bytes> {
    let (edit, editor) = (Edit::Put(value.clone()), Editor::new("ann").filter(|_| wall.0 % 2 == 0));
    Some(AutomergeDocument::new(&id()).edit_by(&actor(), &edit, true, wall, editor.as_ref()).ok()?.pop()?.chunk)
}

fn samples() -> Vec<Bytes> {
    let values = [
        json!({}),
        json!({"a": 1}),
        json!({"": "k1", "b": null, "c": true, "d": false, "e": 0.5, "f": u64::MAX, "g": -65, "é": "日\n"}),
        json!({"": [], "a": {"a": {"a": {}}, "b": {"a": 1}}, "b": {"a": 1, "b": 1}}),
        json!({"a": [1, 1, 2, [3, [], {"k": "v"}], {"k": "v"}, {"k": null}], "b": ["x"], "c": {"d": [true]}}),
    ];
    (0..).zip(&values).map(|(wall, value)| created(value, Wall(wall)).unwrap()).collect()
}

/// Frames any body with a valid length and checksum.
pub(super) fn sealed(body: &[u8]) -> Bytes {
    let mut hashed = vec![1];
    unsigned(&mut hashed, body.len() as u64);
    hashed.extend(body);
    [&[0x85, 0x6f, 0x4a, 0x83], &Sha256::digest(&hashed)[..4], &hashed].concat().into()
}

/// Returns whether the chunk has a first value, after comparing that with a trial.
fn agrees(chunk: &Bytes) -> bool {
    let header = AutomergeDocument::header(chunk);
    if let Ok(header) = &header {
        let change = Change::try_from(&chunk[..]).unwrap();
        assert_eq!((change.hash().0, change.len() as u64), (header.hash.0, header.ops), "{chunk:x}");
    }
    let Some(json) = AutomergeDocument::first_value(chunk) else { return false };
    let header = header.unwrap();
    match judge(&Log::new(&AutomergeDocument::genesis_hash(&id())), &header) {
        // Only the gate knows the genesis.
        Judgement::Orphan { .. } => return false,
        judgement @ (Judgement::Known | Judgement::Admit | Judgement::Quarantine(_)) => {
            assert_eq!(judgement, Judgement::Admit, "{chunk:x}");
        }
    }
    let mut trial = AutomergeDocument::new(&id()).trial(std::slice::from_ref(chunk)).unwrap();
    assert_eq!(
        (header.kind, trial.refused, trial.document.conflicts()),
        (ChangeKind::Edit, vec![], vec![]),
        "{chunk:x}"
    );
    assert_eq!(String::from_utf8(json).unwrap(), trial.document.value().to_string(), "{chunk:x}");
    true
}

#[test]
fn every_created_document_has_the_first_value_that_a_trial_reads() {
    fn holds(Creation { value, wall, .. }: Creation) -> bool {
        created(&value, Wall(wall)).is_none_or(|chunk| agrees(&chunk))
    }
    QuickCheck::new().tests(sampled(CASES)).quickcheck(holds as fn(Creation) -> bool);
    let deep = (1..JSON_DEPTH_MAX).fold(json!({"a": 1}), |inner, _| json!({"a": inner}));
    for value in [deep, json!({"a": vec![0; JSON_NODES_MAX - 1]})] {
        assert!(agrees(&created(&value, Wall(0)).unwrap()));
    }
}

#[test]
fn mutated_bytes_have_no_first_value_or_that_of_a_trial() {
    let (samples, mut random) = (samples(), Random::new(&[5; 32], "mutations"));
    let mut mutated = || {
        let mut body = body(&samples[random.index(samples.len())]);
        mutate(&mut random, &mut body);
        sealed(&body)
    };
    let accepted = (0..sampled(MUTATIONS)).filter(|_| agrees(&mutated())).count();
    assert!(accepted > sampled(MUTATIONS) / 100 && accepted < sampled(MUTATIONS) / 2, "{accepted}");
}

/// Automerge encodes the forgeries, so their columns are well formed.
#[test]
fn forged_operations_have_no_first_value_or_that_of_a_trial() {
    let samples: Vec<_> = samples().iter().skip(1).map(|chunk| expanded(chunk)).collect();
    let mut random = Random::new(&[6; 32], "forgeries");
    let mut forged = || {
        let mut change = samples[random.index(samples.len())].clone();
        (0..=random.index(2)).for_each(|_| forge(&mut random, &mut change));
        catch_unwind(|| encoded(change)).ok()
    };
    let accepted = (0..sampled(FORGERIES)).filter(|_| forged().is_some_and(|chunk| agrees(&chunk))).count();
    assert!(accepted > sampled(FORGERIES) / 100 && accepted < sampled(FORGERIES) / 2, "{accepted}");
}

pub(super) fn expanded(chunk: &[u8]) -> ExpandedChange {
    ExpandedChange { hash: None, ..Change::try_from(chunk).unwrap().decode() }
}

pub(super) fn encoded(change: ExpandedChange) -> Bytes {
    Bytes::copy_from_slice(Change::from(change).raw_bytes())
}

pub(super) fn forge(random: &mut Random, change: &mut ExpandedChange) {
    let count = change.operations.len();
    let (at, other) = (random.index(count), random.index(count));
    let author = if random.index(16) == 0 { ActorId::from(&[9; 24]) } else { change.actor_id.clone() };
    let mut authors = change.operations.iter().flat_map(|op| op.pred.iter()).map(|pred| pred.1.clone());
    let author = authors.next().filter(|_| random.index(2) == 0).unwrap_or(author);
    let id = OpId(1 + random.below(change.start_op.get() + count as u64), author);
    let actions = [
        OpType::Make(ObjType::Map),
        OpType::Make(ObjType::List),
        OpType::Make(ObjType::Text),
        OpType::Delete,
        OpType::Increment(1),
        OpType::Put(ScalarValue::Null),
        OpType::Put(ScalarValue::Uint(1)),
        OpType::Put(ScalarValue::F64(f64::NAN)),
        OpType::Put(ScalarValue::counter(1)),
        OpType::Put(ScalarValue::Str("k1".into())),
        OpType::Put(ScalarValue::Str("k1x".into())),
    ];
    let (copy, op) = (change.operations[other].clone(), &mut change.operations[at]);
    match random.index(13) {
        0 => op.obj = ObjectId::Root,
        1 => op.obj = ObjectId::Id(id),
        2 => op.key = Key::Seq(ElementId::Id(id)),
        3 => op.key = Key::Seq(ElementId::Head),
        4 => op.key = copy.key,
        5 => op.insert = !op.insert,
        6 => op.pred = vec![id].into(),
        7 => op.pred = Vec::new().into(),
        8 => op.action = actions[random.index(actions.len())].clone(),
        9 => change.operations.swap(at, other),
        10 => change.operations.insert(at, copy),
        11 => change.operations.truncate(at + 1),
        _ => change.operations.push(copy),
    }
}

#[test]
fn a_creation_without_a_note_has_a_first_value() {
    let mut change = expanded(&created(&json!({"a": [1, [2, 2], {"b": []}]}), Wall(0)).unwrap());
    change.operations.truncate(change.operations.len() - 2);
    assert!(agrees(&encoded(change)));
}

#[test]
fn a_creation_with_an_idempotency_key_has_a_first_value() {
    let (actor, put) = (actor(), Edit::Put(json!({"a": [1, {"b": 2}], "c": 3})));
    let mut keyed = Signature::new(&actor, Wall(0));
    keyed.key = Some(IdempotencyKey::new(b"once"));
    assert!(agrees(&AutomergeDocument::new(&id()).edit_signed(keyed, &put, true).unwrap()[0].chunk));
}

#[test]
fn an_actor_of_zeros_is_not_mistaken_for_the_top_level_map() {
    for value in [json!({"a": {"b": 1}}), json!({"a": [{"b": 1}, 2]})] {
        let (actor, put) = (Actor(vec![0; 24].into()), Edit::Put(value));
        assert!(agrees(&AutomergeDocument::new(&id()).edit(&actor, &put, true, Wall(0)).unwrap().unwrap().chunk));
    }
}

#[test]
fn changes_beyond_the_limits_have_no_first_value() {
    let nested = (1..JSON_DEPTH_MAX).fold(json!({"a": 1}), |inner, _| json!({"a": inner}));
    let mut deep = expanded(&created(&nested, Wall(0)).unwrap());
    deep.operations.last_mut().unwrap().action = OpType::Make(ObjType::Map);
    assert!(!agrees(&encoded(deep)));

    // A run repeats the key, so the change is small and its JSON is not.
    let repeated = created(&json!({"a": vec![json!({"k".repeat(1 << 16): 1}); 300]}), Wall(0)).unwrap();
    assert!(!agrees(&repeated));
}

#[test]
fn other_changes_have_no_first_value() {
    let (actor, put) = (actor(), Edit::Put(json!({"a": 1})));
    let edit = |document: &mut AutomergeDocument, edit| document.edit(&actor, edit, false, Wall(0)).unwrap().unwrap();
    let mut document = AutomergeDocument::new(&id());
    let mut damaged = edit(&mut document, &put).chunk.to_vec();
    damaged[4] ^= 1;
    let chunks = [
        damaged.into(),
        edit(&mut document, &Edit::Put(json!({"b": 1}))).chunk,
        edit(&mut AutomergeDocument::new(&id()), &Edit::Delete).chunk,
    ];
    assert!(!chunks.iter().any(agrees));
    let model = ModelDocument::new(&id()).edit(&actor, &put, true, Wall(0)).unwrap().unwrap();
    assert_eq!(ModelDocument::first_value(&model.chunk), None);
}
