//! Membership messages, encoded with postcard. No type is recursive and every list is bounded.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{ADDRESSES_MAX, LABEL_BYTES_MAX, Record, STARTS_MAX, Status};
use crate::identity::{Boot, Incarnation, NodeId};
use crate::time::Wall;

/// Size limit of a datagram message. Leaves room for roots and sealing within 1,200 bytes.
pub const DATAGRAM_BYTES_MAX: usize = 900;
/// Update limit of all messages but [`Message::Sync`].
pub const UPDATES_MAX: usize = 64;
/// Update limit of one [`Message::Sync`].
pub const SYNC_UPDATES_MAX: usize = 8_192;
/// Encoded size limit of one [`Message::Sync`].
pub const SYNC_BYTES_MAX: usize = 512 << 10;
/// Table partitions for a sync, by the first byte of the node id.
pub const BUCKETS: usize = 64;

/// A message's transport.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Via {
    /// Unreliable and unordered. A message holds at most [`DATAGRAM_BYTES_MAX`].
    Datagram,
    /// The session with the member: reliable and ordered while it lasts.
    Stream,
}

/// A message between members. Replies echo the request's `seq`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// A direct probe.
    Ping {
        /// Chosen by the sender, to match the reply to this probe.
        seq: u32,
        /// The sender's [`view_hash`](super::Membership::view_hash), little-endian.
        view: [u8; 8],
        /// Piggybacked gossip, at most [`UPDATES_MAX`] updates.
        updates: Vec<Update>,
    },
    /// The reply to a [`Message::Ping`].
    Ack {
        /// The `seq` of the ping.
        seq: u32,
        /// The sender's [`view_hash`](super::Membership::view_hash), little-endian.
        view: [u8; 8],
        /// The sender's wall clock, from which the receiver estimates a [`ClockOffset`](super::ClockOffset).
        clock: Option<Wall>,
        /// Piggybacked gossip, at most [`UPDATES_MAX`] updates.
        updates: Vec<Update>,
    },
    /// Requests an indirect probe.
    PingReq {
        /// Chosen by the sender, to match the [`Message::Vouch`] or [`Message::Nack`] to its probe.
        seq: u32,
        /// The member that the receiver should ping.
        target: NodeId,
    },
    /// The indirect probe succeeded.
    Vouch {
        /// The `seq` of the [`Message::PingReq`].
        seq: u32,
    },
    /// The indirect probe failed.
    Nack {
        /// The `seq` of the [`Message::PingReq`].
        seq: u32,
    },
    /// Spreads updates between probes. It has no reply.
    Gossip {
        /// At most [`UPDATES_MAX`] updates.
        updates: Vec<Update>,
    },
    /// Starts a table sync. Only on a session.
    SyncDigest {
        /// The sender's own record.
        record: Arc<Record>,
        /// Whether the receiver should send the differing buckets.
        answer: bool,
        /// A hash of each bucket of the sender's table; exactly [`BUCKETS`] of them.
        buckets: Vec<u64>,
    },
    /// The sender's entries in some buckets, possibly in several parts. Only on a session.
    Sync {
        /// One bit per bucket.
        mask: u64,
        /// Requests the receiver's entries. Set on the last part only.
        answer: bool,
        /// At most [`SYNC_UPDATES_MAX`] entries.
        updates: Vec<Update>,
    },
    /// A graceful leave.
    Leave {
        /// The run of the sender that is ending.
        boot: Boot,
        /// The sender's current incarnation.
        incarnation: Incarnation,
        /// Whether the sender also leaves the expected members.
        retired: bool,
    },
}

/// Gossip about one member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// Carries the whole record, so it can introduce a member or a new run.
    Full {
        /// The member's self-description.
        record: Arc<Record>,
        /// What is claimed about that version of the record.
        standing: Standing,
    },
    /// For receivers that already have the record.
    Brief {
        /// The subject of the update.
        node: NodeId,
        /// The run that the claim is about.
        boot: Boot,
        /// The incarnation that the claim is about.
        incarnation: Incarnation,
        /// What is claimed about that version of the record.
        standing: Standing,
    },
}

/// A member's status and its source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The status that is claimed for the member.
    pub status: Status,
    /// With [`Status::Left`]: it also left the expected members.
    pub retired: bool,
    /// Whether the accuser's connection was refused.
    pub refused: bool,
    /// `None` for a member's statement about itself.
    pub accuser: Option<NodeId>,
    /// Time since it failed or left, so that all nodes reap it together.
    pub age_s: u32,
}

impl Standing {
    /// Alive, without an accusation.
    pub const ALIVE: Self = Self { status: Status::Alive, retired: false, refused: false, accuser: None, age_s: 0 };
}

impl Message {
    /// Whether this is certainly the last part of a [`Message::Sync`]. Only that part can ask for an answer, and the
    /// others are full.
    pub(crate) fn ends_sync(&self) -> bool {
        /// Even the largest records do not fill a part with fewer.
        const FULL_UPDATES_MIN: usize = 8;
        matches!(self, Self::Sync { answer, updates, .. } if *answer || updates.len() < FULL_UPDATES_MIN)
    }

    /// Whether the engine attaches its root hashes.
    #[must_use]
    pub const fn carries_roots(&self) -> bool {
        matches!(self, Self::Ping { .. } | Self::Ack { .. })
    }

    /// Checks all limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let all = |updates: &[Update], max: usize| updates.len() <= max && updates.iter().all(Update::is_valid);
        match self {
            Self::Ping { updates, .. } | Self::Ack { updates, .. } | Self::Gossip { updates } => {
                all(updates, UPDATES_MAX)
            }
            Self::SyncDigest { record, buckets, .. } => record.is_valid() && buckets.len() == BUCKETS,
            Self::Sync { updates, .. } => all(updates, SYNC_UPDATES_MAX),
            Self::Leave { incarnation, .. } => incarnation.starts <= STARTS_MAX,
            Self::PingReq { .. } | Self::Vouch { .. } | Self::Nack { .. } => true,
        }
    }
}

impl Update {
    /// The subject of the update.
    #[must_use]
    pub fn node(&self) -> NodeId {
        match self {
            Self::Full { record, .. } => record.node,
            Self::Brief { node, .. } => *node,
        }
    }

    /// What the update claims about its subject.
    #[must_use]
    pub const fn standing(&self) -> &Standing {
        match self {
            Self::Full { standing, .. } | Self::Brief { standing, .. } => standing,
        }
    }

    /// The version of the record that the update refers to.
    #[must_use]
    pub fn version(&self) -> (Incarnation, Boot) {
        match self {
            Self::Full { record, .. } => (record.incarnation, record.boot),
            Self::Brief { boot, incarnation, .. } => (*incarnation, *boot),
        }
    }

    fn is_valid(&self) -> bool {
        let standing = self.standing();
        if standing.retired && standing.status != Status::Left {
            return false;
        }

        match self {
            Self::Full { record, .. } => record.is_valid(),
            Self::Brief { incarnation, .. } => incarnation.starts <= STARTS_MAX,
        }
    }
}

impl Record {
    /// Checks all limits.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.incarnation.starts <= STARTS_MAX
            && [&self.name, &self.zone, &self.version, &self.url].iter().all(|label| label.len() <= LABEL_BYTES_MAX)
            && self.addresses.len() <= ADDRESSES_MAX
            && self.addresses.iter().all(|address| address.0.len() <= LABEL_BYTES_MAX)
    }
}

pub(super) fn encoded_bytes<T: Serialize>(value: &T) -> usize {
    postcard::serialized_size(value).unwrap_or(usize::MAX)
}
