//! Schedules checkpoints, compactions and scrubs. Each runs in small steps, so none holds up the others.
//!
//! - A *checkpoint* records in a second file which rows the latest commits hold, so that their loss can be noticed.
//! - A *compaction* copies the *live* rows into new segments. That frees the *garbage*: replaced and removed rows.
//! - A *scrub* verifies the checksums of the live rows.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use knot_engine::knob;

use super::compaction::{Pass, mergeable_segments};
use super::lock;
use super::log::Log;
use super::scrub::Scrub;
use super::space::Space;
use crate::marks::sometimes;
use crate::storage::error::StorageError;

/// Until its checkpoint, nothing else says that a commit exists, and what rows it holds.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// With steps of 256 KiB, this limits the scrub to 2.5 MiB/s.
const SCRUB_PAUSE: Duration = Duration::from_millis(100);
/// The pause after a scrub or a compaction, as a multiple of its duration.
const REST_FACTOR: u32 = 10;
const REST_MIN: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// A store is quiet while it commits less than this between two checkpoints.
const QUIET_BYTES: u64 = 16 << 10;
/// Less garbage is never worth a compaction.
const GARBAGE_BYTES_MIN: u64 = 32 << 10;
/// On a nearly full disk, garbage of 2 % of the live data is worth a compaction.
const TIGHT_DISK_DIVISOR: u64 = 50;
/// Once the store refuses writes, 0.02 % is enough.
const FULL_DISK_DIVISOR: u64 = 5_000;
/// Each start begins a segment, so frequent restarts leave many that a compaction would merge. Twice as many are urgent,
/// because a server that keeps restarting is never quiet.
const MERGEABLE_SEGMENTS_MAX: usize = 32;

/// Decides which background work runs next. All times count from when the store was opened.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The running compaction or scrub.
    task: Option<Task>,
    task_begun_at: Duration,
    checkpoint_at: Duration,
    scrub_at: Duration,
    /// No compaction begins before this time.
    retry_at: Duration,
    /// Only an urgent compaction begins before this time.
    rested_at: Duration,
    /// [`Log::committed_bytes`] at the last checkpoint.
    committed_bytes: u64,
    quiet_since: Duration,
    /// The most that was live since the last compaction.
    peak_bytes: u64,
    has_damaged_files: bool,
    pub(super) compactions: Arc<Mutex<Compactions>>,
}

/// What other threads exchange with the schedule, without waiting for one of its steps.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Compactions {
    pub(super) finished: u64,
    pub(super) failed: u64,
    pub(super) has_last_failed: bool,
    /// An operator has asked for a compaction, which has not begun yet.
    pub(super) is_requested: bool,
    /// Set while a compaction runs.
    pub(super) progress: Option<CompactionProgress>,
    /// How much compactions must read to catch up. While there is much garbage, each commit adds twice its size.
    pub(super) debt_bytes: u64,
    /// The disk's free space at the last checkpoint.
    pub(super) free_bytes: Option<u64>,
}

/// How far a compaction has got, measured by the size of the old segments.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CompactionProgress {
    pub(super) remaining_bytes: u64,
    pub(super) total_bytes: u64,
}

#[derive(Debug)]
enum Task {
    Compaction(Pass),
    Scrub(Scrub),
}

/// When the next step is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    After(Duration),
    /// After as long as this step took, which leaves commits half of the disk's time.
    InTurn,
}

impl Schedule {
    pub(super) fn new(has_damaged_files: bool) -> Self {
        Self {
            task: None,
            task_begun_at: Duration::ZERO,
            checkpoint_at: Duration::ZERO,
            // The start has just verified everything.
            scrub_at: REST_MIN,
            retry_at: Duration::ZERO,
            rested_at: Duration::ZERO,
            committed_bytes: 0,
            quiet_since: Duration::ZERO,
            peak_bytes: 0,
            has_damaged_files,
            compactions: Arc::default(),
        }
    }

    /// Checkpoints if that is due, and runs one step of the current task. An error ends the task.
    pub(super) fn step(&mut self, log: &Log, now: Duration) -> NextStep {
        self.advance(log, now).unwrap_or_else(|error| {
            self.on_error(log, &error, now);
            NextStep::After(CHECKPOINT_INTERVAL)
        })
    }

    /// Compacts on a commit's thread, until the debt is small or no compaction can run. Commits thus cannot outrun it.
    pub(super) fn repay_debt(&mut self, log: &Log, now: Duration) {
        if let Err(error) = self.choose_task(log, now) {
            self.on_error(log, &error, now);
        }

        while self.is_compacting() && lock(&self.compactions).debt_bytes > log.tuning.garbage_bytes {
            sometimes!("store debt repaid");
            self.step(log, now);
        }
        if !self.is_compacting() {
            lock(&self.compactions).debt_bytes = 0;
        }
    }

