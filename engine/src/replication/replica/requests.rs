//! Checks the requests of clients, peers and leaves against the limits, and queues them.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::Replica;
use crate::api::{
    EditError, EditId, EditOptions, EditRequest, Event, ReadError, ReadId, ReadOptions, Review, ReviewError,
};
use crate::documents::{Document, DocumentId, Edit, Log};
use crate::faults::planted;
use crate::identity::{ChangeHash, NodeId, SessionId};
use crate::replication::leaf::Transfer;
use crate::replication::open::queue::{Incoming, Task, Waiter};
use crate::replication::store::base::is_part;
use crate::replication::store::batch::Origin;
use crate::replication::store::outbox::Ticket;
use crate::sometimes;
use crate::stats::Stats;
use crate::time::{Instant, Wall};
use crate::wire::{DocumentChanges, DocumentHeads, Wanted};

/// The sender of a transfer's changes. It has no session, so the engine sends it no replies.
const OUTSIDE: NodeId = NodeId([0; 16]);

impl<D: Document> Replica<D> {
    pub(crate) fn edit(
        &mut self,
        id: EditId,
        (request, options): (EditRequest, EditOptions),
        (wall, clock): (Wall, Option<Wall>),
        now: Instant,
        stats: &mut Stats,
    ) {
        if let Err(error) = self.admits_edit(&request, now) {
            return self.store.outbox.event(Event::Edited(id, Err(error)));
        }
        let (key, document) = (self.index().key(&request.document), request.document.clone());
        self.open.push_waiter(key, &document, Waiter::Edit { id, request: Arc::new(request), options, wall, clock });
        self.advance(key, now, stats);
    }

