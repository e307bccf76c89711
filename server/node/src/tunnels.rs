//! Byte streams between servers, carried by the sessions that already connect them.
//!
//! A [`Tunnel`] needs no port or connection of its own, so it works wherever replication does. Its bytes never reach
//! the engine's task: the task of each session passes them on itself. Two limits keep a tunnel from harming others:
//!
//! - Each direction has a window, so a reader that stalls stops only its own writer.
//! - All tunnels of a session share a budget of bytes in flight, which shrinks when they make the session's queue grow.
//!
//! Two servers without a direct session use a third one as a *relay*, which joins two tunnels. Circuits are not used,
//! because the engine forwards them, and chooses their relay without regard to zones. Unlike the relay of a circuit,
//! that of a tunnel sees the bytes.
//!
//! A tunnel ends with its session. `docs/protocol.md` describes the frames.

mod budget;
mod frame;
mod multiplexer;
mod routes;
#[cfg(test)]
mod tests;
mod tunnel;

pub(crate) use self::multiplexer::Violation;
pub(crate) use self::routes::TunnelRouter;
pub use self::tunnel::Tunnel;
pub(crate) use self::tunnel::{Offer, SessionTunnels, TunnelOpener};
use crate::handle::Stopped;

/// Why no tunnel was opened. The server in question is "it" in the messages.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TunnelError {
    /// The target is no live member, or no session or relay leads to it.
    #[error("it cannot be reached")]
    Unreachable,
    /// The target has no direct session, and no server of this zone can relay.
    #[error("it cannot be reached directly, nor through a server in zone {0}")]
    UnreachableWithin(String),
    /// The request got no reply, as is the case with an earlier release.
    #[error("it does not answer; the network may be down, or it may run an earlier release of knot")]
    Silent,
    /// The target or a relay gave this reason, or the session ended.
    #[error("{0}")]
    Refused(String),
    /// This server is stopping.
    #[error(transparent)]
    Stopped(#[from] Stopped),
}
