//! The tunnels of one session, without I/O.
//!
//! A *channel* is the state of one tunnel at this end. Data passes through the two channels like this:
//!
//! ```text
//! poll_write --> unsent --Data--> unread --> poll_read
//!     ^                                          |
//!  credit <---------------Room------------- taken bytes
//! ```
//!
//! A writer begins with one window of *credit*, and regains what the reader has taken. Channels with unsent data take
//! turns while the [`Budget`] has room. It limits the data of all tunnels that the peer has not confirmed with
//! `Received`. *Signals*, the frames without data, go first.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use knot_engine::NodeId;
use tokio::io::ReadBuf;
use tokio::sync::watch;
use tokio::time::Instant;

use super::budget::Budget;
use super::frame::{self, Message, TunnelId};

/// What one direction of a tunnel may have written and not yet read.
pub(super) const WINDOW_BYTES: usize = 1 << 20;
/// Well above the default limits on the streams of spaces, so that those settings decide.
pub(super) const TUNNELS_MAX: usize = 16_384;
/// A reader returns credit once it has taken this much.
const ROOM_BYTES_MIN: usize = WINDOW_BYTES / 4;
/// Tunnels take turns with pieces of this size.
const PIECE_BYTES: usize = 16 << 10;
/// The most that a tunnel buffers while it waits for its turn.
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// The limit of queued signals. It is more than all tunnels can have waiting, unless the peer keeps asking and never
/// reads.
const SIGNALS_MAX: usize = 8 * TUNNELS_MAX;
const TOO_MANY: &str = "too many streams are open between two servers";
const SESSION_ENDED: &str = "the connection between two servers ended";

/// The peer broke a rule, which ends the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer misused a tunnel: {0}")]
pub(crate) struct Violation(pub(super) &'static str);

/// What the other end has made of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The other end has not answered the `Open` yet.
    Asked,
    Open,
    /// The tunnel has ended after the other end had sent all its data.
    Closed,
    /// The tunnel was refused or has ended early, for this reason.
    Reset(String),
}

/// Turns the reads and writes of all tunnels into the frames of one session, and back.
#[derive(Debug, Default)]
pub(super) struct Multiplexer {
    channels: BTreeMap<TunnelId, Channel>,
    /// How many tunnels this end has opened.
    opened: u64,
    /// Frames without data, which do not wait for the budget.
    signals: VecDeque<Bytes>,
    /// The channels with unsent data.
    turns: VecDeque<TunnelId>,
    budget: Budget,
    /// How many data frames have arrived since this end last sent `Received`.
    unconfirmed_frames: u32,
    /// Wakes the session's task when there may be a frame to send.
    sender: Option<Waker>,
    has_ended: bool,
}

#[derive(Debug)]
struct Channel {
    phase: watch::Sender<Phase>,
    /// The data that has arrived. It is a ring, like `unsent`: a flat buffer would move what is left in it whenever it
    /// reaches its end.
    unread: VecDeque<u8>,
    /// The bytes that have been read, but not yet reported as room.
    taken_bytes: usize,
    has_peer_finished: bool,
    unsent: VecDeque<u8>,
    /// How much more may be written before the peer must report room.
    credit_bytes: usize,
    /// This end has shut down. `Finish` follows the last of `unsent`.
    is_finished: bool,
    /// The [`Tunnel`](super::Tunnel) is gone, and the channel only sends what is left.
    is_dropped: bool,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

impl Channel {
    fn new(phase: Phase) -> Self {
        Self {
            phase: watch::Sender::new(phase),
            unread: VecDeque::new(),
            taken_bytes: 0,
            has_peer_finished: false,
            unsent: VecDeque::new(),
            credit_bytes: WINDOW_BYTES,
            is_finished: false,
            is_dropped: false,
            reader: None,
            writer: None,
        }
    }

    /// Why nothing more can be sent.
    fn failure(&self) -> Option<io::Error> {
        match &*self.phase.borrow() {
            Phase::Asked | Phase::Open => None,
            Phase::Closed => Some(io::ErrorKind::BrokenPipe.into()),
            Phase::Reset(reason) => Some(io::Error::new(io::ErrorKind::ConnectionReset, reason.clone())),
        }
    }

