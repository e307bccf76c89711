//! The store of format 4: rows are appended to segment files in the order of their arrival.
//!
//! A commit is one write of a [`frame`] and one sync. An [`index`] in memory, which each start rebuilds, says where the
//! current version of a row is, so reading a document is one read. `docs/decisions/segment-files.md` compares this with
//! other layouts, and `docs/protocol.md` has the bytes.
//!
//! | Word | Meaning |
//! |---|---|
//! | group | the rows of one document (stored value, record and changes), or any other single row |
//! | record, place | the row with a document's name and heads, and the key of that row |
//! | entry | the rows of one group that were written together; a frame is a series of entries |
//! | run | consecutive rows whose current versions are in one entry; the unit of the index |
//! | keys file | a second file of each segment, which says which rows its entries hold |
//! | checkpoint | brings the keys files and the manifest, the list of segments, up to date |
//! | garbage | the bytes of replaced and removed rows, which a compaction frees |
//! | reserve | the free space that is kept for deletes and compaction |
//!
//! | Module | Job |
//! |---|---|
//! | [`files`] | the interface to the file system |
//! | [`frame`], [`rows`], [`entry`], [`commit`] | the encoding of a commit |
//! | [`segment`], [`manifest`], [`salt`] | the files, and the copies that let the store tell what damage has cost |
//! | [`sorted`], [`index`], [`read`] | finding and reading rows |
//! | [`stretches`], [`values`], [`changes`] | reading many documents with few system calls |
//! | [`recovery`], [`replay`], [`loss`] | the start, which reads the segments again, and what replaces damaged rows |
//! | [`log`], [`health`], [`space`] | the open store: commits, checkpoints and the reserve |
//! | [`compaction`], [`scrub`], [`maintenance`] | the background work |

mod changes;
mod commit;
mod compaction;
mod entry;
mod files;
mod frame;
mod health;
mod index;
mod log;
mod loss;
mod maintenance;
mod manifest;
#[cfg(test)]
mod memory;
mod read;
mod recovery;
mod replay;
mod rows;
mod salt;
mod scrub;
mod segment;
mod sorted;
mod space;
mod stretches;
#[cfg(test)]
mod tests;
mod values;

use std::io;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use knot_engine::knob;
use knot_engine::storage::{DocumentsQuery, Query, Table, Write};

use self::commit::Packing;
pub(super) use self::files::Directory;
pub use self::files::{SegmentFile, SegmentFolder};
use self::index::Index;
use self::log::Log;
use self::maintenance::{CompactionProgress, Compactions, NextStep, Schedule};
pub(super) use self::manifest::COPY_NAMES;
use self::manifest::Manifest;
pub(super) use self::recovery::Replayed;
use self::rows::{Group, RECORD, VALUE};
pub(super) use self::segment::SegmentId;
use super::background::BackgroundThread;
use super::error::{StorageError, open_error};
use super::lock;
use super::stats::StoreStats;
use super::store::{Place, RowVisitor, Scan, Storage, StoreSnapshot, ValueLookup, ValueVisitor};
use crate::hooks::Defect;

const SNAPSHOTS_MAX: usize = 4;
/// How long a commit waits before it tries again to get a file descriptor.
const DESCRIPTOR_PAUSE: Duration = Duration::from_millis(20);
/// With a fixed salt, every replay of a simulated run writes the same bytes.
const SIMULATED_SALT: u64 = 0x5a17_c3e9_41d8_b267;

/// The sizes that the simulator and tests scale down.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tuning {
    /// A segment ends with the frame that reaches its size. That grows with the store, up to this.
    segment_bytes: u32,
    segment_bytes_min: u32,
    /// How far the writer fills a file with zeros ahead of small commits.
    zeros_bytes: u32,
    /// How much one step of a compaction or a scrub reads.
    step_bytes: usize,
    /// The garbage that even the smallest store tolerates under load.
    garbage_bytes: u64,
    /// How often a commit pauses for a descriptor before it is refused.
    descriptor_pauses: u32,
    /// If set, each commit advances the clock of the maintenance by this much, and runs one of its steps.
    time_per_commit: Option<Duration>,
    defect: Option<Defect>,
}

impl Tuning {
    pub(super) const REAL: Self = Self {
        segment_bytes: 32 << 20,
        segment_bytes_min: 2 << 20,
        zeros_bytes: 256 << 10,
        step_bytes: 256 << 10,
        garbage_bytes: 4 << 20,
        descriptor_pauses: 250,
        time_per_commit: None,
        defect: None,
    };

