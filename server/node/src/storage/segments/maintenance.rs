//! Schedules checkpoints, compactions and scrubs. Each runs in small steps, so none holds up the others.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::compaction::{Pass, mergeable_segments};
use super::lock;
use super::log::Log;
use super::scrub::Scrub;
use super::space::Space;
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
/// Each start begins a segment, so frequent restarts leave many that a compaction would merge. Twice as many are urgent,
/// because a server that keeps restarting is never quiet.
const MERGEABLE_SEGMENTS_MAX: usize = 32;

/// All times count from when the store was opened.
#[derive(Debug)]
pub(super) struct Schedule {
    task: Option<(Task, Duration)>,
    checkpoint_at: Duration,
    scrub_at: Duration,
    /// No compaction begins before this time.
    retry_at: Duration,
    /// Before this time, only an urgent one does.
    rested_at: Duration,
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
    /// An operator wants one to begin.
    pub(super) is_requested: bool,
    /// Of the running one: the size of the old segments that are left, and of all of them.
    pub(super) progress: Option<(u64, u64)>,
    /// What commits have written while there was much garbage, twice, less what compactions have read since.
    pub(super) debt_bytes: u64,
    /// As of the last checkpoint.
    pub(super) free_bytes: Option<u64>,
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
            self.step(log, now);
        }
        if !self.is_compacting() {
            lock(&self.compactions).debt_bytes = 0;
        }
    }

    fn on_error(&mut self, log: &Log, error: &StorageError, now: Duration) {
        self.task = None;
        let mut compactions = lock(&self.compactions);
        if compactions.progress.take().is_some() {
            tracing::warn!(%error, "compaction failed, and is retried in a minute");
            (self.retry_at, compactions.failed) = (now + RETRY_INTERVAL, compactions.failed + 1);
        } else if error.is_fatal() {
            tracing::error!(%error, "maintenance of the data failed");
        }
        drop(compactions);
        // Returns the space of an unfinished copy, also of an earlier run, if the disk allows it.
        let _ = log.remove_leftovers();
    }

    const fn is_compacting(&self) -> bool {
        matches!(self.task, Some((Task::Compaction(_), _)))
    }

    /// Runs a whole compaction. Afterwards no file holds a row that was removed before it.
    pub(super) fn compact_now(&mut self, log: &Log) -> Result<(), StorageError> {
        if let Some((Task::Compaction(_), _)) = self.task.take() {
            lock(&self.compactions).progress = None;
        }
        let mut pass = Pass::begin(log)?;
        let mut run = || {
            while pass.step(log)? {
                // The thread that checkpoints is waiting for this one.
                log.checkpoint()?;
            }
            Ok(())
        };
        let outcome = run();
        outcome.and(log.remove_leftovers())
    }

    /// Ends the running task.
    pub(super) fn cancel(&mut self, log: &Log) {
        if let Some((Task::Compaction(_), _)) = self.task.take() {
            // Otherwise the next start removes them.
            let _ = log.remove_leftovers();
        }
    }

    fn advance(&mut self, log: &Log, now: Duration) -> Result<NextStep, StorageError> {
        if now >= self.checkpoint_at {
            self.checkpoint_at = now + CHECKPOINT_INTERVAL;
            let committed_bytes = std::mem::replace(&mut self.committed_bytes, log.committed_bytes());
            if self.committed_bytes - committed_bytes >= QUIET_BYTES {
                self.quiet_since = now;
            }
            let free_bytes = log.folder.free_bytes();
            lock(&self.compactions).free_bytes = free_bytes;
            if free_bytes.is_some_and(|free_bytes| log.reserve.recover(&log.space(), free_bytes)) {
                tracing::info!("the disk has room again");
            }
            // A compaction that an operator waits for fails with the checkpoint.
            log.checkpoint().inspect_err(|_| lock(&self.compactions).begin_if_requested())?;
            self.choose_task(log, now)?;
        }
        let is_running = match &mut self.task {
            None => return Ok(NextStep::After(self.checkpoint_at - now)),
            Some((Task::Compaction(pass), _)) => {
                let (read_before, is_running) = (pass.read_bytes(), pass.step(log)?);
                let mut compactions = lock(&self.compactions);
                compactions.debt_bytes = compactions.debt_bytes.saturating_sub(pass.read_bytes() - read_before);
                let (left_bytes, total_bytes) = (pass.remaining_bytes(), compactions.progress.map_or(0, |it| it.1));
                compactions.progress = is_running.then_some((left_bytes, total_bytes.max(left_bytes)));
                compactions.finished += u64::from(!is_running);
                is_running
            }
            Some((Task::Scrub(scrub), _)) => {
                let is_running = scrub.step(log)?;
                self.has_damaged_files |= scrub.has_found_damage;
                is_running
            }
        };
        if let Some((task, begun)) = self.task.take_if(|_| !is_running) {
            // A compaction verifies what it copies.
            self.scrub_at = now + REST_MIN.max((now - begun) * REST_FACTOR);
            if matches!(task, Task::Compaction(_)) {
                tracing::debug!(took = ?(now - begun), "compacted the data");
                (self.rested_at, self.peak_bytes, self.has_damaged_files) = (self.scrub_at, 0, false);
            }
        }
        Ok(if self.is_compacting() { NextStep::InTurn } else { NextStep::After(SCRUB_PAUSE) })
    }

    fn choose_task(&mut self, log: &Log, now: Duration) -> Result<(), StorageError> {
        if self.is_compacting() {
            return Ok(());
        }
        if now >= self.retry_at
            && let Some(name) = log.missing_file()
        {
            tracing::warn!("{name} was deleted: copying what is left of it into a new file");
            (self.has_damaged_files, self.rested_at) = (true, now);
        }
        if self.needs_compaction(log, now) || lock(&self.compactions).is_requested {
            lock(&self.compactions).begin();
            self.task = Some((Task::Compaction(Pass::begin(log)?), now));
        } else if self.task.is_none() && now >= self.scrub_at {
            self.task = Some((Task::Scrub(Scrub::begin(log)?), now));
        }
        Ok(())
    }

    /// A compaction copies all that is live, so it waits until enough is garbage. That is half as much under load, and a
    /// tenth after purges and in quiet times. A disk that is running out of space is worth far more copying.
    fn needs_compaction(&mut self, log: &Log, now: Duration) -> bool {
        let space @ Space { live_bytes, garbage_bytes, .. } = log.space();
        let mergeable = mergeable_segments(&log.index(), &space);
        self.peak_bytes = self.peak_bytes.max(live_bytes);
        let share = |divisor: u64| live_bytes / divisor + GARBAGE_BYTES_MIN;
        let free_bytes = lock(&self.compactions).free_bytes;
        let is_tight = free_bytes.is_some_and(|free_bytes| log.reserve.spare_bytes(&space, free_bytes) < garbage_bytes);
        let is_urgent = space.has_much_garbage(&log.tuning)
            || mergeable > 2 * MERGEABLE_SEGMENTS_MAX
            || is_tight && garbage_bytes > share(50)
            || log.reserve.is_short() && garbage_bytes > share(5_000);
        let is_quiet = now >= self.quiet_since + REST_MIN;
        let is_worthwhile = (garbage_bytes > share(10) && (is_quiet || self.peak_bytes > live_bytes + share(10)))
            || (is_quiet && mergeable > MERGEABLE_SEGMENTS_MAX)
            || self.has_damaged_files;
        now >= self.retry_at && (is_urgent || (is_worthwhile && now >= self.rested_at))
    }
}

impl Compactions {
    const fn begin(&mut self) {
        (self.is_requested, self.progress) = (false, Some((0, 0)));
    }

    const fn begin_if_requested(&mut self) {
        if self.is_requested {
            self.begin();
        }
    }
}
