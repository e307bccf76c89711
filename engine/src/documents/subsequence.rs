//! Finds a longest common subsequence of two lists of numbers.
//!
//! Myers' algorithm searches a grid for a path from (0, 0) to the ends of both lists. A step in `x` removes an old
//! element, a step in `y` inserts a new one, and a step in both is free if the two elements are equal. Round `d` finds
//! the furthest point that `d` differences reach on each diagonal, the points with one value of `x - y`.
//!
//! For `[1, 2, 3]` and `[1, 3, 4]`, round 0 passes the 1 and stops at (1, 1). Round 1 removes the 2 and passes the 3,
//! to (3, 2). Round 2 inserts the 4 and reaches the end. The free steps give the result: 1 and 3.

use std::collections::BTreeMap;

/// An index into the old array, and one into the new array.
pub(super) type Pair = (usize, usize);

/// Bounds the edit distance D; the search costs O(D² + ND).
const DIFFERENCES_MAX: usize = 1_024;

/// Pairs equal numbers so that both indexes ascend. Beyond [`DIFFERENCES_MAX`], the result may not be the longest.
pub(super) fn common_subsequence(old: &[usize], new: &[usize]) -> Vec<Pair> {
    // Common ends need no search.
    let head = old.iter().zip(new).take_while(|(a, b)| a == b).count();
    let rest = old.len().min(new.len()) - head;
    let tail = old.iter().rev().zip(new.iter().rev()).take(rest).take_while(|(a, b)| a == b).count();
    let old_middle = Sublist { start: head, numbers: &old[head..old.len() - tail] };
    let new_middle = Sublist { start: head, numbers: &new[head..new.len() - tail] };

    let mut pairs: Vec<Pair> = (0..head).map(|index| (index, index)).collect();
    if !pair_exactly(&old_middle, &new_middle, &mut pairs) {
        pair_around_anchors(&old_middle, &new_middle, &mut pairs);
    }
    pairs.extend((1..=tail).rev().map(|back| (old.len() - back, new.len() - back)));
    pairs
}

/// The longest subsequence of `pairs` in which the second index rises, found by patience sorting.
pub(super) fn ascending(pairs: &[Pair]) -> Vec<Pair> {
    // For each length, the index of the lowest pair that ends a subsequence of that length.
    let mut ends: Vec<usize> = Vec::new();
    // For each pair, the index of the one before it in its subsequence.
    let mut previous: Vec<Option<usize>> = Vec::with_capacity(pairs.len());
    for (index, (_, to)) in pairs.iter().enumerate() {
        let length = ends.partition_point(|end| pairs[*end].1 < *to);
        previous.push(ends[..length].last().copied());
        match ends.get_mut(length) {
            Some(end) => *end = index,
            None => ends.push(index),
        }
    }

    let mut longest = Vec::with_capacity(ends.len());
    let mut next = ends.last().copied();
    while let Some(index) = next {
        longest.push(pairs[index]);
        next = previous[index];
    }
    assert_eq!(longest.len(), ends.len(), "each link leads to a subsequence that is one shorter");
    longest.reverse();
    longest
}

/// A part of a list, which begins at the index `start` of the whole.
struct Sublist<'a> {
    start: usize,
    numbers: &'a [usize],
}

impl Sublist<'_> {
    fn part(&self, from: usize, to: usize) -> Self {
        Self { start: self.start + from, numbers: self.numbers.get(from..to).unwrap_or_default() }
    }

    /// Maps each number that occurs once to its index in this slice.
    fn unique(&self) -> BTreeMap<usize, usize> {
        let mut indexes: BTreeMap<usize, Option<usize>> = BTreeMap::new();
        for (index, number) in self.numbers.iter().enumerate() {
            indexes.entry(*number).and_modify(|first| *first = None).or_insert(Some(index));
        }
        indexes.into_iter().filter_map(|(number, index)| Some((number, index?))).collect()
    }
}