    /// Runs one step of the running compaction. Returns false if there is none.
    pub(super) fn advance_compaction(&mut self, log: &Log, now: Duration) -> bool {
        let is_compacting = self.is_compacting();
        if is_compacting {
            self.step(log, now);
        }
        is_compacting
    }

    fn on_error(&mut self, log: &Log, error: &StorageError, now: Duration) {
        self.task = None;

        let mut compactions = lock(&self.compactions);
        if compactions.progress.take().is_some() {
            tracing::warn!(%error, "compaction failed, and is retried in a minute");
            self.retry_at = now + RETRY_INTERVAL;
            sometimes!("store compaction failed");
            compactions.failed += 1;
            compactions.has_last_failed = true;
        } else if error.is_fatal() {
            tracing::error!(%error, "maintenance of the data failed");
        }
        drop(compactions);

        // Returns the space of an unfinished copy, also of an earlier run, if the disk allows it.
        let _ = log.remove_leftovers();
    }

    const fn is_compacting(&self) -> bool {
        matches!(self.task, Some(Task::Compaction(_)))
    }

    /// Runs a whole compaction. Afterwards no file holds a row that was removed before it.
    pub(super) fn compact_now(&mut self, log: &Log) -> Result<(), StorageError> {
        if let Some(Task::Compaction(_)) = self.task.take() {
            lock(&self.compactions).progress = None;
        }

        let mut pass = Pass::begin(log)?;
        let compacted = run_to_end(&mut pass, log);
        sometimes!("store erased");
        let cleaned_up = log.remove_leftovers();
        compacted.and(cleaned_up)
    }

    /// Ends the running task.
    pub(super) fn cancel(&mut self, log: &Log) {
        if let Some(Task::Compaction(_)) = self.task.take() {
            sometimes!("store compaction cancelled");
            // If this fails, the next start removes the unfinished copy.
            let _ = log.remove_leftovers();
        }
    }

    fn advance(&mut self, log: &Log, now: Duration) -> Result<NextStep, StorageError> {
        if now >= self.checkpoint_at {
            self.checkpoint(log, now)?;
            self.choose_task(log, now)?;
        }

        let is_running = match &mut self.task {
            None => return Ok(NextStep::After(self.checkpoint_at - now)),
            Some(Task::Compaction(pass)) => step_compaction(pass, log, &self.compactions)?,
            Some(Task::Scrub(scrub)) => {
                let is_running = scrub.step(log)?;
                self.has_damaged_files |= scrub.has_found_damage;
                is_running
            }
        };
        if !is_running {
            self.finish_task(now);
        }

        Ok(if self.is_compacting() { NextStep::InTurn } else { NextStep::After(SCRUB_PAUSE) })
    }

    /// Samples the load and the free space, and checkpoints the log.
    fn checkpoint(&mut self, log: &Log, now: Duration) -> Result<(), StorageError> {
        self.checkpoint_at = now + CHECKPOINT_INTERVAL;

        let committed_bytes = log.committed_bytes();
        if committed_bytes - self.committed_bytes >= QUIET_BYTES {
            self.quiet_since = now;
        }
        self.committed_bytes = committed_bytes;

        let space = log.space();
        let free_bytes = log.gauge.free_bytes(&*log.folder, space.recovery_bytes());
        lock(&self.compactions).free_bytes = free_bytes;
        if let Some(free_bytes) = free_bytes
            && log.reserve.recover(&space, free_bytes)
        {
            tracing::info!("the disk has room again");
        }

        // If the checkpoint fails, an operator who has requested a compaction must see that fail too. `on_error` counts
        // only a compaction that has begun.
        log.checkpoint().inspect_err(|_| lock(&self.compactions).begin_if_requested())
    }

    /// Drops the completed task, and schedules the rest after it.
    fn finish_task(&mut self, now: Duration) {
        let took = now - self.task_begun_at;
        // A compaction verifies what it copies, so it also counts as a scrub.
        self.scrub_at = now + REST_MIN.max(took * REST_FACTOR);

        if let Some(Task::Compaction(_)) = self.task.take() {
            tracing::debug!(took = ?took, "compacted the data");
            self.rested_at = self.scrub_at;
            self.peak_bytes = 0;
            self.has_damaged_files = false;
        }
    }