    /// Sizes for a store without a thread or a clock. A few dozen commits are enough for several segments and a
    /// compaction.
    fn simulated(defect: Option<Defect>) -> Self {
        let segment_bytes = knob!("store_segment_bytes", 16 << 10);
        Self {
            segment_bytes,
            segment_bytes_min: knob!("store_segment_min_bytes", segment_bytes).min(segment_bytes),
            zeros_bytes: knob!("store_zeros_bytes", 4 << 10),
            step_bytes: knob!("store_step_bytes", 8 << 10),
            garbage_bytes: knob!("store_garbage_bytes", 8 << 10),
            descriptor_pauses: 0,
            time_per_commit: Some(knob!("store_commit_ms", Duration::from_millis(250))),
            defect,
        }
    }
}

/// An open store: a [`Log`], and the maintenance that runs on it.
#[derive(Debug)]
pub(super) struct SegmentStore {
    log: Arc<Log>,
    /// Locked before anything in `log`.
    schedule: Arc<Mutex<Schedule>>,
    compactions: Arc<Mutex<Compactions>>,
    opened: Instant,
    maintainer: Mutex<Option<BackgroundThread>>,
    /// The number of commits. They are counted only if they drive the maintenance.
    commits: AtomicU32,
    /// Each snapshot holds a clone, so the reference count limits their number.
    snapshots: Mutex<Arc<()>>,
}

impl SegmentStore {
    /// Turns an empty folder into an empty store.
    pub(super) fn create(folder: Arc<dyn SegmentFolder>) -> Result<(), StorageError> {
        let salt = getrandom::u64().map_err(|error| StorageError::Failed(io::Error::other(error.to_string())))?;
        Manifest::create(folder, salt)
    }

    /// See [`JournaledStorage::on_segments_simulated`](super::JournaledStorage::on_segments_simulated).
    pub(super) fn simulated(
        folder: Arc<dyn SegmentFolder>,
        accepts_damage: bool,
        defect: Option<Defect>,
    ) -> Result<Self, StorageError> {
        let mut replayed = match Replayed::read(folder.clone()) {
            // A real folder gets its name only once it has a manifest.
            Err(StorageError::Corrupt(_)) if !has_segments(&*folder)? => {
                Manifest::create(folder.clone(), SIMULATED_SALT)?;
                Replayed::read(folder)?
            }
            replayed => replayed?,
        };

        if let Some(damage) = replayed.damage() {
            if !accepts_damage {
                return Err(StorageError::Corrupt(damage));
            }
            replayed.ensure_identity()?;
            replayed.mark_doubtful()?;
        }

        let store = Self::new(replayed, Tuning::simulated(defect));
        store.finish_recovery()?;
        Ok(store)
    }

    /// Opens the store without the rows that recovery has found lost. It writes nothing yet.
    pub(super) fn new(replayed: Replayed, tuning: Tuning) -> Self {
        let has_damaged_files = !replayed.lost.is_empty() || !replayed.losses.gaps.is_empty();
        let schedule = Schedule::new(has_damaged_files);
        Self {
            log: Arc::new(Log::new(replayed, tuning)),
            compactions: schedule.compactions.clone(),
            schedule: Arc::new(Mutex::new(schedule)),
            opened: Instant::now(),
            maintainer: Mutex::default(),
            commits: AtomicU32::new(0),
            snapshots: Mutex::default(),
        }
    }

