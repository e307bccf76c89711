//! Decides which old element each element of a new array is.
//!
//! Two elements are the same if they have the same unique identifier, or are equal. Myers' algorithm ("An O(ND)
//! Difference Algorithm and Its Variations", 1986) finds the most that can stay where they are. Nothing is paired for
//! being similar: a wrong guess would send a concurrent edit to another element.

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

use crate::documents::element_identifier;

/// Bounds the edit distance D; the search costs O(D² + ND).
const DIFFERENCES_MAX: usize = 1_024;

/// Old and new index.
pub(super) type Pair = (usize, usize);

/// Where a new element comes from. The number is an old index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Stays(usize),
    Moves(usize),
    Replaces(usize),
    New,
}

/// The elements that may replace each other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Scalar,
    Array,
    AnonymousObject,
}

impl Source {
    pub(super) const fn index(self) -> Option<usize> {
        match self {
            Self::Stays(index) | Self::Moves(index) | Self::Replaces(index) => Some(index),
            Self::New => None,
        }
    }

    /// The same source if this many more elements precede the old ones.
    pub(super) const fn after(self, elements: usize) -> Self {
        match self {
            Self::Stays(index) => Self::Stays(index + elements),
            Self::Moves(index) => Self::Moves(index + elements),
            Self::Replaces(index) => Self::Replaces(index + elements),
            Self::New => Self::New,
        }
    }
}

/// One source for each new element. Old elements that are no source are removed.
pub(super) fn sources(old: &[Value], new: &[Value]) -> Vec<Source> {
    named_sources(old, new, names(old, new))
}

/// Like [`sources`], for the parts of two arrays between their common ends. `is_unique` tells whether an element has an
/// identifier that neither whole array repeats.
pub(super) fn sources_in_part(old: &[Value], new: &[Value], is_unique: impl Fn(&Value) -> bool) -> Vec<Source> {
    let names = [old, new].map(|values| values.iter().map(|value| name(value).filter(|_| is_unique(value))).collect());
    named_sources(old, new, names)
}

