//! Remembers what has been read of long logs, so that the next round of a leaf's sync reads only the new changes.
//!
//! A leaf transfers a long branch in hundreds of rounds. Each asks both sides what they hold, and has the server check
//! a few changes. No snapshot can help, because each change is concurrent with the other branches. Without this cache,
//! every round would read and apply the whole log.
//!
//! An entry never decides an answer by its age. A reader extends it with the new rows, and discards it unless that
//! leads to the heads of the [`StoredDocument`].

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::stored_document::{Scan, ScannedLog, StoredDocument};
use crate::documents::{Document, NotApplied};
use crate::identity::ChangeHash;
use crate::knob;
use crate::replication::store::decode::read_from;
use crate::replication::store::outline::Outline;
use crate::replication::store::paged::{PagedContent, PinnedVersions, page_bytes};
use crate::replication::store::records::{DocKey, Snapshot, StoredChange, changes_between};
use crate::time::Instant;

/// A log is short up to this size, plus [`SHORT_SNAPSHOTS`] times that of its snapshot.
const SHORT_BYTES: usize = 2 << 20;
/// The engine takes the next snapshot well before the changes after one have this many times its size.
const SHORT_SNAPSHOTS: usize = 16;
/// The entries besides the latest have at most this weight.
const WEIGHT_MAX: usize = 32 << 20;
/// An entry goes after it has been unused for between this time and twice as much.
const IDLE: Duration = Duration::from_secs(30);

/// The cache, which the engine shares with every [`StoredDocument`].
#[derive(Clone, Debug, Default)]
pub(crate) struct LongLogs(Arc<Mutex<CachedLogs>>);

#[derive(Debug, Default)]
struct CachedLogs {
    /// The latest is first. A reader takes an entry out while it works, so a document can have one for each reader.
    entries: VecDeque<LongLog>,
    swept_at: Option<Instant>,
}

/// The whole log of one document.
#[derive(Debug)]
pub(in crate::replication) struct LongLog {
    key: DocKey,
    pub(in crate::replication) outline: Outline,
    /// The content after some of its changes, and the log index of the next one.
    checkpoint: Option<(Bytes, u32)>,
    pinned: PinnedVersions,
    /// No reader has used it since the last sweep.
    is_idle: bool,
}

impl LongLogs {
    /// Drops the entries that have been idle.
    pub(crate) fn sweep(&self, now: Instant) {
        let mut cache = self.lock();
        if cache.swept_at.is_none_or(|swept_at| swept_at + IDLE <= now) {
            cache.swept_at = Some(now);
            cache.entries.retain_mut(|entry| !std::mem::replace(&mut entry.is_idle, true));
        }
    }

    fn take(&self, key: DocKey) -> Option<LongLog> {
        let entries = &mut self.lock().entries;
        entries.remove(entries.iter().position(|entry| entry.key == key)?)
    }

    fn put(&self, entry: LongLog) {
        let entries = &mut self.lock().entries;
        let mut weight = 0;
        entries.retain(|older| {
            weight += older.outline.weight() + older.checkpoint.as_ref().map_or(0, |(bytes, _)| bytes.len());
            weight <= WEIGHT_MAX
        });
        entries.push_front(LongLog { is_idle: false, ..entry });
    }

    /// The size of a document's changes from the log index `first` on, as far as it is known.
    fn bytes_from(&self, key: DocKey, first: u32) -> usize {
        let cache = self.lock();
        cache.entries.iter().find(|entry| entry.key == key).map_or(0, |entry| entry.outline.bytes_from(first))
    }

    /// No code that can panic runs under the lock, so poisoning means nothing.
    fn lock(&self) -> MutexGuard<'_, CachedLogs> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StoredDocument {
    /// Like [`Self::logs`], but leaves out a long one. [`Self::with_long_log`] reads that.
    pub(in crate::replication) fn short_logs<D: Document>(&self, scan: Scan<'_>) -> impl Iterator<Item = ScannedLog> {
        let snapshot = self.latest_snapshot::<D>(scan);
        let bytes_max = self.short_bytes_max(snapshot.as_ref());
        snapshot.map(Some).into_iter().chain([None]).filter_map(move |snapshot| {
            let first = snapshot.as_ref().map_or(0, |snapshot| snapshot.cut.changes());
            if self.long_logs.bytes_from(self.key, first) > bytes_max {
                return None;
            }
            self.log_within::<D>(scan, snapshot, bytes_max)
        })
    }

    /// Lends the outline of the whole log to `read`. Returns `None` unless the log leads to the recorded heads.
    pub(in crate::replication) fn with_outline<D: Document, T>(
        &self,
        scan: Scan<'_>,
        read: impl FnOnce(&Outline) -> Option<T>,
    ) -> Option<T> {
        self.with_long_log::<D, T>(scan, |log| read(&log.outline))
    }

