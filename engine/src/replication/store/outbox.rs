//! What the parts of a replica send out, and the loads and deliveries that await an answer.
//!
//! A *delivery* is a group of changes that arrived together. Its *ticket* names it. The outbox counts one item for each
//! change, and the engine hears of the delivery once all items are durable or dropped.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::decode::StoredLog;
use super::records::{DocKey, Snapshot};
use crate::api::{EditId, Edited, Event, LoadId};
use crate::documents::{DocumentId, Scope};
use crate::identity::{ChangeHash, NodeId, SessionId};
use crate::retention::Notice;
use crate::sometimes;
use crate::storage::{DocumentsQuery, Query};
use crate::wire::DocumentChanges;

/// The oldest notices are dropped beyond this.
const NOTICES_MAX: usize = 1_024;

/// The first and the last number of consecutive actors.
pub(crate) type ActorRange = (u128, u128);

/// Identifies a delivery of changes from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(pub(crate) u64);

/// What the replica asks of the engine, or tells it.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Read these rows from storage.
    Load {
        load: LoadId,
        query: Query,
    },
    /// Read the changes of these documents.
    LoadDocuments {
        load: LoadId,
        query: DocumentsQuery,
    },
    Event(Event),
    /// The node record is durable, so the node may send.
    Started,
    /// The disk had no space for the node record.
    NodeRefused,
    /// The number of other nodes' changes that have become durable, for each scope.
    Received([u64; 2]),
    /// The writes that stand for uncounted data have become durable, so many in each scope.
    Counted([u64; 2]),
    /// Push these local changes, then answer their edits.
    Durable {
        authored: Vec<(DocumentId, Bytes)>,
        edits: Vec<DurableEdit>,
    },
    /// A delivery has ended. `complete` means that all of it is durable.
    Delivered {
        ticket: Ticket,
        complete: bool,
    },
    /// A change arrived without its dependencies.
    Missing {
        document: DocumentId,
        from: NodeId,
    },
    /// A peer's change does not follow the local base snapshot.
    Late {
        document: DocumentId,
        peer: NodeId,
    },
    /// Announce purged actors to one peer or all.
    Purged {
        to: Option<NodeId>,
        scope: Scope,
        ranges: Vec<ActorRange>,
        documents: Vec<DocKey>,
    },
    /// Late edits of this document could not be replayed, and wait for an operator.
    EditsUnplaced(DocumentId),
    /// The node dropped data of this scope.
    Shrunk(Scope),
    /// The search for a peer's heads has ended.
    Searched {
        ticket: Ticket,
        document: DocumentId,
        /// `None` if this node holds them all. Otherwise earlier changes that the peer may know.
        landmarks: Option<Vec<ChangeHash>>,
    },
    /// A repair response.
    Window {
        session: SessionId,
        request: u32,
        changes: Vec<DocumentChanges>,
        next: Option<Bytes>,
    },
}

/// A locally durable edit that may await acknowledgements.
#[derive(Debug)]
pub(crate) struct DurableEdit {
    pub(crate) id: EditId,
    pub(crate) edited: Edited,
    pub(crate) document: DocumentId,
    pub(crate) replicas: usize,
    pub(crate) timeout: std::time::Duration,
}

/// Which part receives the rows of a load. A part with more to remember keeps that under the [`LoadId`].
#[derive(Debug)]
pub(crate) enum LoadPurpose {
    /// The snapshots and the state image of a document that is being opened.
    Snapshot(DocKey),
    /// The changes of such a document, after this snapshot if there is one.
    ///
    /// If earlier pages were decoded already, their log comes last.
    Open(DocKey, Option<Box<Snapshot>>, Option<Box<StoredLog>>),
    /// The next changes that the content of an open document lacks.
    Page(DocKey),
    /// A page of changes, for a history listing.
    History,
    /// The snapshot and the state image for a read of an earlier version.
    VersionSnapshot,
    /// The changes for such a read.
    Version,
    /// A page for the trim of this number.
    Trim(u64),
    /// The snapshot of a damaged document.
    Salvage(DocKey),
    /// A page of a log that is being rebuilt.
    Rebuild(DocKey),
    /// A page of the old log of the pending entry with this number.
    Kept(DocKey, u64),
    /// Changes for the repair response of this number.
    Serve(u64),
    /// A page of a log in which to search for a peer's heads.
    Ancestors,
    /// Rows for the scrub.
    Scrub,
}

