//! Checks the requests of clients, peers and leaves against the limits, and queues them.
//!
//! While the disk is short of space, the store writes into space that it has set aside, and takes only deletes.
//!
//! A request waits in its document's queue, and `advance` serves that queue as far as it can.

use std::ops::Range;

use super::Replica;
use crate::api::{EditError, Event, ReadError, ReadId, ReadOptions, Review, ReviewError};
use crate::documents::{Document, DocumentId, Edit, Log};
use crate::faults::planted;
use crate::identity::{ChangeHash, NodeId, SessionId};
use crate::replication::leaf::Transfer;
use crate::replication::open::queue::{QueuedEdit, Task, Waiter};
use crate::replication::readers::feed::FeedRequest;
use crate::replication::store::base;
use crate::replication::store::batch::Origin;
use crate::replication::store::outbox::Ticket;
use crate::replication::store::records::DocKey;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::Instant;
use crate::wire::{DocumentChanges, DocumentHeads, Wanted};

/// The sender of a transfer's changes. It has no session, so the engine sends it no replies.
const TRANSFER_SENDER: NodeId = NodeId([0; 16]);

impl<D: Document> Replica<D> {
    /// Queues a client's edit.
    pub(crate) fn edit(&mut self, edit: QueuedEdit, now: Instant, stats: &mut Stats) {
        if let Err(error) = self.admits_write(&edit.request.document, edit.request.edit == Edit::Delete, now) {
            return self.store.outbox.event(Event::Edited(edit.id, Err(error)));
        }

        let key = self.index().key(&edit.request.document);
        if self.create(&key, &edit, now) {
            return;
        }

        let document = edit.request.document.clone();
        self.open.push_waiter(key, &document, Waiter::Edit(edit));
        self.advance(key, now, stats);
    }

    pub(super) fn admits_write(&self, document: &DocumentId, is_delete: bool, now: Instant) -> Result<(), EditError> {
        if self.is_closed {
            return Err(EditError::Left);
        }
        if self.store.is_failed() {
            return Err(EditError::StorageFailed);
        }
        // The store's reserve is only for writes that lead to free space.
        if self.store.is_backing_off(now) || (self.store.is_short_of_space() && !is_delete) {
            sometimes!("edit refused while full");
            return Err(EditError::DiskFull);
        }
        if !self.store.author().holds(document) {
            return Err(EditError::NotHeldHere);
        }

        let is_queue_full = self.store.is_write_queue_full();
        planted!(self.store.faults(), PersistUnbounded, let is_queue_full = false);
        if self.waiting() >= self.store.limits().waiters || is_queue_full {
            sometimes!("edit refused as busy");
            return Err(EditError::Busy);
        }
        Ok(())
    }

    /// Queues a client's read. The answer is an [`Event::Read`].
    pub(crate) fn read(
        &mut self,
        id: ReadId,
        document: &DocumentId,
        options: ReadOptions,
        now: Instant,
        stats: &mut Stats,
    ) {
        if let Err(error) = self.admits_read(document) {
            return self.store.outbox.event(Event::Read(id, Err(error)));
        }

        // A document that does not exist need not be opened, unless a replay is about to create it.
        let index = self.index();
        let key = index.key(document);
        let is_pending = self.open.get(&key).is_some() || self.open.is_being_created(&key);
        let is_unknown = !index.contains(&key) && !index.is_hidden(&key) && !is_pending;
        let awaits_replay = || self.recovery.unplaced.delays_requests(document);
        if is_unknown && !awaits_replay() {
            return self.store.outbox.event(Event::Read(id, Err(ReadError::NotFound)));
        }

        self.open.push_waiter(key, document, Waiter::Read { id, options });
        self.advance(key, now, stats);
    }

    fn admits_read(&self, document: &DocumentId) -> Result<(), ReadError> {
        if !self.store.author().holds(document) {
            return Err(ReadError::NotHeldHere);
        }
        if self.waiting() >= self.store.limits().waiters {
            return Err(ReadError::Busy);
        }
        Ok(())
    }

    pub(crate) fn history(&mut self, id: ReadId, document: &DocumentId, changes: Range<u32>) {
        match self.admits_read(document) {
            Ok(()) => self.readers.histories.start::<D>(&mut self.store, id, document, changes),
            Err(error) => self.store.outbox.event(Event::History(id, Err(error))),
        }
    }

    pub(crate) fn version(&mut self, id: ReadId, document: &DocumentId, heads: Vec<ChangeHash>) {
        match self.admits_read(document) {
            Ok(()) => self.readers.versions.start(&mut self.store, &self.open, id, document, heads),
            Err(error) => self.store.outbox.event(Event::Version(id, Err(error))),
        }
    }

