//! Reads a log backwards from snapshot to snapshot, in pages, and builds versions from it.
//!
//! A survey keeps a summary of each change, and no operations. It reads each row once, and then again only the rows
//! that a version or a branch consists of. Its memory thus depends on the document and on the number of changes, and
//! not on their size.

use std::collections::VecDeque;
use std::ops::Range;

use crate::api::{EditError, VERSION_BYTES_MAX};
use crate::documents::replay::branch::ChangeSummary;
use crate::documents::{AutomergeDocument, ChangeHeader, Document, Log, NotApplied, Quarantine};
use crate::identity::ChangeHash;
use crate::replication::readers::stored_document::{Scan, StoredDocument};
use crate::replication::store::base::Base;
use crate::replication::store::decode::{Chunks, log_at, read_from};
use crate::replication::store::paged::{PagedContent, PinnedVersions, page_bytes};
use crate::replication::store::records::{Snapshot, StoredChange, changes_between};

/// The rows of a log. A read fails with [`EditError::Busy`] if a trim or a rebuild has just replaced them.
#[derive(Clone, Copy)]
pub(super) struct LogRows<'a> {
    pub(super) document: &'a StoredDocument,
    pub(super) scan: Scan<'a>,
}

/// A change of the log, without its operations.
#[derive(Debug)]
pub(super) struct SummarisedChange {
    /// Its index in the log.
    pub(super) order: u32,
    pub(super) summary: ChangeSummary,
    quarantine: Option<Quarantine>,
    /// Its encoded size.
    pub(super) bytes: usize,
}

/// The end of a log, which grows towards its beginning.
pub(super) struct LogSurvey<'a> {
    rows: LogRows<'a>,
    /// The snapshots that it has not reached, the latest last. `None` once it has the whole log.
    earlier: Option<Vec<Snapshot>>,
    changes: VecDeque<SummarisedChange>,
    has_fitted: bool,
}

/// The log from one snapshot on, or the whole log.
pub(super) struct LogTail<'a> {
    pub(super) rows: LogRows<'a>,
    snapshot: Option<Snapshot>,
    /// Only the whole log has its base snapshot.
    base: Option<Snapshot>,
    pub(super) log: Log,
    pub(super) changes: &'a [SummarisedChange],
}

impl LogRows<'_> {
    pub(super) fn summarise(self, orders: Range<u32>) -> Result<Vec<SummarisedChange>, EditError> {
        let mut changes = Vec::with_capacity(orders.len());
        let mut next = orders.start;
        while next < orders.end {
            for (StoredChange { order, quarantine, chunk, .. }, header) in self.page(next..orders.end)? {
                let summary = ChangeSummary::new(header, &chunk);
                changes.push(SummarisedChange { order, summary, quarantine, bytes: chunk.len() });
                next = order + 1;
            }
        }
        Ok(changes)
    }

    /// Reads the operations of summarised changes again. They must be in the order of the log.
    pub(super) fn load(self, changes: &[&SummarisedChange]) -> Result<Vec<StoredChange>, EditError> {
        let mut loaded = Vec::with_capacity(changes.len());
        for run in changes.chunk_by(|change, next| change.order + 1 == next.order) {
            let end = run[run.len() - 1].order + 1;
            while let Some(first) = changes.get(loaded.len()).filter(|first| first.order < end) {
                for (change, header) in self.page(first.order..end)? {
                    if header.hash != changes[loaded.len()].summary.header.hash {
                        return Err(EditError::Busy);
                    }
                    loaded.push(change);
                }
            }
        }
        Ok(loaded)
    }

    /// The first changes of a range: at least one, and about a page.
    fn page(self, orders: Range<u32>) -> Result<impl Iterator<Item = (StoredChange, ChangeHeader)>, EditError> {
        let rows = (self.scan)(&changes_between(&self.document.key, orders.start, orders.end, page_bytes()));
        match rows.and_then(|rows| read_from::<AutomergeDocument>(&rows, orders.start)) {
            Some((changes, headers)) if !changes.is_empty() => Ok(changes.into_iter().zip(headers)),
            Some(_) | None => Err(EditError::Busy),
        }
    }

    fn base_snapshot(self, genesis: &ChangeHash) -> Result<Option<Snapshot>, EditError> {
        let orders = self.document.record.as_ref().map_or(0..0, |record| record.base.rows());
        if orders.is_empty() {
            return Ok(None);
        }

        let rows = (self.scan)(&changes_between(&self.document.key, orders.start, orders.end, usize::MAX));
        let base = rows.and_then(|rows| Base::split(&rows, genesis).0).ok_or(EditError::Busy)?;
        Ok(Some(base.snapshot))
    }

    /// The snapshots at which a load may begin, the latest last.
    fn snapshots(self) -> Vec<Snapshot> {
        let StoredDocument { key, record: Some(record), may_have_snapshot: true, .. } = self.document else {
            return Vec::new();
        };
        let rows = (self.scan)(&Snapshot::query_all(key)).unwrap_or_default();
        Snapshot::all_usable::<AutomergeDocument>(key, &rows, record)
    }
}

