//! Decides which old element each element of a new array is. It pairs equal elements first, and then the others by
//! identifying field, position or similarity.
//!
//! This must stay exactly what [release 0.1.0](super) did, or stored documents would change their values.
//!
//! Each pass pairs old indexes with new ones, and searches only the gaps between the pairs of the pass
//! before. From `["a", {id: 1, n: 1}, "b"]` to `["a", "x", {id: 1, n: 2}, "c"]`, equality gives (0, 0), the `id` gives
//! (1, 2), and position gives (2, 3). `"x"` has no pair, so it was inserted.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::documents::subsequence::{Pair, ascending, common_subsequence, numbered};

/// A gap that needs more comparisons than this is not searched for similar elements.
const COMPARISONS_MAX: usize = 4_096;
/// The fields that can identify an object, in order of priority.
const IDENTIFYING_FIELDS: [&str; 3] = ["id", "key", "name"];

/// Pairs equal elements, and then modified ones in the gaps between them. Both indexes ascend. Unpaired elements are
/// deleted or inserted.
pub(super) fn pairs(old: &[Value], new: &[Value]) -> Vec<Pair> {
    let [old_numbers, new_numbers] = numbered([old, new].map(|values| values.iter().map(Value::to_string)));
    let equal = common_subsequence(&old_numbers, &new_numbers);
    let [whole_old, whole_new] = [old, new].map(|elements| Subarray { start: 0, elements });

    let mut pairs = Vec::with_capacity(equal.len());
    let mut old_gap_start = 0;
    let mut new_gap_start = 0;
    // The ends of the arrays close the last gap, and are no pair themselves.
    for (i, j) in equal.into_iter().chain([(old.len(), new.len())]) {
        pair_by_identity(whole_old.part(old_gap_start, i), whole_new.part(new_gap_start, j), &mut pairs);
        if i < old.len() {
            pairs.push((i, j));
        }
        old_gap_start = i + 1;
        new_gap_start = j + 1;
    }
    pairs
}

pub(super) fn has_same_identity(a: &Value, b: &Value) -> bool {
    identity(a).is_some_and(|a| identity(b) == Some(a))
}

/// A part of an array, which begins at the index `start` of the whole.
#[derive(Clone, Copy)]
struct Subarray<'a> {
    start: usize,
    elements: &'a [Value],
}

impl Subarray<'_> {
    fn part(&self, from: usize, to: usize) -> Self {
        Self { start: self.start + from, elements: self.elements.get(from..to).unwrap_or_default() }
    }

    /// Maps each identity that occurs once to its index in this subarray.
    fn identities(&self) -> BTreeMap<String, usize> {
        let mut indexes: BTreeMap<String, Option<usize>> = BTreeMap::new();
        for (index, element) in self.elements.iter().enumerate() {
            if let Some((field, value)) = identity(element) {
                indexes.entry(format!("{field} {value}")).and_modify(|index| *index = None).or_insert(Some(index));
            }
        }
        indexes.into_iter().filter_map(|(identity, index)| Some((identity, index?))).collect()
    }
}

/// Pairs the elements with the same identity, and then similar ones in the gaps between them.
fn pair_by_identity(old: Subarray<'_>, new: Subarray<'_>, pairs: &mut Vec<Pair>) {
    if old.elements.is_empty() || new.elements.is_empty() {
        return;
    }

    let identities = new.identities();
    let mut same: Vec<Pair> =
        old.identities().into_iter().filter_map(|(identity, i)| Some((i, *identities.get(&identity)?))).collect();
    same.sort_unstable();

    let mut old_gap_start = 0;
    let mut new_gap_start = 0;
    for (i, j) in ascending(&same).into_iter().chain([(old.elements.len(), new.elements.len())]) {
        pair_similar(old.part(old_gap_start, i), new.part(new_gap_start, j), pairs);
        if i < old.elements.len() {
            pairs.push((old.start + i, new.start + j));
        }
        old_gap_start = i + 1;
        new_gap_start = j + 1;
    }
}

/// Pairs gaps of equal length by position, except dissimilar objects that both have an identity.
/// Otherwise pairs each object with the next that shares most of its fields.
fn pair_similar(old: Subarray<'_>, new: Subarray<'_>, pairs: &mut Vec<Pair>) {
    if old.elements.len() == new.elements.len() {
        for (index, (a, b)) in old.elements.iter().zip(new.elements).enumerate() {
            let are_distinct = identity(a).is_some() && identity(b).is_some() && !shares_most_fields(a, b);
            if !are_distinct {
                pairs.push((old.start + index, new.start + index));
            }
        }
        return;
    }

    if old.elements.len().saturating_mul(new.elements.len()) > COMPARISONS_MAX {
        return;
    }
    let mut next = 0;
    for (i, a) in old.elements.iter().enumerate() {
        let found = new.elements.iter().enumerate().skip(next).find(|(_, b)| shares_most_fields(a, b));
        if let Some((j, _)) = found {
            pairs.push((old.start + i, new.start + j));
            next = j + 1;
        }
    }
}

/// The first identifying field of an object that holds a string or a number, with its value.
fn identity(value: &Value) -> Option<(&'static str, &Value)> {
    let fields = value.as_object()?;
    IDENTIFYING_FIELDS.into_iter().find_map(|field| {
        let value = fields.get(field).filter(|value| value.is_string() || value.is_number())?;
        Some((field, value))
    })
}

fn shares_most_fields(a: &Value, b: &Value) -> bool {
    let (Some(a), Some(b)) = (a.as_object(), b.as_object()) else { return false };
    let shared = a.iter().filter(|(key, value)| b.get(*key) == Some(value)).count();
    2 * shared > a.len().max(b.len())
}
