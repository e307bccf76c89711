//! Circuit messages. A circuit tunnels an end-to-end encrypted session through a carrier, which can only delay, drop
//! or count its bytes. Credit-based flow control bounds the carrier's buffers.
//!
//! ```text
//!   opener                    carrier                   target
//!     | Open  ------------------> | Open  ----------------> |
//!     | <------------------ Open  | <---------------- Open  |     or End to refuse
//!     | Bytes ------------------> | Bytes ----------------> |     handshake, then segments
//!     | <------------------ Room  | <---------------- Room  |     returns credit
//!     | End   ------------------> | End   ----------------> |     from any party
//! ```
//!
//! The carrier is the server that the manual calls a relay. Each message is a [`Step`]. `Room` returns credit: the
//! number of further bytes that the other end may send.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::identity::NodeId;

/// The initial credit, per direction.
pub const CIRCUIT_WINDOW_BYTES: usize = 128 << 10;
/// The largest step.
pub const CIRCUIT_PIECE_BYTES: usize = 16 << 10;
/// The minimum weight of a step, which bounds the steps in flight.
pub const CIRCUIT_STEP_BYTES_MIN: usize = 1 << 10;
/// The receiver returns credit after reading this much.
pub const CIRCUIT_ROOM_BYTES: usize = CIRCUIT_WINDOW_BYTES / 4;
/// A node carries at most this many circuits, and has at most as many of its own.
pub const CIRCUITS_MAX: usize = 256;
/// A node carries at most this many circuits for one opener, and accepts at most as many from one carrier.
pub const CIRCUITS_OF_ONE_MAX: usize = 32;

/// Identifies a circuit at its opener, its carrier and its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CircuitId {
    /// The node that requested the circuit.
    pub opener: NodeId,
    /// The node that the opener wants to reach.
    pub target: NodeId,
    /// Unique within the opener's run, and probably across runs.
    pub number: u64,
}

/// A circuit message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Requests or accepts a circuit.
    Open,
    /// Carries up to [`CIRCUIT_PIECE_BYTES`] of the session.
    Bytes(Bytes),
    /// Credit: [`CIRCUIT_ROOM_BYTES`] to [`CIRCUIT_WINDOW_BYTES`] on the wire.
    Room(u32),
    /// Closes or refuses a circuit.
    End,
}

impl Step {
    /// The credit that this step consumes or returns.
    #[must_use]
    pub fn weight(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len().max(CIRCUIT_STEP_BYTES_MIN),
            Self::Room(taken) => usize::try_from(*taken).unwrap_or(usize::MAX),
            Self::Open | Self::End => 0,
        }
    }

    /// The step that returns this step's credit.
    #[must_use]
    pub fn room_of(&self) -> Self {
        Self::Room(u32::try_from(self.weight()).unwrap_or(u32::MAX))
    }

    pub(crate) fn is_valid(&self) -> bool {
        match self {
            Self::Bytes(bytes) => !bytes.is_empty() && bytes.len() <= CIRCUIT_PIECE_BYTES,
            Self::Room(_) => (CIRCUIT_ROOM_BYTES..=CIRCUIT_WINDOW_BYTES).contains(&self.weight()),
            Self::Open | Self::End => true,
        }
    }
}
