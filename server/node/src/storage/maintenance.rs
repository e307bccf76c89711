//! Schedules scrubs and rewrites. A rewrite converts format 2 and reclaims free space.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::error::StorageError;
use super::names::FORMAT_VERSION;
use super::redb::{RedbStorage, Stage};
use super::tables::{FileState, Layout};

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the scrub to 2.5 MiB/s.
const SCRUB_PAUSE: Duration = Duration::from_millis(100);
/// Pause between passes, as a multiple of the last duration.
const REST_FACTOR: u32 = 10;
const REST_MIN: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// The file is rewritten when its records have shrunk by this part of what is left, plus [`FREED_BYTES_MIN`].
const FREED_PART: u64 = 10;
const FREED_BYTES_MIN: u64 = 32 << 10;

#[derive(Debug)]
pub(super) struct Maintenance {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<()>>,
}

impl Maintenance {
    pub(super) fn start(tree: Arc<RedbStorage>) -> io::Result<Self> {
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::Builder::new().name("maintenance".to_owned()).spawn(move || {
            tree.supervise("maintenance", || maintain(&tree, &stopped));
        })?;
        Ok(Self { stop, thread: Some(thread) })
    }
}

impl Drop for Maintenance {
    fn drop(&mut self) {
        let _ = self.stop.send(());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the maintenance thread panicked");
        }
    }
}

fn maintain(tree: &RedbStorage, stopped: &mpsc::Receiver<()>) {
    let now = Instant::now();
    // The start has just verified the whole file.
    let mut schedule =
        Schedule { stage: Stage::Idle, begun: now, scrub_at: now + REST_MIN, rewrite_at: now, rested_at: now };
    let mut pause = IDLE_INTERVAL;
    while stopped.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) && tree.check().is_ok() {
        pause = schedule.advance(tree).unwrap_or_else(|error| {
            if tree.check().is_ok() {
                tracing::warn!(%error, "maintenance of the data file failed, and is retried in a minute");
            }
            tree.cancel_pass();
            schedule.stage = Stage::Idle;
            schedule.rewrite_at = Instant::now() + RETRY_INTERVAL;
            IDLE_INTERVAL
        });
    }
    tree.cancel_pass();
}

struct Schedule {
    stage: Stage,
    begun: Instant,
    scrub_at: Instant,
    rewrite_at: Instant,
    /// Before this time only a file whose records have halved is rewritten.
    rested_at: Instant,
}

impl Schedule {
    /// Does the next step, and returns the pause that follows it.
    fn advance(&mut self, tree: &RedbStorage) -> Result<Duration, StorageError> {
        let now = Instant::now();
        if tree.is_full() {
            if std::mem::replace(&mut self.stage, Stage::Idle) == Stage::Rewriting {
                return Err(StorageError::Full);
            }
            return Ok(IDLE_INTERVAL);
        }
        if self.stage != Stage::Rewriting
            && self.rewrite_at <= now
            && needs_rewrite(tree, self.rested_at <= now)?
            && tree.begin_rewrite()?
        {
            (self.stage, self.begun) = (Stage::Rewriting, now);
        } else if self.stage == Stage::Idle && self.scrub_at <= now {
            tree.begin_scrub();
            (self.stage, self.begun, self.scrub_at) = (Stage::Scrubbing, now, now + RETRY_INTERVAL);
        } else if self.stage == Stage::Idle {
            return Ok(IDLE_INTERVAL);
        }
        let layout = tree.layout();
        let previous = std::mem::replace(&mut self.stage, tree.advance_pass()?);
        match self.stage {
            Stage::Rewriting if tree.is_pinned() => return Ok(IDLE_INTERVAL),
            // Checkpoints get the other half of the time.
            Stage::Rewriting => return Ok(now.elapsed()),
            Stage::Scrubbing => return Ok(SCRUB_PAUSE),
            Stage::Idle => {}
        }
        let took = self.begun.elapsed();
        self.scrub_at = Instant::now() + REST_MIN.max(took * REST_FACTOR);
        if previous == Stage::Rewriting {
            (self.rewrite_at, self.rested_at) = (Instant::now() + REST_MIN, self.scrub_at);
            match layout {
                Layout::Plain => tracing::info!(?took, "converted the data to format {FORMAT_VERSION}"),
                Layout::Checked => tracing::debug!(?took, "rewrote the data file"),
            }
        }
        Ok(IDLE_INTERVAL)
    }
}

fn needs_rewrite(tree: &RedbStorage, is_rested: bool) -> Result<bool, StorageError> {
    let FileState { live_bytes, peak_bytes, .. } = tree.state()?;
    let freed_bytes = if is_rested { live_bytes / FREED_PART } else { live_bytes };
    Ok(tree.layout() == Layout::Plain || peak_bytes > live_bytes + freed_bytes + FREED_BYTES_MIN)
}
