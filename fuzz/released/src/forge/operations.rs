//! Forges one operation of a change.

use automerge::ScalarValue;
use automerge::legacy::{ElementId, Key, ObjectId, Op, OpId, OpType};

use crate::random::Random;

/// Alters one of the `operations`, mostly with a part of a `known` one.
pub(super) fn alter(operations: &mut [Op], known: &[(OpId, Op)], random: &mut Random) {
    let (other_id, other) = random.pick(known);
    let sibling = random.pick(operations);
    let op = &mut operations[random.below(operations.len())];
    match random.below(13) {
        0 => op.action = other.action,
        1 => op.action = OpType::Increment(3),
        2 => op.action = OpType::Put(ScalarValue::F64(f64::NAN)),
        3 => op.action = OpType::Put(ScalarValue::counter(1)),
        4 => op.pred = Vec::new().into(),
        5 => op.pred = vec![other_id].into(),
        6 => op.key = other.key,
        7 => op.key = Key::Seq(ElementId::Id(other_id)),
        8 => op.obj = other.obj,
        9 => op.obj = ObjectId::Id(other_id),
        10 => op.insert = !op.insert,
        11 => *op = other,
        _ => *op = sibling,
    }
}
