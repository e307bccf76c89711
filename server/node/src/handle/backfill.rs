//! Stores the values that no change has brought along: those of large documents, of merged ones, and of older data.
//!
//! The engine stores the value of a document that is in its cache. Documents get there in two ways:
//!
//! - A read has missed the stored value, and [notes](StoredValues::note_loaded) the document.
//! - A throttled scan follows the change feed at a distance. A document that is edited again moves ahead in the feed,
//!   so the scan meets only quiet ones.
//!
//! Both hand documents to the engine in groups, so that their values share one commit.
//!
//! A large value is stored only for a *settled* document, whose last change is a minute old or precedes the start.
//! Otherwise each small edit would write the whole document. The scan has passed it by then, so it takes a read.
//! Only a document that was never edited gets its large value at once, from its first read.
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
/// The distance of the scan. The engine refuses a document that has changed within a second.
const QUIET: Duration = Duration::from_secs(2);
/// A larger value waits until its document is settled.
const UNSETTLED_BYTES_MAX: usize = 16 << 10;
const SETTLED: Duration = Duration::from_secs(60);
const PAGE: usize = 512;
/// Ratio of sleeping time to working time.
const REST: u32 = 4;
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

impl<'a> Backfill<'a> {
    pub(super) const fn new(handle: &'a Handle, values: &'a StoredValues) -> Self {
        Self { handle, values, settled: AtomicU64::new(0) }
    }

    /// Runs until the node stops.
    pub(super) async fn run(&self) {
        let _ = tokio::try_join!(self.settle(), self.store_loaded(), self.scan());
    }

    async fn settle(&self) -> Result<(), Stopped> {
        let mut earlier = self.handle.sequence().await?;
        loop {
            self.settled.store(earlier, Ordering::Relaxed);
            earlier = self.handle.sequence().await?;
            sleep(SETTLED).await;
        }
    }

    async fn store_loaded(&self) -> Result<(), Stopped> {
        loop {
            self.values.await_loaded().await;
            sleep(GATHER).await;
            self.store_values(self.values.take_loaded()).await?;
        }
    }

    async fn scan(&self) -> Result<(), Stopped> {
        let (mut cursor, mut retry) = (0, None);
        loop {
            let until = self.handle.sequence().await?;
            let mut last_look = (Instant::now(), until);
            sleep(QUIET).await;
            if let Some((from, _)) = retry.take_if(|(_, at)| *at <= Instant::now()) {
                cursor = from;
            }
            while cursor < until && self.values.has_spare_room() {
                let begun = Instant::now();
                let read = move |engine: &ServerEngine, _| {
                    (!engine.is_disk_full()).then(|| engine.changes_since(cursor, PAGE))
                };
                let Some(mut page) = self.handle.query(read).await? else { break };
                page.retain(|summary| summary.sequence <= until);
                let end = page.last().filter(|_| page.len() == PAGE).map_or(until, |last| last.sequence);
                // A creation lacks its value only if that is large.
                let is_due = |it: &Summary| it.changes > 1 || it.sequence <= self.settled.load(Ordering::Relaxed);
                page.retain(|summary| !summary.deleted && is_due(summary) && self.values.lacks(&summary.id));
                sleep(begun.elapsed() * REST).await;
                if !self.fill(page, &mut last_look).await? {
                    retry.get_or_insert((cursor, Instant::now() + RETRY));
                }
                cursor = end;
            }
        }
    }

    /// Loads the documents and stores their values. Returns false if some are worth another attempt.
    async fn fill(&self, page: Vec<Summary>, last_look: &mut (Instant, u64)) -> Result<bool, Stopped> {
        let (mut left, mut is_complete) = (page.into_iter().peekable(), true);
        while left.peek().is_some() {
            self.give_way(last_look).await?;
            let (begun, mut group) = (Instant::now(), Vec::new());
            while let Some(Summary { id, sequence, .. }) = left.next_if(|_| begun.elapsed() < GATHER) {
                // A client's read may have been faster.
                if !self.values.lacks(&id) {
                    continue;
                }
                let _permit = self.handle.value_permit().await?;
                // A job writes the text of a large document, so storing it takes little time on the engine's task.
                let is_settled = sequence <= self.settled.load(Ordering::Relaxed);
                let value = if is_settled { ValueForm::Text } else { ValueForm::Omitted };
                match self.handle.read_with(id, ReadOptions { value, conflicts: false }).await? {
                    Ok(view) if view.summary.sequence == sequence => group.push(view.summary.id),
                    Err(ReadError::Busy) => is_complete = false,
                    // The scan meets the document again if it has changed, or when it is healed.
                    Ok(_) | Err(_) => {}
                }
            }
            is_complete &= self.store_values(group).await?;
            sleep(begun.elapsed() * REST).await;
        }
        Ok(is_complete)
    }

    /// Pauses if the server has been busy since the last look, which had this time and sequence number.
    async fn give_way(&self, last_look: &mut (Instant, u64)) -> Result<(), Stopped> {
        let look = (Instant::now(), self.handle.sequence().await?);
        let (then, sequence) = std::mem::replace(last_look, look);
        let usual = u128::from(BUSY_UPDATES) * (look.0 - then).as_millis() / QUIET.as_millis();
        if u128::from(look.1.saturating_sub(sequence)) > usual + 1 {
            sleep(QUIET).await;
        }
        Ok(())
    }

    /// Returns whether the engine has taken all of them.
    async fn store_values(&self, mut documents: Vec<DocumentId>) -> Result<bool, Stopped> {
        let mut is_complete = true;
        while !documents.is_empty() {
            if !self.values.has_spare_room() {
                return Ok(false);
            }
            let settled = self.settled.load(Ordering::Relaxed);
            let store = move |engine: &mut ServerEngine, now| {
                let mut bytes = 0;
                for _ in 0..STORED_AT_ONCE_MAX {
                    let Some(id) = documents.pop_if(|_| bytes < STORED_BYTES_AT_ONCE_MAX) else { break };
                    // The creation has written as much already.
                    let is_due = engine.summary(&id).is_some_and(|it| it.sequence <= settled || it.changes == 1);
                    let stored =
                        engine.store_value_within(&id, if is_due { usize::MAX } else { UNSETTLED_BYTES_MAX }, now);
                    is_complete &= stored.is_some();
                    bytes += stored.unwrap_or(0);
                }
                (documents, is_complete)
            };
            (documents, is_complete) = self.handle.look(store).await?;
        }
        Ok(is_complete)
    }
}
