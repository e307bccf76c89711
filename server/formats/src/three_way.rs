//! Three-way merge of JSON values, for `knot doc revert`. Fields that both sides changed
//! differently are disputes for the caller to resolve.
//!
//! *Mine* and *theirs* are two edited versions of one *base*. A parameter `sides` holds base, mine and theirs, in that
//! order.
//!
//! ```text
//!  base     {"a": 1, "b": 1, "c": 1}
//!  mine     {"a": 2, "b": 1, "c": 2}
//!  theirs   {"a": 1, "b": 3, "c": 3}
//!  merged   {"a": 2, "b": 3, "c": 2}    with a dispute at /c
//! ```

use std::collections::BTreeMap;

use knot_engine::documents::element_identifier;
use serde_json::{Map, Value};

use crate::pointer::below;

/// Beyond this, the whole document is one dispute.
const DISPUTES_MAX: usize = 100;

/// A place that both sides have changed differently.
#[derive(Clone, Debug, PartialEq)]
pub struct Dispute {
    /// A JSON Pointer (RFC 6901). It is empty for the whole document.
    pub pointer: String,
    /// My value, or `None` if I have removed it.
    pub mine: Option<Value>,
    /// Their value, or `None` if they have removed it.
    pub theirs: Option<Value>,
}

/// The result of [`merge`].
#[derive(Clone, Debug, PartialEq)]
pub struct Merged {
    /// Disputed fields have the value of `mine`.
    pub value: Value,
    /// Empty if the merge is clean.
    pub disputes: Vec<Dispute>,
}

/// Combines what `mine` and `theirs` have changed in `base`.
pub fn merge(base: &Value, mine: &Value, theirs: &Value) -> Merged {
    let mut disputes = Vec::new();
    let value = merge_at("", [Some(base), Some(mine), Some(theirs)], &mut disputes);
    if disputes.len() > DISPUTES_MAX {
        return whole(mine, theirs);
    }
    Merged { value: value.unwrap_or_default(), disputes }
}

/// Disputes the whole document.
fn whole(mine: &Value, theirs: &Value) -> Merged {
    let dispute = Dispute { pointer: String::new(), mine: Some(mine.clone()), theirs: Some(theirs.clone()) };
    Merged { value: mine.clone(), disputes: if mine == theirs { Vec::new() } else { vec![dispute] } }
}

/// Merges the values at `pointer`. `None` stands for a missing value, in `sides` and in the result.
fn merge_at(pointer: &str, sides: [Option<&Value>; 3], disputes: &mut Vec<Dispute>) -> Option<Value> {
    let [base, mine, theirs] = sides;
    if mine == theirs || theirs == base {
        return mine.cloned();
    }
    if mine == base {
        return theirs.cloned();
    }

    let merged = match (base, mine, theirs) {
        (base, Some(Value::Object(mine)), Some(Value::Object(theirs))) => {
            let nothing = Map::new();
            let base = base.and_then(Value::as_object).unwrap_or(&nothing);
            Some(merge_objects(pointer, [base, mine, theirs], disputes))
        }
        (Some(Value::Array(base)), Some(Value::Array(mine)), Some(Value::Array(theirs))) => {
            merge_arrays(pointer, [base, mine, theirs], disputes)
        }
        (None | Some(_), None | Some(_), None | Some(_)) => None,
    };
    if merged.is_some() {
        return merged;
    }

    disputes.push(Dispute { pointer: pointer.to_owned(), mine: mine.cloned(), theirs: theirs.cloned() });
    mine.cloned()
}

fn merge_objects(pointer: &str, sides: [&Map<String, Value>; 3], disputes: &mut Vec<Dispute>) -> Value {
    let [_, mine, theirs] = sides;
    let names = mine.keys().chain(theirs.keys().filter(|name| !mine.contains_key(*name)));

    let mut merged = Map::new();
    for name in names {
        let values = sides.map(|side| side.get(name));
        if let Some(value) = merge_at(&below(pointer, name), values, disputes) {
            merged.insert(name.clone(), value);
        }
    }
    Value::Object(merged)
}