fn named_sources(old: &[Value], new: &[Value], [old_names, new_names]: [Vec<Option<String>>; 2]) -> Vec<Source> {
    let [old_numbers, new_numbers] = numbered([(old, &old_names), (new, &new_names)].map(|(values, names)| {
        values.iter().zip(names).map(|(value, name)| name.clone().unwrap_or_else(|| value.to_string()))
    }));
    let stays = common_subsequence(&old_numbers, &new_numbers);
    let mut sources: BTreeMap<usize, Source> = stays.iter().map(|(from, to)| (*to, Source::Stays(*from))).collect();

    let mut left: BTreeMap<usize, VecDeque<usize>> = BTreeMap::new();
    for (from, number) in old_numbers.iter().enumerate() {
        if stays.binary_search_by_key(&from, |(from, _)| *from).is_err() {
            left.entry(*number).or_default().push_back(from);
        }
    }
    for (to, number) in new_numbers.iter().enumerate() {
        if !sources.contains_key(&to) {
            sources.extend(left.get_mut(number).and_then(VecDeque::pop_front).map(|from| (to, Source::Moves(from))));
        }
    }

    let kind = |values: &[Value], names: &[Option<String>], index: usize| match values.get(index)? {
        Value::Object(_) => names.get(index)?.is_none().then_some((index, Kind::AnonymousObject)),
        Value::Array(_) => Some((index, Kind::Array)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Some((index, Kind::Scalar)),
    };
    let removed: BTreeMap<usize, Kind> =
        left.into_values().flatten().filter_map(|at| kind(old, &old_names, at)).collect();
    let added = (0..new.len()).filter(|to| !sources.contains_key(to));
    let added: BTreeMap<usize, Kind> = added.filter_map(|at| kind(new, &new_names, at)).collect();
    let (mut from, mut to) = (0, 0);
    for (i, j) in stays.into_iter().chain([(old.len(), new.len())]) {
        let replaced =
            replacements(&removed.range(from..i).collect::<Vec<_>>(), &added.range(to..j).collect::<Vec<_>>());
        sources.extend(replaced.into_iter().map(|(from, to)| (to, Source::Replaces(from))));
        (from, to) = (i + 1, j + 1);
    }
    (0..new.len()).map(|to| sources.get(&to).copied().unwrap_or(Source::New)).collect()
}

/// Whether `all` holds each element of `part` at least as often.
pub(super) fn includes(all: &[Value], part: &[Value]) -> bool {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    all.iter().for_each(|value| *counts.entry(value.to_string()).or_default() += 1);
    part.iter()
        .all(|value| counts.get_mut(&value.to_string()).filter(|count| **count > 0).map(|count| *count -= 1).is_some())
}

/// Gives equal texts equal numbers.
pub(super) fn numbered(texts: [impl Iterator<Item = String>; 2]) -> [Vec<usize>; 2] {
    let mut numbers = BTreeMap::new();
    let mut number = |text: String| {
        let next = numbers.len();
        *numbers.entry(text).or_insert(next)
    };
    texts.map(|texts| texts.map(&mut number).collect())
}

/// Both indexes ascend.
pub(super) fn common_subsequence(old: &[usize], new: &[usize]) -> Vec<Pair> {
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let rest = old.len().min(new.len()) - head;
    let tail = old.iter().rev().zip(new.iter().rev()).take(rest).take_while(|(a, b)| a == b).count();
    let [a, b] = [old, new].map(|numbers| Numbers { start: 0, numbers }.part(head, numbers.len() - tail));
    let mut pairs: Vec<Pair> = (0..head).map(|index| (index, index)).collect();
    common(&a, &b, &mut |i, j| pairs.push((i, j)));
    pairs.extend((1..=tail).rev().map(|back| (old.len() - back, new.len() - back)));
    pairs
}

/// Each element's identifier, unless another element of either array has it too. No JSON text equals a name.
fn names(old: &[Value], new: &[Value]) -> [Vec<Option<String>>; 2] {
    let names: [Vec<Option<String>>; 2] = [old, new].map(|values| values.iter().map(name).collect());
    let mut repeated: Vec<String> = Vec::new();
    for names in &names {
        let mut sorted: Vec<&String> = names.iter().flatten().collect();
        sorted.sort_unstable();
        repeated.extend(sorted.iter().zip(sorted.iter().skip(1)).filter(|(a, b)| a == b).map(|(a, _)| (*a).clone()));
    }
    repeated.sort_unstable();
    names.map(|names| names.into_iter().map(|name| name.filter(|name| repeated.binary_search(name).is_err())).collect())
}

fn name(element: &Value) -> Option<String> {
    element_identifier(element).map(|(field, id)| format!("{field} {id}"))
}

/// Pairs the removed and added elements between two that stay.
fn replacements(removed: &[(&usize, &Kind)], added: &[(&usize, &Kind)]) -> Vec<Pair> {
    let mut pairs = Vec::new();
    for kind in [Kind::Scalar, Kind::Array, Kind::AnonymousObject] {
        let [from, to]: [Vec<usize>; 2] =
            [removed, added].map(|all| all.iter().filter(|(_, of)| **of == kind).map(|(at, _)| **at).collect());
        if kind != Kind::Scalar || from.len() == to.len() {
            pairs.extend(from.into_iter().zip(to));
        }
    }
    pairs.sort_unstable();
    ascending(&pairs)
}

/// A slice of interned elements.
struct Numbers<'a> {
    start: usize,
    numbers: &'a [usize],
}

impl Numbers<'_> {
    fn part(&self, from: usize, to: usize) -> Self {
        Self { start: self.start + from, numbers: self.numbers.get(from..to).unwrap_or_default() }
    }

    /// Positions of unique elements.
    fn unique(&self) -> BTreeMap<usize, usize> {
        let mut places: BTreeMap<usize, Option<usize>> = BTreeMap::new();
        for (place, number) in self.numbers.iter().enumerate() {
            places.entry(*number).and_modify(|place| *place = None).or_insert(Some(place));
        }
        places.into_iter().filter_map(|(number, place)| Some((number, place?))).collect()
    }
}

/// Finds the longest common subsequence. If that is too costly, anchors on unique elements.
fn common(a: &Numbers<'_>, b: &Numbers<'_>, pair: &mut impl FnMut(usize, usize)) {
    if let Some(matches) = shortest_edit(a.numbers, b.numbers) {
        matches.into_iter().for_each(|(i, j)| pair(a.start + i, b.start + j));
        return;
    }
    let unique = b.unique();
    let mut anchors: Vec<Pair> =
        a.unique().into_iter().filter_map(|(number, i)| Some((i, *unique.get(&number)?))).collect();
    anchors.sort_unstable();
    let (mut from, mut to) = (0, 0);
    for (i, j) in ascending(&anchors) {
        between(&a.part(from, i), &b.part(to, j), pair);
        pair(a.start + i, b.start + j);
        (from, to) = (i + 1, j + 1);
    }
    between(&a.part(from, a.numbers.len()), &b.part(to, b.numbers.len()), pair);
}

