//! Stops a store's background thread.

use std::sync::mpsc;
use std::thread::JoinHandle;

/// A thread that pauses by waiting on a channel, and ends when that channel closes.
#[derive(Debug)]
pub(super) struct BackgroundThread {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<()>,
}

impl BackgroundThread {
    /// `thread` must wait on the receiver of `stop`, and catch its own panics.
    pub(super) fn new(stop: mpsc::Sender<()>, thread: JoinHandle<()>) -> Self {
        Self { stop, thread }
    }

    /// Returns once the thread has finished its current step and ended.
    pub(super) fn stop(self) {
        drop(self.stop);
        // The thread has reported any panic itself.
        let _ = self.thread.join();
    }
}
