//! Unknown frame and datagram types, as a later version sends during a rolling upgrade. Receivers must skip them.

use bytes::Bytes;
use knot_engine::membership;

use crate::draw::Draw;

/// The chance that an unknown message follows a real one.
const UNKNOWN_PER_MILLE: u64 = 100;
/// The lowest type tag of an unknown message, safely above all assigned tags.
const KIND_MIN: u8 = 100;
const FRAME_BYTES_MAX: usize = 2_000;

/// Draws the messages of a later release.
#[derive(Debug)]
pub(crate) struct LaterRelease(Draw);

impl LaterRelease {
    pub(crate) const fn new(draw: Draw) -> Self {
        Self(draw)
    }

    /// Sometimes returns an unknown frame to send after a real one.
    pub(crate) fn frame(&mut self) -> Option<Bytes> {
        self.maybe_message(FRAME_BYTES_MAX)
    }

    /// Sometimes returns an unknown datagram to send after a real one.
    pub(crate) fn datagram(&mut self) -> Option<Bytes> {
        self.maybe_message(membership::DATAGRAM_BYTES_MAX)
    }

    fn maybe_message(&mut self, bytes_max: usize) -> Option<Bytes> {
        if !self.0.chance(UNKNOWN_PER_MILLE) {
            return None;
        }

        let length = 1 + self.0.index(bytes_max - 1);
        let drawn = self.0.bytes();
        let kind = KIND_MIN + drawn[0] % (u8::MAX - KIND_MIN);
        Some(std::iter::once(kind).chain(drawn.into_iter().cycle()).take(length).collect())
    }
}
