//! Three-way merge of JSON values, for the editor's input and for `knot doc revert`. Fields that both sides changed
//! differently are disputes for the caller to resolve.

use std::collections::BTreeMap;

use knot_engine::documents::element_identifier;
use serde_json::{Map, Value};

use crate::pointer::{below, unescape};

/// Beyond this, the whole document is one dispute.
const DISPUTES_MAX: usize = 100;

/// A place that both sides have changed differently.
#[derive(Clone, Debug, PartialEq)]
pub struct Dispute {
    /// RFC 6901; empty for the whole document.
    pub pointer: String,
    /// `None` if removed.
    pub mine: Option<Value>,
    /// `None` if removed.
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

/// Disputes the whole document. Used when the base is unknown.
pub fn whole(mine: &Value, theirs: &Value) -> Merged {
    let dispute = Dispute { pointer: String::new(), mine: Some(mine.clone()), theirs: Some(theirs.clone()) };
    Merged { value: mine.clone(), disputes: if mine == theirs { Vec::new() } else { vec![dispute] } }
}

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
    merged.or_else(|| {
        disputes.push(Dispute { pointer: pointer.to_owned(), mine: mine.cloned(), theirs: theirs.cloned() });
        mine.cloned()
    })
}

fn merge_objects(pointer: &str, sides: [&Map<String, Value>; 3], disputes: &mut Vec<Dispute>) -> Value {
    let [_, mine, theirs] = sides;
    let names = mine.keys().chain(theirs.keys().filter(|name| !mine.contains_key(*name)));
    let field = |name: &String| {
        let here = below(pointer, name);
        Some((name.clone(), merge_at(&here, sides.map(|side| side.get(name)), disputes)?))
    };
    names.filter_map(field).collect::<Map<_, _>>().into()
}

/// Merges equal-length arrays by index, unless an index names different elements. Otherwise the changed ranges must not
/// overlap.
fn merge_arrays(pointer: &str, sides: [&Vec<Value>; 3], disputes: &mut Vec<Dispute>) -> Option<Value> {
    let [base, mine, theirs] = sides;
    if mine.len() == base.len() && theirs.len() == base.len() {
        return merge_by_index(pointer, sides, disputes);
    }
    let (my_begin, my_end) = changed(base, mine);
    let (their_begin, their_end) = changed(base, theirs);
    let stretch = |side: &[Value], begin: usize, end: usize| {
        let end = side.len().saturating_sub(base.len().saturating_sub(end));
        side.get(begin..end).map(<[Value]>::to_vec)
    };
    let (my_part, their_part) = (stretch(mine, my_begin, my_end)?, stretch(theirs, their_begin, their_end)?);
    let parts = if their_end <= my_begin {
        [(their_begin, their_end, their_part), (my_begin, my_end, my_part)]
    } else if my_end <= their_begin {
        [(my_begin, my_end, my_part), (their_begin, their_end, their_part)]
    } else {
        return None;
    };
    let mut merged = Vec::new();
    let mut kept = 0;
    for (begin, end, part) in parts {
        merged.extend_from_slice(base.get(kept..begin)?);
        merged.extend(part);
        kept = end;
    }
    merged.extend_from_slice(base.get(kept..)?);
    Some(merged.into())
}

fn merge_by_index(pointer: &str, sides: [&Vec<Value>; 3], disputes: &mut Vec<Dispute>) -> Option<Value> {
    let names = sides.map(|side| side.iter().map(element_name).collect::<Vec<_>>());
    let counts = names.each_ref().map(|names| {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        names.iter().for_each(|name| *counts.entry(name).or_default() += 1);
        counts
    });
    let count = |side: usize, name: &str| counts.get(side).and_then(|counts| counts.get(name)).copied().unwrap_or(0);
    let (mut merged, mut found) = (Vec::new(), Vec::new());
    for at in 0..sides[0].len() {
        let (here, values @ [base, mine, theirs]) = (format!("{pointer}/{at}"), sides.map(|side| side.get(at)));
        let [was, my_name, their_name] = names.each_ref().map(|names| names.get(at).map_or("", String::as_str));
        let is_one_element = was == my_name && was == their_name && (0..3).all(|side| count(side, was) == 1);
        let has_moved = |side: usize, name: &str| name != was && (count(0, name) > 0 || count(side, was) > 0);
        if mine == base || theirs == base || mine == theirs || is_one_element {
            merged.extend(merge_at(&here, values, &mut found));
        } else if has_moved(1, my_name) || has_moved(2, their_name) {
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

/// The range of `base` from the first difference to the last.
fn changed(base: &[Value], side: &[Value]) -> (usize, usize) {
    let begin = base.iter().zip(side).take_while(|(one, other)| one == other).count();
    let rest = base.len().min(side.len()) - begin;
    let same = base.iter().rev().zip(side.iter().rev()).take(rest).take_while(|(one, other)| one == other).count();
    (begin, base.len() - same)
}

/// Sets or removes the value at `pointer`. Returns false for an invalid path.
pub fn put(document: &mut Value, pointer: &str, value: Option<&Value>) -> bool {
    let Some((above, name)) = pointer.rsplit_once('/') else {
        *document = value.cloned().unwrap_or_default();
        return value.is_some();
    };
    let name = unescape(name);
    match (document.pointer_mut(above), value) {
        (Some(Value::Object(fields)), Some(value)) => {
            fields.insert(name, value.clone());
            true
        }
        (Some(Value::Object(fields)), None) => {
            fields.remove(&name);
            true
        }
        (Some(Value::Array(items)), Some(value)) => {
            let item = name.parse::<usize>().ok().and_then(|at| items.get_mut(at));
            item.map(|item| *item = value.clone()).is_some()
        }
        (Some(_) | None, _) => false,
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

    #[test]
    fn put_sets_and_removes_by_pointer() {
        let mut document = json!({"a/b": [1, {"c": 2}], "d": 3});
        assert!(put(&mut document, "/a~1b/1/c", Some(&json!(4))) && put(&mut document, "/d", None));
        assert!(put(&mut document, "/new", Some(&json!(5))));
        assert!(!put(&mut document, "/none/there", Some(&json!(6))) && !put(&mut document, "/a~1b/9", Some(&json!(6))));
        assert_eq!(document, json!({"a/b": [1, {"c": 4}], "new": 5}));
        assert!(put(&mut document, "", Some(&json!({}))) && document == json!({}));
    }
}