#[derive(Debug, Default)]
pub(crate) struct Outbox {
    effects: VecDeque<Effect>,
    notices: VecDeque<Notice>,
    loads: BTreeMap<LoadId, LoadPurpose>,
    deliveries: BTreeMap<Ticket, Delivery>,
    last_number: u64,
}

#[derive(Debug)]
struct Delivery {
    /// The number of items that have not ended yet.
    outstanding: usize,
    /// Whether all ended items are durable.
    complete: bool,
}

impl Outbox {
    pub(crate) fn emit(&mut self, effect: Effect) {
        self.effects.push_back(effect);
    }

    pub(crate) fn event(&mut self, event: Event) {
        self.emit(Effect::Event(event));
    }

    pub(crate) fn poll_effect(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        if self.notices.len() >= NOTICES_MAX {
            self.notices.pop_front();
        }
        self.notices.push_back(notice);
    }

    pub(crate) fn poll_notice(&mut self) -> Option<Notice> {
        self.notices.pop_front()
    }

    /// A number for a load, job or response. It never repeats in a run, so a late answer cannot be taken for a newer
    /// one.
    pub(crate) fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    pub(crate) fn load(&mut self, query: Query, purpose: LoadPurpose) -> LoadId {
        let load = self.begin_load(purpose);
        self.emit(Effect::Load { load, query });
        load
    }

    pub(crate) fn load_documents(&mut self, query: DocumentsQuery, purpose: LoadPurpose) {
        let load = self.begin_load(purpose);
        self.emit(Effect::LoadDocuments { load, query });
    }

    fn begin_load(&mut self, purpose: LoadPurpose) -> LoadId {
        let load = LoadId(self.next_number());
        let is_new = self.loads.insert(load, purpose).is_none();
        assert!(is_new, "the number of a load never repeats");
        load
    }

    /// Returns the purpose of an answered load, or `None` if the load was answered before.
    pub(crate) fn end_load(&mut self, load: LoadId) -> Option<LoadPurpose> {
        self.loads.remove(&load)
    }

    pub(crate) fn loads_pending(&self) -> usize {
        self.loads.len()
    }

    /// [`Effect::Delivered`] follows once this many items have [ended](Outbox::delivered).
    pub(crate) fn begin_delivery(&mut self, ticket: Ticket, items: usize) {
        self.deliveries.insert(ticket, Delivery { outstanding: items, complete: true });
    }

    /// False once the delivery has ended.
    pub(crate) fn is_delivering(&self, ticket: Ticket) -> bool {
        self.deliveries.contains_key(&ticket)
    }

    /// Ends items of a delivery. `complete` means that they are durable.
    pub(crate) fn delivered(&mut self, ticket: Option<Ticket>, items: usize, complete: bool) {
        let Some(ticket) = ticket else { return };
        let Some(delivery) = self.deliveries.get_mut(&ticket) else { return };
        delivery.outstanding = delivery.outstanding.saturating_sub(items);
        delivery.complete &= complete;

        if delivery.outstanding == 0 {
            sometimes!("delivery not whole", !delivery.complete);
            let complete = delivery.complete;
            self.deliveries.remove(&ticket);
            self.emit(Effect::Delivered { ticket, complete });
        }
    }

    /// Ends one item of a delivery as durable.
    pub(crate) fn complete_item(&mut self, ticket: Option<Ticket>) {
        self.delivered(ticket, 1, true);
    }

    /// Ends one item as dropped, which makes its delivery incomplete.
    pub(crate) fn fail_item(&mut self, ticket: Option<Ticket>) {
        self.delivered(ticket, 1, false);
    }

    pub(super) fn fail_deliveries(&mut self) {
        let tickets = std::mem::take(&mut self.deliveries).into_keys();
        self.effects.extend(tickets.map(|ticket| Effect::Delivered { ticket, complete: false }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delivery_ends_once_and_is_complete_only_if_all_items_are() {
        let (mut outbox, ticket) = (Outbox::default(), Ticket(7));
        outbox.begin_delivery(ticket, 3);
        outbox.fail_item(Some(ticket));
        outbox.complete_item(Some(ticket));
        assert!(outbox.poll_effect().is_none());
        outbox.complete_item(Some(ticket));
        outbox.complete_item(Some(ticket));
        assert!(matches!(outbox.poll_effect(), Some(Effect::Delivered { ticket: Ticket(7), complete: false })));
        assert!(outbox.poll_effect().is_none());
    }
}
