//! The stored form of decisions: `"decisions": {"ID RIGHT": VALUE}`.
//!
//! An id is a counter, which rises with each write of the record, followed by random digits. Each key is written once,
//! so decisions never conflict, and only a write that has seen one can remove it.

use std::collections::BTreeMap;

use serde_json::{Value, json};

const FIELD: &str = "decisions";
const COUNTER_DIGITS: usize = 8;
const RANDOM_DIGITS: usize = 12;
/// A record keeps the decisions about this many rights, and forgets those that were decided longest ago.
const RIGHTS_MAX: usize = 2_048;

/// The decisions of one record that no later decision has replaced, by right.
#[derive(Debug)]
pub(crate) struct Decisions<'a>(BTreeMap<&'a str, Vec<Decision<'a>>>);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Decision<'a> {
    pub(crate) id: &'a str,
    pub(crate) value: &'a Value,
}

/// A merge patch to which a writer adds its decisions. They all have one id.
pub(crate) struct DecidingPatch<'a> {
    /// The decisions that the writer has seen, and not replaced so far.
    seen: Decisions<'a>,
    id: String,
    patch: Value,
}

impl<'a> Decisions<'a> {
    pub(crate) fn new(record: &'a Value) -> Self {
        let mut by_right: BTreeMap<&str, Vec<Decision<'_>>> = BTreeMap::new();
        for (key, value) in record[FIELD].as_object().into_iter().flatten() {
            if let Some((id, right)) = key.split_once(' ') {
                by_right.entry(right).or_default().push(Decision { id, value });
            }
        }
        Self(by_right)
    }

    /// The decisions about one right, in the order of their ids.
    pub(crate) fn about(&self, right: &str) -> &[Decision<'a>] {
        self.0.get(right).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&'a str, &[Decision<'a>])> {
        self.0.iter().map(|(right, decisions)| (*right, decisions.as_slice()))
    }

    /// The rights that have several decisions.
    pub(super) fn concurrent(&self) -> impl Iterator<Item = (&'a str, &[Decision<'a>])> {
        self.iter().filter(|(_, decisions)| decisions.len() > 1)
    }
}

impl Decision<'_> {
    /// The merge patch that stores this decision about `right`.
    pub(super) fn patch(&self, right: &str) -> Value {
        json!({FIELD: {format!("{} {right}", self.id): self.value}})
    }
}

impl<'a> DecidingPatch<'a> {
    /// `stored` is the record from which the writer has computed `patch`, and `random` is a fresh id.
    pub(crate) fn new(stored: &'a Value, patch: Value, random: &str) -> Self {
        let seen = Decisions::new(stored);
        let last_id = seen.0.values().flatten().map(|decision| decision.id).max();
        let last_counter = last_id.and_then(|id| u32::from_str_radix(id.get(..COUNTER_DIGITS)?, 16).ok());

        let counter = last_counter.unwrap_or(0).saturating_add(1);
        Self { seen, id: format!("{counter:0COUNTER_DIGITS$x}{random:.RANDOM_DIGITS$}"), patch }
    }

    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Replaces the decisions about a right. `value` must not be null.
    pub(crate) fn decide(&mut self, right: &str, value: impl Into<Value>) {
        self.forget(right);
        self.patch[FIELD][format!("{} {right}", self.id)] = value.into();
    }

    /// Returns the merge patch.
    pub(crate) fn finish(mut self) -> Value {
        // Concurrent decisions stay, because a right would widen without them.
        let single = self.seen.iter().filter(|(_, decisions)| decisions.len() == 1);
        let mut by_age: Vec<(&str, &str)> = single.map(|(right, decisions)| (decisions[0].id, right)).collect();
        by_age.sort_unstable();

        for (_, right) in by_age.into_iter().rev().skip(RIGHTS_MAX) {
            self.forget(right);
        }
        self.patch
    }

    fn forget(&mut self, right: &str) {
        for Decision { id, .. } in self.seen.0.remove(right).unwrap_or_default() {
            self.patch[FIELD][format!("{id} {right}")] = Value::Null;
        }
    }
}

/// Removes the decisions from a settled record.
pub(crate) fn without_decisions(mut record: Value) -> Value {
    if let Some(fields) = record.as_object_mut() {
        fields.remove(FIELD);
    }
    record
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_record_forgets_its_oldest_single_decision() {
        let mut stored = json!({FIELD: {"00000001a both": true, "00000001b both": false}});
        for number in 2..RIGHTS_MAX + 3 {
            stored[FIELD][format!("{number:08x}a right{number}")] = false.into();
        }

        let patch = DecidingPatch::new(&stored, json!({}), "c").finish();
        assert_eq!(patch, json!({FIELD: {"00000002a right2": null}}));
    }
}
