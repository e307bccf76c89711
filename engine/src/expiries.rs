//! Remembers which updates of the change feed were expiries. A new field for that would break the released
//! [`Summary`](crate::Summary).

use std::collections::VecDeque;

/// More than a reader of the feed may lag behind.
const EXPIRIES_MAX: usize = 16_384;

/// The sequence numbers of the latest expiries.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct RecentExpiries(VecDeque<u64>);

impl RecentExpiries {
    /// Records an expiry. `sequence` must not be lower than an earlier one, because lookups use a binary search.
    pub fn push(&mut self, sequence: u64) {
        if self.0.len() == EXPIRIES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(sequence);
    }

    #[must_use]
    pub fn contains(&self, sequence: u64) -> bool {
        self.0.binary_search(&sequence).is_ok()
    }
}
