//! Connection phase tracking for timeouts and eviction.
//!
//! ```text
//!                  BODY    STREAM
//!                   ^ |     ^  |
//!                   | v     |  v
//! NEW --> HEAD --> BUSY ----+-> ANSWERED --> IDLE
//!          ^                                  |
//!          `----------------------------------'
//! ```
//!
//! A connection is *waiting* while its next step is up to the client: in `NEW`, `HEAD`, `BODY` and `IDLE`, and during a
//! stalled write. Only a waiting connection can be evicted, which moves it to `CLOSED`.
//!
//! The `on_*` methods advance the phase. [`Watched`] wraps the socket, and calls those for reads and writes.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use knot_node::websocket::LeafUpgrade;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::ports::PortPermit;
use super::unread::Unread;
use super::{Limits, Takeover};

/// Nothing read yet.
const NEW: u8 = 0;
/// Receiving a request head.
const HEAD: u8 = 1;
/// Waiting for body data.
const BODY: u8 = 2;
/// Handling a request.
const BUSY: u8 = 3;
/// Sending an event stream.
const STREAM: u8 = 4;
/// Response complete, but not flushed.
const ANSWERED: u8 = 5;
/// Response flushed.
const IDLE: u8 = 6;
/// Evicted. This phase is final.
const CLOSED: u8 = 7;
/// A write blocked this long makes the connection evictable.
const STALLED_AFTER: Duration = Duration::from_secs(5);
const UNBLOCKED: u64 = u64::MAX;

/// The timeout that a connection has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overdue {
    /// Incomplete head: respond with 408.
    Head,
    /// Idle or stalled: close silently.
    Silent,
}

/// What one connection is doing. Its task updates this, and the accept loop reads it and may close it.
#[derive(Debug)]
pub(super) struct Activity {
    created_at: Instant,
    phase: AtomicU8,
    /// Start of `phase`, relative to `created_at`.
    since_ms: AtomicU64,
    /// Start of the blocked write, or [`UNBLOCKED`].
    blocked_since_ms: AtomicU64,
    /// Whether the connection has been upgraded to a WebSocket.
    switched: AtomicBool,
    /// The callback that gets the stream after an upgrade, if the client is a leaf.
    pub(super) leaf: OnceLock<LeafUpgrade>,
    /// The callback that continues on the connection's own task after an upgrade, as for a web port.
    pub(super) takeover: OnceLock<Takeover>,
    /// Whether the client has closed its sending side.
    half_closed: AtomicBool,
    /// Whether the current request ends as soon as the client closes its side. A request to a web port does, because
    /// its application may never answer.
    needs_client: AtomicBool,
    /// Set while the connection counts against a space, instead of against the limits on requests.
    port_permit: Mutex<Option<PortPermit>>,
    /// The rest of a request body that its handler has dropped.
    pub(super) unread: Unread,
}

impl Activity {
    pub(super) fn new() -> Self {
        Self {
            created_at: Instant::now(),
            phase: AtomicU8::new(NEW),
            since_ms: AtomicU64::new(0),
            blocked_since_ms: AtomicU64::new(UNBLOCKED),
            switched: AtomicBool::new(false),
            leaf: OnceLock::new(),
            takeover: OnceLock::new(),
            half_closed: AtomicBool::new(false),
            needs_client: AtomicBool::new(false),
            port_permit: Mutex::default(),
            unread: Unread::default(),
        }
    }

