//! Adds the stored values that were not written together with a change: those of large documents, of merged ones, and
//! of older data.
//!
//! The engine stores the value of a document that is in its cache. Documents get there in two ways:
//!
//! - A read has missed the stored value, and [records](StoredValues::record_miss) the document.
//! - A throttled scan follows the change feed two seconds behind. A document that is edited again moves ahead in the
//!   feed, so the scan meets only those that have not changed for two seconds.
//!
//! Both hand documents to the engine in groups, so that their values share one commit.
//!
//! A large value is stored only if its document's last change is a minute old or precedes the start. Otherwise each
//! small edit would write the whole document. The scan has passed the document by then, so only a later read stores its
//! value. Only a document that was never edited gets its large value at once, from its first read.
//!
//! The scan gives way while documents change: its work would compete with theirs, and much of it would soon be outdated.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use knot_engine::documents::DocumentId;
use knot_engine::{ReadError, ReadOptions, Summary, ValueForm};
use tokio::time::{Instant, sleep};

use super::values::StoredValues;
use super::{Handle, ServerEngine, Stopped};

/// How long a group gathers documents. They must still be in the cache afterwards.
const GATHER: Duration = Duration::from_millis(20);
/// Bounds the time on the engine's task.
const STORED_AT_ONCE_MAX: usize = 128;
/// Soft limit: the last value may exceed it.
const STORED_BYTES_AT_ONCE_MAX: usize = 64 << 10;
/// How far the scan stays behind the feed. The engine refuses a document that has changed within a second.
const QUIET: Duration = Duration::from_secs(2);
/// A larger value waits until its document is settled.
const UNSETTLED_BYTES_MAX: usize = 16 << 10;
const SETTLED: Duration = Duration::from_secs(60);
const PAGE: usize = 512;
/// Ratio of sleeping time to working time.
const REST_FACTOR: u32 = 4;
/// While the server has more updates than this in a [`QUIET`] period, the scan works one group in each.
const BUSY_UPDATES: u64 = 200;
/// When the scan returns to documents that the engine was too busy for.
const RETRY: Duration = Duration::from_secs(60);

/// The background task. It reads through the handle, like any client.
pub(super) struct Backfill<'a> {
    handle: &'a Handle,
    values: &'a StoredValues,
    /// Documents up to this sequence number are settled.
    settled: AtomicU64,
}

/// The feed's sequence number at one moment. Two samples give the rate of updates.
#[derive(Clone, Copy)]
struct FeedSample {
    at: Instant,
    sequence: u64,
}

/// When the scan goes back to the first page that it could not finish.
struct Retry {
    cursor: u64,
    at: Instant,
}

impl<'a> Backfill<'a> {
    pub(super) const fn new(handle: &'a Handle, values: &'a StoredValues) -> Self {
        Self { handle, values, settled: AtomicU64::new(0) }
    }

    /// Runs until the node stops.
    pub(super) async fn run(&self) {
        let _ = tokio::try_join!(self.settle(), self.store_missed(), self.scan());
    }

    /// Keeps `settled` at least [`SETTLED`] behind the feed. All that precedes the start is settled at once.
    async fn settle(&self) -> Result<(), Stopped> {
        let mut earlier = self.handle.sequence().await?;
        loop {
            self.settled.store(earlier, Ordering::Relaxed);
            earlier = self.handle.sequence().await?;
            sleep(SETTLED).await;
        }
    }

    fn is_settled(&self, sequence: u64) -> bool {
        sequence <= self.settled.load(Ordering::Relaxed)
    }

    /// Stores the values that reads have missed.
    async fn store_missed(&self) -> Result<(), Stopped> {
        loop {
            self.values.await_misses().await;
            sleep(GATHER).await;
            self.store_values(self.values.take_misses()).await?;
        }
    }

    /// Follows the change feed at a distance of [`QUIET`], and stores the values that are missing.
    async fn scan(&self) -> Result<(), Stopped> {
        let mut cursor = 0;
        let mut retry: Option<Retry> = None;
        loop {
            let until = self.handle.sequence().await?;
            let mut last_sample = FeedSample { at: Instant::now(), sequence: until };
            sleep(QUIET).await;
            if let Some(due) = retry.take_if(|retry| retry.at <= Instant::now()) {
                cursor = due.cursor;
            }

            while cursor < until && self.values.has_spare_room() {
                let begun = Instant::now();
                let Some((mut page, last)) = self.read_page(cursor).await? else { break };
                let page_end = last.map_or(until, |last| last.min(until));
                page.retain(|summary| summary.sequence <= until && self.values.lacks(&summary.id));
                sleep(begun.elapsed() * REST_FACTOR).await;

                let is_complete = self.fill(page, &mut last_sample).await?;
                if !is_complete {
                    retry.get_or_insert(Retry { cursor, at: Instant::now() + RETRY });
                }
                cursor = page_end;
            }
        }
    }

