//! Three-way merge of a submitted form with the stored record.
//!
//! A form carries its baseline: a hash per field, or the entries of a string list. Only fields that the user changed
//! are written. Concurrent changes to a field are disputes, except in string lists, which merge by entry.
//!
//! The three sides are `was` (the baseline), `mine` (the user's input) and `theirs` (what is stored now):
//!
//! | `was` | `mine` | `theirs` | Result |
//! |---|---|---|---|
//! | 1 | 1 | 3 | nothing is written |
//! | 1 | 2 | 1 | 2 is written |
//! | 1 | 2 | 3 | a dispute: the user must choose |
//! | a, b | a, c | a, b, d | a, d, c is written |

use std::collections::HashSet;

use knot_domain::accounts::Refusal;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::form::Fields;

/// The fields of a record or form, by name.
pub(crate) type Values = Map<String, Value>;

/// The form field that holds the [`Baseline`].
const WAS: &str = "was";
/// Prefix of fields that choose `mine` or `theirs`.
pub(crate) const CHOICE: &str = "choice:";
/// The length of a field's hash, which is enough to avoid accidental collisions.
const HASH_CHARS: usize = 16;

/// What a form showed when it was rendered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Baseline(Values);

impl Baseline {
    pub(crate) fn new(shown: &Values) -> Self {
        let mut baseline = Values::new();
        for (name, value) in shown {
            let entry = if as_string_list(value).is_some() { value.clone() } else { hash(value).into() };
            baseline.insert(name.clone(), entry);
        }
        Self(baseline)
    }

    pub(crate) fn read(fields: &Fields) -> Option<Self> {
        serde_json::from_str(fields.get(WAS)).ok().map(Self)
    }

    pub(crate) fn text(&self) -> String {
        Value::from(self.0.clone()).to_string()
    }
}

/// The input of a submitted form, with its baseline.
pub(crate) struct Submission {
    was: Baseline,
    mine: Values,
}

impl Submission {
    /// Drops the input of each field for which the user has chosen "theirs" after a dispute.
    pub(crate) fn new(was: Baseline, mut mine: Values, fields: &Fields) -> Self {
        for (name, choice) in fields.with_prefix(CHOICE) {
            if choice == "theirs" {
                mine.remove(name);
            }
        }
        Self { was, mine }
    }