fn between(a: &Numbers<'_>, b: &Numbers<'_>, pair: &mut impl FnMut(usize, usize)) {
    let matches = shortest_edit(a.numbers, b.numbers).unwrap_or_default();
    matches.into_iter().for_each(|(i, j)| pair(a.start + i, b.start + j));
}

/// Myers' algorithm. Returns `None` beyond [`DIFFERENCES_MAX`].
fn shortest_edit(a: &[usize], b: &[usize]) -> Option<Vec<Pair>> {
    if a.is_empty() || b.is_empty() {
        return Some(Vec::new());
    }
    let most = DIFFERENCES_MAX.min(a.len() + b.len());
    // Diagonal `k` has the points where `x - y = k`, and the index `k + zero`.
    let zero = most + 1;
    let mut furthest = vec![0_usize; 2 * zero + 1];
    let mut rounds: Vec<Vec<usize>> = Vec::new();
    let at = |row: &[usize], index: usize| row.get(index).copied().unwrap_or_default();
    for differences in 0..=most {
        rounds.push(furthest.get(zero - differences..=zero + differences).unwrap_or_default().to_vec());
        for diagonal in (zero - differences..=zero + differences).step_by(2) {
            let (left, right) = (at(&furthest, diagonal - 1), at(&furthest, diagonal + 1));
            let inserts = diagonal == zero - differences || (diagonal != zero + differences && left < right);
            let mut x = if differences == 0 {
                0
            } else if inserts {
                right
            } else {
                left + 1
            };
            let mut y = x + zero - diagonal;
            while x < a.len() && y < b.len() && a.get(x) == b.get(y) {
                (x, y) = (x + 1, y + 1);
            }
            if let Some(place) = furthest.get_mut(diagonal) {
                *place = x;
            }
            if x >= a.len() && y >= b.len() {
                return Some(walk_back(&rounds, zero, (a.len(), b.len())));
            }
        }
    }
    None
}

/// `rounds` holds the furthest points before each round.
fn walk_back(rounds: &[Vec<usize>], zero: usize, (mut x, mut y): Pair) -> Vec<Pair> {
    let mut pairs = Vec::new();
    for (differences, before) in rounds.iter().enumerate().rev() {
        let diagonal = x + zero - y;
        let at = |diagonal: usize| {
            let index = (diagonal + differences).checked_sub(zero);
            index.and_then(|index| before.get(index)).copied().unwrap_or_default()
        };
        let (left, right) = (at(diagonal - 1), at(diagonal + 1));
        let inserts = diagonal == zero - differences || (diagonal != zero + differences && left < right);
        let start = if differences == 0 {
            0
        } else if inserts {
            right
        } else {
            left + 1
        };
        while x > start {
            (x, y) = (x - 1, y - 1);
            pairs.push((x, y));
        }
        if inserts {
            y = y.saturating_sub(1);
        } else {
            x = x.saturating_sub(1);
        }
    }
    pairs.reverse();
    pairs
}

/// Longest increasing subsequence by second index.
pub(super) fn ascending(pairs: &[Pair]) -> Vec<Pair> {
    // The lowest tail for each length.
    let mut ends: Vec<usize> = Vec::new();
    let mut previous = Vec::with_capacity(pairs.len());
    let second = |index: &usize| pairs.get(*index).map(|pair| pair.1);
    for (index, (_, to)) in pairs.iter().enumerate() {
        let length = ends.partition_point(|end| second(end) < Some(*to));
        previous.push(length.checked_sub(1).and_then(|shorter| ends.get(shorter).copied()));
        match ends.get_mut(length) {
            Some(end) => *end = index,
            None => ends.push(index),
        }
    }
    let mut longest = Vec::with_capacity(ends.len());
    let mut next = ends.last().copied();
    while let Some(index) = next {
        longest.extend(pairs.get(index));
        next = previous.get(index).copied().flatten();
    }
    longest.reverse();
    longest
}
