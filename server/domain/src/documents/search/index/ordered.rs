//! Finds the documents that come first in an order whose first field is indexed.
//!
//! Entries with the same value bytes form a *group*. The groups are in the order of that field, and the entries of a
//! group in key order. If the order has no second field, that is the order of its documents too, and a group can be
//! split. Otherwise whole groups are taken, and the caller sorts their documents. So is a group of shortened strings.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use super::requirement::Requirements;
use super::spans::{Span, intersection, under};
use super::{Entry, Index, NULL_OR_MISSING, TEXT_BYTES_MAX, bytes_of, key_of, single_values};
use crate::accounts::KeySet;
use crate::documents::search::attribute::Subject;
use crate::documents::search::filter::Filter;
use crate::documents::search::order::{SortField, SortKey, SortOrder};

/// The keys that may match, from one position in the order up to another.
#[derive(Debug)]
pub(crate) struct Leading {
    pub(crate) field: String,
    pub(crate) keys: BTreeSet<String>,
    sorted_by: (u8, SortField),
    /// `None` if no entry is left.
    first_left: Option<Position>,
}

#[derive(Debug)]
struct Position {
    group: Vec<u8>,
    /// Empty unless the group is split.
    key: Vec<u8>,
}

impl Leading {
    pub(crate) const fn is_all(&self) -> bool {
        self.first_left.is_none()
    }

    /// Whether a document precedes the entries that were left. One that has changed since need not.
    pub(crate) fn covers(&self, document: Subject<'_>) -> bool {
        let ((number, field), Some(left)) = (&self.sorted_by, &self.first_left) else { return true };
        let group = bytes_of(&[*number], &field.attribute.of(document));
        compare(field, &group, &left.group).then_with(|| document.key.as_bytes().cmp(&left.key)).is_lt()
    }
}

impl Index {
    pub(crate) fn sorts(&self, order: &SortOrder) -> bool {
        self.fields.iter().any(|field| field.attribute == order.first_field().attribute)
    }

    /// At least `wanted` keys that follow `after`, unless there are fewer. `None` if the field is not indexed, or after
    /// passing `entries_max` entries.
    pub(crate) fn leading(
        &self,
        (order, after): (&SortOrder, Option<&SortKey>),
        filter: Option<&Filter>,
        readable: &KeySet,
        (wanted, entries_max): (usize, usize),
    ) -> Option<Leading> {
        let by = order.first_field();
        let (number, field) = (0..=u8::MAX).zip(&self.fields).find(|(_, field)| field.attribute == by.attribute)?;
        // Besides its text, a group has the number of its field, a tag and an end.
        let splits = |group: &[u8]| order.has_one_field() && group.len() < TEXT_BYTES_MAX + 3;
        let at = |group: Vec<u8>, key: &[u8]| Position {
            key: if splits(&group) { key.to_vec() } else { Vec::new() },
            group,
        };
        let start = match after {
            Some(after) => order.first_value(after).map(|(value, rest)| Some(at(group_of(number, value), rest)))?,
            None => None,
        };
        let requirements = filter.map(|filter| Requirements::of(filter, &self.fields)).unwrap_or_default().all;
        let own = requirements.iter().find(|it| it.field == number && it.is_of_one_value);
        let all = [single_values(number)];
        let spans = spans_in_order(number, by, start.as_ref(), own.map_or(&all, |own| &own.spans));

        let (mut keys, mut counted, mut last, mut first_left) = (BTreeSet::new(), 0, None, None);
        for (passed, entry) in spans.iter().flat_map(|span| self.entries_in(span, by.is_descending)).enumerate() {
            let (group, key) = (group_in(entry), key_of(entry));
            if counted >= wanted && (splits(group) || last != Some(group)) {
                first_left = Some(at(group.to_vec(), key.as_bytes()));
                break;
            }
            (passed < entries_max).then(|| last = Some(group))?;
            if readable.contains(key) && self.meets(key, &requirements, |it| &it.spans) {
                counted += usize::from(splits(group) || start.as_ref().is_none_or(|start| start.group != group));
                keys.insert(key.to_owned());
            }
        }
        keys.extend(self.unknown_among(readable));
        Some(Leading { field: field.name.clone(), keys, sorted_by: (number, by.clone()), first_left })
    }

    /// The entries of a group ascend in either direction.
    fn entries_in<'a>(&'a self, (from, to): &'a Span, is_descending: bool) -> impl Iterator<Item = &'a Entry> {
        let (all, none) = (self.between(from, to), self.between(to, to));
        let (mut group, mut below, mut end) = if is_descending { (none, all, &to[..]) } else { (all, none, &to[..]) };
        std::iter::from_fn(move || {
            group.next().or_else(|| {
                let last = below.next_back()?;
                let (start, group_end) = (group_in(last).max(&from[..]), end);
                end = start;
                if below.clone().next_back().is_none_or(|next| !next.starts_with(group_in(last))) {
                    return Some(last);
                }
                (group, below) = (self.between(start, group_end), self.between(from, start));
                group.next()
            })
        })
    }
}

fn group_in(entry: &[u8]) -> &[u8] {
    &entry[..entry.len() - key_of(entry).len()]
}

/// `value` is from a sort key, which keeps more of a string than the index does.
fn group_of(number: u8, mut value: Vec<u8>) -> Vec<u8> {
    if value.is_empty() {
        value.push(NULL_OR_MISSING);
    } else if value.len() > 1 + TEXT_BYTES_MAX {
        value.truncate(1 + TEXT_BYTES_MAX);
        value.push(0);
    }
    [vec![number], value].concat()
}

/// The `required` spans of a field's single values that follow `start`.
fn spans_in_order(number: u8, by: &SortField, start: Option<&Position>, required: &[Span]) -> Vec<Span> {
    let nulls = under(vec![number, NULL_OR_MISSING]);
    let (mut own, mut values, mut nulls) = (Vec::new(), vec![(vec![number], nulls.0.clone())], vec![nulls]);
    if let Some(Position { group, key }) = start {
        let (from, to) = under(group.clone());
        own.push(([group, key, &[0][..]].concat(), to.clone()));
        let later = if by.is_descending { (vec![number], from) } else { (to, vec![number, u8::MAX]) };
        if is_null(group) {
            values.retain(|_| by.has_nulls_first);
        } else {
            values = intersection(&values, &[later]);
        }
        nulls.retain(|_| !by.has_nulls_first && !is_null(group));
    }
    let [own, mut values, nulls] = [own, values, nulls].map(|spans| intersection(&spans, required));
    if by.is_descending {
        values.reverse();
    }
    if by.has_nulls_first { [own, nulls, values].concat() } else { [own, values, nulls].concat() }
}

fn compare(by: &SortField, one: &[u8], other: &[u8]) -> Ordering {
    let of_nulls = is_null(one).cmp(&is_null(other));
    let of_nulls = if by.has_nulls_first { of_nulls.reverse() } else { of_nulls };
    of_nulls.then(if by.is_descending { other.cmp(one) } else { one.cmp(other) })
}

fn is_null(group: &[u8]) -> bool {
    group.get(1) == Some(&NULL_OR_MISSING)
}
