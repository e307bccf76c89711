//! Finds the filters that a document matches, without trying all of them.
//!
//! Most live queries differ only in the value of one `eq`, such as `room.eq.r7`. Such a filter is indexed under that
//! value, and is tried only on documents that have it. Other filters are tried on every document.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;

use super::filter::{Check, Condition, Filter, Test};
use super::scalar::Scalar;
use super::syntax::FieldPath;

/// Longer strings are indexed under their beginning.
const TEXT_BYTES_MAX: usize = 128;

/// Filters by the numbers that their owner gives them.
#[derive(Debug, Default)]
pub(crate) struct FilterSet {
    filters: BTreeMap<u64, Arc<Filter>>,
    /// For each field, the bytes of a required value with the number of a filter that requires it.
    by_value: BTreeMap<FieldPath, BTreeSet<(Vec<u8>, u64)>>,
    /// The filters that are tried on every document.
    unindexed: BTreeSet<u64>,
}

impl FilterSet {
    pub(crate) fn is_empty(&self) -> bool {
        self.filters.is_empty()
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = u64> {
        self.filters.keys().copied()
    }

    pub(crate) fn insert(&mut self, number: u64, filter: Arc<Filter>) {
        match equality(&filter) {
            Some((path, values)) => {
                let indexed = self.by_value.entry(path.clone()).or_default();
                indexed.extend(values.iter().map(|value| (bytes_of(value), number)));
            }
            None => _ = self.unindexed.insert(number),
        }
        self.filters.insert(number, filter);
    }

    pub(crate) fn remove(&mut self, number: u64) {
        self.unindexed.remove(&number);
        let Some(filter) = self.filters.remove(&number) else { return };
        let Some((path, values)) = equality(&filter) else { return };
        let Some(indexed) = self.by_value.get_mut(path) else { return };

        for value in values {
            indexed.remove(&(bytes_of(value), number));
        }
        if indexed.is_empty() {
            self.by_value.remove(path);
        }
    }

    /// The numbers of the filters that the document matches.
    pub(crate) fn matching<'a>(&'a self, document: &'a Value) -> impl Iterator<Item = u64> {
        let indexed = self.by_value.iter().filter_map(|(path, indexed)| {
            let bytes = bytes_of(&Scalar::from_json(path.find(document)?));
            Some(indexed.range((bytes.clone(), 0)..=(bytes, u64::MAX)).map(|(_, number)| *number))
        });
        let tried = indexed.flatten().chain(self.unindexed.iter().copied());
        tried.filter(|number| self.filters.get(number).is_some_and(|filter| filter.matches(document)))
    }
}

/// A field that must have one of some values. A boolean is the last choice, because many filters share it.
fn equality(filter: &Filter) -> Option<(&FieldPath, &[Scalar<'static>])> {
    let equalities = filter.conditions().iter().filter_map(|condition| match condition {
        Condition::Test(Test { path, check: Check::OneOf(values), is_negated: false }) => Some((path, &values[..])),
        Condition::Test(_) | Condition::Any(_) => None,
    });
    let is_common = |values: &[Scalar<'_>]| matches!(values, [Scalar::Bool(_) | Scalar::Null, ..]);
    equalities.filter(|(_, values)| !values.is_empty()).min_by_key(|(_, values)| is_common(values))
}

fn bytes_of(value: &Scalar<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    value.write(TEXT_BYTES_MAX, &mut bytes);
    bytes
}