    /// The next updates after `cursor` that may need a value, and the position of the page's end if more can follow.
    /// Returns `None` while the disk is full.
    async fn read_page(&self, cursor: u64) -> Result<Option<(Vec<Summary>, Option<u64>)>, Stopped> {
        // Few creations lack their value, such as large ones and those of leaves. The first read stores it.
        let settled = self.settled.load(Ordering::Relaxed);
        let read = move |engine: &ServerEngine, _| {
            (!engine.is_disk_full()).then(|| engine.edited_since(cursor, settled, PAGE))
        };
        self.handle.query(read).await
    }

    /// Loads the documents and stores their values. Returns false if some are worth another attempt.
    async fn fill(&self, page: Vec<Summary>, last_sample: &mut FeedSample) -> Result<bool, Stopped> {
        let mut left = page.into_iter().peekable();
        let mut is_complete = true;
        while left.peek().is_some() {
            self.give_way(last_sample).await?;

            let begun = Instant::now();
            let mut group = Vec::new();
            while begun.elapsed() < GATHER
                && let Some(Summary { id, sequence, .. }) = left.next()
            {
                // A client's read may have been faster.
                if !self.values.lacks(&id) {
                    continue;
                }

                let _permit = self.handle.value_permit().await?;
                // A job writes the text of a large document, so storing it takes little time on the engine's task.
                let value = if self.is_settled(sequence) { ValueForm::Text } else { ValueForm::Omitted };
                match self.handle.read_with(id, ReadOptions { value, conflicts: false }).await? {
                    Ok(view) if view.summary.sequence == sequence => group.push(view.summary.id),
                    Err(ReadError::Busy) => is_complete = false,
                    // The scan meets the document again if it has changed, or when it is healed.
                    Ok(_) | Err(_) => {}
                }
            }

            is_complete &= self.store_values(group).await?;
            sleep(begun.elapsed() * REST_FACTOR).await;
        }
        Ok(is_complete)
    }

    /// Pauses if the server has been busy since `last_sample`, which it replaces.
    async fn give_way(&self, last_sample: &mut FeedSample) -> Result<(), Stopped> {
        let at = Instant::now();
        let sequence = self.handle.sequence().await?;
        let previous = std::mem::replace(last_sample, FeedSample { at, sequence });

        let updates = u128::from(sequence.saturating_sub(previous.sequence));
        let tolerated = u128::from(BUSY_UPDATES) * (at - previous.at).as_millis() / QUIET.as_millis();
        if updates > tolerated + 1 {
            sleep(QUIET).await;
        }
        Ok(())
    }

    /// Has the engine store the values of documents in its cache. Returns whether it has taken all of them.
    async fn store_values(&self, mut documents: Vec<DocumentId>) -> Result<bool, Stopped> {
        let mut is_complete = true;
        while !documents.is_empty() {
            if !self.values.has_spare_room() {
                return Ok(false);
            }

            let settled = self.settled.load(Ordering::Relaxed);
            let store = move |engine: &mut ServerEngine, now| {
                is_complete &= store_some_values(engine, &mut documents, settled, now);
                (documents, is_complete)
            };
            (documents, is_complete) = self.handle.look(store).await?;
        }
        Ok(is_complete)
    }
}

/// Takes a bounded number of `documents` from the end, and stores their values. Returns false if the engine refused
/// one.
fn store_some_values(
    engine: &mut ServerEngine,
    documents: &mut Vec<DocumentId>,
    settled: u64,
    now: knot_engine::Instant,
) -> bool {
    let mut is_complete = true;
    let mut bytes = 0;
    for _ in 0..STORED_AT_ONCE_MAX {
        let Some(id) = documents.pop() else { break };

        // A document that was never edited need not be settled, because its creation has written as much already.
        let may_be_large =
            engine.summary(&id).is_some_and(|summary| summary.sequence <= settled || summary.changes == 1);
        let bytes_max = if may_be_large { usize::MAX } else { UNSETTLED_BYTES_MAX };
        match engine.store_value_within(&id, bytes_max, now) {
            Some(stored_bytes) => bytes += stored_bytes,
            None => is_complete = false,
        }

        if bytes >= STORED_BYTES_AT_ONCE_MAX {
            break;
        }
    }
    is_complete
}
