//! Takes the changes that a peer has sent in one frame.
//!
//! First, a pure function checks those that create a document. For a large window of a repair, that is a job. Then each
//! document is either [created](super::creations) at once, or gets its changes into its queue.
//!
//! A job lets later frames overtake its window. That is safe, because the repair asks for the continuation only once the
//! window is durable. A push is never a job: the next one may depend on it.

use bytes::Bytes;

use super::Replica;
use super::job::{Job, Subject};
use crate::documents::creations::{CheckedCreation, CreationChecker};
use crate::documents::{ChangeKind, Document, DocumentId, KEY_RECORD_OPS};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::marks::upkeep;
use crate::replication::open::queue::Incoming;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::new_documents::NewRows;
use crate::replication::store::outbox::Ticket;
use crate::stats::Stats;
use crate::time::Instant;
use crate::wire::{DocumentChanges, count_changes};
use crate::{knob, sometimes};

/// Checking this many documents takes longer than passing them to another thread.
const JOB_DOCUMENTS_MIN: usize = 64;
/// Once the values of a frame have this size, its other documents take the general path.
const VALUES_BYTES_MAX: usize = 4 << 20;

/// The changes of one frame.
#[derive(Debug)]
pub(super) struct Arrivals {
    from: NodeId,
    origin: Origin,
    ticket: Option<Ticket>,
    changes: Vec<DocumentChanges>,
    /// For the first of `changes`, the creations that have passed [`Arrivals::check`].
    checked: Vec<Option<CheckedCreation>>,
    checker: CreationChecker,
}

impl Arrivals {
    /// Checks each change that is the only one of its document.
    pub(super) fn check(&mut self) {
        self.checked.reserve(self.changes.len());
        for DocumentChanges { document, changes } in &self.changes {
            if self.checker.size_bytes() > VALUES_BYTES_MAX {
                return;
            }
            self.checked.push(if let [only] = &changes[..] { self.checker.check(document, only) } else { None });
        }
    }
}

impl<D: Document> Replica<D> {
    /// Takes a peer's changes. With a `ticket`, the engine later learns whether all of them have become durable.
    pub(crate) fn receive(
        &mut self,
        from: NodeId,
        origin: Origin,
        changes: Vec<DocumentChanges>,
        ticket: Option<Ticket>,
        now: Instant,
        stats: &mut Stats,
    ) {
        if let Some(ticket) = ticket {
            // One more item keeps the delivery open until all its documents are queued.
            self.store.outbox.begin_delivery(ticket, count_changes(&changes) + 1);
        }

        let is_large = changes.len() >= knob!("job_documents", JOB_DOCUMENTS_MIN);
        let mut arrivals =
            Arrivals { from, origin, ticket, changes, checked: Vec::new(), checker: CreationChecker::default() };
        if self.stores_checked(origin) {
            // The repair limits the windows that have a ticket, and so the jobs.
            if is_large && origin == Origin::Repair && ticket.is_some() {
                upkeep!("window checked by a job");
                return self.queue_job(Job(Subject::Arrivals(Box::new(arrivals))));
            }
            arrivals.check();
        }
        self.store_arrivals(arrivals, now, stats);
    }

    /// Stores or queues the changes, once their creations are checked.
    pub(super) fn store_arrivals(&mut self, arrivals: Arrivals, now: Instant, stats: &mut Stats) {
        let Arrivals { from, origin, ticket, changes, checked, checker } = arrivals;

        // During the job, this node has moved into another cluster.
        if ticket.is_some_and(|ticket| !self.store.outbox.is_delivering(ticket)) {
            return;
        }

        let creations = checked.iter().flatten().count();
        let mut rows = NewRows::with_capacity(creations, 2 * checker.size_bytes());
        let mut others = Vec::new();
        let mut checked = checked.into_iter();
        let keys = self.keys_of(changes.iter().map(|sent| &sent.document));
        for (DocumentChanges { document, changes }, key) in changes.into_iter().zip(keys) {
            let is_stored = checked.next().flatten().is_some_and(|checked| {
                self.may_store(&document)
                    && self.has_room_for(&changes, now)
                    && self.store_checked(&mut rows, (key, &document), &changes[0], (&checker, &checked), origin, now)
            });
            if !is_stored {
                others.push((key, document, changes));
            }
        }

        // The creations have taken their index positions, so they must be written before any other change.
        if !rows.is_empty() {
            upkeep!("creation stored unopened");
            let stored = rows.len();
            self.store.write_new(rows, origin);
            if let Some(ticket) = ticket {
                self.store.then(Completion::Ticket(ticket));
                // One completion stands for all of them.
                self.store.outbox.delivered(Some(ticket), stored - 1, true);
            }
        }

        for (key, document, changes) in others {
            if self.takes_changes(&document, &changes, ticket, now, stats) {
                let incoming = changes.into_iter().map(|chunk| Incoming { chunk, ticket, from: Some(from), origin });
                self.open.push_incoming(key, &document, incoming);
                self.advance(key, now, stats);
            }
        }

        // Release the extra item.
        self.store.outbox.complete_item(ticket);
    }

    /// Returns false, and drops the changes from their delivery, unless this node can store them.
    fn takes_changes(
        &mut self,
        document: &DocumentId,
        changes: &[Bytes],
        ticket: Option<Ticket>,
        now: Instant,
        stats: &mut Stats,
    ) -> bool {
        if !self.may_store(document) {
            stats.dropped("changes not held here");
            self.store.outbox.delivered(ticket, changes.len(), false);
            return false;
        }

        // Changes that find no room are not acknowledged, and repair fetches them later.
        if !self.has_room_for(changes, now) {
            sometimes!("changes without room");
            stats.dropped("changes without room");
            let is_stored = false;
            planted!(self.store.faults(), RoomlessHeld, let is_stored = true);
            self.store.outbox.delivered(ticket, changes.len(), is_stored);
            return false;
        }
        true
    }

    /// Whether a document that a peer names has a valid name, in a scope that this node replicates.
    fn may_store(&self, document: &DocumentId) -> bool {
        let is_held = self.store.author().holds(document);
        planted!(self.store.faults(), ForeignTaken, let is_held = true);
        let has_valid_name = document.check().is_ok();
        planted!(self.store.faults(), NameUnchecked, let has_valid_name = true);
        has_valid_name && is_held
    }

    /// Whether the queues and the disk can take these changes of a peer.
    fn has_room_for(&self, changes: &[Bytes], now: Instant) -> bool {
        let is_queue_full = self.open.incoming_bytes() >= self.store.limits().incoming_bytes;
        if is_queue_full || self.store.is_write_queue_full() || self.store.is_failed() || self.store.is_backing_off(now)
        {
            return false;
        }

        !self.store.is_short_of_space() || only_delete::<D>(changes)
    }
}

/// Whether the changes do nothing but delete their document. A delete has no operations, and neither has the change
/// that names its editor. The record of its key may precede them.
fn only_delete<D: Document>(changes: &[Bytes]) -> bool {
    let Ok(headers) = changes.iter().map(D::header).collect::<Result<Vec<_>, _>>() else { return false };
    let ends_in_delete = headers.last().is_some_and(|last| last.kind == ChangeKind::Delete);
    headers.iter().all(|header| header.ops == 0 || (ends_in_delete && header.ops == KEY_RECORD_OPS))
}
