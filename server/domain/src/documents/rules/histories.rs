//! Measures the stored changes of an area's documents, including deleted ones.
//!
//! A log grows at its end, so a measurement reads only the changes since the last one. Trims and purges shrink it
//! without a word in the change stream. The count can therefore be too high, until a recount looks for them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::DocumentId;
use knot_engine::transfer::{Scan, StoredDocument};
use knot_node::handle::{Handle, ServerEngine, Stopped};
use tokio::time::Instant;

use crate::accounts::Quota;
use crate::accounts::quota::RECORD_BYTES;

/// Documents per call into the driver.
const PAGE: usize = 512;
const READ_BYTES_MAX: usize = 1 << 20;
/// The least time between two recounts, which a user at the limit could otherwise cause with each request.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Histories {
    logs: BTreeMap<DocumentId, LogSize>,
    bytes: u64,
    unmeasured: BTreeSet<DocumentId>,
    recounted_at: Option<Instant>,
}

/// What an area stores besides its present values.
#[derive(Clone, Copy, Debug)]
pub(super) struct HistorySize {
    change_bytes: u64,
    deleted_documents: u64,
}

/// The size of a log whose untrimmed changes are `start..end`.
#[derive(Clone, Copy, Debug, Default)]
struct LogSize {
    start: u32,
    end: u32,
    bytes: u64,
}

/// A log of which the changes from `first_unread` on are not yet in `size`.
struct Measurement {
    stored: StoredDocument,
    size: LogSize,
    first_unread: u32,
}

impl HistorySize {
    /// What counts against a quota. Without a limit on bytes, the size of a document does not matter.
    pub(super) const fn bytes_under(self, quota: &Quota) -> u64 {
        if quota.bytes.is_some() { self.change_bytes } else { self.deleted_documents * RECORD_BYTES }
    }
}

impl Histories {
    pub(super) fn on_changed(&mut self, ids: impl IntoIterator<Item = DocumentId>) {
        self.unmeasured.extend(ids);
    }

    /// Measures an area with this many live documents. Unless the result `is_too_large`, it may include changes that
    /// are gone.
    pub(super) async fn size(
        &mut self,
        handle: &Handle,
        live_documents: u64,
        is_too_large: impl Fn(HistorySize) -> bool,
    ) -> Result<HistorySize, Stopped> {
        self.measure(handle).await?;

        let may_recount = self.recounted_at.is_none_or(|at| at.elapsed() >= RECOUNT_INTERVAL);
        if may_recount && is_too_large(self.measured(live_documents)) {
            self.unmeasured.extend(self.logs.keys().cloned());
            self.measure(handle).await?;
            self.recounted_at = Some(Instant::now());
        }
        Ok(self.measured(live_documents))
    }

    fn measured(&self, live_documents: u64) -> HistorySize {
        HistorySize {
            change_bytes: self.bytes,
            deleted_documents: (self.logs.len() as u64).saturating_sub(live_documents),
        }
    }

    async fn measure(&mut self, handle: &Handle) -> Result<(), Stopped> {
        while !self.unmeasured.is_empty() {
            let known = |id: &DocumentId| (id.clone(), self.logs.get(id).copied().unwrap_or_default());
            let page: Vec<_> = self.unmeasured.iter().take(PAGE).map(known).collect();
            let begin = move |engine: &ServerEngine, _| -> Vec<_> {
                page.iter().map(|(id, known)| Measurement::new(engine, id, *known)).collect()
            };
            let begun = handle.query(begin).await?;

            let finish = move |scan: Scan<'_>| -> Vec<_> { begun.into_iter().map(|log| log.finish(scan)).collect() };
            for (id, size) in handle.with_scan(finish).await? {
                self.set(id, size);
            }
        }
        Ok(())
    }

    fn set(&mut self, id: DocumentId, size: LogSize) {
        self.unmeasured.remove(&id);
        self.bytes -= self.logs.remove(&id).map_or(0, |old| old.bytes);
        if size.end > 0 {
            self.bytes += size.bytes;
            self.logs.insert(id, size);
        }
    }
}

impl Measurement {
    fn new(engine: &ServerEngine, id: &DocumentId, known: LogSize) -> Self {
        let start = engine.history_start(id);
        let end = engine.summary(id).map_or(0, |summary| summary.changes);

        let has_only_grown = start == known.start && end >= known.end;
        let counted = if has_only_grown { known } else { LogSize::default() };
        Self {
            stored: engine.stored(id),
            size: LogSize { start, end, bytes: counted.bytes },
            first_unread: counted.end,
        }
    }

    /// Reads the rest of the log. Damaged changes do not count.
    fn finish(self, scan: Scan<'_>) -> (DocumentId, LogSize) {
        let Self { stored, mut size, mut first_unread } = self;
        while first_unread < size.end
            && let Some(part) = stored.export_from(scan, first_unread, READ_BYTES_MAX)
        {
            size.bytes += part.changes.iter().map(|change| change.len() as u64).sum::<u64>();
            first_unread = part.next.unwrap_or(size.end);
        }
        (stored.id, size)
    }
}
