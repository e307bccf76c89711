//! Finds the documents that come first in an order whose first field is indexed.
//!
//! Entries with the same value bytes form a *group*. The groups are in the order of that field, but the documents of
//! one group can be in any order. So whole groups are taken, and the caller sorts their documents.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;

use serde_json::Value;

use super::{Entry, Index, NULL_OR_MISSING, Span, TEXT_BYTES_MAX, bytes_of, intersection, key_of, under};
use crate::documents::search::filter::Filter;
use crate::documents::search::order::{SortField, SortKey, SortOrder};
use crate::documents::search::scalar::Scalar;

/// The keys that may match, from a position in the order up to the end of some group.
#[derive(Debug)]
pub(crate) struct Leading {
    pub(crate) field: String,
    pub(crate) keys: BTreeSet<String>,
    sorted_by: (u8, SortField),
    /// `None` if no group is left.
    first_left: Option<Vec<u8>>,
}

impl Leading {
    pub(crate) const fn is_all(&self) -> bool {
        self.first_left.is_none()
    }

    /// Whether a document with this value precedes the groups that were left. One that has changed since need not.
    pub(crate) fn covers(&self, document: &Value) -> bool {
        let (number, field) = &self.sorted_by;
        let group = || bytes_of(&[*number], &field.path.find(document).map_or(Scalar::Null, Scalar::of));
        self.first_left.as_ref().is_none_or(|left| compare(field, &group(), left).is_lt())
    }
}

impl Index {
    pub(crate) fn sorts(&self, order: &SortOrder) -> bool {
        self.fields.iter().any(|field| field.path == order.first_field().path)
    }

    /// At least `wanted` keys besides those in the group of `after`, unless there are fewer. `None` if the field is not
    /// indexed, or after passing `entries_max` entries.
    pub(crate) fn leading(
        &self,
        (order, after): (&SortOrder, Option<&SortKey>),
        filter: Option<&Filter>,
        is_wanted: impl Fn(&str) -> bool,
        (wanted, entries_max): (usize, usize),
    ) -> Option<Leading> {
        let by = order.first_field();
        let (number, field) = (0..=u8::MAX).zip(&self.fields).find(|(_, field)| field.path == by.path)?;
        let start = match after {
            Some(after) => Some(group_of_cursor(number, order.first_value(after)?)),
            None => None,
        };
        let requirements = filter.map(|filter| self.requirements(filter)).unwrap_or_default();
        let own = requirements.iter().find(|it| it.field == usize::from(number) && !it.is_of_elements);
        let spans = spans_in_order(number, by, start.as_deref(), own.map(|own| &own.spans[..]));

        let (mut keys, mut counted, mut last, mut first_left) = (BTreeSet::new(), 0, None, None);
        for (passed, entry) in spans.iter().flat_map(|span| self.entries_in(span, by.is_descending)).enumerate() {
            let key = key_of(entry);
            let group = &entry[..entry.len() - key.len()];
            if counted >= wanted && last != Some(group) {
                first_left = Some(group.to_vec());
                break;
            }
            (passed < entries_max).then(|| last = Some(group))?;
            if is_wanted(key) && self.meets(key, &requirements) {
                counted += usize::from(start.as_deref() != Some(group));
                keys.insert(key.to_owned());
            }
        }
        keys.extend(self.unknown.iter().filter(|key| is_wanted(key)).map(|key| key.to_string()));
        Some(Leading { field: field.name.clone(), keys, sorted_by: (number, by.clone()), first_left })
    }

    fn entries_in<'a>(&'a self, (from, to): &'a Span, is_descending: bool) -> impl Iterator<Item = &'a Entry> {
        let mut entries = self.entries.range::<[u8], _>((Bound::Included(&from[..]), Bound::Excluded(&to[..])));
        std::iter::from_fn(move || if is_descending { entries.next_back() } else { entries.next() })
    }
}

/// The index keeps less of a string than a sort key does.
fn group_of_cursor(number: u8, mut value: Vec<u8>) -> Vec<u8> {
    if value.is_empty() {
        value.push(NULL_OR_MISSING);
    } else if value.len() > 1 + TEXT_BYTES_MAX {
        value.truncate(1 + TEXT_BYTES_MAX);
        value.push(0);
    }
    [vec![number], value].concat()
}

/// The spans of a field's single values from the group `start` on, within those that a condition has `required`.
fn spans_in_order(number: u8, by: &SortField, start: Option<&[u8]>, required: Option<&[Span]>) -> Vec<Span> {
    let nulls = under(vec![number, NULL_OR_MISSING]);
    let mut values = vec![(vec![number], nulls.0.clone())];
    let mut nulls = vec![nulls];
    match start {
        Some(start) if is_null(start) && !by.has_nulls_first => values.clear(),
        Some(start) if !is_null(start) => {
            let (from, to) = under(start.to_vec());
            let rest = if by.is_descending { (vec![number], to) } else { (from, vec![number, u8::MAX]) };
            values = intersection(&values, &[rest]);
            nulls.retain(|_| !by.has_nulls_first);
        }
        Some(_) | None => {}
    }
    let [mut values, nulls] = [values, nulls].map(|spans| required.map(|it| intersection(&spans, it)).unwrap_or(spans));
    if by.is_descending {
        values.reverse();
    }
    if by.has_nulls_first { [nulls, values].concat() } else { [values, nulls].concat() }
}

fn compare(by: &SortField, one: &[u8], other: &[u8]) -> Ordering {
    let of_nulls = is_null(one).cmp(&is_null(other));
    let of_nulls = if by.has_nulls_first { of_nulls.reverse() } else { of_nulls };
    of_nulls.then(if by.is_descending { other.cmp(one) } else { one.cmp(other) })
}

fn is_null(group: &[u8]) -> bool {
    group.get(1) == Some(&NULL_OR_MISSING)
}
