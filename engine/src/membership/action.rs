//! Outputs and errors of the membership protocol.

use std::sync::Arc;

use super::message::{Message, Via};
use super::{Evidence, Record, Status};
use crate::identity::{Address, Boot, Incarnation, NodeId};

/// A request or notification for the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Send a message, or drop it if the transport is gone.
    Send {
        /// The receiving member.
        to: NodeId,
        /// The transport to use.
        via: Via,
        /// The message, not yet encoded.
        message: Message,
    },
    /// Open a session, then call [`on_session_opened`](super::Membership::on_session_opened) or
    /// [`on_connect_failed`](super::Membership::on_connect_failed).
    Connect {
        /// The address to dial.
        address: Address,
        /// `None` for a seed.
        peer: Option<NodeId>,
    },
    /// Look for a relay: no address of this live member is reachable. Direct attempts continue.
    Detour {
        /// The unreachable member.
        peer: NodeId,
    },
    /// Close a failed or silent member's session, which could hang for minutes after a partition.
    Disconnect {
        /// The member at the other end of the session.
        peer: NodeId,
    },
    /// A member's status changed.
    Changed {
        /// The member whose status changed.
        node: NodeId,
        /// `None` for a new member.
        from: Option<Status>,
        /// The new status.
        to: Status,
        /// The incarnation that the new status applies to.
        incarnation: Incarnation,
        /// The reason for the change.
        evidence: Evidence,
    },
    /// A member restarted with different addresses.
    AddressMoved {
        /// The member that moved.
        node: NodeId,
        /// The addresses in its previous record.
        from: Vec<Address>,
        /// The addresses in its new record.
        to: Vec<Address>,
    },
    /// Several live members share a name.
    NameTaken {
        /// The shared name.
        name: String,
        /// The members that use it.
        nodes: Vec<NodeId>,
    },
    /// A member was dropped from the table, but not from the expected members.
    Reaped {
        /// The member's last known record.
        record: Arc<Record>,
        /// Whether it is still an expected member; see [`Member::is_expected`](super::Member::is_expected).
        durable: bool,
    },
    /// This node raised its incarnation. Persist [`Incarnation::starts`] if it changed.
    Refuted {
        /// The raised incarnation.
        incarnation: Incarnation,
    },
    /// A duplicate process with a higher boot id is running. This node has stopped sending.
    Fenced {
        /// The boot id of the other process.
        boot: Boot,
    },
    /// The graceful leave is complete.
    LeftDone,
}

/// The reason for the next timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKind {
    /// Start the next probe.
    Probe,
    /// The direct phase of a probe, or the whole probe, times out.
    ProbeTimeout,
    /// An indirect probe for another member times out.
    Relay,
    /// A suspect member's time to refute ends.
    Suspicion,
    /// Send queued updates.
    Gossip,
    /// Try to connect to a member.
    Connect,
    /// Try to connect to the seeds.
    SeedRetry,
    /// Ping the next suspect or failed member.
    FailedRetry,
    /// Select neighbours.
    Mesh,
    /// Drop a failed or left member from the table.
    Reap,
    /// Stop announcing a graceful leave.
    Leave,
}

/// Why a session or connection attempt ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Closed {
    /// The peer closed the session.
    Eof,
    /// The connection broke without an orderly close.
    Reset,
    /// The connection was refused, which suggests that the host is up and the process is not.
    Refused,
    /// Timed out or unreachable.
    Timeout,
    /// Closed by this node.
    Local,
}

/// Why a force-leave was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForceLeaveError {
    /// The node is not in the member table.
    #[error("no such member is known")]
    Unknown,
    /// The member is alive and `force` was not set.
    #[error("the member is alive")]
    Alive,
    /// Use [`Membership::leave`](super::Membership::leave) instead.
    #[error("a node cannot force itself to leave")]
    Myself,
}
