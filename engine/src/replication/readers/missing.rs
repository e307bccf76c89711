//! Finds the changes that a peer lacks, in bounded memory.
//!
//! A scan reads the log backwards and tracks the frontier of the peer's ancestors. All other changes are missing. At a
//! limit, it errs towards sending too much. The frontier and the result are both bounded.
//!
//! For example, take the chain `a <- b <- c <- d` and a peer whose head is `b`. The frontier starts as `{b}`. Neither
//! `d` nor `c` is in it, so both are missing. At `b`, the frontier becomes `{a}`, and so the peer has `a` too.
//!
//! The caller loads the rows of `next_page` and passes them to `read`, until no page is left. `into_missing` then
//! gives the result.
//!
//! In a trimmed log, the rows before the first change hold the base snapshot. The peer needs them too if it lacks a
//! trimmed change that is a head, or on which a missing change depends.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::documents::Document;
use crate::identity::ChangeHash;
use crate::knob;
use crate::replication::store::records::StoredChange;

const FRONTIER_MAX: usize = 4_096;
/// Beyond this many ranges, the last two merge.
pub(super) const RANGES_MAX: usize = 32;
/// A scan reads the log in pages. The first has this size, and later ones double while their bytes allow it.
const PAGE_CHANGES: u32 = 256;
const PAGE_CHANGES_MAX: u32 = 4_096;

/// Ascending half-open ranges of log indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MissingRanges(VecDeque<(u32, u32)>);

impl MissingRanges {
    pub(super) fn all(changes: u32) -> Self {
        if changes == 0 { Self::default() } else { Self(VecDeque::from([(0, changes)])) }
    }

    /// The `indexes` must ascend.
    pub(super) fn from_indexes(indexes: &[u32]) -> Self {
        let mut missing = Self::default();
        for index in indexes.iter().rev() {
            missing.push_front(*index, index + 1);
        }
        missing
    }

    pub(super) fn first(&self) -> Option<(u32, u32)> {
        self.0.front().copied()
    }

    /// Removes all indexes below `index`.
    pub(super) fn remove_below(&mut self, index: u32) {
        while let Some((start, end)) = self.0.front_mut() {
            *start = (*start).max(index);
            if *start < *end {
                return;
            }
            self.0.pop_front();
        }
    }

    pub(super) fn contains(&self, index: u32) -> bool {
        self.0.iter().any(|(start, end)| (*start..*end).contains(&index))
    }

    /// Checks ranges that a peer has returned in a cursor, against a log of this length.
    pub(super) fn is_valid(&self, changes: u32) -> bool {
        let are_disjoint = self.0.iter().zip(self.0.iter().skip(1)).all(|((_, end), (start, _))| end < start);
        let are_within_log = self.0.iter().all(|(start, end)| start < end && *end <= changes);
        are_disjoint && are_within_log && self.0.len() <= RANGES_MAX
    }

    /// Adds a range before all others.
    fn push_front(&mut self, start: u32, end: u32) {
        assert!(start < end, "no range is empty");
        match self.0.front_mut() {
            Some((first_start, _)) if *first_start == end => *first_start = start,
            Some(_) | None => self.0.push_front((start, end)),
        }

        if self.0.len() > knob!("missing_ranges", RANGES_MAX)
            && let Some((_, last_end)) = self.0.pop_back()
            && let Some((_, previous_end)) = self.0.back_mut()
        {
            *previous_end = last_end;
        }
    }
}

/// A scan in progress.
#[derive(Debug)]
pub(super) struct LogScan {
    /// The scan has yet to visit the indexes below this one.
    unvisited_end: u32,
    /// The first untrimmed index.
    first: u32,
    /// The unvisited changes among this node's heads and the dependencies of missing changes. At the end, only trimmed
    /// ones remain. It stays empty if the log is not trimmed.
    needed: BTreeSet<ChangeHash>,
    /// The number of changes to read next.
    page_changes: u32,
    /// The unvisited changes that the peer is known to hold.
    frontier: BTreeSet<ChangeHash>,
    missing: MissingRanges,
}