    /// Makes the recovered data durable, unless the disk is full. Then reads work, and each commit tries again.
    pub(super) fn finish_recovery(&self) -> Result<(), StorageError> {
        // The checkpoint may need the space of the segments that the manifest no longer lists.
        let recovered = self.log.remove_leftovers().and_then(|()| self.log.checkpoint());

        // The previous run may have written the files only a moment ago.
        let space = self.log.space();
        self.log.gauge.on_written(space.live_bytes + space.garbage_bytes);
        if let Some(free_bytes) = self.log.gauge.free_bytes(&*self.log.folder, space.reserve_bytes()) {
            self.log.reserve.begin(&space, free_bytes);
        }

        match recovered {
            Err(StorageError::Full) => {
                tracing::warn!(
                    "no room on disk: the data is open for reading, and writes are refused until space is freed"
                );
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Starts the thread for checkpoints, compactions and scrubs. A panic in it fails the store.
    pub(super) fn start_maintenance(&self) -> Result<(), StorageError> {
        let log = self.log.clone();
        let schedule = self.schedule.clone();
        let opened = self.opened;
        let (stop, stopped) = mpsc::channel();

        let thread = std::thread::Builder::new().name("maintenance".to_owned()).spawn(move || {
            if catch_unwind(AssertUnwindSafe(|| maintain(&log, &schedule, opened, &stopped))).is_err() {
                let error = io::Error::other("the maintenance thread panicked, which is a bug in knot");
                tracing::error!("{error}");
                let _: Result<(), _> = log.health.guard(|| Err(StorageError::Failed(error)));
            }
        });
        let thread = thread.map_err(StorageError::Failed)?;

        *lock(&self.maintainer) = Some(BackgroundThread::new(stop, thread));
        Ok(())
    }

    fn stop_maintenance(&self) {
        let maintainer = lock(&self.maintainer).take();
        if let Some(maintainer) = maintainer {
            maintainer.stop();
        }
    }

    /// A commit for copying data from elsewhere, before the maintenance has started. It packs long histories at once.
    pub(super) fn fill(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        self.log.commit(batches, Packing::Now)?;
        self.log.checkpoint()
    }

    /// A store that is short of space takes only deletes and the like. A running compaction can hold their part of the
    /// reserve for a while, so they help it along instead of failing.
    fn commit_once_there_is_room(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let was_short = self.log.reserve.is_short();
        loop {
            let finished_before = lock(&self.compactions).finished;
            let outcome = self.commit_with_retries(batches);
            if !was_short || !matches!(outcome, Err(StorageError::Full)) {
                return outcome;
            }

            // The maintenance thread may have taken the compaction's last step since the refusal.
            let has_advanced = lock(&self.schedule).advance_compaction(&self.log, self.now());
            if !has_advanced && lock(&self.compactions).finished == finished_before {
                return outcome;
            }
        }
    }

    /// A commit that starts a segment needs descriptors. Without them it waits, and is then refused as on a full disk.
    fn commit_with_retries(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let mut pauses_left = self.log.tuning.descriptor_pauses;
        loop {
            match self.log.commit(batches, Packing::Later) {
                Err(StorageError::Exhausted(_)) if pauses_left > 0 => {
                    pauses_left -= 1;
                    std::thread::sleep(DESCRIPTOR_PAUSE);
                }
                Err(error @ StorageError::Exhausted(_)) => {
                    tracing::warn!(%error, "writes are refused until connections close or the limit is raised");
                    return Err(StorageError::Full);
                }
                outcome => return outcome,
            }
        }
    }

    /// The clock of the maintenance.
    fn now(&self) -> Duration {
        match self.log.tuning.time_per_commit {
            Some(time_per_commit) => time_per_commit * self.commits.load(Ordering::Relaxed),
            None => self.opened.elapsed(),
        }
    }

    /// Keeps the files near twice the live data, however fast commits arrive. While there is much garbage, a compaction
    /// must read two bytes for each that they write.
    fn keep_pace(&self, written_bytes: u64) {
        if !self.log.space().has_much_garbage(&self.log.tuning) {
            return;
        }

        let mut compactions = lock(&self.compactions);
        compactions.debt_bytes += 2 * written_bytes;
        let is_behind = compactions.debt_bytes > self.log.tuning.garbage_bytes;
        drop(compactions);

        if is_behind {
            let mut schedule = lock(&self.schedule);
            schedule.repay_debt(&self.log, self.now());
        }
    }
}

impl Storage for SegmentStore {
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let before = self.log.committed_bytes();
        self.commit_once_there_is_room(batches)?;
        self.keep_pace(self.log.committed_bytes() - before);

        if self.log.tuning.time_per_commit.is_some() {
            let mut schedule = lock(&self.schedule);
            self.commits.fetch_add(1, Ordering::Relaxed);
            schedule.step(&self.log, self.now());
        }
        Ok(())
    }

    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.log.scan(query)
    }

    fn for_each_document(&self, visit: RowVisitor<'_>) -> Result<(), StorageError> {
        let index = self.log.index().clone();
        self.log.read(&index, |reader| reader.for_each_record(|_| true, visit))
    }

    fn close(&self) -> Result<(), StorageError> {
        self.stop_maintenance();
        lock(&self.schedule).cancel(&self.log);
        self.log.close()
    }

    fn erase_removed(&self) -> Result<(), StorageError> {
        lock(&self.schedule).compact_now(&self.log)
    }

    fn size_bytes(&self) -> u64 {
        let segments = self.log.segments();
        segments.iter().map(|segment| u64::from(segment.end()) + u64::from(segment.keys_progress().keys_end)).sum()
    }

    fn is_short_of_space(&self) -> bool {
        self.log.reserve.is_short()
    }

    fn stats(&self) -> Option<StoreStats> {
        let space = self.log.space();
        let compactions = *lock(&self.compactions);
        let segments = self.log.index().usage().count();

        let is_compacting = compactions.is_requested || compactions.progress.is_some();
        let CompactionProgress { remaining_bytes, total_bytes } = compactions.progress.unwrap_or_default();
        Some(StoreStats {
            live_bytes: space.live_bytes,
            garbage_bytes: space.garbage_bytes,
            segments,
            free_bytes: compactions.free_bytes,
            reserve_bytes: space.reserve_bytes(),
            compactions: compactions.finished,
            failed_compactions: compactions.failed,
            has_last_compaction_failed: compactions.has_last_failed,
            compacting: is_compacting.then_some((total_bytes - remaining_bytes, total_bytes)),
            syncs: *lock(&self.log.syncs),
            ..StoreStats::default()
        })
    }

    fn request_compaction(&self) -> bool {
        lock(&self.compactions).is_requested = true;
        true
    }

    fn damage(&self) -> Option<StorageError> {
        self.log.health.damage()
    }

    fn has_failed(&self) -> bool {
        self.log.health.has_failed()
    }

    fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        self.log.health.take_damaged()
    }

