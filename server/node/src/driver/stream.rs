//! A peer stream: the handshake, then frames in both directions.
//!
//! Each stream has a task, which calls [`run`]. The driver queues frames through the [`StreamHandle`], and the task
//! takes them from the [`Outbox`] and *seals* them: its [`Session`] encrypts them into *segments*. What the task
//! receives goes to the driver as an [`Input`].
//!
//! The frames of tunnels share the stream, but bypass the driver. It sees only an [`Offer`], which opens a tunnel.

#[cfg(test)]
mod tests;

use std::future::{Future, poll_fn};
use std::io;
use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::FutureExt;
use knot_engine::membership::Closed;
use knot_engine::seal::KeyId;
use knot_engine::session::{self, Role, SendError, Session, SessionError};
use knot_engine::{Boot, NodeId, SessionEvent, SessionId};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::half_open::HandshakePermit;
use super::input::Input;
use super::log;
use crate::links::Pipe;
use crate::tunnels::{Offer, SessionTunnels, TunnelOpener, Violation};
use crate::websocket::DialError;

pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer send queue closes the stream. The engine bounds most of the bytes.
pub(super) const FRAMES_MAX: usize = 16_384;
/// The time in which a segment must arrive once it has begun. It is enough for the largest one at 20 kbit/s.
const SEGMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// While a frame takes longer than this to arrive, the engine hears that the stream is alive.
const PARTIAL_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Longest time without write progress. Without a proxy, TCP times out first. WebSocket and TLS buffer up to 192 KiB,
/// so a peer slower than 13 kbit/s counts as stalled.
const WRITE_STALL_TIMEOUT: Duration = Duration::from_secs(120);
const KEY_AGE_MAX: Duration = Duration::from_secs(3_600);
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
const READ_BYTES: usize = 64 << 10;
/// The task takes no more frames while this many sealed bytes wait to be written.
const WRITE_BYTES: usize = 512 << 10;
/// What tunnels may send before the driver's frames get their turn.
const TUNNEL_TURN_BYTES: usize = 128 << 10;
/// A queue that reached this many bytes notifies the engine when it drains.
const DRAIN_REPORT_BYTES_MIN: usize = 64 << 10;

/// More queued bytes close the stream. Exceeds the engine's limit for pushes.
pub(super) const QUEUED_MAX: usize = 64 << 20;
/// Reading pauses while this many bytes wait for the driver.
const UNHANDLED_MAX: u32 = 4 << 20;

/// The driver's end of a stream. Dropping it closes the stream.
#[derive(Debug)]
pub(super) struct StreamHandle {
    frames: mpsc::Sender<Bytes>,
    /// The bytes of the frames that the task has not sealed yet.
    queued: Arc<AtomicUsize>,
    /// The cluster key that the handshake has used.
    pub(super) key: Option<KeyId>,
    pub(super) pipe: Pipe,
    /// The dialed address, or the remote host.
    pub(super) address: String,
    /// The peer, once it is authenticated.
    pub(super) peer: Option<NodeId>,
    /// The id of the peer's current start, and when the peer was authenticated.
    pub(super) opened: Option<(Boot, knot_engine::Instant)>,
    /// Whether the peer was sent the digests of answered handshakes, with which it refuses their replay.
    pub(super) has_digests: bool,
    /// Frame bytes since [`StreamHandle::take_traffic`].
    pub(super) sent_bytes: u64,
    pub(super) received_bytes: u64,
    pub(super) tunnel_opener: TunnelOpener,
    /// A message on it asks the task to flush and close. Dropping it closes at once.
    open: oneshot::Sender<()>,
}

impl StreamHandle {
    pub(super) fn new(peer_queue_bytes: usize, pipe: Pipe, address: String) -> (Self, Outbox) {
        let (frames, waiting) = mpsc::channel(FRAMES_MAX);
        let (open, closed) = oneshot::channel();
        let queued = Arc::new(AtomicUsize::new(0));
        let drain_report_bytes_min = DRAIN_REPORT_BYTES_MIN.min(peer_queue_bytes);
        let (tunnel_opener, tunnels) = TunnelOpener::new();
        let outbox =
            Outbox { frames: waiting, queued: queued.clone(), peak_bytes: 0, drain_report_bytes_min, closed, tunnels };

        let handle = Self {
            frames,
            queued,
            key: None,
            pipe,
            address,
            peer: None,
            opened: None,
            has_digests: false,
            sent_bytes: 0,
            received_bytes: 0,
            tunnel_opener,
            open,
        };
        (handle, outbox)
    }

