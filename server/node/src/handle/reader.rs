//! Access checks, heartbeats and buffering for a remote reader of the change stream.

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

use super::rights::Right;

const CHUNK_BYTES: usize = 64 << 10;

/// Decides when a stream must check its reader's access. The check itself belongs to the layer that knows accounts.
#[derive(Debug)]
pub struct Reader {
    /// Signals that the reader's access may have changed.
    pub right: Right,
    stopping: watch::Receiver<bool>,
    heartbeat: Interval,
}

/// Why a stream must stop waiting for updates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupt {
    /// The server is stopping: end the stream.
    Shutdown,
    /// Reauthorize the reader, and end the stream if it has lost access.
    RightsChanged,
    /// Reauthorize, then send a heartbeat.
    Heartbeat,
}

impl Reader {
    /// The first heartbeat is due one `heartbeat` from now. `stopping` announces the shutdown.
    pub fn new(right: Right, heartbeat: Duration, stopping: watch::Receiver<bool>) -> Self {
        let mut heartbeat = tokio::time::interval(heartbeat);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        heartbeat.reset();
        Self { right, stopping, heartbeat }
    }

    /// Poll this before the change stream, so that updates cannot starve it. `now` returns Unix milliseconds. Cancel safe.
    pub async fn interrupted(&mut self, now: impl Fn() -> i64) -> Interrupt {
        tokio::select! {
            biased;
            _ = self.stopping.wait_for(|stopping| *stopping) => Interrupt::Shutdown,
            () = self.right.changed(now) => Interrupt::RightsChanged,
            _ = self.heartbeat.tick() => Interrupt::Heartbeat,
        }
    }
}

/// Encoded events awaiting a reader. If filled only from empty to full, it holds at most one chunk plus one event.
#[derive(Debug, Default)]
pub struct Outbox {
    filling: Vec<u8>,
    sending: Bytes,
}

impl Outbox {
    /// The chunk being filled. Append whole events to it.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        &mut self.filling
    }

    /// Whether nothing is buffered or waiting to be sent.
    pub fn is_empty(&self) -> bool {
        self.filling.is_empty() && self.sending.is_empty()
    }

    /// Whether the chunk being filled has reached its size. Add no more events until it is sent.
    pub fn is_full(&self) -> bool {
        self.filling.len() >= CHUNK_BYTES
    }

    /// Takes the next bytes to send. It splits large events, so that access can be checked between their chunks.
    pub fn next_chunk(&mut self) -> Bytes {
        if self.sending.is_empty() {
            self.sending = mem::take(&mut self.filling).into();
        }
        self.sending.split_to(self.sending.len().min(CHUNK_BYTES))
    }
}
