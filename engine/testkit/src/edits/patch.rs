//! Random patches that usually apply: JSON Patches, merge patches and increments.
//!
//! Each is drawn from the document's present value, so that its pointers name places that exist. The *oracle* is the
//! tests' own implementation of these edits. `chance(n)` is true `n` times in a thousand.

use serde_json::{Map, Value, json};

use super::oracle::{apply, escaped};
use super::{NODES_MANY, oracle, values};
use crate::draw::Draw;

/// Patches insert only into containers whose pointer has fewer tokens than this.
const LEVEL_MAX: usize = 8;
/// How deeply a new value may nest.
const VALUE_LEVELS: usize = 2;

/// The operations of a JSON Patch.
#[derive(Clone, Copy)]
enum OperationName {
    Add,
    Remove,
    Replace,
    Move,
    Copy,
    Test,
}

impl OperationName {
    fn draw(draw: &mut Draw) -> Self {
        match draw.between(0, 100) {
            0..35 => Self::Add,
            35..55 => Self::Remove,
            55..70 => Self::Replace,
            70..80 => Self::Move,
            80..90 => Self::Copy,
            _ => Self::Test,
        }
    }
}

/// Draws up to `count` JSON Patch operations, and stops after the first that fails.
pub(super) fn operations(draw: &mut Draw, base: &Value, count: usize) -> Vec<Value> {
    let mut value = base.clone();
    let mut operations = Vec::new();
    for index in 0..count {
        let operation = operation(draw, &value);
        let applies = apply(&mut value, &operation, index).is_ok();
        operations.push(operation);
        if !applies {
            break;
        }
    }
    operations
}

fn operation(draw: &mut Draw, value: &Value) -> Value {
    let pointers = pointers(value);
    // A large document always gets a removal, so that it stops growing.
    let drawn = if oracle::nodes(value) > NODES_MANY { OperationName::Remove } else { OperationName::draw(draw) };
    let kind = if pointers.is_empty() { OperationName::Add } else { drawn };

    let pointer =
        if matches!(kind, OperationName::Add) { insertion_pointer(draw, value) } else { draw.pick(&pointers).clone() };
    match kind {
        OperationName::Add => json!({ "op": "add", "path": pointer, "value": values::value(draw, VALUE_LEVELS) }),
        OperationName::Remove => json!({ "op": "remove", "path": pointer }),
        OperationName::Replace => {
            json!({ "op": "replace", "path": pointer, "value": values::value(draw, VALUE_LEVELS) })
        }
        OperationName::Move => {
            // A move resolves its destination after it has removed the source.
            let mut without = value.clone();
            let removal = json!({ "op": "remove", "path": pointer });
            let _ = apply(&mut without, &removal, 0);
            json!({ "op": "move", "from": pointer, "path": insertion_pointer(draw, &without) })
        }
        OperationName::Copy => {
            // The empty pointer copies the whole document.
            let from = if draw.chance(50) { String::new() } else { pointer };
            json!({ "op": "copy", "from": from, "path": insertion_pointer(draw, value) })
        }
        OperationName::Test => {
            let found = value.pointer(&pointer).map(|found| maybe_as_float(draw, found));
            json!({ "op": "test", "path": pointer, "value": found })
        }
    }
}

/// Sometimes turns an integer into the equal float.
fn maybe_as_float(draw: &mut Draw, value: &Value) -> Value {
    const MAGNITUDE_MAX: i32 = 1 << 20;
    if let Some(number) = value.as_i64()
        && let Ok(number) = i32::try_from(number)
        && (-MAGNITUDE_MAX..MAGNITUDE_MAX).contains(&number)
        && draw.chance(500)
    {
        return f64::from(number).into();
    }
    value.clone()
}

/// A merge patch that names at least one field. It removes, replaces, patches or skips each field of `base`.
pub(super) fn merge(draw: &mut Draw, base: &Value) -> Value {
    let mut patch = Map::new();
    for (key, field) in base.as_object().into_iter().flatten() {
        let field_patch = match draw.between(0, 10) {
            0 | 1 => Value::Null,
            2 => values::value(draw, VALUE_LEVELS),
            3..7 if field.is_object() => merge(draw, field),
            _ => continue,
        };
        patch.insert(key.clone(), field_patch);
    }

    if patch.is_empty() || draw.chance(400) {
        patch.insert(values::key(draw), values::value(draw, VALUE_LEVELS + 1));
    }
    Value::Object(patch)
}

/// The pointer and the amount of an increment, usually of an existing integer.
pub(super) fn increment(draw: &mut Draw, base: &Value) -> (String, i64) {
    let integers: Vec<String> =
        pointers(base).into_iter().filter(|pointer| base.pointer(pointer).is_some_and(Value::is_i64)).collect();
    let pointer = if integers.is_empty() || draw.chance(300) {
        insertion_pointer(draw, base)
    } else {
        draw.pick(&integers).clone()
    };
    (pointer, values::step(draw))
}

/// A pointer at which an `add` succeeds. It may name an existing field.
fn insertion_pointer(draw: &mut Draw, value: &Value) -> String {
    let containers = containers(value);
    let (pointer, container) = draw.pick(&containers);
    let token = match container {
        // An index may equal the length. That appends, and so does `-`.
        Value::Array(elements) => match draw.index(elements.len() + 2) {
            index if index <= elements.len() => index.to_string(),
            _ => "-".to_owned(),
        },
        Value::Object(_) | Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            escaped(&values::key(draw))
        }
    };
    format!("{pointer}/{token}")
}

/// Pointers to all fields and elements.
pub(super) fn pointers(value: &Value) -> Vec<String> {
    let mut found = Vec::new();
    walk(value, "", &mut |pointer, _| found.push(pointer.to_owned()));
    found
}

/// The root and the objects and arrays within [`LEVEL_MAX`], each with its pointer.
fn containers(value: &Value) -> Vec<(String, &Value)> {
    let mut found = vec![(String::new(), value)];
    walk(value, "", &mut |pointer, value| {
        if (value.is_object() || value.is_array()) && pointer.matches('/').count() < LEVEL_MAX {
            found.push((pointer.to_owned(), value));
        }
    });
    found
}

/// Visits every descendant of `value`, parents first.
fn walk<'a>(value: &'a Value, pointer: &str, visit: &mut dyn FnMut(&str, &'a Value)) {
    let mut step = |token: String, child: &'a Value| {
        let pointer = format!("{pointer}/{token}");
        visit(&pointer, child);
        walk(child, &pointer, visit);
    };
    match value {
        Value::Object(fields) => fields.iter().for_each(|(key, field)| step(escaped(key), field)),
        Value::Array(elements) => {
            for (index, element) in elements.iter().enumerate() {
                step(index.to_string(), element);
            }
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}