    /// The bytes sent and received since the last call.
    pub(super) fn take_traffic(&mut self) -> (u64, u64) {
        (std::mem::take(&mut self.sent_bytes), std::mem::take(&mut self.received_bytes))
    }

    /// Returns the queued bytes, or `None` if the stream is closed or full.
    pub(super) fn send(&self, frame: Bytes) -> Option<usize> {
        let len = frame.len();
        let queued = self.queued.fetch_add(len, Ordering::Relaxed) + len;
        if queued > QUEUED_MAX {
            return None;
        }

        self.frames.try_send(frame).ok()?;
        Some(queued)
    }

    /// Flushes for up to [`FINISH_TIMEOUT`], then closes.
    pub(super) fn finish(self) {
        let _ = self.open.send(());
    }
}

/// The task's end of a [`StreamHandle`].
#[derive(Debug)]
pub(super) struct Outbox {
    frames: mpsc::Receiver<Bytes>,
    queued: Arc<AtomicUsize>,
    /// The most bytes that were queued since the engine last heard that the queue is empty.
    peak_bytes: usize,
    /// The engine hears of an empty queue only after a peak of this size.
    drain_report_bytes_min: usize,
    closed: oneshot::Receiver<()>,
    tunnels: SessionTunnels,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum StreamError {
    #[error("cannot connect: {0}")]
    Connect(io::Error),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the peer closed the stream")]
    Eof,
    #[error(
        "the peer closed the stream during the handshake; check that both servers have the same key and cluster name"
    )]
    HandshakeEof,
    #[error("the stream begins with a PROXY protocol header; turn that off in the load balancer")]
    ProxyHeader,
    #[error("the handshake took longer than {} s", HANDSHAKE_TIMEOUT.as_secs())]
    HandshakeTimeout,
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error(transparent)]
    Tunnel(#[from] Violation),
    #[error(
        "the rest of a segment did not arrive within {} s: its length is corrupt or the connection is dead",
        SEGMENT_TIMEOUT.as_secs()
    )]
    Stalled,
    #[error("the peer has not read for {} s", WRITE_STALL_TIMEOUT.as_secs())]
    WriteStalled,
    #[error("its task panicked, which is a bug in knot")]
    Panicked,
    #[error("closed locally")]
    Local,
}

impl StreamError {
    /// The reason to report to the engine, whose failure detection depends on it.
    pub(super) fn closed(&self) -> Closed {
        match self {
            Self::Connect(error) if error.kind() == io::ErrorKind::ConnectionRefused => Closed::Refused,
            Self::Connect(error) | Self::Io(error) if error.kind() == io::ErrorKind::TimedOut => Closed::Timeout,
            // A refusal may come from a proxy, which proves nothing about the server.
            Self::Dial(_) | Self::HandshakeTimeout | Self::Stalled | Self::WriteStalled => Closed::Timeout,
            Self::Connect(_) | Self::Io(_) => Closed::Reset,
            Self::Eof | Self::HandshakeEof => Closed::Eof,
            Self::Session(_) | Self::ProxyHeader | Self::Tunnel(_) | Self::Panicked | Self::Local => Closed::Local,
        }
    }

    /// Whether this handshake failure needs an operator.
    pub(super) fn needs_operator(&self, role: Role) -> bool {
        match self {
            Self::Session(SessionError::WrongKey { .. } | SessionError::OtherCluster) | Self::ProxyHeader => true,
            Self::Session(SessionError::Version { theirs }) if log::is_knot(*theirs) => true,
            Self::Connect(_)
            | Self::Dial(_)
            | Self::Session(_)
            | Self::Io(_)
            | Self::Eof
            | Self::HandshakeEof
            | Self::HandshakeTimeout => role == Role::Initiator,
            Self::Stalled | Self::WriteStalled | Self::Tunnel(_) | Self::Panicked | Self::Local => false,
        }
    }
}

