//! Session errors, by responsible party.

use crate::seal::KeyId;

/// Why a session rejected input.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The peer speaks another version of the session protocol, or another protocol.
    #[error("peer is incompatible: it opened with version {theirs}, not {}", super::SESSION_VERSION)]
    Version {
        /// The first byte that it sent.
        theirs: u8,
    },
    /// The peer used a cluster key that this node does not hold.
    #[error("peer holds the cluster key with id {theirs}, this node the one with id {ours}")]
    WrongKey {
        /// Unauthenticated.
        theirs: KeyId,
        /// The id of this node's key.
        ours: KeyId,
    },
    /// The key id matches but the handshake does not, usually because the cluster names differ.
    #[error(
        "the peer failed the handshake although it names our key: its cluster has another name, or the message \
         was altered or forged"
    )]
    OtherCluster,
    /// The input breaks the protocol.
    #[error("peer misbehaved: {0}")]
    PeerMisbehaved(#[from] PeerMisbehaved),
    /// An earlier error has ended the session.
    #[error("the session has ended")]
    Failed,
    /// The caller must poll the events and pass the same bytes again. The session continues.
    #[error("more than {} bytes of received frames have not been polled", super::UNREAD_BYTES_MAX)]
    Unread,
}

/// A protocol violation by the peer or the network path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PeerMisbehaved {
    /// A handshake message does not decrypt.
    #[error("a handshake message failed authentication")]
    HandshakeForged,
    /// This node has already answered the same first message.
    #[error("the first handshake message is a replay")]
    HandshakeRepeated,
    /// The peer sent data when it had to wait for this side.
    #[error("{bytes} unexpected bytes during the handshake")]
    TooEarly {
        /// The amount of that data.
        bytes: usize,
    },
    /// A handshake message exceeds its limit.
    #[error("a handshake message of {bytes} bytes is too long")]
    IdentityTooLong {
        /// Its declared length.
        bytes: usize,
    },
    /// The identity in the handshake does not decode.
    #[error("its identity is malformed")]
    IdentityGarbage,
    /// The key is a low-order point, so the shared secret is predictable.
    #[error("its public key is degenerate")]
    DegenerateKey,
    /// A segment has no room for its tag.
    #[error("a segment of {bytes} bytes is too short")]
    SegmentTooShort {
        /// Its declared length.
        bytes: usize,
    },
    /// A segment does not decrypt under the expected counter.
    #[error("a segment was altered, reordered, dropped or replayed")]
    SegmentForged,
    /// The peer sent more segments than a session allows.
    #[error("it exceeded the segment limit")]
    Exhausted,
    /// A frame exceeds [`FRAME_BYTES_MAX`](super::FRAME_BYTES_MAX).
    #[error("a frame of {bytes} bytes is longer than {}", super::FRAME_BYTES_MAX)]
    FrameTooLong {
        /// Its declared length.
        bytes: usize,
    },
    /// A frame's length is zero, so it lacks even the codec byte.
    #[error("a frame has no codec")]
    FrameWithoutCodec,
    /// A frame is encoded in a way that this release does not know.
    #[error("a frame has the unknown codec {codec}")]
    Codec {
        /// The frame's codec byte.
        codec: u8,
    },
    /// The compressed content is corrupt, or has another length than declared.
    #[error("a compressed frame does not decompress to its declared length")]
    Compression,
}

/// Why a frame was not queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SendError {
    /// The handshake has not finished, or the session has failed.
    #[error("the session is not established")]
    NotEstablished,
    /// The frame exceeds [`FRAME_BYTES_MAX`](super::FRAME_BYTES_MAX).
    #[error("a frame of {bytes} bytes is longer than {}", super::FRAME_BYTES_MAX)]
    FrameTooLong {
        /// Its length.
        bytes: usize,
    },
    /// Drain [`Session::poll_transmit`](super::Session::poll_transmit), then send the frame again.
    #[error("the transmit buffer is full ({} bytes)", super::TRANSMIT_BYTES_MAX)]
    Full,
    /// No nonce is left, so the session has ended.
    #[error("the session has reached its segment limit; open a new session")]
    Exhausted,
}
