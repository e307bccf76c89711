//! What waits for a document: requests, incoming changes, and tasks that rewrite its rows.
//!
//! An open document has one queue for each:
//!
//! | Queue | Its first item waits until |
//! |---|---|
//! | [`Waiter`] | the content is loaded and current |
//! | [`Incoming`] | the log is loaded |
//! | [`Task`] | no write, load or job of the document is in flight |
//!
//! Work can pass from queue to queue. A purge must also record the actors of replayed changes, which only the content
//! names. If there may be any, [`Task::Purge`] queues a [`Waiter::Purge`], which reads them and queues the task again.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

use bytes::Bytes;

use crate::api::{EditId, EditOptions, EditRequest, Etag, ReadId, ReadOptions, Review};
use crate::documents::Actor;
use crate::identity::{ChangeHash, NodeId};
use crate::replication::store::base::Base;
use crate::replication::store::batch::Origin;
use crate::replication::store::outbox::Ticket;
use crate::replication::store::records::Snapshot;
use crate::storage::Write;
use crate::time::Wall;

/// A request that needs the content.
#[derive(Debug)]
pub(crate) enum Waiter {
    Edit(QueuedEdit),
    Read {
        id: ReadId,
        options: ReadOptions,
    },
    /// Releases or dismisses quarantined changes for an operator.
    Review {
        id: ReadId,
        review: Review,
        /// Whether the log is being reloaded for this review.
        begun: bool,
        /// The changes to report on. They are known once the log is reloaded.
        tried: Vec<ChangeHash>,
    },
    /// Replays the pending entry of this number, or compares a listed one with the document again.
    Unplaced(u64),
    /// Copies the list of [replayed](super::replays) changes out of the content. A causal token may wait for one.
    NoteReplays,
    /// Writes a correction, which removes the duplicates of a request that two servers have each applied.
    Correct,
    /// Looks up the replayed actors for a [`Task::Purge`] at this index position.
    Purge(u64),
    /// Reads the content, which the background scrub compares with the stored log.
    Scrub,
}

/// A client's edit that waits for its document.
#[derive(Debug)]
pub(crate) struct QueuedEdit {
    pub(crate) id: EditId,
    /// A job that prepares the edit shares the request.
    pub(crate) request: Arc<EditRequest>,
    pub(crate) options: EditOptions,
    /// The time to record in the change.
    pub(crate) wall: Wall,
    /// The time that most members agree on.
    pub(crate) clock: Option<Wall>,
    /// Whether the edit is a line of an import, and so no sign that the document will be used again soon.
    pub(crate) is_bulk: bool,
}

/// A change that has arrived, and whose metadata has yet to be validated.
#[derive(Debug)]
pub(crate) struct Incoming {
    pub(crate) chunk: Bytes,
    /// The delivery that waits for this change.
    pub(crate) ticket: Option<Ticket>,
    /// The sender. `None` for a change that is queued again after waiting for its dependencies.
    pub(crate) from: Option<NodeId>,
    pub(crate) origin: Origin,
}

/// Maintenance of a document's stored rows. Requests and incoming changes wait behind a task that is ready to run.
#[derive(Debug)]
pub(crate) enum Task {
    /// Causes a load of the log. The replica then notices purged actors, damage, and the changes that causal tokens
    /// wait for.
    Check,
    /// Purges the tombstone if it is still at this index position.
    Purge {
        sequence: u64,
        /// The actors of replayed edits. `None` until a [`Waiter::Purge`] has read them.
        replayed: Option<Vec<Actor>>,
    },
    /// Starts to trim up to `target` leading changes.
    StartTrim { target: u32 },
    /// Stores the base snapshot that the running trim has found.
    CommitTrim,
    /// Replaces the stored log with a new one.
    Rebuild(Cause),
    /// Concludes the healing of a damaged document. It runs after the incoming changes.
    EndHealing,
    /// Writes the row that summarises the document again, at a new index position.
    RewriteRecord,
    /// Drops the rows that were derived from the log, such as snapshots, because the scrub has found a difference.
    Recompute,
    /// Removes the document without a tombstone, if it still has this etag.
    Forget { ticket: Ticket, etag: Option<Etag> },
    /// Like [`Task::Forget`] for any etag, and lists the unsent edits.
    Discard { ticket: Ticket },
    /// Runs on a leaf where `creator` has created a deleted document again, while the cluster has purged it. Drops the
    /// old history, and replays that creation.
    Recreate { ticket: Ticket, creator: Actor },
    /// The cluster's side of [`Task::Recreate`]: purges `creator`, so that no copy of the leaf can repeat the creation.
    PurgeCreator { ticket: Ticket, creator: Actor },
}

impl Task {
    /// The transfer or delivery that waits for this task.
    pub(crate) const fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Rebuild(cause) => cause.ticket(),
            Self::Forget { ticket, .. }
            | Self::Discard { ticket }
            | Self::Recreate { ticket, .. }
            | Self::PurgeCreator { ticket, .. } => Some(*ticket),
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
    /// A peer has sent a base snapshot that must replace the local one, usually because the peer has trimmed further.
    Base(Box<Base>, Option<Ticket>),
    /// The log has changes of these purged actors.
    Purged(BTreeSet<Actor>, Option<Ticket>),
    /// Rows are damaged or missing. Without peers, the snapshot may replace damaged changes.
    Damage(Option<Box<Snapshot>>),
    /// A leaf gives the document up.
    Discard(Box<dyn EditLister>, Ticket),
}

/// Turns the rows of a log into the rows that list its unsent edits.
pub(crate) trait EditLister: Debug + Send + Sync + RefUnwindSafe + UnwindSafe {
    fn list(&self, rows: &[(Bytes, Bytes)]) -> Vec<Write>;
}

impl Cause {
    pub(crate) const fn ticket(&self) -> Option<Ticket> {
        match self {
            Self::Base(_, ticket) | Self::Purged(_, ticket) => *ticket,
            Self::Discard(_, ticket) => Some(*ticket),
            Self::Damage(_) => None,
        }
    }

    /// Whether this node stops holding the document that the old log had.
    pub(crate) const fn ends_document(&self) -> bool {
        matches!(self, Self::Purged(..) | Self::Discard(..))
    }
}
