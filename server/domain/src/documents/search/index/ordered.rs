//! Finds the documents that come first in an order whose first field is indexed.
//!
//! An *entry* of an index is a field's number, a value and a document's key, as bytes that sort like the value. A
//! *span* is a range of entries. Each document has exactly one entry for a field as a whole, its *single value*.
//!
//! Entries with the same value bytes form a *group*. The groups are in the order of that field, and the entries of a
//! group in key order. If the order has no second field, that is the order of its documents too, and a group can be
//! split. Otherwise whole groups are taken, and the caller sorts their documents. A group of shortened strings is also
//! taken whole, because its strings may differ.
//!
//! For example, take the entries `1 a`, `2 b`, `2 c` and `3 d` of the field `n`, and ask for two keys. `order=n` gives
//! `a` and `b`. `order=n,title` also gives `c`, whose title may sort before that of `b`.

use std::cmp::Ordering;
use std::collections::{BTreeSet, btree_set};

use super::requirement::Requirements;
use super::spans::{Span, intersection, starting_with};
use super::{Entry, Index, NULL_OR_MISSING, TEXT_BYTES_MAX, bytes_of, key_of, single_values};
use crate::accounts::KeySet;
use crate::documents::search::attribute::Subject;
use crate::documents::search::filter::Filter;
use crate::documents::search::order::{SortField, SortKey, SortOrder};

/// Asks for the keys that come first in an order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeadingQuery<'a> {
    pub(crate) order: &'a SortOrder,
    pub(crate) after: Option<&'a SortKey>,
    pub(crate) filter: Option<&'a Filter>,
    /// The answer has at least this many keys that follow `after`, unless there are fewer.
    pub(crate) wanted: usize,
}

/// The answer to a [`LeadingQuery`]: the keys that may match, from its cursor up to `first_omitted`.
#[derive(Debug)]
pub(crate) struct Leading {
    pub(crate) field: String,
    pub(crate) keys: BTreeSet<String>,
    field_number: u8,
    sorted_by: SortField,
    /// The first entry that was not taken. `None` if all were.
    first_omitted: Option<Position>,
}

/// A place among the entries of one field.
#[derive(Debug)]
struct Position {
    group: Vec<u8>,
    /// Empty unless the group is split.
    key: Vec<u8>,
}

/// Iterates over a span group by group, in either direction. The entries of a group always ascend.
struct EntriesByGroup<'a> {
    index: &'a Index,
    /// The entries to return next: the rest of the span when ascending, and the rest of a group when descending.
    current: btree_set::Range<'a, Entry>,
    /// When descending, the entries of the groups that are still to come. They lie between `from` and `to`.
    lower: btree_set::Range<'a, Entry>,
    from: &'a [u8],
    to: &'a [u8],
}

impl Leading {
    /// Whether the keys reach to the end of the order.
    pub(crate) const fn is_all(&self) -> bool {
        self.first_omitted.is_none()
    }

    /// Whether a document precedes the entries that were not taken. One of `keys` may have moved behind them since.
    pub(crate) fn covers(&self, document: Subject<'_>) -> bool {
        let Some(omitted) = &self.first_omitted else { return true };
        let group = bytes_of(&[self.field_number], &self.sorted_by.attribute.value_in(document));
        compare(&self.sorted_by, &group, &omitted.group).then_with(|| document.key.as_bytes().cmp(&omitted.key)).is_lt()
    }
}

impl Index {
    /// Whether the first field of the order is indexed.
    pub(crate) fn sorts(&self, order: &SortOrder) -> bool {
        self.fields.iter().any(|field| field.attribute == order.first_field().attribute)
    }

    /// The first readable keys that may match. `None` if the field is not indexed, or after passing `entries_max`
    /// entries.
    pub(crate) fn leading(&self, query: LeadingQuery<'_>, readable: &KeySet, entries_max: usize) -> Option<Leading> {
        let LeadingQuery { order, after, filter, wanted } = query;
        let by = order.first_field();
        let (number, field) = (0..=u8::MAX).zip(&self.fields).find(|(_, field)| field.attribute == by.attribute)?;
        let start = match after {
            Some(after) => Some(Position::from_sort_key(order, number, after)?),
            None => None,
        };

        // A condition on the sorted field itself narrows the spans to walk.
        let requirements = filter.map(|filter| Requirements::new(filter, &self.fields)).unwrap_or_default().all;
        let on_sorted_field =
            requirements.iter().find(|requirement| requirement.field == number && requirement.is_single_valued);
        let all = [single_values(number)];
        let spans =
            spans_in_order(number, by, start.as_ref(), on_sorted_field.map_or(&all, |requirement| &requirement.spans));
        let entries = spans.iter().flat_map(|span| EntriesByGroup::new(self, span, by));

        let mut keys = BTreeSet::new();
        let mut keys_after_cursor = 0;
        let mut last_group = None;
        let mut first_omitted = None;
        for (passed, entry) in entries.enumerate() {
            let group = group_of_entry(entry);
            let key = key_of(entry);
            if keys_after_cursor >= wanted && (can_split(order, group) || last_group != Some(group)) {
                first_omitted = Some(Position::new(order, group.to_vec(), key.as_bytes()));
                break;
            }
            if passed >= entries_max {
                return None;
            }
            last_group = Some(group);

            if readable.contains(key) && self.may_match(key, &requirements) {
                // If the cursor's group is taken whole, any of its documents may belong to an earlier page.
                let surely_follows = can_split(order, group) || start.as_ref().is_none_or(|start| start.group != group);
                keys_after_cursor += usize::from(surely_follows);
                keys.insert(key.to_owned());
            }
        }

        // The index could not read these documents, so any of them may come first.
        keys.extend(self.unknown_among(readable));
        Some(Leading { field: field.name.clone(), keys, field_number: number, sorted_by: by.clone(), first_omitted })
    }
}

