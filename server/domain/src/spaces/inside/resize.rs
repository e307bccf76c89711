//! Passes the size of a client's window to the terminal of its command.
//!
//! Podman queues sizes for its monitor process. If several are waiting, conmon 2.1.6 applies only the first, and nothing
//! reports the loss. A new size is therefore repeated for half a minute. An unchanged size sends no signal to the command.

use std::time::Duration;

use knot_api::inside::Terminal;
use knot_spaces::inside::Process;
use tokio::time::{Instant, sleep, sleep_until};

/// The pause before a repeat doubles from the first to the last.
const PAUSE_FIRST: Duration = Duration::from_millis(250);
const PAUSE_LAST: Duration = Duration::from_secs(16);
/// Lets a program see the first of two sizes.
const REDRAW_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct Resizer<'a> {
    process: &'a Process,
    columns: u16,
    rows: u16,
    sent_at: Instant,
    /// The time from `sent_at` to the next repeat, if one is left.
    pause: Option<Duration>,
}

impl<'a> Resizer<'a> {
    /// `terminal` is the size with which the stream was opened.
    pub(super) fn new(process: &'a Process, terminal: &Terminal) -> Self {
        Self { process, columns: terminal.columns, rows: terminal.rows, sent_at: Instant::now(), pause: None }
    }

    pub(super) async fn resize(&mut self, columns: u16, rows: u16) {
        // Clients confirm their size at the start. Repeating that would undo an `stty` in a login script.
        if columns != self.columns || rows != self.rows {
            self.pause = Some(PAUSE_FIRST);
        }

        self.columns = columns;
        self.rows = rows;
        self.send().await;
    }

    /// Changes the size and restores it, because a program that fills the screen then draws it again.
    pub(super) async fn redraw(&mut self) {
        let rows = self.rows;
        self.resize(self.columns, rows.saturating_add(1)).await;
        sleep(REDRAW_PAUSE).await;
        self.resize(self.columns, rows).await;
    }

    /// Sends the repeats that become due until `next` is ready.
    pub(super) async fn repeat_until<T>(&mut self, next: impl Future<Output = T>) -> T {
        let mut next = std::pin::pin!(next);
        while let Some(pause) = self.pause {
            tokio::select! {
                output = &mut next => return output,
                () = sleep_until(self.sent_at + pause) => {}
            }

            self.send().await;
            self.pause = if pause < PAUSE_LAST { Some(pause * 2) } else { None };
        }
        next.await
    }

    async fn send(&mut self) {
        // The command may just have ended, and a wrong size is no reason to end a stream.
        if let Err(error) = Box::pin(self.process.resize(self.columns, self.rows)).await {
            tracing::debug!(%error, "the terminal keeps its size");
        }
        self.sent_at = Instant::now();
    }
}