    fn snapshot(&self) -> Result<Box<dyn StoreSnapshot>, StorageError> {
        self.log.health.check()?;
        let snapshots = lock(&self.snapshots);
        if Arc::strong_count(&snapshots) > SNAPSHOTS_MAX {
            return Err(StorageError::TooManySnapshots);
        }
        let index = self.log.index().clone();
        Ok(Box::new(IndexSnapshot { log: self.log.clone(), index, _slot: snapshots.clone() }))
    }

    fn keeps_values(&self) -> bool {
        true
    }

    fn has_value(&self, place: &Place) -> bool {
        self.log.index().runs(&Group::Document(*place), &(VALUE..RECORD)).next().is_some()
    }

    fn look_up_value(&self, place: &Place, may_block: bool) -> ValueLookup {
        let mut lookup = ValueLookup::Missing;
        self.visit_values(&[*place], may_block, &mut |rows| {
            lookup = rows.into();
            ControlFlow::Break(())
        });
        lookup
    }

    fn visit_values(&self, places: &[Place], may_block: bool, visit: ValueVisitor<'_>) {
        values::visit(&self.log, places, may_block, visit);
    }

    fn scan_documents(&self, query: &DocumentsQuery) -> Result<Scan, StorageError> {
        changes::scan(&self.log, query)
    }
}

impl Drop for SegmentStore {
    fn drop(&mut self) {
        self.stop_maintenance();
    }
}

/// A snapshot of the store. A copy of the index is enough, because an entry never changes once it is written.
#[derive(Debug)]
struct IndexSnapshot {
    log: Arc<Log>,
    index: Index,
    /// Counts towards [`SNAPSHOTS_MAX`].
    _slot: Arc<()>,
}

impl StoreSnapshot for IndexSnapshot {
    fn scan(&self, query: &Query) -> Result<Scan, StorageError> {
        self.log.read(&self.index, |reader| {
            reader.shows_damaged_records = true;
            reader.scan(query)
        })
    }
}

/// Runs the steps of the schedule until the channel closes or the store ends.
fn maintain(log: &Log, schedule: &Mutex<Schedule>, opened: Instant, stopped: &mpsc::Receiver<()>) {
    let mut pause = Duration::ZERO;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) && log.health.check().is_ok() {
        let mut schedule = lock(schedule);
        let begun = Instant::now();
        pause = match schedule.step(log, begun - opened) {
            NextStep::After(pause) => pause,
            NextStep::InTurn => begun.elapsed(),
        };
    }
}

fn has_segments(folder: &dyn SegmentFolder) -> Result<bool, StorageError> {
    let names = folder.list().map_err(open_error)?;
    Ok(names.iter().any(|name| SegmentId::from_file_name(name).is_some()))
}
