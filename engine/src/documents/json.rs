//! JSON limits, pointers (RFC 6901), merge patches (RFC 7396) and patches (RFC 6902). Recursion is bounded by
//! [`JSON_DEPTH_MAX`].

pub(super) mod patch;

use std::ops::{AddAssign, SubAssign};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use smallvec::SmallVec;

use super::{EditRefused, JSON_DEPTH_MAX, JSON_NODES_MAX};

/// What a scalar other than a text adds to the size of a document.
pub(super) const SCALAR_BYTES: usize = 8;
/// The fields that can identify an object in an array, in order of priority.
pub(super) const IDENTIFYING_FIELDS: [&str; 5] = ["id", "_id", "key", "uuid", "name"];

/// The field and value by which a PUT recognises an object in an array, if no other element has them.
#[must_use]
pub fn element_identifier(element: &Value) -> Option<(&'static str, &Value)> {
    let identifier = |field| element.get(field).filter(|id| id.is_string() || id.is_number()).map(|id| (field, id));
    IDENTIFYING_FIELDS.into_iter().find_map(identifier)
}

/// Checks that the value is an object within the limits on depth and nodes.
pub(super) fn check(value: &Value) -> Result<(), EditRefused> {
    fields(value, JSON_NODES_MAX).map(drop)
}

/// The fields of a valid document that has at most `nodes_max` fields and elements.
pub(super) fn fields(value: &Value, mut nodes_max: usize) -> Result<&Map<String, Value>, EditRefused> {
    let fields = object(value)?;
    measure(value, 0, &mut nodes_max).map(|()| fields)
}

pub(super) fn object(value: &Value) -> Result<&Map<String, Value>, EditRefused> {
    value.as_object().ok_or_else(|| EditRefused::NotAnObject(kind(value)))
}

/// Checks only the depth. The nodes are counted in the edit's result.
pub(super) fn check_part(value: &Value, level: usize) -> Result<(), EditRefused> {
    let mut room = usize::MAX;
    measure(value, level, &mut room)
}

/// Checks the depth of a value at nesting `level`, and subtracts its fields and elements from `room`.
fn measure(value: &Value, level: usize, room: &mut usize) -> Result<(), EditRefused> {
    let is_container = value.is_object() || value.is_array();
    if is_container && level >= JSON_DEPTH_MAX {
        return Err(EditRefused::TooDeep);
    }

    let fields = match value {
        Value::Object(fields) => fields.len(),
        Value::Array(elements) => elements.len(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => 0,
    };
    *room = room.checked_sub(fields).ok_or(EditRefused::TooManyNodes)?;

    match value {
        Value::Object(fields) => fields.values().try_for_each(|value| measure(value, level + 1, room)),
        Value::Array(elements) => elements.iter().try_for_each(|value| measure(value, level + 1, room)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Ok(()),
    }
}

/// The fields in the order of their names, even if another crate has enabled serde_json's `preserve_order`.
pub(super) fn sorted(fields: &Map<String, Value>) -> impl Iterator<Item = (&str, &Value)> {
    let mut sorted: SmallVec<(&str, &Value), 8> = fields.iter().map(|(name, field)| (&**name, field)).collect();
    sorted.sort_unstable_by_key(|(name, _)| *name);
    sorted.into_iter()
}

pub(super) fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

/// What the limits of a document count.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Size {
    /// The fields and elements at all levels.
    pub(super) nodes: usize,
    /// The bytes of all names and texts, and [`SCALAR_BYTES`] for each other scalar.
    pub(super) bytes: usize,
}

impl Size {
    /// Measures a value, which is itself no node. Its depth must already be checked.
    pub(super) fn from_value(value: &Value) -> Self {
        match value {
            Value::Object(fields) => {
                Self::from_children(fields.iter().map(|(name, field)| (&**name, Self::from_value(field))))
            }
            Value::Array(elements) => {
                Self::from_children(elements.iter().map(|element| ("", Self::from_value(element))))
            }
            Value::String(text) => Self { nodes: 0, bytes: text.len() },
            Value::Null | Value::Bool(_) | Value::Number(_) => Self { nodes: 0, bytes: SCALAR_BYTES },
        }
    }

    /// The JSON of a value of this size has at least this many bytes.
    pub(super) fn json_bytes_min(self) -> usize {
        /// One character, and a comma or bracket.
        const NODE_BYTES_MIN: usize = 2;

        // `bytes` charges a fixed size for a scalar, whose JSON may be shorter. Any node may be such a scalar.
        let text_bytes_min = self.bytes.saturating_sub(SCALAR_BYTES * self.nodes);
        text_bytes_min + NODE_BYTES_MIN * self.nodes
    }

    /// Measures a container by the names and sizes of its values.
    pub(super) fn from_children<'a>(children: impl Iterator<Item = (&'a str, Self)>) -> Self {
        let mut size = Self::default();
        for (name, child) in children {
            size += Self { nodes: 1 + child.nodes, bytes: name.len() + child.bytes };
        }
        size
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.nodes += other.nodes;
        self.bytes += other.bytes;
    }
}