    /// Like [`Self::with_outline`], for the whole entry. If `read` returns `None`, the rows may have changed, so the
    /// entry is discarded.
    pub(in crate::replication) fn with_long_log<D: Document, T>(
        &self,
        scan: Scan<'_>,
        read: impl FnOnce(&mut LongLog) -> Option<T>,
    ) -> Option<T> {
        // A trim or a trial changes stored rows, and leaves the heads alone.
        let is_current = |log: &LongLog| {
            let rank = log.outline.base.as_ref().map(|base| base.rank).unwrap_or_default();
            self.record.as_ref().is_some_and(|record| record.base == rank && record.quarantined == 0)
        };
        let cached = self.long_logs.take(self.key).filter(is_current).and_then(|log| self.extended::<D>(scan, log));
        let mut log = cached.or_else(|| {
            let outline = Outline::new(&D::genesis_hash(&self.id));
            let pinned = PinnedVersions::default();
            self.extended::<D>(scan, LongLog { key: self.key, outline, checkpoint: None, pinned, is_idle: false })
        })?;

        let result = read(&mut log)?;
        let has_quarantine = log.outline.log.heads() != log.outline.log.live_heads();
        if log.outline.bytes_from(0) > knob!("short_log_bytes", SHORT_BYTES) && !has_quarantine {
            self.long_logs.put(log);
        }
        Some(result)
    }

    /// Builds the content of the log, and passes it to `finish`. That may apply changes whose parents are `needed`.
    ///
    /// Returns `None` if a change may be invalid, or a row cannot be read.
    pub(in crate::replication) fn with_long_content<D: Document, T>(
        &self,
        scan: Scan<'_>,
        log: &mut LongLog,
        needed: &BTreeSet<ChangeHash>,
        finish: impl Fn(D) -> Result<T, NotApplied>,
    ) -> Option<T> {
        loop {
            match self.long_content::<D>(scan, log, needed).and_then(&finish) {
                Ok(result) => return Some(result),
                Err(why) if log.pinned.prepare_retry(&why) => {}
                Err(_) => return None,
            }
        }
    }

    /// Continues at the entry's checkpoint if that suffices, and leaves a new one.
    fn long_content<D: Document>(
        &self,
        scan: Scan<'_>,
        LongLog { outline, checkpoint, pinned, .. }: &mut LongLog,
        needed: &BTreeSet<ChangeHash>,
    ) -> Result<D, NotApplied> {
        let pinned = pinned.with(needed);
        let resumed = checkpoint.take().and_then(|(bytes, next)| {
            Some((PagedContent::<D>::from_checkpoint(&self.id, outline, &bytes, pinned.clone())?, next))
        });
        let (mut content, mut next) = match resumed {
            Some(resumed) => resumed,
            None => (PagedContent::from_base(&self.id, outline, pinned).ok_or(NotApplied::Invalid)?, outline.start()),
        };

        while next < outline.end() {
            let page = self.outlined_page::<D>(scan, outline, next, outline.end()).ok_or(NotApplied::Invalid)?;
            content = content.apply(&outline.log, &page, |_| true)?;
            next = page.last().map_or(next, |change| change.order + 1);
        }
        *checkpoint = content.checkpoint(&outline.log)?.map(|bytes| (bytes, next));
        Ok(content.into_document())
    }

    /// A page of the outlined changes, from the log index `first` to at most `end`. Returns `None` if the
    /// rows are not those of the outline. A log that was fetched again can have the same changes in another order.
    pub(in crate::replication) fn outlined_page<D: Document>(
        &self,
        scan: Scan<'_>,
        outline: &Outline,
        first: u32,
        end: u32,
    ) -> Option<Vec<StoredChange>> {
        let rows = scan(&changes_between(&self.key, first, end, page_bytes())).filter(|rows| !rows.is_empty())?;
        let (changes, headers) = read_from::<D>(&rows, first)?;
        let mut indexed = headers.iter().zip(first as usize..);
        indexed.all(|(header, index)| outline.log.hash(index) == Some(&header.hash)).then_some(changes)
    }

    /// Adds the rows that the entry lacks. Returns `None` if it is not a prefix of this log.
    fn extended<D: Document>(&self, scan: Scan<'_>, mut log: LongLog) -> Option<LongLog> {
        let outline = &mut log.outline;
        let mut next = outline.end();
        while next < self.changes() {
            let rows = scan(&changes_between(&self.key, next, self.changes(), page_bytes()))?;
            outline.extend::<D>(&rows)?;
            let (key, value) = rows.last()?;
            next = StoredChange::read(key, value)?.order + 1;
        }
        (self.record.is_none() || outline.log.heads() == self.heads()).then_some(log)
    }

    fn short_bytes_max(&self, snapshot: Option<&Snapshot>) -> usize {
        let base_bytes = self.record.as_ref().map_or(0, |record| record.base.row_bytes_max());
        let snapshot_bytes = snapshot.map_or(base_bytes, |snapshot| snapshot.kept.len());
        knob!("short_log_bytes", SHORT_BYTES + SHORT_SNAPSHOTS * snapshot_bytes)
    }
}