/// Merges equal-length arrays by index, unless an index names different elements. Otherwise the changed ranges must not
/// overlap. Returns `None` if the whole array is in dispute.
fn merge_arrays(pointer: &str, sides: [&Vec<Value>; 3], disputes: &mut Vec<Dispute>) -> Option<Value> {
    let [base, mine, theirs] = sides;
    if mine.len() == base.len() && theirs.len() == base.len() {
        return merge_by_index(pointer, sides, disputes);
    }

    let my_splice = Splice::between(base, mine);
    let their_splice = Splice::between(base, theirs);
    let in_order = if their_splice.end <= my_splice.begin {
        [their_splice, my_splice]
    } else if my_splice.end <= their_splice.begin {
        [my_splice, their_splice]
    } else {
        return None;
    };

    let mut merged = Vec::new();
    let mut next = 0;
    for splice in in_order {
        merged.extend_from_slice(base.get(next..splice.begin)?);
        merged.extend_from_slice(splice.replacement);
        next = splice.end;
    }
    merged.extend_from_slice(base.get(next..)?);
    Some(merged.into())
}

/// Merges arrays of equal length. Returns `None`, and adds no dispute, if an element has moved where both sides
/// changed.
fn merge_by_index(pointer: &str, sides: [&Vec<Value>; 3], disputes: &mut Vec<Dispute>) -> Option<Value> {
    let names = sides.map(|side| side.iter().map(element_name).collect::<Vec<_>>());
    let indexes = names.each_ref().map(|names| NameIndex::new(names));
    let [base_names, my_names, their_names] = &indexes;

    let mut merged = Vec::new();
    let mut found = Vec::new();
    for (at, name) in base_names.names.iter().enumerate() {
        let here = format!("{pointer}/{at}");
        let values = sides.map(|side| side.get(at));
        let [base, mine, theirs] = values;

        let is_clean = mine == base || theirs == base || mine == theirs;
        let is_one_element = indexes.iter().all(|side| side.has_only_at(name, at));
        if is_clean || is_one_element {
            merged.extend(merge_at(&here, values, &mut found));
        } else if my_names.has_move_at(at, base_names) || their_names.has_move_at(at, base_names) {
            return None;
        } else {
            // Their element may be another one, so my edits of its fields must not reach it.
            found.push(Dispute { pointer: here, mine: mine.cloned(), theirs: theirs.cloned() });
            merged.extend(mine.cloned());
        }
    }

    disputes.extend(found);
    Some(merged.into())
}

/// An object's identifier, or else the element's text.
pub fn element_name(element: &Value) -> String {
    element_identifier(element).map_or_else(|| element.to_string(), |(field, id)| format!("{field} {id}"))
}

/// The [names](element_name) of an array's elements, and how often each occurs.
struct NameIndex<'a> {
    names: &'a [String],
    counts: BTreeMap<&'a str, usize>,
}

impl<'a> NameIndex<'a> {
    fn new(names: &'a [String]) -> Self {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for name in names {
            *counts.entry(name.as_str()).or_default() += 1;
        }
        Self { names, counts }
    }

    /// Whether the element at `at`, and no other, has this name.
    fn has_only_at(&self, name: &str, at: usize) -> bool {
        self.names[at] == name && self.counts.get(name) == Some(&1)
    }

    /// Whether an element of `base` has moved to the index `at`, or away from it.
    fn has_move_at(&self, at: usize, base: &Self) -> bool {
        let before = base.names[at].as_str();
        let now = self.names[at].as_str();
        now != before && (base.counts.contains_key(now) || self.counts.contains_key(before))
    }
}

/// One side's edit of an array: it replaces the elements `begin..end` of the base.
struct Splice<'a> {
    begin: usize,
    end: usize,
    replacement: &'a [Value],
}