/// A row of a page is corrupt or missing.
#[derive(Debug)]
pub(super) struct UnreadablePage;

impl LogScan {
    /// Starts at the end of a log of this length. `heads` are the peer's.
    pub(super) fn new(changes: u32, heads: Vec<ChangeHash>) -> Self {
        let frontier = heads.into_iter().collect();
        Self {
            unvisited_end: changes,
            first: 0,
            needed: BTreeSet::new(),
            page_changes: knob!("piece_changes", PAGE_CHANGES),
            frontier,
            missing: MissingRanges::default(),
        }
    }

    /// Notes that the changes before `first` are trimmed. `heads` are this node's.
    pub(super) fn trimmed(self, first: u32, heads: Vec<ChangeHash>) -> Self {
        let needed = if first > 0 { heads.into_iter().collect() } else { BTreeSet::new() };
        Self { first, needed, ..self }
    }

    pub(super) fn found_nothing(&self) -> bool {
        self.missing.first().is_none()
    }

    /// The next range to read.
    pub(super) fn next_page(&self) -> Option<(u32, u32)> {
        (self.unvisited_end > self.first)
            .then(|| (self.unvisited_end.saturating_sub(self.page_changes).max(self.first), self.unvisited_end))
    }

    /// Visits the rows of the next page. `complete` is false if the read stopped at `bytes_max`.
    pub(super) fn read<D: Document>(
        &mut self,
        entries: &[(Bytes, Bytes)],
        complete: bool,
        bytes_max: usize,
    ) -> Result<(), UnreadablePage> {
        let Some((from, end)) = self.next_page() else { return Err(UnreadablePage) };
        if !complete && self.page_changes > 1 {
            // The rows lack the end of the page, which is needed first. Try again with a smaller page.
            self.page_changes = u32::try_from(entries.len() / 2).unwrap_or(1).clamp(1, self.page_changes / 2);
            return Ok(());
        }

        let mut bytes = 0;
        let mut expected = (from..end).rev();
        for (key, value) in entries.iter().rev() {
            let change = StoredChange::read(key, value).ok_or(UnreadablePage)?;
            let header = D::reread(&change.chunk).map_err(|_| UnreadablePage)?;
            if expected.next() != Some(change.order) {
                return Err(UnreadablePage);
            }
            self.visit(change.order, &header.hash, header.deps);
            bytes += key.len() + value.len();
        }
        if expected.next().is_some() {
            return Err(UnreadablePage);
        }

        self.unvisited_end = from;
        if self.frontier.len().max(self.needed.len()) > FRONTIER_MAX {
            self.mark_unvisited_missing();
        }
        if 2 * bytes <= bytes_max {
            self.page_changes = (2 * self.page_changes).min(PAGE_CHANGES_MAX);
        }
        Ok(())
    }

    fn visit(&mut self, index: u32, hash: &ChangeHash, deps: Vec<ChangeHash>) {
        self.needed.remove(hash);
        if self.frontier.remove(hash) {
            self.frontier.extend(deps);
        } else {
            self.missing.push_front(index, index + 1);
            if self.first > 0 {
                self.needed.extend(deps);
            }
        }
    }

    /// Treats all unvisited changes as missing.
    fn mark_unvisited_missing(&mut self) {
        if self.unvisited_end > 0 {
            self.missing.push_front(0, self.unvisited_end);
            self.unvisited_end = 0;
        }
    }

    pub(super) fn into_missing(mut self) -> MissingRanges {
        // If the peer lacks a trimmed change, it gets the unvisited rows, which hold the base snapshot.
        if !self.needed.is_subset(&self.frontier) {
            self.mark_unvisited_missing();
        }
        self.missing
    }
}

#[cfg(test)]
mod tests {
    use quickcheck::QuickCheck;

    use super::*;

