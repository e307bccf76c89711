//! An authenticated, encrypted stream of frames over any ordered byte transport.
//!
//! A Noise `XXpsk0` handshake (<https://noiseprotocol.org/noise.html>) proves the cluster key and both node keys, and
//! yields one key per direction. Data then travels in ChaCha20-Poly1305 segments. The nonce is a counter, so an
//! altered, dropped, replayed or reordered segment ends the session.
//!
//! ```text
//! segment:  length u16 | ciphertext | tag 16      the length is associated data; an empty segment rekeys
//! frame:    length u32 | codec u8 | content       may share or span segments
//! ```
//!
//! Lengths are little-endian and exclude themselves. Memory grows only with received bytes. On invalid input the
//! session fails without replying.

mod cipher;
mod error;
mod frame;
mod handshake;
mod noise;
mod segment;

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt;

use bytes::{Bytes, BytesMut};

pub use self::error::{PeerMisbehaved, SendError, SessionError};
use self::frame::FrameEncoder;
pub use self::frame::{FRAME_BYTES_MAX, FrameDecoder};
pub use self::handshake::{Answered, NoiseHandshake};
use self::segment::{Opener, Sealer};
use crate::seal::{KeyId, KeyRing};
use crate::{NodeKey, PeerIdentity};

/// The first byte that an initiator sends.
pub const SESSION_VERSION: u8 = 2;
/// Capacity of the transmit buffer.
pub const TRANSMIT_BYTES_MAX: usize = 8 << 20;
/// Limit on received frames that have not been polled.
pub const UNREAD_BYTES_MAX: usize = 8 << 20;

/// A side of the handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Opens the connection and sends the first message.
    Initiator,
    /// Stays silent until the peer proves the cluster key.
    Responder,
}

/// Local credentials and options.
#[derive(Clone, Debug)]
pub struct Config {
    /// Both sides must share one of these keys.
    pub keys: KeyRing,
    /// The cluster name; must match the peer's.
    pub cluster: String,
    /// What this side claims in the handshake. It must match `node_key`.
    pub identity: PeerIdentity,
    /// Proves the identity.
    pub node_key: NodeKey,
    /// Compress outgoing frames. Incoming frames may always be compressed.
    pub compression: bool,
}

/// An output of [`Session::poll_event`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionEvent {
    /// The peer is authenticated. It may be this node itself.
    Established(PeerIdentity),
    /// One whole frame, authenticated and decompressed.
    Frame(Bytes),
}

/// A pluggable authenticated key exchange.
pub trait Handshake: fmt::Debug + Send {
    /// Consumes whole messages from `received` and appends replies to `transmit`. Called at the start and after each
    /// read. Unconsumed input must stay bounded; at the end it belongs to the first segment.
    ///
    /// # Errors
    /// If authentication fails. `transmit` is then discarded.
    fn advance(&mut self, received: &mut BytesMut, transmit: &mut BytesMut) -> Result<Option<Agreed>, SessionError>;
}

/// The result of a handshake. The traffic keys must have no other use.
pub struct Agreed {
    /// The identity that the other side has proved.
    pub peer: PeerIdentity,
    /// The shared cluster key.
    pub key: KeyId,
    /// Encrypts this side's segments.
    pub sending_key: [u8; 32],
    /// Decrypts the peer's segments.
    pub receiving_key: [u8; 32],
}

impl fmt::Debug for Agreed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agreed").field("peer", &self.peer).finish_non_exhaustive()
    }
}

/// One end of a stream. Does no I/O.
#[derive(Debug)]
pub struct Session {
    state: SessionState,
    received: BytesMut,
    events: VecDeque<SessionEvent>,
    unread_bytes: usize,
    compression: bool,
}

#[derive(Debug)]
enum SessionState {
    Handshaking { handshake: Box<dyn Handshake>, transmit: BytesMut },
    Established(Box<EstablishedSession>),
    Failed,
}

/// The state of an established session.
#[derive(Debug)]
struct EstablishedSession {
    peer: PeerIdentity,
    key: KeyId,
    sealer: Sealer,
    opener: Opener,
    encoder: FrameEncoder,
    decoder: FrameDecoder,
}

impl Session {
    /// Starts a Noise session. `random` must be secret and never reused.
    ///
    /// # Panics
    /// If `config.identity` does not match `config.node_key`.
    #[must_use]
    pub fn new(role: Role, config: Config, random: [u8; 32]) -> Self {
        let compression = config.compression;
        Self::with_handshake(Box::new(NoiseHandshake::new(role, config, random)), compression)
    }

    /// Starts a session with a custom handshake.
    #[must_use]
    pub fn with_handshake(handshake: Box<dyn Handshake>, compression: bool) -> Self {
        let mut session = Self {
            state: SessionState::Handshaking { handshake, transmit: BytesMut::new() },
            received: BytesMut::new(),
            events: VecDeque::new(),
            unread_bytes: 0,
            compression,
        };
        if session.advance().is_err() {
            session.fail();
        }
        session
    }

    /// Handles received bytes. Drain [`Self::poll_event`] between calls.
    ///
    /// # Errors
    /// All errors but [`SessionError::Unread`] are fatal: close the stream. Frames verified earlier can still be
    /// polled.
    pub fn handle_bytes(&mut self, bytes: &[u8]) -> Result<(), SessionError> {
        if self.unread_bytes > UNREAD_BYTES_MAX {
            return Err(SessionError::Unread);
        }
        if matches!(self.state, SessionState::Failed) {
            return Err(SessionError::Failed);
        }

        // A fresh buffer keeps a small retained frame from pinning a large allocation.
        if self.received.is_empty() {
            self.received = BytesMut::from(bytes);
        } else {
            self.received.extend_from_slice(bytes);
        }
        self.advance().inspect_err(|_| self.fail())
    }