impl<'a> LogSurvey<'a> {
    pub(super) fn new(rows: LogRows<'a>) -> Self {
        Self { rows, earlier: Some(rows.snapshots()), changes: VecDeque::new(), has_fitted: false }
    }

    /// Searches the log after each snapshot, the latest first, and then the whole log.
    pub(super) fn find<T>(
        mut self,
        search: impl Fn(&LogTail<'_>) -> Result<Option<T>, EditError>,
    ) -> Result<Option<T>, EditError> {
        let genesis = AutomergeDocument::genesis_hash(&self.rows.document.id);
        while let Some(earlier) = &mut self.earlier {
            let snapshot = earlier.pop();
            let mut base = None;
            if snapshot.is_none() {
                self.earlier = None;
                base = self.rows.base_snapshot(&genesis)?;
            }

            let start = snapshot.as_ref().or(base.as_ref());
            self.extend_to(start.map_or(0, |start| start.cut.changes()))?;
            let Some(log) = self.log_from(log_at(&genesis, start)) else { continue };
            self.has_fitted = true;

            let tail = LogTail { rows: self.rows, snapshot, base, log, changes: self.changes.make_contiguous() };
            if let Some(found) = search(&tail)? {
                return Ok(Some(found));
            }
        }
        if self.has_fitted { Ok(None) } else { Err(EditError::Busy) }
    }

    fn extend_to(&mut self, start: u32) -> Result<(), EditError> {
        let end = self.changes.front().map_or(self.rows.document.changes(), |first| first.order);
        for change in self.rows.summarise(start..end)?.into_iter().rev() {
            self.changes.push_front(change);
        }
        Ok(())
    }

    /// Appends the changes to the log at their start. Returns `None` if one depends on a change before that.
    fn log_from(&self, mut log: Log) -> Option<Log> {
        for SummarisedChange { summary: ChangeSummary { header, .. }, quarantine, .. } in &self.changes {
            if log.contains(&header.hash) || !log.knows_all(&header.deps) {
                return None;
            }
            log.push(header, *quarantine);
        }

        let document = self.rows.document;
        (document.record.is_none() || log.heads() == document.heads()).then_some(log)
    }
}

impl LogTail<'_> {
    /// The snapshot or base snapshot that its changes follow.
    pub(super) fn start(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref().or(self.base.as_ref())
    }

    /// The changes outside quarantine. The descendants of a quarantined change are quarantined too.
    pub(super) fn applied(&self) -> Vec<&SummarisedChange> {
        self.changes.iter().filter(|change| self.log.quarantined(change.order as usize).is_none()).collect()
    }

    /// Builds the version with these changes, which must include their ancestors after the start. Returns `None` if
    /// they do not apply there.
    pub(super) fn build(&self, changes: &[&SummarisedChange]) -> Result<Option<AutomergeDocument>, EditError> {
        let pages = pages_of(changes);
        let mut pinned = PinnedVersions::default();
        while pages.len() > 1 {
            match self.apply_pages(&pages, pinned.clone())? {
                Ok(document) => return Ok(Some(document)),
                Err(why) if pinned.prepare_retry(&why) => {}
                Err(_) => break,
            }
        }

        // Only all changes at once can show which of them is invalid.
        if changes.iter().map(|change| change.bytes).sum::<usize>() > VERSION_BYTES_MAX {
            return Ok(None);
        }
        Ok(self.apply_at_once(&self.rows.load(changes)?))
    }

    fn apply_pages(
        &self,
        pages: &[&[&SummarisedChange]],
        pinned: PinnedVersions,
    ) -> Result<Result<AutomergeDocument, NotApplied>, EditError> {
        let Some(document) = self.apply_at_once(&[]) else { return Ok(Err(NotApplied::Invalid)) };
        let end = pages.last().and_then(|page| page.last()).map_or(0, |last| last.order + 1);

        let mut content = PagedContent::new(document, end, pinned);
        for page in pages {
            content = match content.apply(&self.log, &self.rows.load(page)?, |_| true) {
                Ok(content) => content,
                Err(why) => return Ok(Err(why)),
            };
        }
        Ok(Ok(content.into_document()))
    }

    fn apply_at_once(&self, changes: &[StoredChange]) -> Option<AutomergeDocument> {
        let LogRows { document, scan } = self.rows;
        let chunks = Chunks::new(changes.iter(), document.record.as_ref()?.verified);
        let trial = chunks.load(&document.id, self.snapshot.as_ref(), self.base.as_ref(), &document.image(scan));
        Some(trial.ok()?.document)
    }
}

fn pages_of<'a>(mut changes: &'a [&'a SummarisedChange]) -> Vec<&'a [&'a SummarisedChange]> {
    let mut pages = Vec::new();
    while !changes.is_empty() {
        let mut bytes = 0;
        let last = changes.iter().position(|change| {
            bytes += change.bytes;
            bytes >= page_bytes()
        });
        let (page, later) = changes.split_at(last.map_or(changes.len(), |last| last + 1));
        pages.push(page);
        changes = later;
    }
    pages
}
