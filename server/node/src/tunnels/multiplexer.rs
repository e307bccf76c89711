//! The tunnels of one session, without I/O.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};
use knot_engine::NodeId;
use tokio::io::ReadBuf;
use tokio::sync::watch;
use tokio::time::Instant;

use super::budget::Budget;
use super::frame::{self, Step, TunnelId};

/// What one direction of a tunnel may have written and not yet read.
pub(super) const WINDOW_BYTES: usize = 1 << 20;
pub(super) const TUNNELS_MAX: usize = 512;
const ROOM_BYTES_MIN: usize = WINDOW_BYTES / 4;
/// Tunnels take turns with pieces of this size.
const PIECE_BYTES: usize = 16 << 10;
/// What a tunnel holds for its turn.
const UNSENT_BYTES_MAX: usize = 128 << 10;
/// More than all tunnels can have waiting, unless the peer keeps asking and never reads.
const SIGNALS_MAX: usize = 16 * TUNNELS_MAX;
const TOO_MANY: &str = "too many streams are open between two servers";
const SESSION_ENDED: &str = "the connection between two servers ended";

/// The peer broke a rule, which ends the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer misused a tunnel: {0}")]
pub(crate) struct Violation(pub(super) &'static str);

/// What the other end has made of a tunnel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Asked,
    Open,
    /// Dropped after all its data was sent.
    Closed,
    Reset(String),
}

#[derive(Debug, Default)]
pub(super) struct Multiplexer {
    channels: BTreeMap<TunnelId, Channel>,
    opened: u64,
    /// Frames without data, which do not wait for the budget.
    signals: VecDeque<Bytes>,
    /// The channels with unsent data.
    turns: VecDeque<TunnelId>,
    budget: Budget,
    unconfirmed_frames: u32,
    /// Of the session's task.
    sender: Option<Waker>,
    has_ended: bool,
}

#[derive(Debug)]
struct Channel {
    phase: watch::Sender<Phase>,
    /// A ring, like `unsent`. A flat buffer would move what is left in it whenever it reaches its end.
    unread: VecDeque<u8>,
    /// Read, but not yet reported as room.
    taken_bytes: usize,
    has_peer_finished: bool,
    unsent: VecDeque<u8>,
    credit_bytes: usize,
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

