//! Streams into spaces: logs, commands, terminals, ports and files.
//!
//! The *entry server* is the one that the user talks to, and the *hosting server* has the container. If they are the
//! same server, a pipe in memory replaces the tunnel. Otherwise `bridge` lets the stream outlast its tunnel.
//!
//! ```text
//! client --WebSocket--> entry server --tunnel--> hosting server --container API--> container
//!                       checks the right         checks the right
//!                       writes the audit entry   hangs up after a disconnect
//! ```
//!
//! Both servers check the right twice a second, because either may learn of a revocation first. Every queue has a
//! limit, so a reader that stalls blocks the process in the container.

mod bridge;
mod budget;
mod entry;
mod hosting;
mod link;
mod replay;
mod resize;
mod rights;
mod slots;
mod stream;
mod terminals;
mod visitors;
mod waiting;
mod warnings;

use knot_api::inside::{Event, Reason};
use knot_spaces::inside::InsideError;

#[doc(hidden)]
pub use self::budget::{Budget, Claim, Exhausted};
pub(super) use self::entry::EntryServer;
pub use self::entry::{Entered, Incoming, Outgoing, Received};
pub(super) use self::hosting::HostingServer;
pub(super) use self::rights::EntryRights;
pub use self::rights::{CHECK_INTERVAL, Entrant};
pub(super) use self::slots::Slots;
pub use self::slots::{STREAMS_A_USER_MAX, STREAMS_MAX};
#[doc(hidden)]
pub use self::slots::{StreamLimits, names_space_limit, port_holder};
use crate::accounts::{AccountError, Refusal};

/// Why a stream could not begin, or has ended early.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct StreamError {
    reason: Reason,
    message: String,
}

impl StreamError {
    /// Creates an error. `message` is for the user.
    #[must_use]
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Self { reason, message: message.into() }
    }

    /// The kind of error, for programs to act on.
    #[must_use]
    pub fn reason(&self) -> &Reason {
        &self.reason
    }
}

impl From<StreamError> for Event {
    fn from(StreamError { reason, message }: StreamError) -> Self {
        Self::Error { reason, message }
    }
}

impl From<AccountError> for StreamError {
    fn from(error: AccountError) -> Self {
        match error {
            AccountError::Refused(Refusal::Unknown("web port")) => Self::new(Reason::Denied, "the web port was closed"),
            AccountError::Refused(Refusal::Unknown(_)) => {
                Self::new(Reason::Denied, "the space was deleted, or you may no longer enter it")
            }
            AccountError::Refused(_) | AccountError::Elsewhere { .. } => Self::new(Reason::Denied, error.to_string()),
            AccountError::Stopped => Self::new(Reason::Unreachable, error.to_string()),
            AccountError::Edit(_) | AccountError::Read(_) => Self::new(Reason::Failed, error.to_string()),
        }
    }
}

impl From<InsideError> for StreamError {
    fn from(error: InsideError) -> Self {
        let reason = match error {
            InsideError::NoContainer | InsideError::NotRunning => Reason::NotRunning,
            InsideError::NoSuchPath(_) => Reason::NotFound,
            InsideError::Failed(_) | InsideError::Runtime(_) | _ => Reason::Failed,
        };
        Self::new(reason, error.to_string())
    }
}