    pub(super) fn overdue(&self, limits: &Limits) -> Option<Overdue> {
        let blocked = self.blocked_since_ms.load(Ordering::Relaxed);
        if blocked != UNBLOCKED && self.has_passed(blocked, limits.write_timeout) {
            return Some(Overdue::Silent);
        }

        let since = self.since_ms.load(Ordering::Relaxed);
        match self.phase.load(Ordering::Relaxed) {
            NEW => self.has_passed(since, limits.header_timeout).then_some(Overdue::Silent),
            HEAD => self.has_passed(since, limits.header_timeout).then_some(Overdue::Head),
            IDLE => self.has_passed(since, limits.idle_timeout).then_some(Overdue::Silent),
            _ => None,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.is_waiting_in(self.phase.load(Ordering::Relaxed))
    }

    fn is_waiting_in(&self, phase: u8) -> bool {
        // Its eviction would make no room for a request, and would let one space's clients cut another's uploads.
        if self.leads_to_port() {
            return false;
        }

        let blocked = self.blocked_since_ms.load(Ordering::Relaxed);
        let is_stalled = blocked != UNBLOCKED && self.has_passed(blocked, STALLED_AFTER);
        phase != CLOSED && (is_stalled || matches!(phase, NEW | HEAD | BODY | IDLE))
    }

    /// Milliseconds in the current phase.
    pub(super) fn waited_ms(&self) -> u64 {
        self.now_ms().saturating_sub(self.since_ms.load(Ordering::Relaxed))
    }

    /// Closes the connection only if it is waiting. Returns whether it did.
    pub(super) fn close(&self) -> bool {
        let close = |phase| self.is_waiting_in(phase).then_some(CLOSED);
        self.phase.try_update(Ordering::Relaxed, Ordering::Relaxed, close).is_ok()
    }

    /// Restarts the header timeout after the TLS handshake.
    pub(super) fn on_handshake(&self) {
        self.enter(NEW);
    }

    /// Returns false if the connection was evicted.
    pub(super) fn on_request(&self) -> bool {
        self.enter(BUSY)
    }

    pub(super) fn set_needs_client(&self, needs_client: bool) {
        self.needs_client.store(needs_client, Ordering::Relaxed);
    }

    /// Notes whether a poll of the request body has found data.
    pub(super) fn on_body(&self, is_ready: bool) {
        // A client may finish its upload before it reads, so an upload restarts the timeout of a blocked write.
        if is_ready {
            let restart = |blocked: u64| (blocked != UNBLOCKED).then(|| self.now_ms());
            let _ = self.blocked_since_ms.try_update(Ordering::Relaxed, Ordering::Relaxed, restart);
        }

        let phase = self.phase.load(Ordering::Relaxed);
        if phase == BUSY && !is_ready {
            self.enter(BODY);
        } else if phase == BODY && is_ready {
            self.enter(BUSY);
        }
    }

    pub(super) fn on_stream(&self) {
        self.enter(STREAM);
    }

    pub(super) fn on_port(&self, permit: PortPermit) {
        *self.port_permit() = Some(permit);
    }

    pub(super) fn leads_to_port(&self) -> bool {
        self.port_permit().is_some()
    }

    fn port_permit(&self) -> MutexGuard<'_, Option<PortPermit>> {
        self.port_permit.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn on_response_end(&self) {
        if !self.has_switched() {
            *self.port_permit() = None;
            self.enter(ANSWERED);
        }
    }

    pub(super) fn on_switch(&self) {
        self.switched.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_switched(&self) -> bool {
        self.switched.load(Ordering::Relaxed)
    }

    pub(super) fn is_half_closed(&self) -> bool {
        self.half_closed.load(Ordering::Relaxed)
    }

    fn on_read(&self) {
        if matches!(self.phase.load(Ordering::Relaxed), NEW | IDLE) {
            self.enter(HEAD);
        }
    }

    /// Notes whether the socket has taken a write. The first refusal starts the time of a blocked write.
    fn on_write(&self, done: bool) {
        if done {
            self.blocked_since_ms.store(UNBLOCKED, Ordering::Relaxed);
        } else if self.blocked_since_ms.load(Ordering::Relaxed) == UNBLOCKED {
            self.blocked_since_ms.store(self.now_ms(), Ordering::Relaxed);
        }
    }

    fn on_flush(&self) {
        if self.phase.load(Ordering::Relaxed) == ANSWERED {
            self.enter(IDLE);
        }
    }

    /// Moves to `phase`. Returns false, and stays closed, if the connection has been evicted.
    fn enter(&self, phase: u8) -> bool {
        let next = |current| (current != CLOSED).then_some(phase);
        self.since_ms.store(self.now_ms(), Ordering::Relaxed);
        self.phase.try_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }

    fn has_passed(&self, since_ms: u64, limit: Duration) -> bool {
        u128::from(self.now_ms().saturating_sub(since_ms)) >= limit.as_millis()
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(UNBLOCKED - 1)
    }
}

/// Reports I/O to [`Activity`].
#[derive(Debug)]
pub(super) struct Watched<I> {
    io: I,
    activity: Arc<Activity>,
    /// A byte that `check_client` has read. The next read returns it first.
    read_ahead: Option<u8>,
}

impl<I> Watched<I> {
    pub(super) fn new(io: I, activity: Arc<Activity>) -> Self {
        Self { io, activity, read_ahead: None }
    }

    pub(super) fn into_inner(self) -> I {
        self.io
    }
}

impl<I: AsyncRead + Unpin> Watched<I> {
    /// Detects disconnects during an event stream, or a request that needs its client. With half-close enabled, hyper
    /// does not read until the response ends.
    fn check_client(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let needs_client = self.activity.needs_client.load(Ordering::Relaxed) && !self.activity.has_switched();
        let phase = self.activity.phase.load(Ordering::Relaxed);
        let watches_client = phase == STREAM || (phase == BUSY && needs_client);
        if self.read_ahead.is_some() || !watches_client {
            return Ok(());
        }

        // Only a read can tell that the client has closed its side: it then returns no byte.
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        if let Poll::Ready(read) = Pin::new(&mut self.io).poll_read(cx, &mut buf) {
            read?;
            self.read_ahead = buf.filled().first().copied();
            self.activity.half_closed.store(self.read_ahead.is_none(), Ordering::Relaxed);
            match self.read_ahead {
                // It may be a byte of the body, for which hyper is waiting.
                Some(_) => cx.waker().wake_by_ref(),
                None if needs_client => return Err(io::ErrorKind::ConnectionAborted.into()),
                // The client of an event stream may still be reading.
                None => {}
            }
        }
        Ok(())
    }
}

impl<I: AsyncRead + Unpin> AsyncRead for Watched<I> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() > 0
            && let Some(read_ahead) = self.read_ahead.take()
        {
            buf.put_slice(&[read_ahead]);
            self.activity.on_read();
            return Poll::Ready(Ok(()));
        }

        let before = buf.filled().len();
        let read = Pin::new(&mut self.io).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.activity.on_read();
        }
        read
    }
}

impl<I: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<I> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write(cx, buf);
        self.activity.on_write(written.is_ready());
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.io).poll_write_vectored(cx, bufs);
        self.activity.on_write(written.is_ready());
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.io).poll_flush(cx);
        if flushed.is_pending() {
            self.activity.on_write(false);
        }
        ready!(flushed)?;
        self.activity.on_flush();
        Poll::Ready(self.check_client(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