    fn end(&mut self, reason: &str) {
        if self.failure().is_none() {
            self.phase.send_replace(if self.has_peer_finished { Phase::Closed } else { Phase::Reset(reason.into()) });
        }
        self.unsent = VecDeque::new();
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

/// The session's side.
impl Multiplexer {
    /// Returns a tunnel that the peer asks for, with its target. Follow with `accept` or `release`.
    pub(super) fn handle_frame(&mut self, frame: &[u8], now: Instant) -> Result<Option<(TunnelId, NodeId)>, Violation> {
        let Some((id, step)) = frame::decode(frame) else { return Ok(None) };
        if self.signals.len() > SIGNALS_MAX {
            return Err(Violation("it does not read the replies"));
        }
        match step {
            Step::Open(target) => return Ok(self.on_open(id)?.then_some((id, target))),
            Step::Data(bytes) => self.on_data(id, bytes)?,
            Step::Received(frames) => {
                if !self.budget.handle_received(frames, now) {
                    return Err(Violation("it confirmed frames that were not sent"));
                }
                wake(&mut self.sender);
            }
            Step::Reset(reason) => self.on_reset(id, &String::from_utf8_lossy(reason)),
            Step::Accept => {
                if let Some(channel) = self.channels.get(&id).filter(|it| *it.phase.borrow() == Phase::Asked) {
                    channel.phase.send_replace(Phase::Open);
                }
            }
            Step::Room(bytes) => {
                if let Some(channel) = self.channels.get_mut(&id) {
                    channel.credit_bytes = channel.credit_bytes.saturating_add(bytes as usize).min(WINDOW_BYTES);
                    wake(&mut channel.writer);
                }
            }
            Step::Finish => {
                if let Some(channel) = self.channels.get_mut(&id) {
                    channel.has_peer_finished = true;
                    wake(&mut channel.reader);
                }
            }
        }
        Ok(None)
    }

    fn on_open(&mut self, id: TunnelId) -> Result<bool, Violation> {
        if id.is_opened_here() || self.channels.contains_key(&id) {
            return Err(Violation("it opened one with a wrong id"));
        }
        if self.channels.len() >= TUNNELS_MAX {
            self.signal(id, &Step::Reset(TOO_MANY.as_bytes()));
            return Ok(false);
        }
        self.channels.insert(id, Channel::new(Phase::Open));
        Ok(true)
    }

    fn on_data(&mut self, id: TunnelId, bytes: &[u8]) -> Result<(), Violation> {
        self.unconfirmed_frames = self.unconfirmed_frames.saturating_add(1);
        wake(&mut self.sender);
        let Some(channel) = self.channels.get_mut(&id).filter(|channel| !channel.is_dropped) else { return Ok(()) };
        if channel.has_peer_finished || channel.unread.len() + channel.taken_bytes + bytes.len() > WINDOW_BYTES {
            return Err(Violation("it sent more than there was room for"));
        }
        channel.unread.extend(bytes);
        wake(&mut channel.reader);
        Ok(())
    }

    fn on_reset(&mut self, id: TunnelId, reason: &str) {
        self.turns.retain(|waiting| *waiting != id);
        let Some(channel) = self.channels.get_mut(&id) else { return };
        channel.end(reason);
        if channel.is_dropped {
            self.channels.remove(&id);
        }
    }

    pub(super) fn handle_session_end(&mut self) {
        self.has_ended = true;
        (self.signals, self.turns) = Default::default();
        self.channels.values_mut().for_each(|channel| channel.end(SESSION_ENDED));
    }

    pub(super) fn poll_frame(&mut self, context: &Context<'_>, now: impl FnOnce() -> Instant) -> Poll<Bytes> {
        if self.unconfirmed_frames > 0 {
            let frames = std::mem::take(&mut self.unconfirmed_frames);
            return Poll::Ready(frame::encode(TunnelId(0), &Step::Received(frames)));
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

    fn take_piece(&mut self, id: TunnelId, now: Instant) -> Bytes {
        let channel = self.channels.get_mut(&id).expect("a channel keeps its turn only while it exists");
        let bytes = channel.unsent.chunk().len().min(PIECE_BYTES);
        let frame = frame::encode(id, &Step::Data(&channel.unsent.chunk()[..bytes]));
        channel.unsent.advance(bytes);
        self.budget.handle_sent(bytes, now);
        if channel.unsent.len() <= UNSENT_BYTES_MAX / 2 {
            wake(&mut channel.writer);
        }
        let (is_finished, is_dropped) = (channel.is_finished, channel.is_dropped);
        if !channel.unsent.is_empty() {
            self.turns.push_back(id);
        } else if is_finished {
            self.signal(id, &Step::Finish);
            if is_dropped {
                self.release(id, "");
            }
        }
        frame
    }
}

/// The side of a [`Tunnel`](super::Tunnel). Its channel exists until `release`.
impl Multiplexer {
    pub(super) fn open(&mut self, target: NodeId) -> Result<TunnelId, &'static str> {
        if self.has_ended {
            return Err(SESSION_ENDED);
        }
        if self.channels.len() >= TUNNELS_MAX {
            return Err(TOO_MANY);
        }
        self.opened += 1;
        let id = TunnelId(self.opened * 2 + 1);
        self.channels.insert(id, Channel::new(Phase::Asked));
        self.signal(id, &Step::Open(target));
        Ok(id)
    }

    pub(super) fn accept(&mut self, id: TunnelId) {
        self.signal(id, &Step::Accept);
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
            return match channel.failure() {
                _ if channel.has_peer_finished => Poll::Ready(Ok(())),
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
            self.signal(id, &Step::Room(room));
        }
        Poll::Ready(Ok(()))
    }

    /// Takes only what the peer has room for, so that a reset never waits for a reader.
    pub(super) fn poll_write(&mut self, id: TunnelId, context: &Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let channel = self.channel(id);
        if let Some(error) = channel.failure().or_else(|| channel.is_finished.then(|| io::ErrorKind::BrokenPipe.into()))
        {
            return Poll::Ready(Err(error));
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

    pub(super) fn finish(&mut self, id: TunnelId) {
        let channel = self.channel(id);
        if !std::mem::replace(&mut channel.is_finished, true) && channel.unsent.is_empty() {
            self.signal(id, &Step::Finish);
        }
    }

    /// Forgets a tunnel. If it was finished, its data is sent first.
    pub(super) fn release(&mut self, id: TunnelId, reason: &str) {
        let channel = self.channel(id);
        if channel.is_finished && !channel.unsent.is_empty() {
            (channel.is_dropped, channel.unread) = (true, VecDeque::new());
            return;
        }
        if channel.failure().is_none() {
            self.signal(id, &Step::Reset(reason.as_bytes()));
        }
        self.turns.retain(|waiting| *waiting != id);
        self.channels.remove(&id);
    }

    fn channel(&mut self, id: TunnelId) -> &mut Channel {
        self.channels.get_mut(&id).expect("a channel outlives its tunnel")
    }

    fn signal(&mut self, id: TunnelId, step: &Step<'_>) {
        if !self.has_ended {
            self.signals.push_back(frame::encode(id, step));
            wake(&mut self.sender);
        }
    }
}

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