impl SubAssign for Size {
    fn sub_assign(&mut self, other: Self) {
        self.nodes -= other.nodes;
        self.bytes -= other.bytes;
    }
}

/// Splits a JSON pointer into its unescaped tokens. Returns `None` if it is malformed.
pub(crate) fn pointer_tokens(pointer: &str) -> Option<Vec<String>> {
    if pointer.is_empty() {
        return Some(Vec::new());
    }
    pointer.strip_prefix('/')?.split('/').map(unescape).collect()
}

fn unescape(token: &str) -> Option<String> {
    let mut text = String::with_capacity(token.len());
    let mut characters = token.chars();
    while let Some(character) = characters.next() {
        match character {
            '~' => text.push(match characters.next()? {
                '0' => '~',
                '1' => '/',
                _ => return None,
            }),
            _ => text.push(character),
        }
    }
    Some(text)
}

/// Escapes a field name or index, and appends it to a JSON pointer.
pub(crate) fn pointer_push(pointer: &mut String, token: &str) {
    pointer.push('/');
    for character in token.chars() {
        match character {
            '~' => pointer.push_str("~0"),
            '/' => pointer.push_str("~1"),
            _ => pointer.push(character),
        }
    }
}

/// Parses a pointer's token as an index. RFC 6901 forbids signs and leading zeros.
pub(super) fn array_index(token: &str) -> Option<usize> {
    let well_formed = token.bytes().all(|byte| byte.is_ascii_digit()) && (token == "0" || !token.starts_with('0'));
    if well_formed { token.parse().ok() } else { None }
}

pub(super) fn merge_patch(target: Value, patch: &Value) -> Result<Value, EditRefused> {
    check_part(patch, 0)?;
    Ok(merged(target, patch))
}

/// The patch's depth must already be checked.
pub(super) fn merged(mut target: Value, patch: &Value) -> Value {
    merge(&mut target, patch);
    target
}

/// Applies a merge patch (RFC 7396). The patch's depth must already be checked.
#[doc(hidden)]
pub fn merge(target: &mut Value, patch: &Value) {
    let Value::Object(fields) = patch else {
        *target = patch.clone();
        return;
    };

    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(into) = target else { return };
    for (key, field) in fields {
        if field.is_null() {
            into.remove(key);
        } else {
            merge(into.entry(key.as_str()).or_insert(Value::Null), field);
        }
    }
}

pub(super) fn json_patch(mut target: Value, patch: &Value) -> Result<Value, EditRefused> {
    patch::apply(&mut target, patch).map(|()| target)
}

fn lookup<'a>(value: &'a Value, path: &[String]) -> Option<&'a Value> {
    path.iter().try_fold(value, |value, token| match value {
        Value::Object(fields) => fields.get(token),
        Value::Array(elements) => elements.get(array_index(token)?),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    })
}

pub(super) fn lookup_mut<'a>(value: &'a mut Value, path: &[String]) -> Option<&'a mut Value> {
    path.iter().try_fold(value, |value, token| match value {
        Value::Object(fields) => fields.get_mut(token),
        Value::Array(elements) => elements.get_mut(array_index(token)?),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => None,
    })
}

