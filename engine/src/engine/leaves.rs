//! The engine's interface for leaves: replicas that are not members. See `docs/decisions/leaves.md`.
//!
//! A *transfer* is one step of a sync between a leaf and its server, such as storing the other side's changes of a
//! document. The driver carries the data, and the engine applies it. A leaf's edit reaches the cluster like this:
//!
//! 1. The leaf lists the document in [`Engine::unsent`], and reads its changes through [`Engine::stored`].
//! 2. The server stores them with [`Engine::transfer`].
//! 3. The leaf records the server's answer with [`Engine::confirm`].
//!
//! A leaf has no full syncs, which start the replay of late edits on a server. Its driver calls [`Engine::place`]
//! instead, once it has fetched all that its server has of a document.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Engine;
use crate::documents::{Actor, Document, DocumentId, Editor, Scope};
use crate::replication::Ticket;
use crate::time::Instant;
use crate::transfer::{StoredDocument, Transfer, Unsent};

/// What the engine keeps for the leaf protocol, which its driver runs. Only the transfers concern a server.
#[derive(Debug, Default)]
pub(super) struct LeafState {
    /// The transfers that the driver has started with [`Engine::transfer`].
    pending: BTreeSet<Ticket>,
    /// The number of each finished transfer, and whether all of it is durable.
    done: VecDeque<(u64, bool)>,
    /// On a leaf: until when it is complete without further news from its server.
    complete_until: Option<Instant>,
}

impl LeafState {
    /// Whether the ticket belongs to a transfer.
    pub(super) fn awaits(&self, ticket: Ticket) -> bool {
        self.pending.contains(&ticket)
    }

    pub(super) fn handle_delivered(&mut self, ticket: Ticket, is_durable: bool) {
        self.pending.remove(&ticket);
        self.done.push_back((ticket.0, is_durable));
    }

    /// Whether this node is a leaf that keeps up with a complete server.
    pub(super) fn keeps_up(&self, now: Instant) -> bool {
        self.complete_until.is_some_and(|until| now <= until)
    }
}

impl<D: Document> Engine<D> {
    /// Makes this node a leaf. It then lists its edits as [unsent](Engine::unsent), attributes them to `editor`, and
    /// leaves trimming and purging to the cluster. System collections are exempt, because a leaf does not sync them.
    pub fn become_leaf(&mut self, editor: Option<Editor>) {
        self.replica.become_leaf(editor);
    }

    /// On a server: whether an expected member runs a release that predates the mark for kept deadlines.
    ///
    /// A change has that mark if it leaves the document's time to live as it is. Such a member would not show the editor
    /// of a marked change, so servers and leaves then omit the mark.
    #[doc(hidden)]
    #[must_use]
    pub fn has_earlier_member(&self) -> bool {
        !super::releases::Abilities::of_cluster(&self.membership, self.faults).reads_kept_deadlines
    }

    /// On a leaf: records what [`Engine::has_earlier_member`] has returned on its server.
    #[doc(hidden)]
    pub const fn note_earlier_cluster(&mut self, is_earlier: bool) {
        self.replica.note_earlier_cluster(is_earlier);
    }

    /// On a leaf: reports whether it has a session. If so, an edit of an overdue document waits for the cluster's delete.
    #[doc(hidden)]
    pub fn note_uplink(&mut self, is_online: bool, now: Instant) {
        self.run_expiry(super::expiry::InEvent::UplinkChanged(is_online), now);
        self.leaf.complete_until = None;
    }

    /// On a leaf: reports until when it is [complete](Engine::completeness), unless its session ends first.
    #[doc(hidden)]
    pub const fn note_complete_until(&mut self, until: Option<Instant>) {
        self.leaf.complete_until = until;
    }

    /// The document's durable state, which can be read on another thread. It has no heads if the document is unknown.
    #[must_use]
    pub fn stored(&self, document: &DocumentId) -> StoredDocument {
        self.replica.stored(document)
    }

    /// Whether this node knows that the actor was purged in `scope`. False for a scope that it does not replicate.
    #[must_use]
    pub fn is_purged(&self, scope: &Scope, actor: &Actor) -> bool {
        self.replica.is_purged(scope, actor)
    }

    /// Whether this node is replacing the document's history, or has yet to replay its own late edits of it.
    #[must_use]
    pub fn is_replaying(&self, document: &DocumentId) -> bool {
        self.replica.is_replaying(document)
    }

    /// Applies a transfer between a leaf and its server. Returns the number under which [`Engine::poll`] reports its
    /// end.
    #[inline(never)]
    pub fn transfer(&mut self, document: DocumentId, transfer: Transfer, now: Instant) -> u64 {
        let ticket = self.ids.next_ticket();
        let is_new = self.leaf.pending.insert(ticket);
        assert!(is_new, "each transfer has its own ticket");
        self.replica.transfer(ticket, document, transfer, now, &mut self.stats);
        self.settle(now);
        ticket.0
    }

    /// The part of [`Engine::poll`] that returns a finished transfer, and whether all of it is durable.
    pub fn poll_transfer(&mut self) -> Option<(u64, bool)> {
        self.leaf.done.pop_front()
    }

    /// The documents in which this leaf has changes that the cluster has not confirmed.
    #[must_use]
    pub fn unsent(&self) -> &BTreeMap<DocumentId, Unsent> {
        self.replica.unsent()
    }

    /// Records that the cluster holds all of `stored`.
    #[inline(never)]
    pub fn confirm(&mut self, stored: &StoredDocument) {
        self.replica.confirm(stored);
    }

    /// On a leaf: reports that it has fetched all that the cluster has of `documents`.
    ///
    /// Two things wait for that: the healing of a damaged document, and the replay of its
    /// [pending](Engine::unplaced) late edits.
    #[inline(never)]
    pub fn place(&mut self, documents: &BTreeSet<DocumentId>, now: Instant) {
        for id in documents {
            self.replica.on_pulled(id, now, &mut self.stats);
        }
        self.replica.replay_where(&Scope::Global, |id| documents.contains(id), now, &mut self.stats);
        self.settle(now);
    }
}