    /// Merges the input into `stored`, as [`Merged::new`] does.
    pub(crate) fn merge(&self, shown: &Values, stored: &Values) -> Merged {
        Merged::new(&self.was, &self.mine, shown, stored)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Merged {
    /// Fields that the user changed.
    pub(crate) changed: Values,
    /// Fields concurrently changed to a different value.
    pub(crate) disputed: Vec<String>,
}

impl Merged {
    /// Merges the input `mine` into the stored record `stored`. `shown` is the part of `stored` visible in forms.
    pub(crate) fn new(was: &Baseline, mine: &Values, shown: &Values, stored: &Values) -> Self {
        let mut merged = Self::default();
        for (name, mine) in mine {
            // Ignore fields absent from the baseline.
            let Some(was) = was.0.get(name) else { continue };
            let stored = stored.get(name).unwrap_or(&Value::Null);
            match (as_string_list(was), as_string_list(mine), as_string_list(stored)) {
                (Some(was), Some(mine), Some(stored)) => {
                    if let Some(list) = merged_list(&was, &mine, &stored) {
                        merged.changed.insert(name.clone(), list.into());
                    }
                }
                _ => merged.merge_field(name, was, mine, shown.get(name).unwrap_or(&Value::Null)),
            }
        }
        merged
    }

    /// The fields to write. Fails if any field is disputed.
    pub(crate) fn undisputed(self) -> Result<Values, Refusal> {
        if self.disputed.is_empty() { Ok(self.changed) } else { Err(Refusal::Disputed(self.disputed)) }
    }

    /// Picks the stored values of the disputed fields, which the form offers as "theirs".
    pub(crate) fn theirs(&self, shown: Values) -> Values {
        shown.into_iter().filter(|(name, _)| self.disputed.contains(name)).collect()
    }

    /// Merges a field that is not a string list.
    fn merge_field(&mut self, name: &str, was: &Value, mine: &Value, theirs: &Value) {
        // An empty list of rows looks like a string list, so it was not hashed.
        let was = was.as_str().map_or_else(|| hash(was), str::to_owned);
        let my_hash = hash(mine);
        let their_hash = hash(theirs);

        // The user has left the field alone, or has entered what is stored already.
        if was == my_hash || my_hash == their_hash {
            return;
        }

        // A disputed field counts as changed too, so that the form shows the user's input again.
        if was != their_hash {
            self.disputed.push(name.to_owned());
        }
        self.changed.insert(name.to_owned(), mine.clone());
    }
}

pub(crate) fn to_values(record: &impl Serialize) -> Values {
    match serde_json::to_value(record) {
        Ok(Value::Object(fields)) => fields,
        Ok(_) | Err(_) => Values::new(),
    }
}

/// Overlays `changed` on `record`. Fails on a type mismatch.
pub(crate) fn with_changes<T: Serialize + DeserializeOwned>(
    record: &T,
    changed: Values,
) -> Result<T, serde_json::Error> {
    let mut fields = to_values(record);
    fields.extend(changed);
    T::deserialize(Value::from(fields))
}

fn as_string_list(value: &Value) -> Option<Vec<&str>> {
    value.as_array()?.iter().map(Value::as_str).collect()
}

/// Applies the form's additions and removals. Returns `None` if nothing changes.
fn merged_list(was: &[&str], mine: &[&str], stored: &[&str]) -> Option<Vec<String>> {
    // The client controls the list sizes, so avoid quadratic time.
    let [in_was, in_mine, in_stored] = [was, mine, stored].map(|list| list.iter().copied().collect::<HashSet<&str>>());
    let is_removed = |entry: &str| in_was.contains(entry) && !in_mine.contains(entry);
    let is_added = |entry: &str| !in_was.contains(entry) && !in_stored.contains(entry);

    let kept = stored.iter().copied().filter(|entry| !is_removed(entry));
    let added = mine.iter().copied().filter(|entry| is_added(entry));
    let list: Vec<&str> = kept.chain(added).collect();
    (list != stored).then(|| list.into_iter().map(str::to_owned).collect())
}

fn hash(value: &Value) -> String {
    let text = normalize(value, false).to_string();
    blake3::hash(text.as_bytes()).to_hex().chars().take(HASH_CHARS).collect()
}

/// Normalizes line breaks: browsers rewrite them, and strip them from the single-line inputs of rows.
fn normalize(value: &Value, is_in_row: bool) -> Value {
    match value {
        Value::String(text) if is_in_row => text.replace(['\r', '\n'], "").trim().into(),
        Value::String(text) => text.replace('\r', "").into(),
        Value::Array(items) => items.iter().map(|item| normalize(item, true)).collect(),
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| (name.clone(), normalize(value, true));
            fields.iter().map(field).collect::<Values>().into()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => value.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn values(value: Value) -> Values {
        value.as_object().unwrap().clone()
    }

    fn merged(was: Value, mine: Value, theirs: Value) -> (Value, Vec<String>) {
        let theirs = values(theirs);
        let Merged { changed, disputed } = Merged::new(&Baseline::new(&values(was)), &values(mine), &theirs, &theirs);
        (changed.into(), disputed)
    }

    #[test]
    fn writes_only_changed_fields() {
        for (was, mine, theirs, changed, disputed) in [
            (json!({"a": 1}), json!({"a": 1}), json!({"a": 1}), json!({}), &[][..]),
            (json!({"a": 1, "b": "x"}), json!({"a": 2, "b": "x"}), json!({"a": 1, "b": "y"}), json!({"a": 2}), &[]),
            (json!({"a": 1}), json!({"a": 2}), json!({"a": 2}), json!({}), &[]),
            (json!({"a": 1}), json!({"a": 2}), json!({"a": 3}), json!({"a": 2}), &["a"]),
            (json!({"a": [{"n": 1}]}), json!({"a": [{"n": 2}]}), json!({"a": []}), json!({"a": [{"n": 2}]}), &["a"]),
            (json!({"a": []}), json!({"a": [{"n": 1}]}), json!({"a": []}), json!({"a": [{"n": 1}]}), &[]),
            (json!({"a": 1}), json!({"a": 1, "new": 2}), json!({"a": 1}), json!({}), &[]),
        ] {
            assert_eq!(
                merged(was.clone(), mine.clone(), theirs),
                (changed, disputed.iter().map(|&name| name.to_owned()).collect()),
                "{was} {mine}"
            );
        }
    }

    #[test]
    fn lists_merge_by_entry() {
        for (was, mine, theirs, changed) in [
            (json!(["a", "b"]), json!(["a", "c"]), json!(["a", "b", "d"]), json!({"l": ["a", "d", "c"]})),
            (json!([]), json!(["a"]), json!(["a"]), json!({})),
            (json!(["a"]), json!([]), json!([]), json!({})),
            (json!(["a", "b"]), json!(["b", "a"]), json!(["a", "b"]), json!({})),
        ] {
            let values = |list: &Value| json!({"l": list});
            assert_eq!(
                merged(values(&was), values(&mine), values(&theirs)),
                (changed, Vec::new()),
                "{was} {mine} {theirs}"
            );
        }
        // Entries hidden from the form survive.
        let (shown, stored) = (values(json!({"l": ["1"]})), values(json!({"l": ["1", "4711"]})));
        let found = Merged::new(&Baseline::new(&shown), &values(json!({"l": []})), &shown, &stored);
        assert_eq!(Value::from(found.changed), json!({"l": ["4711"]}));
    }

    #[test]
    fn browser_line_endings_are_not_changes() {
        let was = json!({"job": "image: a\nports:\n", "rows": [{"text": "one\ntwo"}]});
        let mine = json!({"job": "image: a\r\nports:\r\n", "rows": [{"text": "onetwo"}]});
        assert_eq!(merged(was.clone(), mine, was.clone()), (json!({}), Vec::new()));
        // Removing a trailing newline is a real change.
        let mine = json!({"job": "image: a\nports:"});
        assert_eq!(merged(was.clone(), mine.clone(), was), (mine, Vec::new()));
    }

    #[test]
    fn long_lists_merge_quickly() {
        const MANY: usize = 100_000;
        let list = |text: &str| json!({"l": (0..MANY).map(|at| format!("{text}{at}")).collect::<Vec<_>>()});
        let (changed, _) = merged(list("b"), list("a"), list("b"));
        assert_eq!(changed, list("a"));
    }

    #[test]
    fn baseline_round_trips() {
        let baseline = Baseline::new(&values(json!({"name": "a", "zones": ["!gb"]})));
        assert!(!baseline.text().contains("\"a\"") && baseline.text().contains("!gb"));
        let sent = format!("/x?was={}", knot_routes::api::path::encode(&baseline.text()));
        assert_eq!(Baseline::read(&Fields::from_query(&sent.parse().unwrap())), Some(baseline));
        assert_eq!(Baseline::read(&Fields::default()), None);
    }
}
