//! Schedules checkpoints, compactions and scrubs. Each runs in small steps, so none holds up the others.

use std::time::Duration;

use super::compaction::Pass;
use super::log::Log;
use super::scrub::Scrub;
use crate::storage::error::StorageError;

/// Until its checkpoint, damage to a commit also costs the commits after it.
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
/// Each start begins a segment, so frequent restarts leave many small ones. Twice as many are urgent, because a
/// server that keeps restarting is never quiet.
const SMALL_SEGMENTS_MAX: usize = 32;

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
}

#[derive(Debug)]
enum Task {
    Compaction(Pass),
    Scrub(Scrub),
}

/// The space that the segments take.
#[derive(Clone, Copy, Debug, Default)]
struct Space {
    live_bytes: u64,
    garbage_bytes: u64,
    small_segments: usize,
}

impl Space {
    fn of(log: &Log) -> Self {
        let mut space = Self::default();
        for usage in log.index().usage() {
            space.live_bytes += usage.live_bytes;
            space.garbage_bytes += u64::from(usage.segment.end()).saturating_sub(usage.live_bytes);
            space.small_segments += usize::from(usage.segment.end() < log.tuning.segment_bytes / 8);
        }
        space
    }
}

/// When the next step is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NextStep {
    After(Duration),
    /// After as long as this step took, which leaves commits half of the disk's time.
    InTurn,
}

impl Schedule {
    pub(super) const fn new(has_damaged_files: bool) -> Self {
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
        }
    }

    pub(super) fn step(&mut self, log: &Log, now: Duration) -> NextStep {
        self.advance(log, now).unwrap_or_else(|error| {
            if let Some((Task::Compaction(_), _)) = self.task.take() {
                tracing::warn!(%error, "compaction failed, and is retried in a minute");
                self.retry_at = now + RETRY_INTERVAL;
            } else if error.is_fatal() {
                tracing::error!(%error, "maintenance of the data failed");
            }
            // Returns the space of an unfinished copy, also of an earlier run, if the disk allows it.
            let _ = log.remove_leftovers();
            NextStep::After(CHECKPOINT_INTERVAL)
        })
    }

    /// Runs a whole compaction. Afterwards no file holds a row that was removed before it.
    pub(super) fn compact_now(&mut self, log: &Log) -> Result<(), StorageError> {
        self.task = None;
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
            log.checkpoint()?;
            self.choose_task(log, now)?;
        }
        let is_running = match &mut self.task {
            None => return Ok(NextStep::After(self.checkpoint_at - now)),
            Some((Task::Compaction(pass), _)) => pass.step(log)?,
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
        Ok(if matches!(self.task, Some((Task::Compaction(_), _))) {
            NextStep::InTurn
        } else {
            NextStep::After(SCRUB_PAUSE)
        })
    }

    fn choose_task(&mut self, log: &Log, now: Duration) -> Result<(), StorageError> {
        if matches!(self.task, Some((Task::Compaction(_), _))) {
            return Ok(());
        }
        if now >= self.retry_at
            && let Some(name) = log.missing_file()
        {
            tracing::warn!("{name} was deleted: copying what is left of it into a new file");
            (self.has_damaged_files, self.rested_at) = (true, now);
        }
        if self.needs_compaction(log, now) {
            self.task = Some((Task::Compaction(Pass::begin(log)?), now));
        } else if self.task.is_none() && now >= self.scrub_at {
            self.task = Some((Task::Scrub(Scrub::begin(log)?), now));
        }
        Ok(())
    }

    /// A compaction copies all that is live. Under load it therefore waits until the garbage is half as large, so that
    /// it writes at most two bytes for each that it frees. Purges and quiet times are worth ten.
    fn needs_compaction(&mut self, log: &Log, now: Duration) -> bool {
        let Space { live_bytes, garbage_bytes, small_segments } = Space::of(log);
        self.peak_bytes = self.peak_bytes.max(live_bytes);
        let is_urgent =
            garbage_bytes > live_bytes / 2 + log.tuning.garbage_bytes || small_segments > 2 * SMALL_SEGMENTS_MAX;
        let tenth = live_bytes / 10 + GARBAGE_BYTES_MIN;
        let is_quiet = now >= self.quiet_since + REST_MIN;
        let is_worthwhile = (garbage_bytes > tenth && (is_quiet || self.peak_bytes > live_bytes + tenth))
            || (is_quiet && small_segments > SMALL_SEGMENTS_MAX)
            || self.has_damaged_files;
        now >= self.retry_at && (is_urgent || (is_worthwhile && now >= self.rested_at))
    }
}
