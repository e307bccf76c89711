//! The frames of tunnels.

use bytes::{BufMut, Bytes, BytesMut};
use knot_engine::NodeId;

const KIND: u8 = 69;
const REASON_BYTES_MAX: usize = 256;

/// Names a tunnel within a session. It is odd at the end that opened the tunnel, and even at the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TunnelId(pub(super) u64);

impl TunnelId {
    pub(super) fn is_opened_here(self) -> bool {
        self.0 % 2 == 1
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step<'a> {
    Open(NodeId),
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

pub(super) fn encode(id: TunnelId, step: &Step<'_>) -> Bytes {
    let (tag, body): (u8, &[u8]) = match step {
        Step::Open(target) => (0, &target.0),
        Step::Accept => (1, &[]),
        Step::Data(bytes) => (2, bytes),
        Step::Room(bytes) => (3, &bytes.to_le_bytes()),
        Step::Finish => (4, &[]),
        Step::Reset(reason) => (5, reason),
        Step::Received(frames) => (6, &frames.to_le_bytes()),
    };
    let mut frame = BytesMut::with_capacity(10 + body.len());
    frame.put_slice(&[KIND, tag]);
    frame.put_u64_le(id.0);
    frame.put_slice(body);
    frame.freeze()
}

/// Returns the id as the receiver knows it. `None` if the frame is too short, or of a later release.
pub(super) fn decode(frame: &[u8]) -> Option<(TunnelId, Step<'_>)> {
    let (&[_, tag], rest) = frame.split_first_chunk()?;
    let (id, body) = rest.split_first_chunk()?;
    let step = match tag {
        0 => Step::Open(NodeId(*body.first_chunk()?)),
        1 => Step::Accept,
        2 => Step::Data(body),
        3 => Step::Room(u32::from_le_bytes(*body.first_chunk()?)),
        4 => Step::Finish,
        5 => Step::Reset(body.get(..REASON_BYTES_MAX).unwrap_or(body)),
        6 => Step::Received(u32::from_le_bytes(*body.first_chunk()?)),
        _ => return None,
    };
    Some((TunnelId(u64::from_le_bytes(*id) ^ 1), step))
}