/// RFC 6902 equality: 1 equals 1.0.
fn same(left: &Value, right: &Value) -> bool {
    match (left, right) {
        (Value::Number(a), Value::Number(b)) => a == b || (a.is_f64() || b.is_f64()) && a.as_f64() == b.as_f64(),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(key, a)| b.get(key).is_some_and(|b| same(a, b)))
        }
        (
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) | Value::Array(_) | Value::Object(_),
            _,
        ) => left == right,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(target: Value, patch: Value) -> Result<Value, EditRefused> {
        json_patch(target, &patch)
    }

    #[test]
    fn the_examples_of_rfc_6902_appendix_a_hold() {
        let cases = [
            (
                json!({"foo": "bar"}),
                json!([{"op": "add", "path": "/baz", "value": "qux"}]),
                json!({"baz": "qux", "foo": "bar"}),
            ),
            (
                json!({"foo": ["bar", "baz"]}),
                json!([{"op": "add", "path": "/foo/1", "value": "qux"}]),
                json!({"foo": ["bar", "qux", "baz"]}),
            ),
            (json!({"baz": "qux", "foo": "bar"}), json!([{"op": "remove", "path": "/baz"}]), json!({"foo": "bar"})),
            (
                json!({"foo": ["bar", "qux", "baz"]}),
                json!([{"op": "remove", "path": "/foo/1"}]),
                json!({"foo": ["bar", "baz"]}),
            ),
            (
                json!({"baz": "qux", "foo": "bar"}),
                json!([{"op": "replace", "path": "/baz", "value": "boo"}]),
                json!({"baz": "boo", "foo": "bar"}),
            ),
            (
                json!({"foo": {"bar": "baz", "waldo": "fred"}, "qux": {"corge": "grault"}}),
                json!([{"op": "move", "from": "/foo/waldo", "path": "/qux/thud"}]),
                json!({"foo": {"bar": "baz"}, "qux": {"corge": "grault", "thud": "fred"}}),
            ),
            (
                json!({"foo": ["all", "grass", "cows", "eat"]}),
                json!([{"op": "move", "from": "/foo/1", "path": "/foo/3"}]),
                json!({"foo": ["all", "cows", "eat", "grass"]}),
            ),
            (
                json!({"baz": "qux", "foo": ["a", 2, "c"]}),
                json!([{"op": "test", "path": "/baz", "value": "qux"}, {"op": "test", "path": "/foo/1", "value": 2}]),
                json!({"baz": "qux", "foo": ["a", 2, "c"]}),
            ),
            (
                json!({"foo": "bar"}),
                json!([{"op": "add", "path": "/child", "value": {"grandchild": {}}}]),
                json!({"foo": "bar", "child": {"grandchild": {}}}),
            ),
            (
                json!({"foo": "bar"}),
                json!([{"op": "add", "path": "/baz", "value": "qux", "xyz": 123}]),
                json!({"foo": "bar", "baz": "qux"}),
            ),
            (
                json!({"/": 9, "~1": 10}),
                json!([{"op": "test", "path": "/~01", "value": 10}]),
                json!({"/": 9, "~1": 10}),
            ),
            (
                json!({"foo": ["bar"]}),
                json!([{"op": "add", "path": "/foo/-", "value": ["abc", "def"]}]),
                json!({"foo": ["bar", ["abc", "def"]]}),
            ),
            (
                json!({"a": 1}),
                json!([{"op": "copy", "from": "/a", "path": "/b"}, {"op": "test", "path": "/b", "value": 1.0}]),
                json!({"a": 1, "b": 1}),
            ),
            (json!({"a": 1}), json!([{"op": "add", "path": "", "value": {"b": 2}}]), json!({"b": 2})),
        ];
        for (target, patch, expected) in cases {
            assert_eq!(patched(target, patch.clone()), Ok(expected), "{patch}");
        }
    }

    #[test]
    fn patches_that_rfc_6902_forbids_are_refused() {
        let target = json!({"foo": "bar", "list": [1], "~1": 10});
        let cases = [
            json!([{"op": "add", "path": "/baz/bat", "value": "qux"}]),
            json!([{"op": "add", "path": "/list/2", "value": 1}]),
            json!([{"op": "add", "path": "/list/01", "value": 1}]),
            json!([{"op": "add", "path": "/list/+1", "value": 1}]),
            json!([{"op": "add", "path": "/foo/x", "value": 1}]),
            json!([{"op": "add", "path": "foo", "value": 1}]),
            json!([{"op": "add", "path": "/a~2", "value": 1}]),
            json!([{"op": "add", "path": "/a"}]),
            json!([{"op": "remove", "path": "/none"}]),
            json!([{"op": "remove", "path": "/list/-"}]),
            json!([{"op": "replace", "path": "/none", "value": 1}]),
            json!([{"op": "move", "from": "", "path": "/foo"}]),
            json!([{"op": "copy", "from": "/none", "path": "/foo"}]),
            json!([{"op": "mend", "path": "/foo"}]),
            json!([{"path": "/foo"}]),
            json!([1]),
            json!({"op": "remove", "path": "/foo"}),
        ];
        for patch in cases {
            let outcome = patched(target.clone(), patch.clone());
            assert!(matches!(outcome, Err(EditRefused::Patch(_))), "{patch}: {outcome:?}");
        }
        let failing = json!([{"op": "remove", "path": "/foo"}, {"op": "test", "path": "/~01", "value": "10"}]);
        assert_eq!(patched(target, failing), Err(EditRefused::PatchTest(1)));
    }

    #[test]
    fn a_patch_that_copies_a_document_into_itself_meets_a_limit() {
        let doubling = vec![json!({"op": "copy", "from": "/a", "path": "/a/-"}); 40];
        assert_eq!(json_patch(json!({"a": [""]}), &Value::Array(doubling)), Err(EditRefused::TooManyNodes));
        let wide: Vec<Value> =
            (0..10_000).map(|i| json!({"op": "copy", "from": "/a", "path": format!("/{i}")})).collect();
        let outcome = json_patch(json!({"a": "x".repeat(1 << 16)}), &Value::Array(wide));
        assert_eq!(outcome, Err(EditRefused::TooLarge));
    }

    #[test]
    fn the_examples_of_rfc_7396_appendix_a_hold() {
        let cases = [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "b"}), json!({"b": "c"}), json!({"a": "b", "b": "c"})),
            (json!({"a": "b"}), json!({"a": null}), json!({})),
            (json!({"a": "b", "b": "c"}), json!({"a": null}), json!({"b": "c"})),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "c"}), json!({"a": ["b"]}), json!({"a": ["b"]})),
            (json!({"a": {"b": "c"}}), json!({"a": {"b": "d", "c": null}}), json!({"a": {"b": "d"}})),
            (json!({"a": [{"b": "c"}]}), json!({"a": [1]}), json!({"a": [1]})),
            (json!(["a", "b"]), json!(["c", "d"]), json!(["c", "d"])),
            (json!({"a": "b"}), json!(["c"]), json!(["c"])),
            (json!({"a": "foo"}), json!(null), json!(null)),
            (json!({"e": null}), json!({"a": 1}), json!({"e": null, "a": 1})),
            (json!([1, 2]), json!({"a": "b", "c": null}), json!({"a": "b"})),
            (json!({}), json!({"a": {"bb": {"ccc": null}}}), json!({"a": {"bb": {}}})),
        ];
        for (target, patch, expected) in cases {
            assert_eq!(merge_patch(target, &patch), Ok(expected), "{patch}");
        }
    }

    #[test]
    fn depth_and_nodes_are_limited() {
        let nested = |levels| (1..levels).fold(json!({}), |inner, _| json!({"a": inner}));
        assert_eq!(check(&nested(JSON_DEPTH_MAX)), Ok(()));
        assert_eq!(check(&nested(JSON_DEPTH_MAX + 1)), Err(EditRefused::TooDeep));
        let wide = |nodes: usize| json!({"a": vec![0; nodes - 1]});
        assert_eq!(check(&wide(JSON_NODES_MAX)), Ok(()));
        assert_eq!(check(&wide(JSON_NODES_MAX + 1)), Err(EditRefused::TooManyNodes));
        assert_eq!(check(&json!([])), Err(EditRefused::NotAnObject("an array")));
    }

    #[test]
    fn pointers_escape_and_unescape() {
        let mut pointer = String::new();
        pointer_push(&mut pointer, "a/b~c");
        pointer_push(&mut pointer, "");
        assert_eq!(pointer, "/a~1b~0c/");
        assert_eq!(pointer_tokens(&pointer), Some(vec!["a/b~c".to_owned(), String::new()]));
        assert_eq!(pointer_tokens("a"), None);
        assert_eq!(pointer_tokens("/~"), None);
    }
}
