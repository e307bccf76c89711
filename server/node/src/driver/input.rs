//! Reports from the driver's tasks and threads.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use knot_engine::documents::AutomergeDocument;
use knot_engine::seal::KeyId;
use knot_engine::session::Role;
use knot_engine::{Address, SessionEvent, SessionId, Step, StorageEvent, Verdict};
use tokio::sync::OwnedSemaphorePermit;

use super::stream::{StreamError, StreamHandle};
use crate::netcheck::Call;
use crate::tunnels::Offer;

#[derive(Debug)]
pub(super) enum Input {
    /// An event for the engine. The permit bounds the stream's unhandled bytes.
    Session(SessionId, SessionEvent, Option<OwnedSemaphorePermit>),
    /// Part of a frame has arrived.
    Partial(SessionId),
    /// A stream's task has ended. The string is the peer's address.
    Ended(SessionId, String, Role, StreamError),
    /// An incoming stream begins its handshake.
    Accepted(StreamHandle, SessionId),
    /// Output of a relayed session.
    Circuit(SessionId, Step),
    /// The peer asks for a tunnel.
    Tunnel(SessionId, Offer),
    /// A handshake has succeeded with this cluster key.
    Agreed(SessionId, KeyId),
    /// A load has ended.
    Storage(StorageEvent),
    /// A worker has finished a computation for the engine.
    Verdict(Box<Verdict<AutomergeDocument>>),
    /// A network check needs something from the driver.
    Check(Call),
    /// What the name in a datagram address resolves to.
    Resolved(Address, Vec<SocketAddr>),
    /// What a configured peer resolves to.
    Seeds(Address, BTreeSet<Address>),
    /// Ends a lookup of all peers. Says how the bound and advertised addresses disagree.
    LookedUp(Option<String>),
}
