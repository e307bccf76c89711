//! What waits for a document: requests, incoming changes, and tasks that rewrite its rows.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use crate::api::{EditId, EditOptions, EditRequest, Etag, ReadId, ReadOptions, Review};
use crate::documents::Actor;
use crate::identity::{ChangeHash, NodeId};
use crate::replication::store::base::Base;
use crate::replication::store::batch::Origin;
use crate::replication::store::outbox::Ticket;
use crate::replication::store::records::Snapshot;
use crate::time::Wall;

/// A request that needs the content.
#[derive(Debug)]
pub(crate) enum Waiter {
    Edit {
        id: EditId,
        /// A job may share it.
        request: Arc<EditRequest>,
        options: EditOptions,
        wall: Wall,
        /// The time that most members agree on.
        clock: Option<Wall>,
    },
    Read {
        id: ReadId,
        options: ReadOptions,
    },
    /// `tried` is filled once the log is reloaded.
    Review {
        id: ReadId,
        review: Review,
        begun: bool,
        tried: Vec<ChangeHash>,
    },
    /// Merges the unplaced edit of this number.
    Place(u64),
    /// Notes which changes were [replayed](super::replays), for a causal token or after a delete.
    Replays,
    /// Writes the corrections that are due, without a request.
    Correct,
    /// Looks up the replayed actors for a [`Task::Purge`] at this index position.
    Purge(u64),
    Scrub,
}

/// A change that has yet to pass the gate.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) chunk: Bytes,
    pub(crate) ticket: Option<Ticket>,
    /// `None` for a requeued orphan.
    pub(crate) from: Option<NodeId>,
    pub(crate) origin: Origin,
}

/// Runs when the document is quiet: no write, load or job is in flight. Requests and incoming changes wait behind it.
#[derive(Debug)]
pub(crate) enum Task {
    /// Loads the log, which drops the document if it has purged actors.
    Check,
    /// Purges the tombstone if it is still at this index position.
    Purge {
        sequence: u64,
        /// `None` until the content has been looked at.
        replayed: Option<Vec<Actor>>,
    },
    StartTrim {
        target: u32,
    },
    CommitTrim,
    Rebuild(Cause),
    /// Runs after the incoming changes.
    EndHealing,
    /// Also assigns a new feed position.
    RewriteRecord,
    /// Drops what was derived from the log.
    Recompute,
    Forget {
        ticket: Ticket,
        etag: Option<Etag>,
    },
    Recreate {
        ticket: Ticket,
        creator: Actor,
    },
    PurgeCreator {
        ticket: Ticket,
        creator: Actor,
    },
}

impl Task {
    /// The transfer or delivery that waits for this task.
    pub(crate) const fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Rebuild(cause) => cause.ticket(),
            Self::Forget { ticket, .. } | Self::Recreate { ticket, .. } | Self::PurgeCreator { ticket, .. } => {
                Some(*ticket)
            }
            Self::Check
            | Self::Purge { .. }
            | Self::StartTrim { .. }
            | Self::CommitTrim
            | Self::EndHealing
            | Self::RewriteRecord
            | Self::Recompute => None,
        }
    }

    /// Whether it is still needed after the document's rows were replaced.
    pub(super) const fn outlasts_rewrite(&self) -> bool {
        matches!(self, Self::Rebuild(_) | Self::EndHealing) || self.ticket().is_some()
    }
}

/// Why a log is rebuilt.
#[derive(Debug)]
pub(crate) enum Cause {
    Base(Box<Base>, Option<Ticket>),
    Purged(BTreeSet<Actor>, Option<Ticket>),
    /// Without peers, the snapshot may replace damaged changes.
    Damage(Option<Box<Snapshot>>),
}

impl Cause {
    pub(crate) const fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Base(_, ticket) | Self::Purged(_, ticket) => *ticket,
            Self::Damage(_) => None,
        }
    }
}