/// Runs the stream until it ends. `deadline` and `permit` cover only the handshake.
///
/// A panic ends only this stream, so that no remote host can stop the server. The engine then reconnects.
pub(super) async fn run<S>(
    stream: S,
    id: SessionId,
    session: Session,
    outbox: Outbox,
    inputs: mpsc::Sender<Input>,
    deadline: Instant,
    permit: Option<HandshakePermit>,
) -> StreamError
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let unhandled = Arc::new(Semaphore::new(UNHANDLED_MAX as usize));
    let mut connection = Connection {
        stream,
        session,
        id,
        outbox,
        inputs,
        unhandled,
        unflushed: false,
        partial_segment: None,
        partial_since: None,
        write_deadline: None,
        key_since: Instant::now(),
    };

    let running = async {
        match timeout_at(deadline, connection.handshake()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return error,
            Err(_) => return StreamError::HandshakeTimeout,
        }
        drop(permit);
        connection.carry().await
    };
    AssertUnwindSafe(running).catch_unwind().await.unwrap_or(StreamError::Panicked)
}

/// What a stream's task can wait for.
#[derive(Clone, Copy, Debug)]
enum Operation {
    Read,
    Write,
    Dequeue,
}

impl Operation {
    const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Dequeue];
}

/// What has ended a wait.
#[derive(Debug)]
enum Step {
    Read(io::Result<usize>),
    Wrote(io::Result<usize>),
    Flushed(io::Result<()>),
    WriteStalled,
    /// The driver has a frame to send.
    Dequeued(Bytes),
    /// A tunnel has a frame to send.
    Tunnelled(Bytes),
    /// The driver has dropped the handle.
    Closed,
    /// The driver has called [`StreamHandle::finish`].
    Finish,
}

/// The state of a stream's task.
struct Connection<S> {
    stream: S,
    session: Session,
    id: SessionId,
    outbox: Outbox,
    inputs: mpsc::Sender<Input>,
    /// Limits the received bytes that wait for the driver.
    unhandled: Arc<Semaphore>,
    unflushed: bool,
    /// The number of the partly received segment, and its deadline.
    partial_segment: Option<(u64, Instant)>,
    /// Since when bytes arrive without completing a frame, or when that was last reported.
    partial_since: Option<Instant>,
    /// Deadline for write progress.
    write_deadline: Option<Instant>,
    key_since: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    async fn handshake(&mut self) -> Result<(), StreamError> {
        let mut buffer = BytesMut::with_capacity(READ_BYTES);
        loop {
            while let Some(bytes) = self.session.poll_transmit() {
                self.stream.write_all(&bytes).await?;
            }
            self.stream.flush().await?;

            if let Some(key) = self.session.key() {
                if self.inputs.send(Input::Agreed(self.id, key)).await.is_err() {
                    return Err(StreamError::Local);
                }
                return self.report_events().await;
            }

            buffer.clear();
            if self.stream.read_buf(&mut buffer).await? == 0 {
                return Err(StreamError::HandshakeEof);
            }
            self.session.handle_bytes(&buffer)?;
        }
    }

    /// Carries frames in both directions until the stream ends.
    async fn carry(mut self) -> StreamError {
        let mut incoming = vec![0; READ_BYTES];
        let mut outgoing = Bytes::new();
        let mut first = 0;
        loop {
            if outgoing.is_empty() {
                outgoing = self.session.poll_transmit().unwrap_or_default();
            }

            let write_deadline = self.update_write_deadline(&outgoing);
            let read_deadline = self.partial_segment.map(|(_, until)| until);
            let until = [read_deadline, write_deadline].into_iter().flatten().min();
            let step = poll_fn(|context| self.poll_step(&mut incoming, &outgoing, first, context));
            let step = match until {
                None => step.await,
                Some(until) => match timeout_at(until, step).await {
                    Ok(step) => step,
                    Err(_) if Some(until) == write_deadline => return StreamError::WriteStalled,
                    Err(_) => return StreamError::Stalled,
                },
            };
            first = (first + 1) % Operation::ALL.len();

            let result = match step {
                Step::Read(Ok(0)) => Err(StreamError::Eof),
                Step::Read(Ok(read)) => self.on_bytes(incoming.get(..read).unwrap_or_default()).await,
                Step::Wrote(Ok(written)) => {
                    self.write_deadline = None;
                    self.unflushed = true;
                    self.on_written(&mut outgoing, written).await;
                    Ok(())
                }
                Step::Flushed(Ok(())) => {
                    self.unflushed = false;
                    Ok(())
                }
                Step::Read(Err(error)) | Step::Wrote(Err(error)) | Step::Flushed(Err(error)) => Err(error.into()),
                Step::WriteStalled => Err(StreamError::WriteStalled),
                Step::Dequeued(frame) if self.seal_driver_frames(&frame) => Ok(()),
                Step::Tunnelled(frame) if self.seal_tunnel_frames(&frame) => Ok(()),
                Step::Dequeued(_) | Step::Tunnelled(_) | Step::Closed => Err(StreamError::Local),
                Step::Finish => {
                    let _ = timeout(FINISH_TIMEOUT, self.finish(outgoing)).await;
                    return StreamError::Local;
                }
            };
            if let Err(error) = result {
                return error;
            }
        }
    }