    /// Returns the oldest pending event.
    pub fn poll_event(&mut self) -> Option<SessionEvent> {
        let event = self.events.pop_front()?;
        if let SessionEvent::Frame(frame) = &event {
            self.unread_bytes =
                self.unread_bytes.checked_sub(unread_bytes(frame)).expect("a frame is counted when it is queued");
        }
        assert!(!self.events.is_empty() || self.unread_bytes == 0, "only queued frames count as unread");
        Some(event)
    }

    /// Queues a frame for [`Self::poll_transmit`].
    ///
    /// # Errors
    /// Only [`SendError::Exhausted`] ends the session.
    pub fn send_frame(&mut self, frame: &[u8]) -> Result<(), SendError> {
        let SessionState::Established(traffic) = &mut self.state else {
            return Err(SendError::NotEstablished);
        };
        if frame.len() > FRAME_BYTES_MAX {
            return Err(SendError::FrameTooLong { bytes: frame.len() });
        }
        if traffic.sealer.pending_bytes() > TRANSMIT_BYTES_MAX - FRAME_BYTES_MAX {
            return Err(SendError::Full);
        }

        let (head, content) = traffic.encoder.encode(frame);
        let pushed = traffic.sealer.push(&[&head, content]);
        pushed.inspect_err(|_| self.fail())
    }

    /// Rotates the sending key. Call periodically; it also rotates after each GiB.
    ///
    /// # Errors
    /// If the session is not established or is exhausted.
    pub fn renew_key(&mut self) -> Result<(), SendError> {
        let SessionState::Established(traffic) = &mut self.state else {
            return Err(SendError::NotEstablished);
        };
        let renewed = traffic.sealer.rekey();
        renewed.inspect_err(|_| self.fail())
    }

    /// Takes the bytes to write to the stream.
    pub fn poll_transmit(&mut self) -> Option<Bytes> {
        let bytes = match &mut self.state {
            SessionState::Handshaking { transmit, .. } => transmit.split().freeze(),
            SessionState::Established(traffic) => traffic.sealer.take(),
            SessionState::Failed => Bytes::new(),
        };
        (!bytes.is_empty()).then_some(bytes)
    }

    /// Bytes queued for [`Self::poll_transmit`], excluding the open segment's tag.
    #[must_use]
    pub fn pending_transmit_bytes(&self) -> usize {
        match &self.state {
            SessionState::Handshaking { transmit, .. } => transmit.len(),
            SessionState::Established(traffic) => traffic.sealer.pending_bytes(),
            SessionState::Failed => 0,
        }
    }

    /// The number of a partly received segment. If it stalls, its length may have been corrupted in transit.
    #[must_use]
    pub fn unfinished_segment(&self) -> Option<u64> {
        match &self.state {
            SessionState::Established(traffic) if !self.received.is_empty() => Some(traffic.opener.opened()),
            SessionState::Established(_) | SessionState::Handshaking { .. } | SessionState::Failed => None,
        }
    }

    /// True from authentication until failure.
    #[must_use]
    pub fn is_established(&self) -> bool {
        self.peer().is_some()
    }

    /// The authenticated peer, while established.
    #[must_use]
    pub fn peer(&self) -> Option<&PeerIdentity> {
        match &self.state {
            SessionState::Established(traffic) => Some(&traffic.peer),
            SessionState::Handshaking { .. } | SessionState::Failed => None,
        }
    }

    /// The cluster key in use, while established.
    #[must_use]
    pub fn key(&self) -> Option<KeyId> {
        match &self.state {
            SessionState::Established(traffic) => Some(traffic.key),
            SessionState::Handshaking { .. } | SessionState::Failed => None,
        }
    }

    /// Consumes the received bytes: first the rest of the handshake, then all complete segments.
    fn advance(&mut self) -> Result<(), SessionError> {
        if let SessionState::Handshaking { handshake, transmit } = &mut self.state {
            let Some(agreed) = handshake.advance(&mut self.received, transmit)? else {
                return Ok(());
            };
            self.events.push_back(SessionEvent::Established(agreed.peer.clone()));
            self.state = SessionState::Established(Box::new(EstablishedSession {
                sealer: Sealer::new(&agreed.sending_key, transmit.split()),
                opener: Opener::new(&agreed.receiving_key),
                encoder: FrameEncoder::new(self.compression),
                decoder: FrameDecoder::default(),
                key: agreed.key,
                peer: agreed.peer,
            }));
        }

        let SessionState::Established(traffic) = &mut self.state else {
            return Ok(());
        };
        while let Some(plain) = traffic.opener.open_next(&mut self.received)? {
            traffic.decoder.handle_bytes(plain);
            while let Some(frame) = traffic.decoder.poll_frame()? {
                self.unread_bytes += unread_bytes(&frame);
                self.events.push_back(SessionEvent::Frame(frame));
            }
        }
        Ok(())
    }

    fn fail(&mut self) {
        self.state = SessionState::Failed;
        self.received = BytesMut::new();
    }
}

/// What a frame counts towards [`UNREAD_BYTES_MAX`]. Empty frames take memory too.
fn unread_bytes(frame: &Bytes) -> usize {
    size_of::<SessionEvent>() + frame.len()
}
