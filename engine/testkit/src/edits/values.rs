//! Random JSON values, mostly small.

use serde_json::{Map, Value, json};

use crate::draw::Draw;

/// Includes keys that need escaping, look like indexes or are not ASCII. None collides with a workload's fields.
const KEYS: [&str; 20] = [
    "a",
    "b",
    "c",
    "list",
    "item",
    "A",
    "0",
    "1",
    "-",
    "01",
    "",
    " ",
    "/",
    "~",
    "a/b",
    "m~n",
    "~1",
    "\u{fc}",
    "\u{540d}\u{524d}",
    "\u{1f600}",
];
const TEXTS: [&str; 8] =
    ["", "a", "b", "text", "\"\\\n\t\u{0}", "\u{17e}lu\u{165}ou\u{10d}k\u{fd}", "\u{1f40e}\u{1f3fd}", "e\u{301}"];
/// Encoding boundaries.
const INTEGERS: [i64; 18] =
    [0, 1, -1, 2, 63, 64, -64, -65, 127, 128, 255, 8_191, 8_192, -8_193, 1 << 31, 1 << 53, i64::MAX, i64::MIN];
const UNSIGNED: [u64; 2] = [1 << 63, u64::MAX];
/// These round-trip through any JSON parser.
const FRACTIONS: [f64; 7] = [0.5, -1.25, 1.0, -3.0, 1e21, 2.5e-7, 123_456.75];
const RUN_MIN: u64 = 3;
const RUN_MAX: u64 = 140;

/// A value with at most `levels` levels of objects and arrays.
pub(super) fn value(draw: &mut Draw, levels: usize) -> Value {
    match draw.between(0, 100) {
        0..25 if levels > 0 => Value::Object(object(draw, levels)),
        25..50 if levels > 0 => array(draw, levels),
        _ => scalar(draw),
    }
}

pub(super) fn object(draw: &mut Draw, levels: usize) -> Map<String, Value> {
    let count = draw.between(0, 6);
    (0..count).map(|_| (key(draw), value(draw, levels.saturating_sub(1)))).collect()
}

fn array(draw: &mut Draw, levels: usize) -> Value {
    if draw.chance(100) {
        return almost_constant_array(draw);
    }
    let count = draw.between(0, 6);
    (0..count).map(|_| value(draw, levels - 1)).collect()
}

/// An almost constant array, to exercise run-length encoding.
fn almost_constant_array(draw: &mut Draw) -> Value {
    let one = scalar(draw);
    let other = scalar(draw);
    let count = if draw.chance(300) { draw.between(RUN_MIN, RUN_MAX) } else { draw.between(RUN_MIN, 8) };
    let at = draw.between(0, count);
    (0..count).map(|index| if index == at { other.clone() } else { one.clone() }).collect()
}

/// An object that is exactly `levels` deep, counting itself.
pub(super) fn nested(draw: &mut Draw, levels: usize) -> Value {
    let mut inner = json!({});
    for _ in 2..levels {
        inner = if draw.chance(500) { json!([inner]) } else { json!({ "a": inner }) };
    }
    if levels > 1 { json!({ "deep": inner }) } else { inner }
}

pub(super) fn scalar(draw: &mut Draw) -> Value {
    match draw.between(0, 10) {
        0 => Value::Null,
        1 => true.into(),
        2 => false.into(),
        3..7 => number(draw),
        _ => text(draw).into(),
    }
}

fn number(draw: &mut Draw) -> Value {
    match draw.between(0, 10) {
        0 => (*draw.pick(&UNSIGNED)).into(),
        1..4 => (*draw.pick(&FRACTIONS)).into(),
        4..8 => (*draw.pick(&INTEGERS)).into(),
        _ => draw.between(0, 1_000).into(),
    }
}

fn text(draw: &mut Draw) -> String {
    match draw.between(0, 20) {
        0 => "\u{e4}b".repeat(draw.index(200)),
        _ => (*draw.pick(&TEXTS)).to_owned(),
    }
}

pub(super) fn key(draw: &mut Draw) -> String {
    (*draw.pick(&KEYS)).to_owned()
}

/// The amount of an increment.
pub(super) fn step(draw: &mut Draw) -> i64 {
    *draw.pick(&[1, -1, 7, -300, 70_000])
}