    /// Starts the deadline for write progress once there is something to write, and clears it when there is nothing.
    fn update_write_deadline(&mut self, outgoing: &[u8]) -> Option<Instant> {
        if outgoing.is_empty() && !self.unflushed {
            self.write_deadline = None;
        } else if self.write_deadline.is_none() {
            self.write_deadline = Some(Instant::now() + WRITE_STALL_TIMEOUT);
        }
        self.write_deadline
    }

    /// Polls the operations, beginning with number `first`. The caller rotates that, which is fair and deterministic.
    fn poll_step(
        &mut self,
        incoming: &mut [u8],
        outgoing: &[u8],
        first: usize,
        context: &mut Context<'_>,
    ) -> Poll<Step> {
        if let Poll::Ready(signal) = Pin::new(&mut self.outbox.closed).poll(context) {
            return Poll::Ready(signal.map_or(Step::Closed, |()| Step::Finish));
        }

        for operation in Operation::ALL.iter().cycle().skip(first).take(Operation::ALL.len()) {
            let step = match operation {
                Operation::Read => {
                    let mut read = ReadBuf::new(incoming);
                    let done = Pin::new(&mut self.stream).poll_read(context, &mut read);
                    done.map(|done| Step::Read(done.map(|()| read.filled().len())))
                }
                Operation::Write => self.poll_outgoing(outgoing, context),
                Operation::Dequeue => self.poll_queues(context),
            };
            if step.is_ready() {
                return step;
            }
        }
        Poll::Pending
    }

    /// Writes `outgoing`, or flushes once it is empty.
    fn poll_outgoing(&mut self, outgoing: &[u8], context: &mut Context<'_>) -> Poll<Step> {
        let step = if !outgoing.is_empty() {
            Pin::new(&mut self.stream).poll_write(context, outgoing).map(Step::Wrote)
        } else if self.unflushed {
            Pin::new(&mut self.stream).poll_flush(context).map(Step::Flushed)
        } else {
            return Poll::Pending;
        };

        // The timeout in `carry` never fires while the peer keeps sending.
        let is_late = step.is_pending() && self.write_deadline.is_some_and(|until| Instant::now() >= until);
        if is_late { Poll::Ready(Step::WriteStalled) } else { step }
    }

    /// Takes a frame of a tunnel or of the driver, unless enough sealed bytes wait to be written.
    fn poll_queues(&mut self, context: &mut Context<'_>) -> Poll<Step> {
        if self.session.pending_transmit_bytes() >= WRITE_BYTES {
            return Poll::Pending;
        }

        if let Poll::Ready(frame) = self.outbox.tunnels.poll_frame(context) {
            return Poll::Ready(Step::Tunnelled(frame));
        }
        self.outbox.frames.poll_recv(context).map(|frame| frame.map_or(Step::Closed, Step::Dequeued))
    }

    async fn finish(&mut self, mut outgoing: Bytes) -> io::Result<()> {
        loop {
            self.stream.write_all(&outgoing).await?;
            outgoing = match self.session.poll_transmit() {
                Some(bytes) => bytes,
                None => match self.outbox.frames.try_recv() {
                    Ok(frame) if self.seal_driver_frames(&frame) => Bytes::new(),
                    Ok(_) | Err(_) => break,
                },
            };
        }
        self.stream.shutdown().await
    }

    async fn on_bytes(&mut self, incoming: &[u8]) -> Result<(), StreamError> {
        // The frames before an invalid segment are still reported, so the error waits until the end.
        let verified = self.session.handle_bytes(incoming);
        self.partial_since.get_or_insert_with(Instant::now);
        self.report_events().await?;
        // Bytes can arrive in bursts, and the burst that has completed one frame can also have begun the next.
        if self.session.unfinished_segment().is_some() {
            self.partial_since.get_or_insert_with(Instant::now);
        }
        if self.partial_since.is_some_and(|since| since.elapsed() >= PARTIAL_REPORT_INTERVAL) {
            self.partial_since = Some(Instant::now());
            self.inputs.send(Input::Partial(self.id)).await.map_err(|_| StreamError::Local)?;
        }

        let waited_for = self.partial_segment.map(|(segment, _)| segment);
        let partial_segment = self.session.unfinished_segment();
        if partial_segment != waited_for {
            self.partial_segment = partial_segment.map(|segment| (segment, Instant::now() + SEGMENT_TIMEOUT));
        }
        Ok(verified?)
    }