    fn admits_edit(&self, request: &EditRequest, now: Instant) -> Result<(), EditError> {
        if self.is_closed {
            return Err(EditError::Left);
        }
        if self.store.is_failed() {
            return Err(EditError::StorageFailed);
        }
        if self.store.is_backing_off(now) || self.store.is_short() && request.edit != Edit::Delete {
            sometimes!("edit refused while full");
            return Err(EditError::DiskFull);
        }
        if !self.store.author().holds(&request.document) {
            return Err(EditError::NotHeldHere);
        }
        let crowded = self.store.is_crowded();
        planted!(self.store.faults(), PersistUnbounded, let crowded = false);
        if self.waiting() >= self.store.limits().waiters || crowded {
            sometimes!("edit refused as busy");
            return Err(EditError::Busy);
        }
        Ok(())
    }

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
        let (index, key) = (self.index(), self.index().key(document));
        let is_unknown = !index.contains(&key) && !index.is_hidden(&key) && self.open.get(&key).is_none();
        if is_unknown && !self.recovery.unplaced.is_held(document) {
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
            Ok(()) => self.readers.histories.start(&mut self.store, id, document, changes),
            Err(error) => self.store.outbox.event(Event::History(id, Err(error))),
        }
    }

    pub(crate) fn version(&mut self, id: ReadId, document: &DocumentId, heads: Vec<ChangeHash>) {
        match self.admits_read(document) {
            Ok(()) => self.readers.versions.start(&mut self.store, &self.open, id, document, heads),
            Err(error) => self.store.outbox.event(Event::Version(id, Err(error))),
        }
    }

    pub(crate) fn review(
        &mut self,
        id: ReadId,
        document: &DocumentId,
        review: Review,
        now: Instant,
        stats: &mut Stats,
    ) {
        let key = self.index().key(document);
        let refused = match self.admits_read(document) {
            Err(ReadError::NotHeldHere) => Some(ReviewError::NotHeldHere),
            Err(_) => Some(ReviewError::Busy),
            Ok(()) if self.store.is_failed() => Some(ReviewError::StorageFailed),
            Ok(()) if self.store.is_backing_off(now) || self.store.is_short() => Some(ReviewError::DiskFull),
            Ok(()) => (!self.index().contains(&key)).then_some(ReviewError::NotFound),
        };
        if let Some(error) = refused {
            return self.store.outbox.event(Event::Reviewed(id, Err(error)));
        }
        self.open.push_waiter(key, document, Waiter::Review { id, review, begun: false, tried: Vec::new() });
        self.advance(key, now, stats);
    }

    /// Starts the response to a peer's repair request.
    pub(crate) fn serve(&mut self, session: SessionId, request: u32, wanted: Wanted, stats: &mut Stats) {
        self.readers.serves.start(&mut self.store, &self.open, (session, request), wanted, stats);
    }

    pub(crate) fn limit_windows(&mut self, session: SessionId, bytes: usize) {
        self.readers.serves.limit_windows(session, bytes);
    }

    /// Whether only the stored log can tell if this node holds a peer's heads of the document.
    pub(crate) fn needs_search(&self, document: &DocumentId) -> bool {
        let key = self.index().key(document);
        let has_history = self.index().record(&key).is_some_and(|record| record.changes as usize > record.heads.len());
        let is_intact = !self.index().is_hidden(&key) && !self.store.is_replacing(&key) && !self.is_outranked(document);
        has_history && is_intact && self.open.log(&key).is_none_or(Log::is_cut)
    }

    /// Ends in [`Effect::Searched`](crate::replication::Effect::Searched).
    pub(crate) fn search(&mut self, ticket: Ticket, theirs: DocumentHeads) {
        self.readers.searches.start(&mut self.store, ticket, theirs);
    }

    pub(crate) fn forget_session(&mut self, session: SessionId) {
        self.readers.serves.forget_session(session);
    }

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
            // One more part keeps the delivery open until all its documents are queued.
            let parts = changes.iter().map(|document| document.changes.len()).sum::<usize>() + 1;
            self.store.outbox.begin_delivery(ticket, parts);
        }
        for DocumentChanges { document, changes } in changes {
            let held = self.store.author().holds(&document);
            planted!(self.store.faults(), ForeignTaken, let held = true);
            let named = document.check().is_ok();
            planted!(self.store.faults(), NameUnchecked, let named = true);
            let entitled = named && held;
            // A delete has no operations, and neither has the change that names its editor.
            let is_delete = |chunk: &Bytes| D::header(chunk).is_ok_and(|header| header.ops == 0);
            let room = self.open.incoming_bytes() < self.store.limits().incoming_bytes
                && !self.store.is_crowded()
                && !self.store.is_failed()
                && !self.store.is_backing_off(now)
                && (!self.store.is_short() || changes.iter().all(is_delete));
            if !entitled || !room {
                sometimes!("changes without room", entitled);
                stats.dropped(if entitled { "changes without room" } else { "changes not held here" });
                let is_stored = false;
                planted!(self.store.faults(), RoomlessHeld, let is_stored = entitled);
                self.store.outbox.delivered(ticket, changes.len(), is_stored);
                continue;
            }
            let key = self.index().key(&document);
            let incoming = changes.into_iter().map(|chunk| Incoming { chunk, ticket, from: Some(from), origin });
            self.open.push_incoming(key, &document, incoming);
            self.advance(key, now, stats);
        }
        self.store.outbox.delivered(ticket, 1, true);
    }

    pub(crate) fn transfer(
        &mut self,
        ticket: Ticket,
        document: DocumentId,
        transfer: Transfer,
        now: Instant,
        stats: &mut Stats,
    ) {
        self.store.outbox.begin_delivery(ticket, 1);
        let (origin, changes) = match transfer {
            _ if self.is_closed => return self.store.outbox.delivered(Some(ticket), 1, false),
            Transfer::FromLeaf(changes) => (Origin::Leaf, changes),
            Transfer::FromCluster(changes) => {
                if changes.first().is_some_and(|chunk| is_part(chunk)) {
                    self.note_outranked(&document);
                }
                (Origin::Repair, changes)
            }
            Transfer::Forget(etag) => return self.queue_task(&document, Task::Forget { ticket, etag }, now, stats),
            Transfer::Recreate(creator) => {
                return self.queue_task(&document, Task::Recreate { ticket, creator }, now, stats);
            }
            Transfer::PurgeCreator(creator) => {
                return self.queue_task(&document, Task::PurgeCreator { ticket, creator }, now, stats);
            }
        };
        self.receive(OUTSIDE, origin, vec![DocumentChanges { document, changes }], Some(ticket), now, stats);
    }
}