    fn hash(index: usize) -> ChangeHash {
        ChangeHash(*blake3::hash(&index.to_le_bytes()).as_bytes())
    }

    /// Returns the reference result and the scan's.
    fn both(shape: &[(u16, u16)], heads: &[u16]) -> (Vec<bool>, MissingRanges) {
        let deps: Vec<Vec<usize>> = shape
            .iter()
            .enumerate()
            .map(|(index, (a, b))| match index {
                0 => Vec::new(),
                _ => vec![usize::from(*a) % index, usize::from(*b) % index],
            })
            .collect();
        let mut has = vec![false; deps.len()];
        let heads: Vec<usize> = heads.iter().map(|head| usize::from(*head) % deps.len().max(1)).collect();
        let mut open = if deps.is_empty() { Vec::new() } else { heads.clone() };
        while let Some(index) = open.pop() {
            if !std::mem::replace(&mut has[index], true) {
                open.extend(&deps[index]);
            }
        }
        let changes = u32::try_from(deps.len()).unwrap();
        let unknown = hash(usize::MAX);
        let mut scan = LogScan::new(changes, heads.iter().map(|head| hash(*head)).chain([unknown]).collect());
        for index in (0..changes).rev() {
            let of = &deps[index as usize];
            scan.visit(index, &hash(index as usize), of.iter().map(|dep| hash(*dep)).collect());
        }
        (has, scan.into_missing())
    }

    #[test]
    fn a_scan_finds_changes_unreachable_from_the_heads() {
        fn check(shape: Vec<(u16, u16)>, heads: Vec<u16>) -> bool {
            let (has, missing) = both(&shape, &heads);
            let runs = has.iter().zip(has.iter().skip(1)).filter(|(one, next)| **one && !**next).count() + 1;
            let wanted = |(index, has): (u32, &bool)| match missing.contains(index) {
                true => !has || runs > RANGES_MAX,
                false => *has,
            };
            missing.is_valid(u32::try_from(has.len()).unwrap()) && (0..).zip(&has).all(wanted)
        }
        QuickCheck::new().tests(2_000).quickcheck(check as fn(Vec<(u16, u16)>, Vec<u16>) -> bool);
    }

    #[test]
    fn excess_ranges_merge_at_the_end() {
        let mut missing = MissingRanges::default();
        for index in (0..200).rev().step_by(2) {
            missing.push_front(index, index + 1);
        }
        assert!(missing.is_valid(200));
        assert_eq!(missing.0.len(), RANGES_MAX);
        assert!((0..200).filter(|index| index % 2 == 1).all(|index| missing.contains(index)));
        assert!(!missing.contains(0) && missing.contains(198));
    }

    #[test]
    fn an_overflowing_scan_sends_the_rest() {
        let mut scan = LogScan::new(10, Vec::new());
        scan.unvisited_end = 4;
        scan.mark_unvisited_missing();
        assert_eq!(scan.next_page(), None);
        assert_eq!(scan.into_missing(), MissingRanges::all(4));
    }

    #[test]
    fn sent_changes_are_removed() {
        let mut missing = MissingRanges([(2, 4), (6, 9)].into());
        missing.remove_below(3);
        assert_eq!(missing.first(), Some((3, 4)));
        missing.remove_below(4);
        assert_eq!(missing.first(), Some((6, 9)));
        missing.remove_below(9);
        assert_eq!(missing.first(), None);
    }

    #[test]
    fn invalid_ranges_are_rejected() {
        let valid = |runs: &[(u32, u32)]| MissingRanges(runs.iter().copied().collect()).is_valid(10);
        assert!(valid(&[]) && valid(&[(0, 10)]) && valid(&[(0, 1), (2, 3)]));
        assert!(!valid(&[(0, 11)]) && !valid(&[(3, 3)]) && !valid(&[(4, 2)]) && !valid(&[(5, 7), (1, 2)]));
        assert!(!valid(&[(0, 5), (4, 6)]));
    }
}
