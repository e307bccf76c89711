//! Finds the changes that a peer lacks, in bounded memory.
//!
//! A scan reads the log backwards and tracks the frontier of the peer's ancestors. All other changes are missing. At a
//! limit, it errs towards sending too much. The frontier and the result are both bounded.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::documents::Document;
use crate::identity::ChangeHash;
use crate::replication::store::records::StoredChange;

const FRONTIER_MAX: usize = 4_096;
/// Excess ranges merge at the end of the log.
pub(super) const RUNS_MAX: usize = 32;
const PIECE_CHANGES: u32 = 256;
const PIECE_CHANGES_MAX: u32 = 4_096;

/// Ascending half-open ranges of log indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MissingRanges(VecDeque<(u32, u32)>);

impl MissingRanges {
    pub(super) fn all(changes: u32) -> Self {
        Self((changes > 0).then_some((0, changes)).into_iter().collect())
    }

    pub(super) fn of(indexes: &[u32]) -> Self {
        let mut missing = Self::default();
        indexes.iter().rev().for_each(|index| missing.push_front(*index, index + 1));
        missing
    }

    pub(super) fn first(&self) -> Option<(u32, u32)> {
        self.0.front().copied()
    }

    /// Removes all indexes below `index`.
    pub(super) fn sent(&mut self, index: u32) {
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

    pub(super) fn is_valid(&self, changes: u32) -> bool {
        let are_disjoint = self.0.iter().zip(self.0.iter().skip(1)).all(|((_, end), (start, _))| end < start);
        let runs = self.0.iter().all(|(start, end)| start < end && *end <= changes);
        are_disjoint && runs && self.0.len() <= RUNS_MAX
    }

    fn push_front(&mut self, start: u32, end: u32) {
        match self.0.front_mut() {
            Some(first) if first.0 == end => first.0 = start,
            Some(_) | None => self.0.push_front((start, end)),
        }
        if self.0.len() > RUNS_MAX
            && let (Some((_, end)), Some(before)) = (self.0.pop_back(), self.0.back_mut())
        {
            before.1 = end;
        }
    }
}

#[derive(Debug)]
pub(super) struct Scan {
    /// Lower indexes are unvisited.
    below: u32,
    /// The first untrimmed index.
    first: u32,
    /// Unvisited heads and dependencies of missing changes. Trimmed logs only.
    needed: BTreeSet<ChangeHash>,
    piece: u32,
    frontier: BTreeSet<ChangeHash>,
    missing: MissingRanges,
}

#[derive(Debug)]
pub(super) struct CorruptLog;

impl Scan {
    pub(super) fn new(changes: u32, heads: Vec<ChangeHash>) -> Self {
        let frontier = heads.into_iter().collect();
        Self {
            below: changes,
            first: 0,
            needed: BTreeSet::new(),
            piece: PIECE_CHANGES,
            frontier,
            missing: MissingRanges::default(),
        }
    }

    pub(super) fn trimmed(self, first: u32, heads: Vec<ChangeHash>) -> Self {
        Self { first, needed: heads.into_iter().filter(|_| first > 0).collect(), ..self }
    }

    pub(super) fn found_nothing(&self) -> bool {
        self.missing.first().is_none()
    }

    /// The next range to read.
    pub(super) fn wants(&self) -> Option<(u32, u32)> {
        (self.below > self.first).then(|| (self.below.saturating_sub(self.piece).max(self.first), self.below))
    }

    /// `complete` is false if the read stopped at `bytes_max`.
    pub(super) fn read<D: Document>(
        &mut self,
        entries: &[(Bytes, Bytes)],
        complete: bool,
        bytes_max: usize,
    ) -> Result<(), CorruptLog> {
        let Some((from, end)) = self.wants() else { return Err(CorruptLog) };
        if !complete && self.piece > 1 {
            // The end of the piece is needed first.
            self.piece = u32::try_from(entries.len() / 2).unwrap_or(1).clamp(1, self.piece / 2);
            return Ok(());
        }
        let mut bytes = 0;
        let mut expected = (from..end).rev();
        for (key, value) in entries.iter().rev() {
            let change = StoredChange::read(key, value).ok_or(CorruptLog)?;
            let header = D::reread(&change.chunk).map_err(|_| CorruptLog)?;
            if expected.next() != Some(change.order) {
                return Err(CorruptLog);
            }
            self.visit(change.order, &header.hash, header.deps);
            bytes += key.len() + value.len();
        }
        if expected.next().is_some() {
            return Err(CorruptLog);
        }
        self.below = from;
        if self.frontier.len().max(self.needed.len()) > FRONTIER_MAX {
            self.give_up();
        }
        if 2 * bytes <= bytes_max {
            self.piece = (2 * self.piece).min(PIECE_CHANGES_MAX);
        }
        Ok(())
    }

    fn visit(&mut self, index: u32, hash: &ChangeHash, deps: Vec<ChangeHash>) {
        self.needed.remove(hash);
        if self.frontier.remove(hash) {
            self.frontier.extend(deps);
        } else {
            self.missing.push_front(index, index + 1);
            self.needed.extend(deps.into_iter().filter(|_| self.first > 0));
        }
    }

    /// Treats all unvisited changes as missing.
    fn give_up(&mut self) {
        if self.below > 0 {
            self.missing.push_front(0, self.below);
            self.below = 0;
        }
    }

    pub(super) fn into_missing(mut self) -> MissingRanges {
        // The rows that are left hold the base.
        if !self.needed.is_subset(&self.frontier) {
            self.give_up();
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
        let mut scan = Scan::new(changes, heads.iter().map(|head| hash(*head)).chain([unknown]).collect());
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
                true => !has || runs > RUNS_MAX,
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
        assert_eq!(missing.0.len(), RUNS_MAX);
        assert!((0..200).filter(|index| index % 2 == 1).all(|index| missing.contains(index)));
        assert!(!missing.contains(0) && missing.contains(198));
    }

    #[test]
    fn an_overflowing_scan_sends_the_rest() {
        let mut scan = Scan::new(10, Vec::new());
        scan.below = 4;
        scan.give_up();
        assert_eq!(scan.wants(), None);
        assert_eq!(scan.into_missing(), MissingRanges::all(4));
    }

    #[test]
    fn sent_changes_are_removed() {
        let mut missing = MissingRanges([(2, 4), (6, 9)].into());
        missing.sent(3);
        assert_eq!(missing.first(), Some((3, 4)));
        missing.sent(4);
        assert_eq!(missing.first(), Some((6, 9)));
        missing.sent(9);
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
