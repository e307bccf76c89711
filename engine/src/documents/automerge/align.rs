//! Array diff.
//!
//! Equal elements are paired by Myers' algorithm ("An O(ND) Difference Algorithm and Its Variations", 1986). The rest
//! are paired by identifying field, position or similarity.

use std::collections::BTreeMap;

use serde_json::Value;

/// Bounds the edit distance D; the search costs O(D² + ND).
const DIFFERENCES_MAX: usize = 1_024;
const COMPARISONS_MAX: usize = 4_096;
/// In order of priority.
const IDENTIFYING_FIELDS: [&str; 3] = ["id", "key", "name"];

/// Old and new index.
pub(super) type Pair = (usize, usize);

/// Both indexes ascend. Unpaired elements are deleted or inserted.
pub(super) fn pairs(old: &[Value], new: &[Value]) -> Vec<Pair> {
    let equal = equal(old, new);
    let [old_run, new_run] = [old, new].map(|elements| Run { start: 0, elements });
    let mut pairs = Vec::with_capacity(equal.len());
    let (mut from, mut to) = (0, 0);
    for (i, j) in equal.into_iter().chain([(old.len(), new.len())]) {
        pair_modified(old_run.part(from, i), new_run.part(to, j), &mut pairs);
        if i < old.len() {
            pairs.push((i, j));
        }
        (from, to) = (i + 1, j + 1);
    }
    pairs
}

pub(super) fn has_same_identity(a: &Value, b: &Value) -> bool {
    identity(a).is_some_and(|a| identity(b) == Some(a))
}

fn equal(old: &[Value], new: &[Value]) -> Vec<Pair> {
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let rest = old.len().min(new.len()) - head;
    let tail = old.iter().rev().zip(new.iter().rev()).take(rest).take_while(|(a, b)| a == b).count();
    let middle = |all: &[Value]| head..all.len() - tail;
    let mut numbers = BTreeMap::new();
    let mut number = |value: &Value| {
        let next = numbers.len();
        *numbers.entry(value.to_string()).or_insert(next)
    };
    let numbered = [old, new].map(|all| all.get(middle(all)).unwrap_or_default().iter().map(&mut number).collect());
    let mut pairs: Vec<Pair> = (0..head).map(|index| (index, index)).collect();
    let [a, b]: &[Vec<usize>; 2] = &numbered;
    let numbers = |numbers| Numbers { start: 0, numbers };
    common(&numbers(a), &numbers(b), &mut |i, j| pairs.push((head + i, head + j)));
    pairs.extend((1..=tail).rev().map(|back| (old.len() - back, new.len() - back)));
    pairs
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
fn ascending(pairs: &[Pair]) -> Vec<Pair> {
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

#[derive(Clone, Copy)]
struct Run<'a> {
    start: usize,
    elements: &'a [Value],
}

impl Run<'_> {
    fn part(&self, from: usize, to: usize) -> Self {
        Self { start: self.start + from, elements: self.elements.get(from..to).unwrap_or_default() }
    }

    fn identities(&self) -> BTreeMap<String, usize> {
        let mut places: BTreeMap<String, Option<usize>> = BTreeMap::new();
        for (place, element) in self.elements.iter().enumerate() {
            if let Some((field, value)) = identity(element) {
                places.entry(format!("{field} {value}")).and_modify(|place| *place = None).or_insert(Some(place));
            }
        }
        places.into_iter().filter_map(|(identity, place)| Some((identity, place?))).collect()
    }
}

fn pair_modified(old: Run<'_>, new: Run<'_>, pairs: &mut Vec<Pair>) {
    if old.elements.is_empty() || new.elements.is_empty() {
        return;
    }
    let identities = new.identities();
    let mut same: Vec<Pair> =
        old.identities().into_iter().filter_map(|(identity, i)| Some((i, *identities.get(&identity)?))).collect();
    same.sort_unstable();
    let (mut from, mut to) = (0, 0);
    for (i, j) in ascending(&same).into_iter().chain([(old.elements.len(), new.elements.len())]) {
        pair_similar(old.part(from, i), new.part(to, j), pairs);
        if i < old.elements.len() {
            pairs.push((old.start + i, new.start + j));
        }
        (from, to) = (i + 1, j + 1);
    }
}

fn pair_similar(old: Run<'_>, new: Run<'_>, pairs: &mut Vec<Pair>) {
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
