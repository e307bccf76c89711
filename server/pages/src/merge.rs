//! Three-way merge of a submitted form with the stored record.
//!
//! A form carries its baseline: a hash per field, or the entries of a string list. Only fields that the user changed
//! are written. Concurrent changes to a field are disputes, except in string lists, which merge by entry.

use std::collections::HashSet;

use knot_domain::accounts::Refusal;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::form::Fields;

pub(crate) type Values = Map<String, Value>;

/// The form field that holds the [`Baseline`].
const WAS: &str = "was";
/// Prefix of fields that choose `mine` or `theirs`.
pub(crate) const CHOICE: &str = "choice:";
/// Long enough to avoid accidental collisions.
const HASH_CHARS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Baseline(Values);

impl Baseline {
    pub(crate) fn of(shown: &Values) -> Self {
        let hash = |(name, value): (&String, &Value)| {
            let hash = if texts(value).is_some() { value.clone() } else { hash(value).into() };
            (name.clone(), hash)
        };
        Self(shown.iter().map(hash).collect())
    }

    pub(crate) fn read(fields: &Fields) -> Option<Self> {
        serde_json::from_str(fields.get(WAS)).ok().map(Self)
    }

    pub(crate) fn text(&self) -> String {
        Value::from(self.0.clone()).to_string()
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
            match (texts(was), texts(mine), texts(stored)) {
                (Some(was), Some(mine), Some(stored)) => {
                    if let Some(list) = merged_list(&was, &mine, &stored) {
                        merged.changed.insert(name.clone(), list.into());
                    }
                }
                _ => merged.take(name, was, mine, shown.get(name).unwrap_or(&Value::Null)),
            }
        }
        merged
    }

    pub(crate) fn undisputed(self) -> Result<Values, Refusal> {
        if self.disputed.is_empty() { Ok(self.changed) } else { Err(Refusal::Disputed(self.disputed)) }
    }

    fn take(&mut self, name: &str, was: &Value, mine: &Value, theirs: &Value) {
        // An empty list of rows looks like a string list, so it was not hashed.
        let was = was.as_str().map_or_else(|| hash(was), str::to_owned);
        let (my_hash, their_hash) = (hash(mine), hash(theirs));
        if was == my_hash || my_hash == their_hash {
            return;
        }
        if was != their_hash {
            self.disputed.push(name.to_owned());
        }
        self.changed.insert(name.to_owned(), mine.clone());
    }
}

/// Drops the fields for which the user chose "theirs".
pub(crate) fn chosen(mut mine: Values, fields: &Fields) -> Values {
    for (name, _) in fields.below(CHOICE).into_iter().filter(|(_, choice)| *choice == "theirs") {
        mine.remove(name);
    }
    mine
}

pub(crate) fn to_values(record: &impl Serialize) -> Values {
    match serde_json::to_value(record) {
        Ok(Value::Object(fields)) => fields,
        Ok(_) | Err(_) => Values::new(),
    }
}

/// Overlays `changed` on `record`. Fails on a type mismatch.
pub(crate) fn with<T: Serialize + DeserializeOwned>(record: &T, changed: Values) -> Result<T, serde_json::Error> {
    let mut fields = to_values(record);
    fields.extend(changed);
    T::deserialize(Value::from(fields))
}

fn texts(value: &Value) -> Option<Vec<&str>> {
    value.as_array()?.iter().map(Value::as_str).collect()
}

/// Applies the form's additions and removals. Returns `None` if nothing changes.
fn merged_list(was: &[&str], mine: &[&str], stored: &[&str]) -> Option<Vec<String>> {
    // The client controls the list sizes, so avoid quadratic time.
    let [in_was, in_mine, in_stored] = [was, mine, stored].map(|list| list.iter().copied().collect::<HashSet<&str>>());
    let is_kept = |entry: &&&str| in_mine.contains(**entry) || !in_was.contains(**entry);
    let is_added = |entry: &&&str| !in_was.contains(**entry) && !in_stored.contains(**entry);
    let list: Vec<&str> = stored.iter().filter(is_kept).chain(mine.iter().filter(is_added)).copied().collect();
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
        let Merged { changed, disputed } = Merged::new(&Baseline::of(&values(was)), &values(mine), &theirs, &theirs);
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
        let found = Merged::new(&Baseline::of(&shown), &values(json!({"l": []})), &shown, &stored);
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
        let baseline = Baseline::of(&values(json!({"name": "a", "zones": ["!gb"]})));
        assert!(!baseline.text().contains("\"a\"") && baseline.text().contains("!gb"));
        let sent = format!("/x?was={}", knot_routes::api::path::encode(&baseline.text()));
        assert_eq!(Baseline::read(&Fields::of(&sent.parse().unwrap())), Some(baseline));
        assert_eq!(Baseline::read(&Fields::default()), None);
    }
}