impl Position {
    fn new(order: &SortOrder, group: Vec<u8>, key: &[u8]) -> Self {
        let key = if can_split(order, &group) { key.to_vec() } else { Vec::new() };
        Self { group, key }
    }

    /// The position of a client's cursor. Returns `None` if the cursor is malformed.
    fn from_sort_key(order: &SortOrder, field_number: u8, cursor: &SortKey) -> Option<Self> {
        let (value, rest) = order.first_value(cursor)?;
        Some(Self::new(order, group_of_sort_value(field_number, value), rest))
    }
}

impl<'a> EntriesByGroup<'a> {
    fn new(index: &'a Index, (from, to): &'a Span, by: &SortField) -> Self {
        let all = index.between(from, to);
        let none = index.between(to, to);
        if by.is_descending {
            Self { index, current: none, lower: all, from, to }
        } else {
            Self { index, current: all, lower: none, from, to }
        }
    }
}

impl<'a> Iterator for EntriesByGroup<'a> {
    type Item = &'a Entry;

    fn next(&mut self) -> Option<&'a Entry> {
        if let Some(entry) = self.current.next() {
            return Some(entry);
        }

        // The greatest remaining entry belongs to the next group.
        let last = self.lower.next_back()?;
        let group = group_of_entry(last);
        let group_start = group.max(self.from);
        let group_end = self.to;
        self.to = group_start;

        // A group of one entry needs no search in the tree.
        let is_alone = self.lower.clone().next_back().is_none_or(|next| !next.starts_with(group));
        if is_alone {
            return Some(last);
        }

        self.current = self.index.between(group_start, group_end);
        self.lower = self.index.between(self.from, group_start);
        self.current.next()
    }
}

/// Whether the entries of this group are in the order of its documents.
fn can_split(order: &SortOrder, group: &[u8]) -> bool {
    // Besides its text, a group has the number of its field, a tag and an end.
    order.has_one_field() && group.len() < TEXT_BYTES_MAX + 3
}

fn group_of_entry(entry: &[u8]) -> &[u8] {
    &entry[..entry.len() - key_of(entry).len()]
}

/// The group of a `value` from a sort key, which keeps more of a string than the index does. A string is one byte for
/// its type, its text, and a zero.
fn group_of_sort_value(number: u8, mut value: Vec<u8>) -> Vec<u8> {
    if value.is_empty() {
        value.push(NULL_OR_MISSING);
    } else if value.len() > 1 + TEXT_BYTES_MAX {
        value.truncate(1 + TEXT_BYTES_MAX);
        value.push(0);
    }
    [vec![number], value].concat()
}

/// The `required` spans of a field's single values that follow `start`, in the order in which to walk them.
fn spans_in_order(number: u8, by: &SortField, start: Option<&Position>, required: &[Span]) -> Vec<Span> {
    let mut rest_of_group = Vec::new();
    // In the index, null sorts after all other single values. An order can put it at either end.
    let mut values = vec![(vec![number], vec![number, NULL_OR_MISSING])];
    let mut nulls = vec![starting_with(vec![number, NULL_OR_MISSING])];

    if let Some(Position { group, key }) = start {
        let (from, to) = starting_with(group.clone());
        // Appending a zero gives the least bytes that follow the entry at `start`.
        rest_of_group.push(([group, key, &[0][..]].concat(), to.clone()));

        // Remove the group of `start`, and all that precedes it.
        if is_null(group) {
            nulls.clear();
            if !by.has_nulls_first {
                values.clear();
            }
        } else {
            let later = if by.is_descending { (vec![number], from) } else { (to, vec![number, u8::MAX]) };
            values = intersection(&values, &[later]);
            if by.has_nulls_first {
                nulls.clear();
            }
        }
    }

    let rest_of_group = intersection(&rest_of_group, required);
    let nulls = intersection(&nulls, required);
    let mut values = intersection(&values, required);
    if by.is_descending {
        values.reverse();
    }
    if by.has_nulls_first { [rest_of_group, nulls, values].concat() } else { [rest_of_group, values, nulls].concat() }
}

/// Compares two groups in the order of the field.
fn compare(by: &SortField, one: &[u8], other: &[u8]) -> Ordering {
    let of_nulls = is_null(one).cmp(&is_null(other));
    let of_nulls = if by.has_nulls_first { of_nulls.reverse() } else { of_nulls };
    of_nulls.then(if by.is_descending { other.cmp(one) } else { one.cmp(other) })
}

fn is_null(group: &[u8]) -> bool {
    group.get(1) == Some(&NULL_OR_MISSING)
}