    /// Queues an operator's review of quarantined changes.
    pub(crate) fn review(
        &mut self,
        id: ReadId,
        document: &DocumentId,
        review: Review,
        now: Instant,
        stats: &mut Stats,
    ) {
        let key = self.index().key(document);
        if let Err(error) = self.admits_review(document, &key, now) {
            return self.store.outbox.event(Event::Reviewed(id, Err(error)));
        }
        self.open.push_waiter(key, document, Waiter::Review { id, review, begun: false, tried: Vec::new() });
        self.advance(key, now, stats);
    }

    fn admits_review(&self, document: &DocumentId, key: &DocKey, now: Instant) -> Result<(), ReviewError> {
        match self.admits_read(document) {
            Err(ReadError::NotHeldHere) => Err(ReviewError::NotHeldHere),
            Err(_) => Err(ReviewError::Busy),
            Ok(()) if self.store.is_failed() => Err(ReviewError::StorageFailed),
            Ok(()) if self.store.is_backing_off(now) || self.store.is_short_of_space() => Err(ReviewError::DiskFull),
            Ok(()) if !self.index().contains(key) => Err(ReviewError::NotFound),
            Ok(()) => Ok(()),
        }
    }

    /// Starts the response to a peer's repair request.
    pub(crate) fn serve(&mut self, session: SessionId, request: u32, wanted: Wanted, stats: &mut Stats) {
        self.readers.responses.start(&mut self.store, &self.open, session, request, wanted, stats);
    }

    /// Starts the response to a peer that fetches a part of the feed.
    pub(crate) fn serve_feed(&mut self, session: SessionId, request: u32, wanted: &FeedRequest, stats: &mut Stats) {
        self.readers.responses.start_feed(&mut self.store, session, request, wanted, stats);
    }

    /// Call if the driver can load several documents at once.
    pub(crate) const fn load_in_groups(&mut self) {
        self.readers.responses.load_in_groups();
    }

    /// Limits the size of each repair response on this session.
    pub(crate) fn limit_windows(&mut self, session: SessionId, bytes: usize) {
        self.readers.responses.limit_windows(session, bytes);
    }

    /// Whether only the stored log can tell if this node holds a peer's heads of the document.
    ///
    /// The peer's heads may be older changes here. The index has only the current heads, and the log in memory may be
    /// absent or begin at a snapshot.
    pub(crate) fn needs_search(&self, document: &DocumentId) -> bool {
        let key = self.index().key(document);
        let has_changes_before_heads =
            self.index().record(&key).is_some_and(|record| record.changes as usize > record.heads.len());
        let is_stored_log_usable =
            !self.index().is_hidden(&key) && !self.store.is_replacing(&key) && !self.is_outranked(document);
        has_changes_before_heads && is_stored_log_usable && self.open.log(&key).is_none_or(Log::is_cut)
    }

    /// Looks for a peer's heads in the stored log. That ends in
    /// [`Effect::Searched`](crate::replication::Effect::Searched).
    pub(crate) fn search(&mut self, ticket: Ticket, theirs: DocumentHeads) {
        self.readers.searches.start(&mut self.store, ticket, theirs);
    }

    pub(crate) fn forget_session(&mut self, session: SessionId) {
        self.readers.responses.forget_session(session);
    }

    /// Runs a leaf's [`Transfer`] as a delivery with this ticket.
    pub(crate) fn transfer(
        &mut self,
        ticket: Ticket,
        document: DocumentId,
        transfer: Transfer,
        now: Instant,
        stats: &mut Stats,
    ) {
        // A task is one item. For changes, `receive` begins the delivery again with their number.
        self.store.outbox.begin_delivery(ticket, 1);
        if self.is_closed {
            return self.store.outbox.fail_item(Some(ticket));
        }

        let (origin, changes) = match transfer {
            Transfer::FromLeaf(changes) => (Origin::Leaf, changes),
            Transfer::FromCluster(changes) => {
                // A base snapshot travels in parts ahead of the changes. If the cluster sends one, it replaces the
                // leaf's.
                if changes.first().is_some_and(|chunk| base::is_part(chunk)) {
                    self.note_outranked(&document);
                }
                (Origin::Repair, changes)
            }
            Transfer::Forget(etag) => return self.queue_task(&document, Task::Forget { ticket, etag }, now, stats),
            Transfer::Discard(discard) => {
                self.leaf.queue_discard(ticket, discard);
                return self.queue_task(&document, Task::Discard { ticket }, now, stats);
            }
            Transfer::Relist(number, rows) => return self.relist(ticket, number, rows, now, stats),
            Transfer::Recreate(creator) => {
                return self.queue_task(&document, Task::Recreate { ticket, creator }, now, stats);
            }
            Transfer::PurgeCreator(creator) => {
                return self.queue_task(&document, Task::PurgeCreator { ticket, creator }, now, stats);
            }
        };

        self.receive(TRANSFER_SENDER, origin, vec![DocumentChanges { document, changes }], Some(ticket), now, stats);
    }
}
