//! A set of write numbers, which begin at 1.

use serde::{Deserialize, Serialize};

/// A set forgets its highest ranges beyond this many. A repair proves them again.
const RANGES_MAX: usize = 32;

/// Inclusive ranges in ascending order, which neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ranges(Vec<(u64, u64)>);

impl Ranges {
    /// The numbers from 1 to `last`.
    pub(crate) fn up_to(last: u64) -> Self {
        let mut ranges = Self::default();
        ranges.insert(1, last);
        ranges
    }

    pub(crate) fn insert(&mut self, first: u64, last: u64) {
        if first > last {
            return;
        }

        let start = self.0.partition_point(|(_, end)| end.saturating_add(1) < first);
        let stop = self.0.partition_point(|(begin, _)| *begin <= last.saturating_add(1));
        let joined = self.0[start..stop].iter().fold((first, last), |all, one| (all.0.min(one.0), all.1.max(one.1)));
        self.0.splice(start..stop, [joined]);
        self.0.truncate(RANGES_MAX);
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for &(first, last) in &other.0 {
            self.insert(first, last);
        }
    }

    /// The greatest number up to which the set has all numbers.
    pub(crate) fn prefix(&self) -> u64 {
        match self.0.first() {
            Some(&(1, last)) => last,
            Some(_) | None => 0,
        }
    }

    /// How many numbers the set has.
    pub(crate) fn count(&self) -> u64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    /// How many of the numbers up to `limit` the set lacks.
    pub(crate) fn count_missing(&self, limit: u64) -> u64 {
        let within = self.0.iter().filter(|(first, _)| *first <= limit);
        limit - within.map(|&(first, last)| last.min(limit) - first + 1).sum::<u64>()
    }

    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|(first, last)| self.0.iter().any(|(begin, end)| begin <= first && last <= end))
    }

    /// Checks a set that comes from a peer or from the disk.
    pub(crate) fn is_valid(&self) -> bool {
        self.0.len() <= RANGES_MAX
            && self.0.iter().all(|(first, last)| (1..=*last).contains(first))
            && self.0.windows(2).all(|pair| pair[0].1.saturating_add(1) < pair[1].0)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn any_three_ranges_give_the_set_of_their_numbers() {
        let all: Vec<(u64, u64)> = (1..=6).flat_map(|first| (0..=6).map(move |last| (first, last))).collect();
        for index in 0..all.len().pow(3) {
            let mut ranges = Ranges::default();
            let mut numbers = BTreeSet::new();
            for place in 0..3 {
                let (first, last) = all[index / all.len().pow(place) % all.len()];
                ranges.insert(first, last);
                numbers.extend(first..=last);
            }

            assert!(ranges.is_valid());
            assert_eq!(ranges.prefix(), (1..).take_while(|number| numbers.contains(number)).last().unwrap_or(0));
            assert_eq!(
                ranges.count_missing(5),
                (1..=5).map(|number| u64::from(!numbers.contains(&number))).sum::<u64>()
            );
            assert_eq!(ranges.count(), numbers.len() as u64);
            assert_eq!(ranges.includes(&Ranges::up_to(3)), numbers.is_superset(&(1..=3).collect()));
        }
    }
}
