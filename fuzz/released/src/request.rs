//! What clients send and read. Random requests use few names and values, so that concurrent ones often collide.

use std::fmt;

use serde_json::{Value, json};

use crate::random::Random;

/// Notes use the field with the empty name too.
const FIELDS: [&str; 11] = ["a", "a", "a", "l", "l", "l", "id", "id", "n", "n", ""];

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) body: Body,
    /// The idempotency key.
    pub(crate) key: Option<usize>,
}

#[derive(Clone)]
pub(crate) enum Body {
    Put(Value),
    MergePatch(Value),
    JsonPatch(Value),
    Increment { pointer: String, by: i64 },
    Delete,
}

/// All that a client sees of a document. It is text, because `Value` takes 0.0 and -0.0 for equal.
#[derive(Debug, PartialEq)]
pub(crate) struct Reading {
    pub(crate) exists: bool,
    pub(crate) json: String,
    pub(crate) conflicts: Vec<String>,
}

impl Request {
    /// Whether it is a JSON Patch with a key, which may move a value that it has written itself.
    pub(crate) fn may_move_own_value(&self) -> bool {
        let Body::JsonPatch(Value::Array(operations)) = &self.body else { return false };
        self.key.is_some() && operations.iter().skip(1).any(|operation| operation["op"] == "move")
    }
}

pub(crate) fn creation(random: &mut Random) -> Request {
    let document = json!({ "l": [value(random, 2), value(random, 2), value(random, 1)], "a": value(random, 2) });
    Request { body: Body::Put(document), key: None }
}

/// Draws a request that usually fits the document.
pub(crate) fn edit(random: &mut Random, mut document: Value) -> Request {
    let body = match random.below(30) {
        0 => Body::Delete,
        1..5 => Body::Increment { pointer: pointer(random, &document), by: random.pick(&[1, 2]) },
        5..7 => Body::MergePatch(object(random, 3)),
        7..17 => {
            for _ in 0..=random.below(2) {
                mutate_inside(random, &mut document);
            }
            if random.one_in(6) { Body::MergePatch(document) } else { Body::Put(document) }
        }
        _ => {
            let operations = random.pick(&[1, 1, 1, 1, 1, 2, 3]);
            Body::JsonPatch((0..operations).map(|_| patch_operation(random, &document)).collect())
        }
    };
    Request { body, key: random.one_in(3).then(|| random.below(1000)) }
}

/// Draws a request that overwrites at least 1,000 values, whatever the previous rewrite was.
pub(crate) fn rewrite(random: &mut Random) -> Request {
    let row = |_| -> Value { (0..50).map(|column| (format!("c{column}"), random.below(1 << 20))).collect() };
    let rows: Value = (0..21).map(row).collect();
    Request { body: Body::MergePatch(json!({ "n": rows })), key: None }
}

fn value(random: &mut Random, depth: usize) -> Value {
    match random.below(if depth == 0 { 5 } else { 11 }) {
        0..3 => json!(random.below(3)),
        3 => json!("s"),
        4 => random.pick(&[json!(null), json!(0.0), json!(-0.0), json!(true)]),
        5..8 if random.one_in(40) => (0..60 + random.below(80)).collect(),
        5..8 => (0..random.below(4)).map(|_| value(random, depth - 1)).collect(),
        _ => object(random, depth),
    }
}

fn object(random: &mut Random, depth: usize) -> Value {
    (0..=random.below(3)).map(|_| (random.pick(&FIELDS), value(random, depth - 1))).collect()
}

fn pointer(random: &mut Random, parent: &Value) -> String {
    let token = match parent {
        Value::Object(fields) if fields.is_empty() || random.one_in(6) => random.pick(&FIELDS).to_owned(),
        Value::Object(fields) => random.pick(&fields.keys().collect::<Vec<_>>()).clone(),
        Value::Array(_) if random.one_in(7) => "-".to_owned(),
        Value::Array(elements) => random.below(elements.len()).to_string(),
        _ if random.one_in(40) => "x".to_owned(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => return String::new(),
    };

    let step = format!("/{token}");
    match parent.pointer(&step) {
        Some(child) if !random.one_in(5) => step + &pointer(random, child),
        Some(_) | None => step,
    }
}

fn patch_operation(random: &mut Random, document: &Value) -> Value {
    let path = if random.one_in(80) { String::new() } else { pointer(random, document) };
    match random.pick(&["add", "add", "add", "remove", "replace", "move", "move", "move", "copy", "test"]) {
        "remove" => json!({ "op": "remove", "path": path }),
        op @ ("move" | "copy") => {
            let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
            let sibling = format!("{parent}/{}", random.below(3));
            let from = if random.one_in(3) { pointer(random, document) } else { sibling };
            json!({ "op": op, "path": path, "from": from })
        }
        op => json!({ "op": op, "path": path, "value": value(random, 2) }),
    }
}

/// Changes one field or element of a container, at any depth, or replaces a scalar.
fn mutate_inside(random: &mut Random, target: &mut Value) {
    if let Value::Object(fields) = target {
        let name = random.pick(&FIELDS);
        match (fields.get_mut(name), random.below(8)) {
            (Some(_), 0) => drop(fields.remove(name)),
            (Some(child), 2..) => mutate_inside(random, child),
            _ => drop(fields.insert(name.to_owned(), value(random, 2))),
        }
    } else if let Value::Array(elements) = target {
        let index = random.below(elements.len());
        match if elements.is_empty() { 0 } else { random.below(8) } {
            0 => elements.push(value(random, 1)),
            1 => elements.insert(index, value(random, 1)),
            2 => drop(elements.remove(index)),
            3 => {
                let moved = elements.remove(index);
                elements.insert(random.below(elements.len() + 1), moved);
            }
            4 => elements[index] = value(random, 2),
            _ => mutate_inside(random, &mut elements[index]),
        }
    } else {
        *target = value(random, 2);
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(key) = self.key {
            write!(f, "(key {key}) ")?;
        }
        match &self.body {
            Body::Put(value) => write!(f, "puts {value}"),
            Body::MergePatch(patch) => write!(f, "merge-patches {patch}"),
            Body::JsonPatch(patch) => write!(f, "patches {patch}"),
            Body::Increment { pointer, by } => write!(f, "increments {pointer} by {by}"),
            Body::Delete => write!(f, "deletes"),
        }
    }
}
