//! The frames between a server and the relay in a container. Both programs compile this file.
//!
//! The relay first prints [`GREETING`]. After that, a frame is a kind, the id of a connection, and a number. Only
//! [`Kind::Data`] has a payload.
//!
//! ```text
//! server                          relay
//! Open(port)               --->
//!                          <---   Opened, or Failed(reason)
//! Data, Credit, End        <-->   Data, Credit, End
//!                          <---   InputDone
//! Close                    --->
//! ```
//!
//! Each direction of a connection has [`WINDOW_BYTES`] of *credit*. Data uses it up, and the receiver returns it once
//! it has passed the data on. So both sides can always read the next frame, and a stalled connection stops no other.
//!
//! A server runs only the relay that it was built with, so the format has no version.

pub(crate) const GREETING: &[u8] = b"knot-relay\n";
pub(crate) const HEADER_BYTES: usize = 9;
pub(crate) const DATA_BYTES_MAX: usize = 32 << 10;
pub(crate) const WINDOW_BYTES: usize = 256 << 10;
/// A receiver returns credit only in amounts of at least this, so a small exchange needs no such frame.
pub(crate) const CREDIT_BYTES_MIN: usize = WINDOW_BYTES / 4;

/// The reasons of [`Kind::Failed`].
pub(crate) const REFUSED: usize = 0;
pub(crate) const TIMED_OUT: usize = 1;
pub(crate) const RESET: usize = 2;
/// Any other error of `connect`, or no thread for the connection.
pub(crate) const NO_RESOURCES: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Asks for a connection to the port in the number.
    Open,
    Opened,
    /// The number is the length of the payload.
    Data,
    /// Returns this many bytes of credit.
    Credit,
    /// The sender has no more data. The other direction stays open.
    End,
    /// The service has got the end of its input, or takes no more input.
    InputDone,
    /// The connection could not be opened, or was reset. The number is the reason.
    Failed,
    /// The server has forgotten the connection. The relay resets it, unless its input is done.
    Close,
    /// The server sends it periodically, and the relay returns it.
    Ping,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) id: u32,
    pub(crate) number: usize,
}

impl Header {
    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let number = u32::try_from(self.number).expect("a number is a port, a reason or at most a window");
        let mut bytes = [self.kind as u8; HEADER_BYTES];
        bytes[1..5].copy_from_slice(&self.id.to_be_bytes());
        bytes[5..].copy_from_slice(&number.to_be_bytes());
        bytes
    }

    /// `None` if the kind is unknown, or the payload is too long.
    pub(crate) fn decode(bytes: &[u8; HEADER_BYTES]) -> Option<Self> {
        use Kind::{Close, Credit, Data, End, Failed, InputDone, Open, Opened, Ping};
        let kinds = [Open, Opened, Data, Credit, End, InputDone, Failed, Close, Ping];
        let kind = kinds.into_iter().find(|kind| *kind as u8 == bytes[0])?;
        let id = u32::from_be_bytes(bytes[1..5].try_into().ok()?);
        let number = usize::try_from(u32::from_be_bytes(bytes[5..].try_into().ok()?)).ok()?;

        let is_too_long = kind == Data && number > DATA_BYTES_MAX;
        if is_too_long { None } else { Some(Self { kind, id, number }) }
    }
}
