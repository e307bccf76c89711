//! The engine's header parser agrees with Automerge's encoder and rejects unsupported operations.

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use automerge::legacy::{ElementId, Key, ObjectId, Op, OpId, OpType};
use automerge::{ActorId, Change, ExpandedChange, ObjType, ScalarValue};
use bytes::Bytes;
use knot_engine::documents::{
    ACTOR_BYTES, Actor, AutomergeDocument, CHANGE_BYTES_MAX, CHANGE_OPS_MAX, ChangeKind, Document,
    OPERATION_COUNTER_MAX,
};
use knot_engine::{ChangeHash, Wall};

use crate::components::{Checked, check, flip_bit};
use crate::draw::Draw;

const CHANGES: usize = 12;
const ACTORS: usize = 4;
const OPERATIONS: usize = 30;
const LARGE_PER_MILLE: u64 = 30;
const UNSUPPORTED_PER_MILLE: u64 = 10;
/// How often the counter of an operation id exceeds 32 bits.
const BEYOND_PER_MILLE: u64 = 2;

pub(super) fn run(draw: &mut Draw) -> Checked {
    for _ in 0..CHANGES {
        let count = draw.index(OPERATIONS);
        let one = operation(draw);
        // Equal rows are run-length encoded.
        let are_identical = draw.chance(200);
        let operations = (0..count).map(|_| if are_identical { one.clone() } else { operation(draw) }).collect();
        check_header(draw, operations)?;
    }

    // Rarely, try a change at or just above a limit.
    if draw.chance(LARGE_PER_MILLE) {
        let count = usize::try_from(CHANGE_OPS_MAX).unwrap_or(0) + draw.index(2);
        let action = OpType::Put(ScalarValue::Null);
        let put = Op { action, obj: ObjectId::Root, key: Key::Map("k".into()), pred: Vec::new().into(), insert: false };
        check_header(draw, vec![put; count])?;
    }
    if draw.chance(LARGE_PER_MILLE) { check_longest(draw.index(2)) } else { Ok(()) }
}

/// Checks a change of the maximum size plus `beyond` bytes.
fn check_longest(beyond: usize) -> Checked {
    let change_with_text = |bytes: usize| {
        let action = OpType::Put(ScalarValue::Str("x".repeat(bytes).into()));
        let put = Op { action, obj: ObjectId::Root, key: Key::Map("k".into()), pred: Vec::new().into(), insert: false };
        Change::from(ExpandedChange {
            operations: vec![put],
            actor_id: ActorId::from(&actor(0)[..]),
            hash: None,
            seq: 1,
            start_op: NonZeroU64::MIN,
            time: 0,
            message: None,
            deps: vec![automerge::ChangeHash([1; 32])],
            extra_bytes: Vec::new(),
            author: None,
        })
    };

    // Measure a change of half the size to learn how many bytes of text still fit.
    let half = CHANGE_BYTES_MAX / 2;
    let rest = CHANGE_BYTES_MAX - change_with_text(half).raw_bytes().len();
    let change = change_with_text(half + rest + beyond);
    let read = AutomergeDocument::header(&Bytes::copy_from_slice(change.raw_bytes()));
    check!(read.is_ok() == (beyond == 0), change.raw_bytes().len(), read)
}

/// Encodes `operations` with Automerge, and checks the header that the engine reads from the chunk.
fn check_header(draw: &mut Draw, operations: Vec<Op>) -> Checked {
    let count = operations.len() as u64;
    let fits = count <= CHANGE_OPS_MAX && operations.iter().all(is_supported);
    let mut named: BTreeSet<Vec<u8>> =
        operations.iter().flat_map(refers_to).map(|OpId(_, actor)| actor.to_bytes().to_vec()).collect();
    let author = actor(0);
    named.remove(&author);

    let mut deps: Vec<[u8; 32]> = (0..1 + draw.index(3)).map(|_| draw.bytes()).collect();
    deps.sort_unstable();
    let is_delete = draw.chance(300);
    let seq = 1 + magnitude(draw) / 2;
    let start_op = 1 + magnitude(draw) % OPERATION_COUNTER_MAX;
    let time = i64::from_le_bytes(magnitude(draw).to_le_bytes()) * if draw.chance(500) { -1 } else { 1 };
    let change = Change::from(ExpandedChange {
        operations,
        actor_id: ActorId::from(&author[..]),
        hash: None,
        seq,
        start_op: NonZeroU64::new(start_op).ok_or("an operation has no number")?,
        time,
        message: is_delete.then(|| "delete".to_owned()),
        deps: deps.iter().map(|dep| automerge::ChangeHash(*dep)).collect(),
        extra_bytes: Vec::new(),
        author: None,
    });

    let chunk = Bytes::copy_from_slice(change.raw_bytes());
    let read = AutomergeDocument::header(&chunk);
    let reread = AutomergeDocument::reread(&chunk);
    check!(read.is_err() || reread == read, read, reread)?;
    let Ok(header) = read else {
        return check!(!fits, count, read);
    };
    check!(fits, count)?;

    let is_deleted = header.kind == ChangeKind::Delete;
    let read = (header.hash.0, &header.actor, header.seq, header.start_op, header.ops, header.wall);
    let expected = (change.hash().0, &Actor(author.clone().into()), seq, start_op, count, Wall(time));
    check!(read == expected, read, expected)?;
    let deps: Vec<ChangeHash> = deps.into_iter().map(ChangeHash).collect();
    check!(header.deps == deps, header.deps, deps)?;
    check!(is_deleted == (is_delete && count == 0), header.kind)?;
    let refers_to: BTreeSet<Vec<u8>> = header.refers_to.iter().map(|actor| actor.0.to_vec()).collect();
    check!(refers_to == named, refers_to, named)?;

    // Both readers must reject a chunk with one flipped bit.
    let flipped = flip_bit(draw, &chunk);
    let broken = AutomergeDocument::header(&flipped).or_else(|_| AutomergeDocument::reread(&flipped));
    check!(broken.is_err(), broken)
}