    async fn on_written(&mut self, outgoing: &mut Bytes, written: usize) {
        outgoing.advance(written);
        if outgoing.is_empty() {
            self.report_if_drained().await;
        }
    }

    /// Passes the session's events to the driver. Waiting for the driver here applies backpressure to the peer.
    async fn report_events(&mut self) -> Result<(), StreamError> {
        while let Some(event) = self.session.poll_event() {
            self.partial_since = None;
            let (event, bytes) = match event {
                session::SessionEvent::Established(peer) => (SessionEvent::Opened(peer), 0),
                session::SessionEvent::Frame(frame) if SessionTunnels::is_tunnel_frame(&frame) => {
                    if let Some(offer) = self.outbox.tunnels.handle_frame(&frame)? {
                        self.report_offer(offer).await?;
                    }
                    continue;
                }
                session::SessionEvent::Frame(frame) => {
                    let bytes = u32::try_from(frame.len()).unwrap_or(UNHANDLED_MAX);
                    (SessionEvent::Frame(frame), bytes)
                }
            };

            let Ok(room) = self.unhandled.clone().acquire_many_owned(bytes.min(UNHANDLED_MAX)).await else {
                return Err(StreamError::Local);
            };
            if self.inputs.send(Input::Session(self.id, event, Some(room))).await.is_err() {
                return Err(StreamError::Local);
            }
        }
        Ok(())
    }

    async fn report_offer(&mut self, offer: Offer) -> Result<(), StreamError> {
        self.inputs.send(Input::Tunnel(self.id, offer)).await.map_err(|_| StreamError::Local)
    }

    /// Seals frames of tunnels and then those of the driver, so that neither kind starves the other.
    fn seal_tunnel_frames(&mut self, first: &[u8]) -> bool {
        // `poll_step` registers the real waker again before this task waits.
        let context = Context::from_waker(Waker::noop());
        let mut sealed = first.len();
        let mut is_open = self.seal(first);
        while is_open
            && sealed < TUNNEL_TURN_BYTES
            && let Poll::Ready(frame) = self.outbox.tunnels.poll_frame(&context)
        {
            sealed += frame.len();
            is_open = self.seal(&frame);
        }

        if is_open && let Ok(frame) = self.outbox.frames.try_recv() {
            return self.seal_driver_frames(&frame);
        }
        is_open
    }

    /// Seals a frame of the driver, and those behind it while there is room. Returns false if the stream must close.
    fn seal_driver_frames(&mut self, frame: &[u8]) -> bool {
        let mut sealed = frame.len();
        let mut is_open = self.seal(frame);
        while is_open
            && self.session.pending_transmit_bytes() < WRITE_BYTES
            && let Ok(frame) = self.outbox.frames.try_recv()
        {
            sealed += frame.len();
            is_open = self.seal(&frame);
        }

        let before = self.outbox.queued.fetch_sub(sealed, Ordering::Relaxed);
        self.outbox.peak_bytes = self.outbox.peak_bytes.max(before);
        is_open
    }

    /// Hands a frame to the session, under a new key if the old one is due. Returns false if the stream must close.
    fn seal(&mut self, frame: &[u8]) -> bool {
        if self.key_since.elapsed() >= KEY_AGE_MAX {
            self.key_since = Instant::now();
            if self.session.renew_key().is_err() {
                return false;
            }
        }

        match self.session.send_frame(frame) {
            Ok(()) => true,
            Err(SendError::FrameTooLong { bytes }) => {
                tracing::error!(bytes, "a frame is too long to send, which is a bug in knot; it is left out");
                true
            }
            Err(SendError::NotEstablished | SendError::Full | SendError::Exhausted) => false,
            Err(error) => {
                tracing::error!(%error, "cannot send a frame");
                false
            }
        }
    }

    /// Tells the engine that a long queue is empty again.
    async fn report_if_drained(&mut self) {
        if self.outbox.peak_bytes >= self.outbox.drain_report_bytes_min
            && self.outbox.queued.load(Ordering::Relaxed) == 0
        {
            self.outbox.peak_bytes = 0;
            let event = SessionEvent::Writable { queued: 0 };
            let _ = self.inputs.send(Input::Session(self.id, event, None)).await;
        }
    }
}
