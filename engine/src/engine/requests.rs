//! The requests of clients: edits and reads of one document.
//!
//! Each call returns an id at once, and an [`Event`](crate::Event) with that id answers it later.
//!
//! | Module | Serves |
//! |---|---|
//! | [`listing`] | lists and the change feed, from the index in memory |
//! | [`causal`] | causal tokens |
//! | [`values`] | reads that the driver answers from its store |

mod causal;
mod listing;
mod values;

use std::ops::Range;
use std::sync::Arc;

use super::context::context;
use super::expiry::Expirer;
use super::{Engine, expiry};
use crate::api::{EditId, EditOptions, EditRequest, PutAll, ReadId, ReadOptions, ValueForm};
use crate::documents::{Document, DocumentId, Edit, Ttl};
use crate::identity::ChangeHash;
use crate::replication::{QueuedEdit, SharedEdit};
use crate::time::{Instant, Wall};
use crate::transfer::BasedEdit;

impl<D: Document> Engine<D> {
    /// Writes a document. Answered by [`Event::Edited`](crate::Event::Edited). `wall` only labels the change.
    #[inline(never)]
    pub fn edit_with(&mut self, request: EditRequest, options: EditOptions, wall: Wall, now: Instant) -> EditId {
        let id = EditId(self.ids.next_request());
        assert!(!Expirer::owns(id), "the ids of clients and of expiry never meet");
        self.stats.edits += 1;

        let clock = self.prepare_deadline(&options, matches!(request.edit, Edit::Delete), now);
        self.queue_edit(QueuedEdit { id, request: Arc::new(request), options, wall, clock, is_bulk: false }, now);
        self.settle(now);
        id
    }

    /// Like [`Engine::edit_with`] for each of the documents, in order. Returns the id of the first edit, and the others
    /// have the following numbers.
    #[doc(hidden)]
    #[inline(never)]
    pub fn put_all(&mut self, mut puts: PutAll, options: &EditOptions, wall: Wall, now: Instant) -> EditId {
        let PutAll { ref creations, only_creates, replicas, timeout } = puts;
        let first = EditId(self.ids.next_request());
        for _ in 1..creations.len() {
            self.ids.next_request();
        }
        self.stats.edits += creations.len() as u64;

        let clock = self.prepare_deadline(options, false, now);
        let shared = SharedEdit { first, options, only_creates, replicas, timeout, wall, clock };
        for index in self.replica.create_all(creations, shared, now) {
            let request = Arc::new(puts.take_request(index));
            let edit =
                QueuedEdit { id: shared.id_of(index), request, options: options.clone(), wall, clock, is_bulk: true };
            self.queue_edit(edit, now);
        }

        self.settle(now);
        first
    }

    /// Finds out what an edit may record about its deadline. Returns the time on which most members agree, if the edit
    /// needs it.
    fn prepare_deadline(&mut self, options: &EditOptions, is_delete: bool, now: Instant) -> Option<Wall> {
        // Deadlines use the wall clock only if most members agree with it. Checking that visits every member, so an
        // edit that cannot involve a deadline skips it.
        let may_expire = match options.ttl {
            Ttl::For(_) | Ttl::IfNew(_) => true,
            Ttl::Keep => self.replica.expiring() > 0,
            Ttl::Never | Ttl::Forever => false,
        };
        let agreed_wall = if may_expire { self.membership.agreed_wall(now) } else { None };

        if keeps_deadline(options, is_delete) || options.key.is_some() {
            // Not every release reads a change which says that it keeps the deadline, as the record of a key does too.
            self.abilities.handle_edit(&mut context!(self), now);
        }
        agreed_wall
    }

    fn queue_edit(&mut self, edit: QueuedEdit, now: Instant) {
        let keeps_deadline = keeps_deadline(&edit.options, matches!(edit.request.edit, Edit::Delete));
        if keeps_deadline && self.replica.is_overdue(&edit.request.document, now) {
            // The edit would inherit a deadline that has passed. Expiry may delay it, to delete the document first.
            self.run_expiry(expiry::InEvent::OverdueEdit(Box::new(edit)), now);
        } else {
            self.replica.edit(edit, now, &mut self.stats);
        }
    }

    /// Prepares an edit for [`StoredDocument::rebase`](crate::transfer::StoredDocument::rebase).
    #[doc(hidden)]
    pub fn based_edit(&mut self, document: &DocumentId, edit: Edit, options: &EditOptions) -> BasedEdit {
        let number = self.ids.next_request();
        self.replica.based_edit(document, edit, options, number)
    }

    /// The counter's value right after an increment with [`EditOptions::reports_total`]. Call it once for each of them,
    /// when the edit is answered.
    #[doc(hidden)]
    pub fn take_total(&mut self, edit: EditId) -> Option<i64> {
        self.replica.take_total(edit)
    }

    /// Reads a document's durable state, and its `conflicts` if asked. Answered by [`Event::Read`](crate::Event::Read).
    pub fn read(&mut self, document: &DocumentId, conflicts: bool, now: Instant) -> ReadId {
        self.read_with(document, ReadOptions { value: ValueForm::Tree, conflicts }, now)
    }

    /// Like [`Engine::read`], but `options` choose the form of the value.
    #[doc(hidden)]
    #[inline(never)]
    pub fn read_with(&mut self, document: &DocumentId, options: ReadOptions, now: Instant) -> ReadId {
        let id = ReadId(self.ids.next_request());
        self.stats.reads += 1;
        self.replica.read(id, document, options, now, &mut self.stats);
        self.settle(now);
        id
    }

    /// Lists a document's changes. Answered by [`Event::History`](crate::Event::History).
    pub fn history(&mut self, document: &DocumentId, now: Instant) -> ReadId {
        self.history_part(document, 0..u32::MAX, now)
    }

    /// Like [`Engine::history`]. Changes are numbered from 0 in local arrival order.
    #[inline(never)]
    pub fn history_part(&mut self, document: &DocumentId, changes: Range<u32>, now: Instant) -> ReadId {
        let id = ReadId(self.ids.next_request());
        self.stats.reads += 1;
        self.replica.history(id, document, changes);
        self.settle(now);
        id
    }

    /// Reads a document as of `heads`. Answered by [`Event::Version`](crate::Event::Version).
    #[inline(never)]
    pub fn version(&mut self, document: &DocumentId, heads: Vec<ChangeHash>, now: Instant) -> ReadId {
        let id = ReadId(self.ids.next_request());
        self.stats.reads += 1;
        self.replica.version(id, document, heads);
        self.settle(now);
        id
    }
}

const fn keeps_deadline(options: &EditOptions, is_delete: bool) -> bool {
    matches!(options.ttl, Ttl::Keep | Ttl::IfNew(_)) && !is_delete
}
