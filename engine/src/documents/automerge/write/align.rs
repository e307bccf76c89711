//! Decides which old element each element of a new array is.
//!
//! Two elements are the same if they are equal, or are objects with the same value in a field such as `id`, which no
//! other element has. `element_identifier` chooses that field. Myers' algorithm ("An O(ND) Difference Algorithm and Its
//! Variations", 1986) finds the most that can stay where they are. Nothing is paired for being similar: a wrong guess
//! would send a concurrent edit to another element.
//!
//! For example, `[a, b, 1, c]` becomes `[c, a, b, 2]` in three steps:
//!
//! 1. `a` and `b` are the longest common subsequence, so they stay.
//! 2. `c` is in both arrays but cannot stay, so it moves.
//! 3. `1` and `2` are of one kind, and in the same gap between the elements that stay, so `2` replaces `1`.
//!
//! The algorithm compares numbers, so elements that are the same first get the same number.

mod ends;

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

pub(crate) use self::ends::sources;
use crate::documents::element_identifier;
use crate::documents::subsequence::{Pair, ascending, common_subsequence, numbered};

/// Where a new element comes from. The number is an old index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ElementSource {
    /// It stays, and is equal to the old element.
    Unchanged(usize),
    Stays(usize),
    Moves(usize),
    Replaces(usize),
    New,
}

/// The elements that may replace each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ElementKind {
    Scalar,
    Array,
    AnonymousObject,
}

impl ElementSource {
    pub(crate) const fn index(self) -> Option<usize> {
        match self {
            Self::Unchanged(index) | Self::Stays(index) | Self::Moves(index) | Self::Replaces(index) => Some(index),
            Self::New => None,
        }
    }

    /// The same source if this many more elements precede the old ones.
    const fn after(self, elements: usize) -> Self {
        match self {
            Self::Unchanged(index) => Self::Unchanged(index + elements),
            Self::Stays(index) => Self::Stays(index + elements),
            Self::Moves(index) => Self::Moves(index + elements),
            Self::Replaces(index) => Self::Replaces(index + elements),
            Self::New => Self::New,
        }
    }
}

/// Like [`sources`], for the parts of two arrays between their common ends. `is_unique` tells whether an element has an
/// identifier that neither whole array repeats.
fn sources_in_part(old: &[Value], new: &[Value], is_unique: impl Fn(&Value) -> bool) -> Vec<ElementSource> {
    let unique_name = |value: &Value| {
        let name = name(value)?;
        is_unique(value).then_some(name)
    };
    named_sources(old, new, [old, new].map(|values| values.iter().map(unique_name).collect()))
}

fn named_sources(old: &[Value], new: &[Value], [old_names, new_names]: [Vec<Option<String>>; 2]) -> Vec<ElementSource> {
    assert!(old_names.len() == old.len() && new_names.len() == new.len(), "names have the indexes of their elements");

    let [old_numbers, new_numbers] = numbered([(old, &old_names), (new, &new_names)].map(|(values, names)| {
        values.iter().zip(names).map(|(value, name)| name.clone().unwrap_or_else(|| value.to_string()))
    }));
    let mut sources = vec![ElementSource::New; new.len()];

    let stays = common_subsequence(&old_numbers, &new_numbers);
    for &(from, to) in &stays {
        sources[to] = if old[from] == new[to] { ElementSource::Unchanged(from) } else { ElementSource::Stays(from) };
    }

    let mut displaced = displaced_by_number(&old_numbers, &stays);
    for (source, number) in sources.iter_mut().zip(&new_numbers) {
        if *source == ElementSource::New
            && let Some(from) = displaced.get_mut(number).and_then(VecDeque::pop_front)
        {
            *source = ElementSource::Moves(from);
        }
    }

    let removed = replaceable(old, &old_names, displaced.into_values().flatten());
    let added = replaceable(new, &new_names, (0..new.len()).filter(|to| sources[*to] == ElementSource::New));
    let mut old_start = 0;
    let mut new_start = 0;
    for (old_end, new_end) in stays.into_iter().chain([(old.len(), new.len())]) {
        let removed_in_gap: Vec<_> = removed.range(old_start..old_end).collect();
        let added_in_gap: Vec<_> = added.range(new_start..new_end).collect();
        for (from, to) in replacements(&removed_in_gap, &added_in_gap) {
            sources[to] = ElementSource::Replaces(from);
        }
        old_start = old_end + 1;
        new_start = new_end + 1;
    }
    sources
}

/// The indexes of the old elements that do not stay, by their number.
fn displaced_by_number(old_numbers: &[usize], stays: &[Pair]) -> BTreeMap<usize, VecDeque<usize>> {
    let mut displaced: BTreeMap<usize, VecDeque<usize>> = BTreeMap::new();
    for (from, number) in old_numbers.iter().enumerate() {
        if stays.binary_search_by_key(&from, |(from, _)| *from).is_err() {
            displaced.entry(*number).or_default().push_back(from);
        }
    }
    displaced
}

/// The kinds of the elements at `indexes`. Leaves out objects with a unique identifier, because another identifier
/// means another object.
fn replaceable(
    values: &[Value],
    names: &[Option<String>],
    indexes: impl Iterator<Item = usize>,
) -> BTreeMap<usize, ElementKind> {
    let kind_at = |index: usize| match &values[index] {
        Value::Object(_) if names[index].is_some() => None,
        Value::Object(_) => Some(ElementKind::AnonymousObject),
        Value::Array(_) => Some(ElementKind::Array),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Some(ElementKind::Scalar),
    };
    indexes.filter_map(|index| Some((index, kind_at(index)?))).collect()
}

/// Whether `all` holds each element of `part` at least as often.
pub(super) fn includes(all: &[Value], part: &[Value]) -> bool {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for value in all {
        *counts.entry(value.to_string()).or_default() += 1;
    }

    for value in part {
        match counts.get_mut(&value.to_string()) {
            Some(count) if *count > 0 => *count -= 1,
            Some(_) | None => return false,
        }
    }
    true
}

/// An element's identifier as text. No JSON text equals a name.
fn name(element: &Value) -> Option<String> {
    element_identifier(element).map(|(field, id)| format!("{field} {id}"))
}

/// Pairs the removed and added elements of one gap, by kind and in order. Scalars pair only if their counts are equal.
fn replacements(removed: &[(&usize, &ElementKind)], added: &[(&usize, &ElementKind)]) -> Vec<Pair> {
    let mut pairs = Vec::new();
    for kind in [ElementKind::Scalar, ElementKind::Array, ElementKind::AnonymousObject] {
        let [from, to]: [Vec<usize>; 2] =
            [removed, added].map(|all| all.iter().filter(|(_, of)| **of == kind).map(|(at, _)| **at).collect());
        if kind != ElementKind::Scalar || from.len() == to.len() {
            pairs.extend(from.into_iter().zip(to));
        }
    }

    // Pairs of different kinds may cross, but a replacement cannot change the order.
    pairs.sort_unstable();
    ascending(&pairs)
}
