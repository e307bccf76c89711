//! The frames that one bridge holds, without I/O.
//!
//! A frame is *taken* once the bridge has given it to its own stream. The frames of each direction are numbered from 0,
//! so one count tells the sender what it can forget, and where to go on after a loss.

use std::collections::VecDeque;

use bytes::Bytes;

use super::super::link::FRAME_BYTES_MAX;

/// A bridge reads no further frame of its stream while its *window* is unconfirmed. This is the largest.
pub(super) const WINDOW_BYTES: usize = 1 << 20;
/// A web port can have hundreds of stalled connections, even without a login.
pub(super) const WEB_WINDOW_BYTES: usize = 256 << 10;
/// A bridge confirms once its stream has taken this much. It must be less than any window.
const CONFIRMED_BYTES_MIN: usize = WEB_WINDOW_BYTES / 4;
/// What a frame costs beside its bytes, so that the window also limits the number of small ones.
const FRAME_OVERHEAD_BYTES: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    window_bytes: usize,
    /// The frames of this stream that the other may still need.
    unconfirmed: Frames,
    /// How many frames the other stream is known to have taken. That is the number of the first unconfirmed one.
    confirmed: u64,
    /// The number of the next frame for the carrier.
    next_to_send: u64,

    /// The frames of the other stream that this one has yet to take.
    arrived: Frames,
    taken: u64,
    /// What this stream has taken since the last confirmation.
    taken_bytes: usize,
}

#[derive(Debug, Default)]
struct Frames {
    queue: VecDeque<Bytes>,
    bytes: usize,
}

impl Ledger {
    pub(super) fn new(window_bytes: usize) -> Self {
        Self { window_bytes, ..Self::default() }
    }

    /// Whether there is room for another frame of this stream.
    pub(super) fn may_send(&self) -> bool {
        self.unconfirmed.bytes < self.window_bytes
    }

    /// Always true while the other bridge keeps to its window. So confirmations never wait behind a stalled stream.
    pub(super) fn may_receive(&self) -> bool {
        self.arrived.bytes <= WINDOW_BYTES + FRAME_BYTES_MAX + FRAME_OVERHEAD_BYTES
    }

    pub(super) fn handle_local_frame(&mut self, frame: Bytes) {
        self.unconfirmed.push(frame);
    }

    pub(super) fn handle_carrier_frame(&mut self, frame: Bytes) {
        self.arrived.push(frame);
    }

    /// Forgets the first `taken` frames. Returns false if the other stream cannot have taken that number.
    pub(super) fn handle_taken(&mut self, taken: u64) -> bool {
        let held = self.unconfirmed.queue.len() as u64;
        if !(self.confirmed..=self.confirmed + held).contains(&taken) {
            return false;
        }

        for _ in self.confirmed..taken {
            self.unconfirmed.pop();
        }
        self.confirmed = taken;
        self.next_to_send = self.next_to_send.max(taken);
        true
    }

    /// Returns how many frames this stream has taken. Both bridges send all later frames again.
    pub(super) fn handle_new_carrier(&mut self) -> u64 {
        self.next_to_send = self.confirmed;
        self.arrived = Frames::default();
        self.taken_bytes = 0;
        self.taken
    }

    pub(super) fn poll_carrier_frame(&mut self) -> Option<Bytes> {
        let index = usize::try_from(self.next_to_send - self.confirmed).ok()?;
        let frame = self.unconfirmed.queue.get(index)?.clone();
        self.next_to_send += 1;
        Some(frame)
    }

    pub(super) fn poll_local_frame(&mut self) -> Option<Bytes> {
        let frame = self.arrived.pop()?;
        self.taken += 1;
        self.taken_bytes += cost_bytes(&frame);
        Some(frame)
    }

    /// The count of taken frames, if it is time to tell the other bridge.
    pub(super) fn poll_confirmation(&mut self) -> Option<u64> {
        if self.taken_bytes < CONFIRMED_BYTES_MIN {
            return None;
        }
        self.taken_bytes = 0;
        Some(self.taken)
    }
}

impl Frames {
    fn push(&mut self, frame: Bytes) {
        self.bytes += cost_bytes(&frame);
        self.queue.push_back(frame);
    }

    fn pop(&mut self) -> Option<Bytes> {
        let frame = self.queue.pop_front()?;
        self.bytes -= cost_bytes(&frame);
        Some(frame)
    }
}

fn cost_bytes(frame: &[u8]) -> usize {
    frame.len() + FRAME_OVERHEAD_BYTES
}
