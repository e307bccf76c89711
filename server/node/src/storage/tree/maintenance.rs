//! Schedules the scrubs of a redb file, which verify its checksums in the background.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::redb::RedbStorage;

/// Limits the scrub to 2.5 MiB/s.
const SCRUB_PAUSE: Duration = Duration::from_millis(100);
/// Pause between passes, as a multiple of the last duration.
const REST_FACTOR: u32 = 10;
const REST_MIN: Duration = Duration::from_secs(10);

/// The thread that scrubs. Dropping this stops the thread and waits for it.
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
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the maintenance thread panicked");
        }
    }
}

fn maintain(tree: &RedbStorage, stopped: &mpsc::Receiver<()>) {
    // The start has just verified the whole file.
    let mut rest = REST_MIN;
    while pause(tree, stopped, rest) {
        let begun = Instant::now();
        tree.begin_scrub();
        // A scrub that a full disk has ended begins again after the rest.
        while !tree.is_full() && tree.advance_scrub().unwrap_or(false) {
            if !pause(tree, stopped, SCRUB_PAUSE) {
                return;
            }
        }
        rest = REST_MIN.max(begun.elapsed() * REST_FACTOR);
    }
}

/// Waits for `duration`. Returns false if the thread must stop or the store has ended.
fn pause(tree: &RedbStorage, stopped: &mpsc::Receiver<()>, duration: Duration) -> bool {
    stopped.recv_timeout(duration) == Err(RecvTimeoutError::Timeout) && tree.check().is_ok()
}