/// Whether the engine accepts `operation`: no text object, bytes or timestamp, and counters within 32 bits.
fn is_supported(operation: &Op) -> bool {
    let is_foreign = matches!(
        operation.action,
        OpType::Make(ObjType::Text) | OpType::Put(ScalarValue::Bytes(_)) | OpType::Put(ScalarValue::Timestamp(_))
    );
    !is_foreign && refers_to(operation).iter().all(|OpId(number, _)| u32::try_from(*number).is_ok())
}

/// The ids that `operation` names as its object, its key or its predecessors.
fn refers_to(operation: &Op) -> Vec<&OpId> {
    let object = match &operation.obj {
        ObjectId::Root => None,
        ObjectId::Id(id) => Some(id),
    };
    let key = match &operation.key {
        Key::Map(_) | Key::Seq(ElementId::Head) => None,
        Key::Seq(ElementId::Id(id)) => Some(id),
    };
    object.into_iter().chain(key).chain(operation.pred.iter()).collect()
}

fn operation(draw: &mut Draw) -> Op {
    let in_list = draw.chance(300);
    let at_head = draw.chance(200);
    let key = if !in_list {
        Key::Map(format!("k{}", draw.index(4)).as_str().into())
    } else if at_head {
        Key::Seq(ElementId::Head)
    } else {
        Key::Seq(ElementId::Id(id(draw)))
    };
    let insert = in_list && draw.chance(500);
    let obj = if in_list || draw.chance(300) { ObjectId::Id(id(draw)) } else { ObjectId::Root };

    let predecessors = if insert { 0 } else { draw.index(3) };
    let mut pred: Vec<OpId> = (0..predecessors).map(|_| id(draw)).collect();
    pred.sort_unstable();
    pred.dedup();
    Op { action: action(draw), obj, key, pred: pred.into(), insert }
}

fn action(draw: &mut Draw) -> OpType {
    if draw.chance(UNSUPPORTED_PER_MILLE) {
        return match draw.index(3) {
            0 => OpType::Make(ObjType::Text),
            1 => OpType::Put(ScalarValue::Bytes(vec![1, 2, 3])),
            _ => OpType::Put(ScalarValue::Timestamp(7)),
        };
    }
    let number = i64::from_le_bytes(magnitude(draw).to_le_bytes());
    match draw.index(12) {
        0 => OpType::Make(ObjType::Map),
        1 => OpType::Make(ObjType::List),
        2 => OpType::Delete,
        3 => OpType::Increment(-number),
        4 => OpType::Put(ScalarValue::Null),
        5 => OpType::Put(ScalarValue::Boolean(number % 2 == 0)),
        6 => OpType::Put(ScalarValue::Uint(magnitude(draw))),
        7 => OpType::Put(ScalarValue::Int(-number)),
        8 => OpType::Put(ScalarValue::F64(0.5)),
        9 => OpType::Put(ScalarValue::counter(number)),
        _ => OpType::Put(ScalarValue::Str("t\u{e4}".repeat(draw.index(50)).as_str().into())),
    }
}

fn id(draw: &mut Draw) -> OpId {
    let actor = actor(u8::try_from(draw.index(ACTORS)).unwrap_or(0));
    let beyond = if draw.chance(BEYOND_PER_MILLE) { u64::from(u32::MAX) } else { 0 };
    OpId(1 + magnitude(draw) % 1_000_000 + beyond, ActorId::from(&actor[..]))
}

fn actor(number: u8) -> Vec<u8> {
    vec![number; ACTOR_BYTES]
}

/// A number with a random bit length.
fn magnitude(draw: &mut Draw) -> u64 {
    let bits = draw.between(0, 62);
    draw.between(0, 2 << bits)
}
