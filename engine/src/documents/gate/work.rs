//! Measures a log by the *work* of applying it, because a count of changes says nothing about that.
//!
//! The unit is one operation. A patch of one field has a work of about 6, and a rewrite of 2,000 rows about 11,000.

use super::{Log, to_u32};

/// This many bytes of a change take as much memory and time as one operation.
pub(crate) const BYTES_PER_OP: usize = 40;

/// The work of the changes after a log's cut.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LogWork {
    pub(crate) total: usize,
    /// That of the largest change.
    pub(crate) largest: usize,
}

impl LogWork {
    pub(super) fn add(&mut self, work: u32) {
        self.total += work as usize;
        self.largest = self.largest.max(work as usize);
    }
}

impl Log {
    /// Records the size of the change that was pushed last.
    pub(crate) fn record_work(&mut self, ops: u64, bytes: usize) {
        if let Some(last) = self.entries.last_mut() {
            last.work = u32::try_from(ops).unwrap_or(u32::MAX).saturating_add(to_u32(bytes / BYTES_PER_OP));
            self.work.add(last.work);
        }
    }

    pub(crate) const fn work(&self) -> LogWork {
        self.work
    }

    /// The work of the changes from this index on.
    pub(crate) fn work_from(&self, index: usize) -> usize {
        self.entries.iter().skip(index.saturating_sub(self.dropped)).map(|entry| entry.work as usize).sum()
    }

    /// How many of the latest changes together have no more than this work.
    pub(crate) fn latest_within(&self, work_max: usize) -> usize {
        let totals = self.entries[self.kept..].iter().rev().scan(0, |total, entry| {
            *total += entry.work as usize;
            Some(*total)
        });
        totals.take_while(|total| *total <= work_max).count()
    }
}
