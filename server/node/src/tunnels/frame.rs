//! The frames of tunnels.
//!
//! ```text
//! kind u8 | tag u8 | tunnel id u64 | body
//! ```
//!
//! The kind marks a session's frame as a tunnel's, and the tag selects the [`Message`].

use bytes::{BufMut, Bytes, BytesMut};
use knot_engine::NodeId;

const KIND: u8 = 69;
const HEADER_BYTES: usize = 10;
const REASON_BYTES_MAX: usize = 256;

/// Names a tunnel within a session. It is odd at the end that opened the tunnel, and even at the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TunnelId(pub(super) u64);

impl TunnelId {
    pub(super) fn is_opened_here(self) -> bool {
        self.0 % 2 == 1
    }
}

/// What one frame says about a tunnel.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Message<'a> {
    /// Asks for a tunnel to this server, which is the peer or a server to which the peer should relay.
    Open(NodeId),
    /// Grants an `Open`. A `Reset` refuses it.
    Accept,
    Data(&'a [u8]),
    /// The reader has taken this many bytes.
    Room(u32),
    /// No more data follows.
    Finish,
    /// The sender has forgotten the tunnel. Holds the reason.
    Reset(&'a [u8]),
    /// This many `Data` frames have arrived, of any tunnel.
    Received(u32),
}

pub(super) fn is_tunnel_frame(frame: &[u8]) -> bool {
    frame.first() == Some(&KIND)
}

pub(super) fn encode(id: TunnelId, message: &Message<'_>) -> Bytes {
    let (tag, body): (u8, &[u8]) = match message {
        Message::Open(target) => (0, &target.0),
        Message::Accept => (1, &[]),
        Message::Data(bytes) => (2, bytes),
        Message::Room(bytes) => (3, &bytes.to_le_bytes()),
        Message::Finish => (4, &[]),
        Message::Reset(reason) => (5, reason),
        Message::Received(frames) => (6, &frames.to_le_bytes()),
    };

    let mut frame = BytesMut::with_capacity(HEADER_BYTES + body.len());
    frame.put_slice(&[KIND, tag]);
    frame.put_u64_le(id.0);
    frame.put_slice(body);
    frame.freeze()
}

/// Decodes a frame, and returns the id as the receiver knows it. Returns `None` if the frame is too short, or of a
/// later release.
pub(super) fn decode(frame: &[u8]) -> Option<(TunnelId, Message<'_>)> {
    let (&[_, tag], rest) = frame.split_first_chunk()?;
    let (id, body) = rest.split_first_chunk()?;
    let message = match tag {
        0 => Message::Open(NodeId(*body.first_chunk()?)),
        1 => Message::Accept,
        2 => Message::Data(body),
        3 => Message::Room(u32::from_le_bytes(*body.first_chunk()?)),
        4 => Message::Finish,
        5 => Message::Reset(body.get(..REASON_BYTES_MAX).unwrap_or(body)),
        6 => Message::Received(u32::from_le_bytes(*body.first_chunk()?)),
        _ => return None,
    };

    // The two ends' ids of a tunnel differ in the lowest bit.
    Some((TunnelId(u64::from_le_bytes(*id) ^ 1), message))
}