    /// Ends the tunnel after a reset or with the session. What has arrived can still be read.
    fn end(&mut self, reason: &str) {
        if self.failure().is_none() {
            let phase = if self.has_peer_finished { Phase::Closed } else { Phase::Reset(reason.into()) };
            self.phase.send_replace(phase);
        }

        // The peer has forgotten the tunnel or is gone, so the unsent data has no reader.
        self.unsent = VecDeque::new();
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

/// The session's side.
impl Multiplexer {
    /// Takes a frame from the peer. If the peer asks for a new tunnel, it returns its id and target, and the caller
    /// must follow with `accept` or `release`.
    pub(super) fn handle_frame(&mut self, frame: &[u8], now: Instant) -> Result<Option<(TunnelId, NodeId)>, Violation> {
        // An unknown frame may come from a later release, so it is skipped.
        let Some((id, message)) = frame::decode(frame) else { return Ok(None) };
        if self.signals.len() > SIGNALS_MAX {
            return Err(Violation("it does not read the replies"));
        }

        match message {
            Message::Open(target) => {
                if self.on_open(id)? {
                    return Ok(Some((id, target)));
                }
            }
            Message::Data(bytes) => self.on_data(id, bytes)?,
            Message::Received(frames) => self.on_received(frames, now)?,
            Message::Reset(reason) => self.on_reset(id, &String::from_utf8_lossy(reason)),
            Message::Accept => self.on_accept(id),
            Message::Room(bytes) => self.on_room(id, bytes),
            Message::Finish => self.on_finish(id),
        }
        Ok(None)
    }

    /// Creates the channel that the peer asks for. Returns false if it is refused because there are too many.
    fn on_open(&mut self, id: TunnelId) -> Result<bool, Violation> {
        if id.is_opened_here() || self.channels.contains_key(&id) {
            return Err(Violation("it opened one with a wrong id"));
        }
        if self.channels.len() >= TUNNELS_MAX {
            self.signal(id, &Message::Reset(TOO_MANY.as_bytes()));
            return Ok(false);
        }

        self.channels.insert(id, Channel::new(Phase::Open));
        Ok(true)
    }

    fn on_accept(&mut self, id: TunnelId) {
        let Some(channel) = self.channels.get(&id) else { return };
        let is_asked = *channel.phase.borrow() == Phase::Asked;
        if is_asked {
            channel.phase.send_replace(Phase::Open);
        }
    }

    fn on_data(&mut self, id: TunnelId, bytes: &[u8]) -> Result<(), Violation> {
        // Every frame is confirmed, even one that is dropped below, because it counts against the peer's budget.
        self.unconfirmed_frames = self.unconfirmed_frames.saturating_add(1);
        wake(&mut self.sender);

        // The data of a tunnel that this end has dropped has no reader.
        let Some(channel) = self.channels.get_mut(&id).filter(|channel| !channel.is_dropped) else { return Ok(()) };
        let window_used_bytes = channel.unread.len() + channel.taken_bytes + bytes.len();
        if channel.has_peer_finished || window_used_bytes > WINDOW_BYTES {
            return Err(Violation("it sent more than there was room for"));
        }

        channel.unread.extend(bytes);
        wake(&mut channel.reader);
        Ok(())
    }

    fn on_received(&mut self, frames: u32, now: Instant) -> Result<(), Violation> {
        if !self.budget.handle_received(frames, now) {
            return Err(Violation("it confirmed frames that were not sent"));
        }
        wake(&mut self.sender);
        Ok(())
    }

    fn on_room(&mut self, id: TunnelId, bytes: u32) {
        if let Some(channel) = self.channels.get_mut(&id) {
            channel.credit_bytes = channel.credit_bytes.saturating_add(bytes as usize).min(WINDOW_BYTES);
            wake(&mut channel.writer);
        }
    }

    fn on_finish(&mut self, id: TunnelId) {
        if let Some(channel) = self.channels.get_mut(&id) {
            channel.has_peer_finished = true;
            wake(&mut channel.reader);
        }
    }

    fn on_reset(&mut self, id: TunnelId, reason: &str) {
        self.turns.retain(|waiting| *waiting != id);
        let Some(channel) = self.channels.get_mut(&id) else { return };
        channel.end(reason);

        // No `Tunnel` is left that would release this channel.
        if channel.is_dropped {
            self.channels.remove(&id);
        }
    }

    /// Ends all tunnels, and discards the frames that can no longer be sent.
    pub(super) fn handle_session_end(&mut self) {
        self.has_ended = true;
        self.signals = VecDeque::new();
        self.turns = VecDeque::new();
        for channel in self.channels.values_mut() {
            channel.end(SESSION_ENDED);
        }
    }

    /// Returns the next frame to send: a confirmation, or else a signal, or else data if the budget has room.
    pub(super) fn poll_frame(&mut self, context: &Context<'_>, now: impl FnOnce() -> Instant) -> Poll<Bytes> {
        if self.unconfirmed_frames > 0 {
            let frames = std::mem::take(&mut self.unconfirmed_frames);
            return Poll::Ready(frame::encode(TunnelId(0), &Message::Received(frames)));
        }

        if let Some(signal) = self.signals.pop_front() {
            return Poll::Ready(signal);
        }

        if self.budget.has_room()
            && let Some(id) = self.turns.pop_front()
        {
            return Poll::Ready(self.take_piece(id, now()));
        }
        wait(&mut self.sender, context)
    }

    /// Encodes the next data frame of the channel whose turn it is.
    fn take_piece(&mut self, id: TunnelId, now: Instant) -> Bytes {
        let channel = self.channels.get_mut(&id).expect("a channel keeps its turn only while it exists");
        let bytes = channel.unsent.chunk().len().min(PIECE_BYTES);
        let frame = frame::encode(id, &Message::Data(&channel.unsent.chunk()[..bytes]));
        channel.unsent.advance(bytes);
        self.budget.handle_sent(bytes, now);

        if channel.unsent.len() <= UNSENT_BYTES_MAX / 2 {
            wake(&mut channel.writer);
        }

        let is_dropped = channel.is_dropped;
        if !channel.unsent.is_empty() {
            self.turns.push_back(id);
        } else if channel.is_finished {
            self.signal(id, &Message::Finish);
            // The channel has outlived its `Tunnel` only to send this data.
            if is_dropped {
                self.release(id, "");
            }
        }
        frame
    }
}

/// The side of a [`Tunnel`](super::Tunnel). Its channel exists until `release`.
impl Multiplexer {
    /// Creates a channel and asks the peer to accept it. The error is the reason why it cannot.
    pub(super) fn open(&mut self, target: NodeId) -> Result<TunnelId, &'static str> {
        if self.has_ended {
            return Err(SESSION_ENDED);
        }
        if self.channels.len() >= TUNNELS_MAX {
            return Err(TOO_MANY);
        }

        self.opened += 1;
        // An odd id means that this end has opened the tunnel.
        let id = TunnelId(self.opened * 2 + 1);
        self.channels.insert(id, Channel::new(Phase::Asked));
        self.signal(id, &Message::Open(target));
        Ok(id)
    }

    pub(super) fn accept(&mut self, id: TunnelId) {
        self.signal(id, &Message::Accept);
    }

    pub(super) fn phase(&mut self, id: TunnelId) -> watch::Receiver<Phase> {
        self.channel(id).phase.subscribe()
    }

    pub(super) fn is_in_use(&self) -> bool {
        !self.channels.is_empty()
    }

    pub(super) fn poll_read(
        &mut self,
        id: TunnelId,
        context: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let channel = self.channel(id);
        if channel.unread.is_empty() {
            // After `Finish`, the data is complete, whatever has happened to the tunnel since.
            if channel.has_peer_finished {
                return Poll::Ready(Ok(()));
            }
            return match channel.failure() {
                Some(error) => Poll::Ready(Err(error)),
                None => wait(&mut channel.reader, context),
            };
        }

        let bytes = channel.unread.chunk().len().min(buffer.remaining());
        buffer.put_slice(&channel.unread.chunk()[..bytes]);
        channel.unread.advance(bytes);
        channel.taken_bytes += bytes;

        if channel.taken_bytes >= ROOM_BYTES_MIN {
            let room = u32::try_from(std::mem::take(&mut channel.taken_bytes)).expect("at most a window");
            self.signal(id, &Message::Room(room));
        }
        Poll::Ready(Ok(()))
    }

    /// Takes only what the peer has room for, so that a reset never waits for a reader.
    pub(super) fn poll_write(&mut self, id: TunnelId, context: &Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let channel = self.channel(id);
        if let Some(error) = channel.failure() {
            return Poll::Ready(Err(error));
        }
        if channel.is_finished {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }

        let bytes = data.len().min(channel.credit_bytes).min(UNSENT_BYTES_MAX - channel.unsent.len());
        if bytes == 0 {
            return if data.is_empty() { Poll::Ready(Ok(0)) } else { wait(&mut channel.writer, context) };
        }

        let has_turn = !channel.unsent.is_empty();
        channel.unsent.extend(&data[..bytes]);
        channel.credit_bytes -= bytes;
        if !has_turn {
            self.turns.push_back(id);
            wake(&mut self.sender);
        }
        Poll::Ready(Ok(bytes))
    }

    /// Ends the sending direction.
    pub(super) fn finish(&mut self, id: TunnelId) {
        let channel = self.channel(id);
        if channel.is_finished {
            return;
        }
        channel.is_finished = true;

        // A signal would overtake unsent data, so `take_piece` sends it after the last piece in that case.
        if channel.unsent.is_empty() {
            self.signal(id, &Message::Finish);
        }
    }

    /// Forgets a tunnel. If it was finished, its data is sent first.
    pub(super) fn release(&mut self, id: TunnelId, reason: &str) {
        let channel = self.channel(id);
        if channel.is_finished && !channel.unsent.is_empty() {
            channel.is_dropped = true;
            channel.unread = VecDeque::new();
            return;
        }

        if channel.failure().is_none() {
            self.signal(id, &Message::Reset(reason.as_bytes()));
        }
        self.turns.retain(|waiting| *waiting != id);
        self.channels.remove(&id);
    }

    fn channel(&mut self, id: TunnelId) -> &mut Channel {
        self.channels.get_mut(&id).expect("a channel outlives its tunnel")
    }

    /// Queues a frame without data, unless the session has ended.
    fn signal(&mut self, id: TunnelId, message: &Message<'_>) {
        if !self.has_ended {
            self.signals.push_back(frame::encode(id, message));
            wake(&mut self.sender);
        }
    }
}

/// Registers the current task in `waker`, and returns `Pending`.
fn wait<T>(waker: &mut Option<Waker>, context: &Context<'_>) -> Poll<T> {
    if !waker.as_ref().is_some_and(|known| known.will_wake(context.waker())) {
        *waker = Some(context.waker().clone());
    }
    Poll::Pending
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