    /// Begins a compaction or a scrub, if one is due. A compaction replaces a running scrub.
    fn choose_task(&mut self, log: &Log, now: Duration) -> Result<(), StorageError> {
        if self.is_compacting() {
            return Ok(());
        }

        if now >= self.retry_at
            && let Some(name) = log.missing_file()
        {
            tracing::warn!("{name} was deleted: copying what is left of it into a new file");
            self.has_damaged_files = true;
            sometimes!("store file missed");
            self.rested_at = now;
        }

        if self.needs_compaction(log, now) || lock(&self.compactions).is_requested {
            lock(&self.compactions).begin();
            self.task = Some(Task::Compaction(Pass::begin(log)?));
            self.task_begun_at = now;
        } else if self.task.is_none() && now >= self.scrub_at {
            self.task = Some(Task::Scrub(Scrub::begin(log)?));
            self.task_begun_at = now;
        }
        Ok(())
    }

    /// A compaction copies all that is live, so it waits until enough is garbage. That is half of the live data under
    /// load, and a tenth after purges and in quiet times. A disk that is running out of space is worth far more
    /// copying.
    fn needs_compaction(&mut self, log: &Log, now: Duration) -> bool {
        let space = log.space();
        let mergeable = mergeable_segments(&log.index(), &space);
        self.peak_bytes = self.peak_bytes.max(space.live_bytes);

        if now < self.retry_at {
            return false;
        }
        self.is_compaction_urgent(log, &space, mergeable)
            || (now >= self.rested_at && self.is_compaction_worthwhile(&space, mergeable, now))
    }

    /// Whether a compaction must begin even under load, and without a rest after the last one.
    fn is_compaction_urgent(&self, log: &Log, space: &Space, mergeable: usize) -> bool {
        if space.has_much_garbage(&log.tuning) || mergeable > 2 * knob!("store_small_segments", MERGEABLE_SEGMENTS_MAX)
        {
            return true;
        }

        // Commits have less room left than the garbage takes.
        let free_bytes = lock(&self.compactions).free_bytes;
        let is_tight = free_bytes.is_some_and(|free| log.reserve.spare_bytes(space, free) < space.garbage_bytes);
        if is_tight && space.garbage_bytes > threshold_bytes(space, TIGHT_DISK_DIVISOR) {
            return true;
        }

        // The store already refuses writes, so almost any garbage is worth freeing.
        log.reserve.is_short() && space.garbage_bytes > threshold_bytes(space, FULL_DISK_DIVISOR)
    }

    /// Whether a compaction would replace damaged files, merge many small segments, or free a tenth of the store.
    fn is_compaction_worthwhile(&self, space: &Space, mergeable: usize, now: Duration) -> bool {
        let is_quiet = now >= self.quiet_since + REST_MIN;
        if self.has_damaged_files || (is_quiet && mergeable > knob!("store_small_segments", MERGEABLE_SEGMENTS_MAX)) {
            return true;
        }

        let tenth_bytes = threshold_bytes(space, 10);
        let has_shrunk = self.peak_bytes > space.live_bytes + tenth_bytes;
        space.garbage_bytes > tenth_bytes && (is_quiet || has_shrunk)
    }
}

impl Compactions {
    const fn begin(&mut self) {
        self.is_requested = false;
        self.progress = Some(CompactionProgress { remaining_bytes: 0, total_bytes: 0 });
    }

    const fn begin_if_requested(&mut self) {
        if self.is_requested {
            self.begin();
        }
    }
}

/// A fraction of the live data, plus [`GARBAGE_BYTES_MIN`].
fn threshold_bytes(space: &Space, divisor: u64) -> u64 {
    space.live_bytes / divisor + knob!("store_idle_garbage_bytes", GARBAGE_BYTES_MIN)
}

/// Runs one step of a compaction and publishes its progress. Returns whether more steps follow.
fn step_compaction(pass: &mut Pass, log: &Log, compactions: &Mutex<Compactions>) -> Result<bool, StorageError> {
    let read_before = pass.read_bytes();
    let is_running = pass.step(log)?;

    let mut compactions = lock(compactions);
    compactions.debt_bytes = compactions.debt_bytes.saturating_sub(pass.read_bytes() - read_before);
    if is_running {
        let remaining_bytes = pass.remaining_bytes();
        let total_bytes = compactions.progress.unwrap_or_default().total_bytes.max(remaining_bytes);
        compactions.progress = Some(CompactionProgress { remaining_bytes, total_bytes });
    } else {
        compactions.progress = None;
        compactions.finished += 1;
        sometimes!("store compaction finished");
        compactions.has_last_failed = false;
    }
    Ok(is_running)
}

fn run_to_end(pass: &mut Pass, log: &Log) -> Result<(), StorageError> {
    while pass.step(log)? {
        // The maintenance thread cannot checkpoint, because it is waiting for the schedule's lock.
        log.checkpoint()?;
    }
    Ok(())
}