/// Appends the longest common subsequence. If that is too costly, appends nothing and returns false.
fn pair_exactly(old: &Sublist<'_>, new: &Sublist<'_>, pairs: &mut Vec<Pair>) -> bool {
    let Some(matches) = shortest_edit(old.numbers, new.numbers) else { return false };
    pairs.extend(matches.into_iter().map(|(from, to)| (old.start + from, new.start + to)));
    true
}

/// Pairs the numbers that occur once on each side, as patience diff does, and searches only the gaps between them.
fn pair_around_anchors(old: &Sublist<'_>, new: &Sublist<'_>, pairs: &mut Vec<Pair>) {
    let unique_in_new = new.unique();
    let mut anchors: Vec<Pair> =
        old.unique().into_iter().filter_map(|(number, from)| Some((from, *unique_in_new.get(&number)?))).collect();
    anchors.sort_unstable();

    let mut old_gap = 0;
    let mut new_gap = 0;
    for (from, to) in ascending(&anchors) {
        pair_exactly(&old.part(old_gap, from), &new.part(new_gap, to), pairs);
        pairs.push((old.start + from, new.start + to));
        old_gap = from + 1;
        new_gap = to + 1;
    }
    pair_exactly(&old.part(old_gap, old.numbers.len()), &new.part(new_gap, new.numbers.len()), pairs);
}

/// The one difference by which a round of the search enters a diagonal.
struct DiagonalStep {
    /// If false, it is a removal.
    is_insertion: bool,
    /// The `x` after the difference, where the equal elements begin.
    x: usize,
}

impl DiagonalStep {
    /// Continues from the neighbouring diagonal that has come further. `before` holds the furthest `x` before this
    /// round on the diagonals `-d..=d`, and `index` selects one of them.
    fn onto(before: &[usize], index: usize) -> Self {
        let left = index.checked_sub(1).and_then(|left| before.get(left));
        match (left, before.get(index + 1)) {
            // Round 0 starts at the origin.
            (None, None) => Self { is_insertion: true, x: 0 },
            (None, Some(&right)) => Self { is_insertion: true, x: right },
            (Some(&left), Some(&right)) if left < right => Self { is_insertion: true, x: right },
            (Some(&left), _) => Self { is_insertion: false, x: left + 1 },
        }
    }
}

/// Runs Myers' algorithm, and returns the equal elements on the path. Returns `None` beyond [`DIFFERENCES_MAX`].
fn shortest_edit(old: &[usize], new: &[usize]) -> Option<Vec<Pair>> {
    if old.is_empty() || new.is_empty() {
        return Some(Vec::new());
    }

    // The furthest `x` on the diagonal `x - y` is at the index `x - y + most`.
    let most = DIFFERENCES_MAX.min(old.len() + new.len());
    let mut furthest = vec![0_usize; 2 * most + 1];
    let mut rounds: Vec<Vec<usize>> = Vec::new();

    for differences in 0..=most {
        let reachable = &mut furthest[most - differences..=most + differences];
        rounds.push(reachable.to_vec());

        // Each difference moves to a neighbouring diagonal, so a round reaches only every second one.
        for (index, furthest_x) in reachable.iter_mut().enumerate().step_by(2) {
            let mut x = DiagonalStep::onto(&rounds[differences], index).x;
            let mut y = x + differences - index;
            while x < old.len() && y < new.len() && old[x] == new[y] {
                x += 1;
                y += 1;
            }

            *furthest_x = x;
            if x >= old.len() && y >= new.len() {
                return Some(walk_back(&rounds, old.len(), new.len()));
            }
        }
    }
    None
}

/// Retraces the path that ends at (`x`, `y`). `rounds` holds the furthest points before each round.
fn walk_back(rounds: &[Vec<usize>], mut x: usize, mut y: usize) -> Vec<Pair> {
    let mut pairs = Vec::new();
    for (differences, before) in rounds.iter().enumerate().rev() {
        let step = DiagonalStep::onto(before, x + differences - y);
        while x > step.x {
            x -= 1;
            y -= 1;
            pairs.push((x, y));
        }

        if step.is_insertion {
            y = y.saturating_sub(1);
        } else {
            x = x.saturating_sub(1);
        }
    }

    pairs.reverse();
    pairs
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
