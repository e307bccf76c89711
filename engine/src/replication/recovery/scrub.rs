//! Checks that a document reads as its log says.
//!
//! Reads come from a snapshot, a state image or the cache. If one is wrong, a node serves another value than its peers
//! under equal heads, and repair sees nothing. So the scrub reads each long or cached document as a client would,
//! builds it again from its stored changes alone, and compares the two. If they differ, it drops all three.

use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;

use super::RecoveryContext;
use crate::api::BatchId;
use crate::documents::{Document, DocumentId};
use crate::faults::Faults;
use crate::replication::open::prepare::Contents;
use crate::replication::open::queue::{Task, Waiter};
use crate::replication::store::decode::StoredLog;
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{DocKey, DocumentRecord, changes_between};
use crate::retention::Notice;
use crate::stats::Stats;
use crate::time::Instant;

/// A start has more urgent work.
const FIRST_PASS_AFTER: Duration = Duration::from_secs(60);
const REST_BETWEEN_PASSES: Duration = Duration::from_secs(600);
/// Building a document takes processor time in proportion to its log.
const BYTES_PER_SECOND: usize = 64 << 10;
/// A longer log is not checked, because the whole history would be in memory.
const LOG_BYTES_MAX: usize = 16 << 20;
/// Nor is a log with more operations. Concurrent branches stay in memory whole, at about 90 bytes for each operation.
const LOG_OPS_MAX: u64 = 2_000_000;

/// Checks one document at a time, in the order of their keys.
#[derive(Debug, Default)]
pub(crate) struct Scrub {
    due: Option<Instant>,
    after: Option<DocKey>,
    state: ScrubPhase,
    recomputed: u64,
}

#[derive(Debug, Default)]
enum ScrubPhase {
    #[default]
    Idle,
    /// Waits in the document's queue.
    Reading,
    /// The reading may include changes of this batch.
    Read(Box<Reading>, Option<BatchId>),
    Loading(Box<Reading>),
    Comparing,
}

/// What a client would have got.
#[derive(Debug)]
pub(crate) struct Reading {
    key: DocKey,
    genesis: DocumentId,
    record: DocumentRecord,
    contents: Contents,
}

impl Reading {
    /// Whether the rows give another value. Rows that have changed meanwhile, or are damaged, prove nothing.
    pub(crate) fn differs_from<D: Document>(&self, rows: &[(Bytes, Bytes)]) -> bool {
        let build = || {
            let stored = StoredLog::read::<D>(rows, None, &D::genesis_hash(&self.genesis), Faults::default())?;
            let is_unchanged = stored.log.as_ref()?.heads() == self.record.heads;
            if !is_unchanged || stored.headers.iter().map(|header| header.ops).sum::<u64>() > LOG_OPS_MAX {
                return None;
            }
            Contents::for_scrub(&mut stored.content::<D>(&self.genesis, self.record.verified, |_| true)?)
        };
        catch_unwind(AssertUnwindSafe(build)).ok().flatten().is_some_and(|contents| contents != self.contents)
    }
}

impl Scrub {
    pub(super) const fn recomputed(&self) -> u64 {
        self.recomputed
    }

    /// Takes the next step if it is due. Returns a document that has a new waiter; `has_room` allows one.
    pub(crate) fn poll(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        has_room: bool,
        now: Instant,
    ) -> Option<DocKey> {
        if now < *self.due.get_or_insert(now + FIRST_PASS_AFTER) || cx.store.is_failed() {
            return None;
        }

        match std::mem::take(&mut self.state) {
            ScrubPhase::Idle => return self.next(cx, has_room, now),
            ScrubPhase::Read(reading, batch) if !batch.is_some_and(|batch| cx.store.is_pending(batch)) => {
                let rows = changes_between(&reading.key, 0, reading.record.changes, LOG_BYTES_MAX);
                cx.store.outbox.load(rows, LoadPurpose::Scrub);
                self.state = ScrubPhase::Loading(reading);
            }
            waiting @ (ScrubPhase::Reading | ScrubPhase::Read(..) | ScrubPhase::Loading(_) | ScrubPhase::Comparing) => {
                self.state = waiting
            }
        }
        None
    }

    /// Starts on the next long or cached document. Others have no snapshot or state image that could be wrong.
    fn next(&mut self, cx: &mut RecoveryContext<'_, impl Document>, has_room: bool, now: Instant) -> Option<DocKey> {
        let rest = (self.after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        self.after = cx.retained.first_long_in(rest).into_iter().chain(cx.open.first_in(rest)).min();
        if self.after.is_none() {
            self.due = Some(now + REST_BETWEEN_PASSES);
        }
        if !has_room {
            return None;
        }

        let key = self.after?;
        cx.open.push_waiter(key, &cx.store.index().id(&key)?, Waiter::Scrub);
        self.state = ScrubPhase::Reading;
        Some(key)
    }

    /// Serves [`Waiter::Scrub`].
    pub(crate) fn read(
        &mut self,
        cx: &mut RecoveryContext<'_, impl Document>,
        key: DocKey,
        prepared: Option<Contents>,
    ) {
        self.skip();
        let Some((open, record)) = cx.open.get(&key).and_then(|open| Some((open, open.record()?.clone()))) else {
            return;
        };

        let genesis = cx.store.genesis(open.id());
        let batch = open.pending_batch(cx.store);
        if let Some(contents) = prepared.or_else(|| Contents::for_scrub(cx.open.content(&key)?)) {
            self.state = ScrubPhase::Read(Box::new(Reading { key, genesis, record, contents }), batch);
        }
    }

    /// Gives up the present document.
    pub(crate) fn skip(&mut self) {
        self.state = ScrubPhase::Idle;
    }

    /// Returns the reading, which a job is to [compare](Reading::differs_from) with the rows.
    pub(crate) fn on_loaded(
        &mut self,
        rows: &[(Bytes, Bytes)],
        is_complete: bool,
        now: Instant,
        stats: &mut Stats,
    ) -> Option<(DocKey, Box<Reading>)> {
        let ScrubPhase::Loading(reading) = std::mem::take(&mut self.state) else {
            unreachable!("only this state loads")
        };

        let bytes: usize = rows.iter().map(|(_, value)| value.len()).sum();
        self.due = Some(now + Duration::from_secs((bytes / BYTES_PER_SECOND) as u64));
        if !is_complete && bytes >= LOG_BYTES_MAX {
            stats.dropped("log too long to scrub");
            return None;
        }

        self.state = ScrubPhase::Comparing;
        Some((reading.key, reading))
    }

    pub(crate) fn on_compared(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, differs: bool) {
        self.skip();
        if differs && let Some(id) = cx.store.index().id(&key) {
            cx.open.push_task(key, &id, Task::Recompute);
        }
    }

    /// Runs [`Task::Recompute`].
    pub(crate) fn recompute(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey) {
        let Some(document) = cx.store.index().id(&key) else { return };
        cx.store.extend(cx.open.compaction().all_removals(key));
        cx.open.rewrite_record(cx.store, key);
        self.recomputed += 1;
        cx.store.outbox.notify(Notice::Recomputed { document });
    }
}
