//! Merges stored rows with newer journal writes.

use std::iter::Peekable;
use std::vec::IntoIter;

use bytes::Bytes;

use crate::storage::store::Scan;

/// Writes of the journal, sorted and with unique keys. `None` deletes the key.
pub(super) type Recent = Vec<(Bytes, Option<Bytes>)>;

/// Builds the result of a scan. A recent write replaces the stored row with the same key.
pub(super) struct Merge {
    recent: Peekable<IntoIter<(Bytes, Option<Bytes>)>>,
    scan: Scan,
    bytes_left: usize,
}

impl Merge {
    pub(super) fn new(recent: Recent, bytes_max: usize) -> Self {
        let scan = Scan { entries: Vec::new(), complete: true };
        Self { recent: recent.into_iter().peekable(), scan, bytes_left: bytes_max.max(1) }
    }

    /// Adds the next stored row, after the recent writes that precede it. Returns whether more rows are wanted.
    pub(super) fn push_stored(&mut self, key: Bytes, value: Bytes) -> bool {
        while let Some(earlier) = self.recent.next_if(|(recent, _)| *recent < key) {
            self.push(earlier);
        }

        let newer = self.recent.next_if(|(recent, _)| *recent == key);
        self.push(newer.unwrap_or((key, Some(value))));
        self.scan.complete
    }

    pub(super) fn finish(mut self) -> Scan {
        while let Some(later) = self.recent.next() {
            self.push(later);
        }
        self.scan
    }

    fn push(&mut self, (key, value): (Bytes, Option<Bytes>)) {
        if self.bytes_left == 0 {
            self.scan.complete = false;
        } else if let Some(value) = value {
            self.bytes_left = self.bytes_left.saturating_sub(key.len() + value.len());
            self.scan.entries.push((key, value));
        }
    }
}
