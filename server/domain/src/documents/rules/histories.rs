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

impl Histories {
    pub(super) fn on_changed(&mut self, ids: impl IntoIterator<Item = DocumentId>) {
        self.unmeasured.extend(ids);
    }

    /// The bytes of all changes. A result up to `limit` may include some that are gone.
    pub(super) async fn bytes(&mut self, handle: &Handle, limit: u64) -> Result<u64, Stopped> {
        self.measure(handle).await?;

        if self.bytes > limit && self.recounted_at.is_none_or(|at| at.elapsed() >= RECOUNT_INTERVAL) {
            self.unmeasured.extend(self.logs.keys().cloned());
            self.measure(handle).await?;
            self.recounted_at = Some(Instant::now());
        }
        Ok(self.bytes)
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