impl<'a> Splice<'a> {
    /// The splice that reaches from the first difference to the last.
    fn between(base: &[Value], side: &'a [Value]) -> Self {
        let prefix = base.iter().zip(side).take_while(|(one, other)| one == other).count();
        let from_end = base[prefix..].iter().rev().zip(side[prefix..].iter().rev());
        let suffix = from_end.take_while(|(one, other)| one == other).count();
        Self { begin: prefix, end: base.len() - suffix, replacement: &side[prefix..side.len() - suffix] }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn merged(base: &Value, mine: &Value, theirs: &Value) -> (Value, Vec<String>) {
        let Merged { value, disputes } = merge(base, mine, theirs);
        (value, disputes.into_iter().map(|dispute| dispute.pointer).collect())
    }

    #[test]
    fn disjoint_edits_merge() {
        for (base, mine, theirs, both) in [
            (json!({"a": 1, "b": 1}), json!({"a": 2, "b": 1}), json!({"a": 1, "b": 2}), json!({"a": 2, "b": 2})),
            (json!({"a": 1, "b": 1}), json!({"b": 1}), json!({"a": 1, "b": 1, "c": 3}), json!({"b": 1, "c": 3})),
            (
                json!({"o": {"x": 1}}),
                json!({"o": {"x": 1, "y": 2}}),
                json!({"o": {"x": 9}}),
                json!({"o": {"x": 9, "y": 2}}),
            ),
            (json!({}), json!({"o": {"x": 1}}), json!({"o": {"y": 2}}), json!({"o": {"x": 1, "y": 2}})),
            (json!([1, 2, 3]), json!([9, 2, 3]), json!([1, 2, 8]), json!([9, 2, 8])),
            (json!([1, 2, 3]), json!([0, 1, 2, 3]), json!([1, 2, 8]), json!([0, 1, 2, 8])),
            (json!([1, 2, 3]), json!([1, 2]), json!([7, 1, 2, 3]), json!([7, 1, 2])),
            (json!([1]), json!([1, "mine"]), json!([1, "theirs", 0]), json!([1, "theirs", 0, "mine"])),
        ] {
            assert_eq!(merged(&base, &mine, &theirs), (both, Vec::new()), "{base} {mine} {theirs}");
        }
    }

    #[test]
    fn overlapping_edits_are_disputed() {
        for (base, mine, theirs, pointer) in [
            (json!({"a": 1}), json!({"a": 2}), json!({"a": 3}), "/a"),
            (json!({"a": 1}), json!({}), json!({"a": 3}), "/a"),
            (json!({"a/b": {"c~": 1}}), json!({"a/b": {"c~": 2}}), json!({"a/b": {"c~": [1]}}), "/a~1b/c~0"),
            (json!({"l": [1, 2]}), json!({"l": [1, 3]}), json!({"l": [1]}), "/l"),
            (json!({"l": [{"n": 1}]}), json!({"l": [{"n": 2}]}), json!({"l": [{"n": 3}]}), "/l/0"),
            (json!([{"id": 1, "n": 1}]), json!([{"id": 1, "n": 2}]), json!([{"id": 1, "n": 3}]), "/0/n"),
            // An edit never reaches the element that has replaced or passed its own.
            (json!([{"u": "ann", "r": 0}]), json!([{"u": "ann", "r": 9}]), json!([{"u": "bob", "r": 0}]), "/0"),
            (json!([{"id": 1}, {"id": 2}]), json!([{"id": 1, "r": 9}, {"id": 2}]), json!([{"id": 2}, {"id": 1}]), ""),
        ] {
            assert_eq!(merged(&base, &mine, &theirs), (mine, vec![pointer.to_owned()]), "{base} {theirs}");
        }
        let many = |text: &str| (0..=DISPUTES_MAX).map(|at| (at.to_string(), json!(text))).collect::<Value>();
        assert_eq!(merged(&many("a"), &many("b"), &many("c")).1, [""], "so many are one");
    }
}
