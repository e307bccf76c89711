//! Field-level diffs of JSON values, for display.

use serde_json::Value;

use crate::pointer::below;

const DIFFERENCES_MAX: usize = 500;

/// What happened to the value at one pointer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It exists only in the later version.
    Added,
    /// It exists only in the earlier version.
    Removed,
    /// It exists in both versions, and differs.
    Changed,
}

impl Kind {
    /// The lower-case label for display.
    pub fn word(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Removed => "removed",
            Self::Changed => "changed",
        }
    }
}

/// One place at which two JSON values differ.
#[derive(Clone, Debug, PartialEq)]
pub struct Difference {
    /// A JSON Pointer (RFC 6901). It is empty for the whole value.
    pub pointer: String,
    /// Tells which of `before` and `after` are present.
    pub kind: Kind,
    /// The earlier value; `None` if it was added.
    pub before: Option<Value>,
    /// The later value; `None` if it was removed.
    pub after: Option<Value>,
}

/// The result of comparing two JSON values, bounded for display.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Differences {
    /// The first differences found, at most 500.
    pub shown: Vec<Difference>,
    /// The number of further differences, which are not shown.
    pub more: usize,
}

impl Differences {
    /// Compares objects by key and arrays by index.
    pub fn between(before: &Value, after: &Value) -> Self {
        let mut found = Self::default();
        found.compare("", Some(before), Some(after));
        found
    }

    /// Whether the comparison found no difference.
    pub fn is_empty(&self) -> bool {
        self.shown.is_empty()
    }

    /// Adds the differences at and below `pointer`. `None` means that a version has no value there.
    fn compare(&mut self, pointer: &str, before: Option<&Value>, after: Option<&Value>) {
        let kind = match (before, after) {
            (Some(Value::Object(before)), Some(Value::Object(after))) => {
                let added = after.keys().filter(|name| !before.contains_key(*name));
                for name in before.keys().chain(added) {
                    self.compare(&below(pointer, name), before.get(name), after.get(name));
                }
                return;
            }
            (Some(Value::Array(before)), Some(Value::Array(after))) => {
                for index in 0..before.len().max(after.len()) {
                    self.compare(&below(pointer, &index.to_string()), before.get(index), after.get(index));
                }
                return;
            }
            (before, after) if before == after => return,
            (None, _) => Kind::Added,
            (_, None) => Kind::Removed,
            (Some(_), Some(_)) => Kind::Changed,
        };

        if self.shown.len() < DIFFERENCES_MAX {
            self.shown.push(Difference {
                pointer: pointer.to_owned(),
                kind,
                before: before.cloned(),
                after: after.cloned(),
            });
        } else {
            self.more += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn summarize(before: &Value, after: &Value) -> Vec<(String, &'static str)> {
        let differences = Differences::between(before, after).shown;
        differences.into_iter().map(|difference| (difference.pointer, difference.kind.word())).collect()
    }

    #[test]
    fn reports_each_changed_field() {
        let before = json!({"name": "Ann", "age": 3, "home": {"town": "x", "a/b": 1}, "list": [1, 2, 3]});
        let after = json!({"name": "Anne", "age": 3, "home": {"a/b": 2, "street": null}, "list": [1, 5]});
        let mut found = summarize(&before, &after);
        found.sort();
        let expected = [
            ("/home/a~1b", "changed"),
            ("/home/street", "added"),
            ("/home/town", "removed"),
            ("/list/1", "changed"),
            ("/list/2", "removed"),
            ("/name", "changed"),
        ];
        assert_eq!(found, expected.map(|(pointer, word)| (pointer.to_owned(), word)));
        assert!(Differences::between(&before, &before).is_empty());
    }

    #[test]
    fn type_change_is_one_difference() {
        assert_eq!(summarize(&json!({"a": [1]}), &json!({"a": {"0": 1}})), [("/a".to_owned(), "changed")]);
        assert_eq!(summarize(&Value::Null, &json!({})), [(String::new(), "changed")]);
    }

    #[test]
    fn excess_differences_are_counted() {
        let after: Value = (0..DIFFERENCES_MAX + 7).map(|n| (n.to_string(), json!(n))).collect();
        let found = Differences::between(&json!({}), &after);
        assert_eq!((found.shown.len(), found.more), (DIFFERENCES_MAX, 7));
    }
}
