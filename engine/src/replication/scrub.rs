//! Checks that a document reads as its log says.
//!
//! Reads come from a snapshot or from the cache. If either is wrong, a node serves another value than its peers under
//! equal heads, and repair sees nothing. So the scrub reads each long or cached document as a client would, builds it
//! again from its stored changes alone, and compares the two. If they differ, it drops the snapshots and the cache.

use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;

use super::job::{Job, Work};
use super::maintenance::Task;
use super::open::{Content, Waiter};
use super::records::{DocKey, DocumentRecord, changes_between};
use super::replica::{Effect, LoadPurpose, Replica};
use super::stored::{Chunks, Stored};
use crate::api::BatchId;
use crate::documents::{Document, DocumentId};
use crate::faults::Faults;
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

/// Checks one document at a time, in the order of their keys.
#[derive(Debug, Default)]
pub(super) struct Scrub {
    due: Option<Instant>,
    after: Option<DocKey>,
    state: State,
}

#[derive(Debug, Default)]
enum State {
    #[default]
    Idle,
    /// Waits in the document's queue.
    Reading,
    /// The reading may include changes of this batch.
    Read(Box<Reading>, Option<BatchId>),
    Comparing,
}

/// What a client would have got.
#[derive(Debug)]
pub(super) struct Reading {
    key: DocKey,
    genesis: DocumentId,
    record: DocumentRecord,
    digest: blake3::Hash,
}

impl Reading {
    /// False also if the rows have changed meanwhile, or are damaged.
    pub(super) fn differs_from<D: Document>(&self, rows: &[(Bytes, Bytes)]) -> bool {
        let build = || {
            let stored = Stored::read::<D>(rows, None, &D::genesis_hash(&self.genesis), Faults::default())?;
            let log = stored.log.as_ref().filter(|log| log.heads() == self.record.heads)?;
            let applied = stored.changes.iter().filter(|change| log.quarantined(change.order as usize).is_none());
            let trial = Chunks::of(applied, self.record.verified).build::<D>(&self.genesis, stored.base_snapshot());
            Some(digest(&mut trial.ok()?.document))
        };
        catch_unwind(AssertUnwindSafe(build)).ok().flatten().is_some_and(|digest| digest != self.digest)
    }
}

fn digest(document: &mut impl Document) -> blake3::Hash {
    blake3::hash(serde_json::json!([document.value(), document.conflicts()]).to_string().as_bytes())
}

impl<D: Document> Replica<D> {
    pub(crate) fn scrub(&mut self, now: Instant, stats: &mut Stats) {
        if now < *self.scrub.due.get_or_insert(now + FIRST_PASS_AFTER) || self.failed || self.closed {
            return;
        }
        match std::mem::take(&mut self.scrub.state) {
            State::Idle => self.scrub_next(now, stats),
            State::Read(reading, batch) if !batch.is_some_and(|batch| self.batches.is_pending(batch)) => {
                self.scrub.state = State::Comparing;
                let rows = changes_between(&reading.key, 0, reading.record.changes, LOG_BYTES_MAX);
                self.load(rows, LoadPurpose::Scrub(reading));
            }
            waiting @ (State::Reading | State::Read(..) | State::Comparing) => self.scrub.state = waiting,
        }
    }

    /// Only long documents have snapshots, and all of them have marks.
    fn scrub_next(&mut self, now: Instant, stats: &mut Stats) {
        let rest = (self.scrub.after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let long = self.retained.marks.range(rest).next().map(|(key, _)| *key);
        self.scrub.after = long.into_iter().chain(self.open.first_in(rest)).min();
        let Some(key) = self.scrub.after else {
            self.scrub.due = Some(now + REST_BETWEEN_PASSES);
            return;
        };
        if let Some(id) = self.index.id(&key).filter(|_| self.waiting < self.limits.waiters) {
            self.scrub.state = State::Reading;
            self.open.touch(key, &id).waiters.push_back(Waiter::Scrub);
            self.waiting += 1;
            self.advance(key, now, stats);
        }
    }

    pub(super) fn read_for_scrub(&mut self, key: DocKey) {
        self.skip_scrub();
        let Some(genesis) = self.open.get(&key).map(|open| self.genesis(&open.id)) else { return };
        let Some(open) = self.open.get_mut(&key) else { return };
        let (Content::Ready(document), Some(record)) = (&mut open.content, open.record.clone()) else { return };
        if let Ok(digest) = catch_unwind(AssertUnwindSafe(|| digest(document))) {
            self.scrub.state = State::Read(Box::new(Reading { key, genesis, record, digest }), open.batch);
        }
    }

    pub(super) fn skip_scrub(&mut self) {
        self.scrub.state = State::Idle;
    }

    pub(super) fn on_scrub_loaded(
        &mut self,
        reading: Box<Reading>,
        (rows, is_complete): (Vec<(Bytes, Bytes)>, bool),
        now: Instant,
        stats: &mut Stats,
    ) {
        let bytes: usize = rows.iter().map(|(_, value)| value.len()).sum();
        self.scrub.due = Some(now + Duration::from_secs((bytes / BYTES_PER_SECOND) as u64));
        if !is_complete && bytes >= LOG_BYTES_MAX {
            stats.dropped("log too long to scrub");
            return self.skip_scrub();
        }
        self.last_id += 1;
        let job = Job { number: self.last_id, key: reading.key, work: Work::Scrub(reading, rows) };
        self.effects.push_back(Effect::Verify(job));
    }

    pub(super) fn on_scrubbed(&mut self, key: DocKey, differs: bool) {
        self.skip_scrub();
        if let Some(id) = self.index.id(&key).filter(|_| differs) {
            self.open.touch(key, &id).tasks.push_back(Task::Recompute);
        }
    }

    /// The new feed position makes clients read the document again.
    pub(super) fn recompute(&mut self, key: DocKey) {
        let Some(document) = self.index.id(&key) else { return };
        self.batches.extend(self.compaction.removals(key, usize::MAX));
        self.rewrite_record(key);
        self.retained.status.healed_documents += 1;
        self.retained.notify(Notice::Recomputed { document });
    }
}
