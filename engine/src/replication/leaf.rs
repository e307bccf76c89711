//! Both ends of a leaf's sync: what a server and a leaf send and store, and the changes that a leaf has yet to send.
//!
//! A leaf is a replica outside the cluster, which syncs some documents on behalf of one user. It takes no part in the
//! members' push or repair. Instead, one side [`export`]s changes, and the other side stores them with a [`Transfer`].
//! The leaf protocol calls that a pull if the leaf receives, and a push if it sends.
//!
//! The cluster does not wait for leaves before it trims, so a leaf's edits can be [late](super::recovery#on-a-leaf).
//!
//! | Module | Job |
//! |---|---|
//! | [`export`] | finds the changes that the other side lacks |
//! | [`check`] | validates a leaf's changes on a server |
//! | [`shared`] | hides what was removed before a share |
//! | [`unsent`] | tells a leaf what its own changes have done |
//! | [`discard`] | gives a document up, and lists its unsent edits |
//!
//! # Unsent changes
//!
//! A leaf keeps an [`Unsent`] entry for each document with changes that the cluster has not confirmed:
//!
//! 1. `note_unsent` counts each local change.
//! 2. `stored` describes the durable changes, which the leaf then sends.
//! 3. `confirm` subtracts those once the cluster holds them, and removes the entry at zero.
//!
//! An entry changes in memory at once. `on_saved` makes that final, and `roll_back` undoes it if the disk refuses.
//!
//! # Recreations
//!
//! An offline leaf can create a deleted document again, while the cluster purges the tombstone. The leaf's change then
//! depends on history that the cluster no longer admits:
//!
//! 1. With [`Transfer::Recreate`], the leaf drops the log, and replays its edits into a new document.
//! 2. An old copy of the leaf's folder still has the dropped change, and would create the document a second time. So
//!    the leaf reports that change's actor, and its server purges the actor with [`Transfer::PurgeCreator`].

pub(crate) mod check;
pub(crate) mod discard;
pub(crate) mod export;
pub(crate) mod shared;
mod unsent;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use self::discard::{BegunDiscard, Discard};
use super::open::Documents;
use super::open::queue::Cause;
use super::open::rewrite::Clearance;
use super::readers::long_logs::LongLogs;
use super::readers::stored_document::{StoredDocument, Unsent};
use super::recovery::{Recovery, RecoveryContext};
use super::retention::actors::number_of;
use super::store::batch::{Completion, RecordRemoval};
use super::store::index::etag;
use super::store::meta::{UNSENT, document_in, meta_write};
use super::store::outbox::Ticket;
use super::store::records::{Corrupt, DocKey, decode};
use super::store::{LocalAuthor, Store};
use crate::api::Etag;
use crate::documents::{Actor, Document, DocumentId, Log};
use crate::faults::planted;
use crate::identity::{ChangeHash, NodeId};
use crate::storage::{Table, Write};

/// A leaf's actors of one document differ in a number, their salt. These bits of it count recreations, and the others
/// identify the run.
const RECREATIONS_MASK: u64 = 0xffff;

/// A change to one document that comes from outside the cluster's own protocols.
#[derive(Debug)]
#[non_exhaustive]
pub enum Transfer {
    /// Stores [checked](StoredDocument::check) changes and pushes them to peers.
    FromLeaf(Vec<Bytes>),
    /// On a leaf: stores an [`Export`](export::Export) of a server.
    FromCluster(Vec<Bytes>),
    /// Removes the document without a tombstone, if it still has this etag.
    Forget(Option<Etag>),
    /// On a leaf: drops the document, and replays it from the change in which this actor
    /// [created](StoredDocument::unsent_creator) it again. For use once the cluster has purged the earlier tombstone.
    Recreate(Actor),
    /// On a server: purges the actor of a leaf's [`Transfer::Recreate`], so that no copy of the leaf's folder can
    /// repeat the replay. Does nothing if the document has changes of this actor.
    PurgeCreator(Actor),
    /// On a leaf: removes the document without a tombstone, and stores rows that list its edits in the same batch.
    #[doc(hidden)]
    Discard(Discard),
    /// On a leaf: replaces the document's unplaced edit of this number with these rows, in one batch.
    #[doc(hidden)]
    Relist(u64, Vec<Write>),
}

/// The unsent changes of a leaf. A server has none.
#[derive(Debug, Default)]
pub(crate) struct Leaf {
    unsent: BTreeMap<DocumentId, Unsent>,
    /// What each pending write of `unsent` has replaced, in the order of their completions.
    undo: VecDeque<(DocumentId, Option<Unsent>)>,
    /// The discards that wait until their documents are quiet.
    discards: BTreeMap<Ticket, Discard>,
    /// Both ends of a sync use this.
    pub(crate) long_logs: LongLogs,
}

impl Leaf {
    /// Reads a row of [`Table::Meta`], if it belongs to this part.
    pub(crate) fn recover(&mut self, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        if key.starts_with(UNSENT) {
            let (document, unsent) = decode(Table::Meta, value)?;
            self.unsent.insert(document, unsent);
        }
        Ok(())
    }

    /// Restores a damaged row from memory. Ignores unrelated keys.
    pub(crate) fn rewrite(&self, store: &mut Store, key: &[u8]) {
        if let Some(id) = document_in(key, UNSENT).and_then(|document| store.index().id(&document)) {
            store.write(meta_write(key, &[], self.unsent.get_key_value(&id).as_ref()));
        }
    }

    pub(crate) const fn unsent(&self) -> &BTreeMap<DocumentId, Unsent> {
        &self.unsent
    }

    /// The document's durable state, for reads on another task.
    pub(crate) fn stored(&self, store: &Store, open: &Documents<impl Document>, id: &DocumentId) -> StoredDocument {
        let key = store.index().key(id);
        let record = store.index().record(&key);

        // Only durable changes can be sent, so the count leaves out those that are still being written.
        let including_pending = open.get(&key).and_then(|open| open.record()).map_or(0, |record| record.changes);
        let in_flight = including_pending.saturating_sub(record.as_ref().map_or(0, |record| record.changes));
        let unsent = self
            .unsent
            .get(id)
            .map(|unsent| Unsent { changes: unsent.changes.saturating_sub(in_flight), ..unsent.clone() });

        let may_have_snapshot = record.as_ref().is_some_and(|record| open.may_be_cut(record));
        StoredDocument {
            id: id.clone(),
            unsent,
            key,
            record,
            may_have_snapshot,
            long_logs: self.long_logs.clone(),
            is_damaged: store.index().is_hidden(&key),
        }
    }

    /// Counts a local change of a synced document as unsent. Call before appending it.
    pub(crate) fn note_unsent(
        &mut self,
        store: &mut Store,
        open: &Documents<impl Document>,
        key: DocKey,
        last: ChangeHash,
    ) {
        let Some(open) = open.get(&key).filter(|open| store.author().tracks(open.id().collection())) else { return };
        let before = open.record().map(|record| record.heads.clone()).unwrap_or_default();
        let known = self.unsent.get(open.id()).cloned().unwrap_or(Unsent { changes: 0, before, last });
        let unsent = Unsent { changes: known.changes.saturating_add(1), last, ..known };
        self.set_unsent(store, key, open.id().clone(), Some(unsent));
    }

    /// Records that the cluster holds all of `stored`.
    pub(crate) fn confirm(&mut self, store: &mut Store, stored: &StoredDocument) {
        let Some(sent) = &stored.unsent else { return };
        let Some(known) = self.unsent.get(&stored.id) else { return };

        // Changes that were written since `stored` was taken stay unsent.
        let changes = known.changes.saturating_sub(sent.changes);
        let rest = (changes > 0).then(|| Unsent { changes, before: stored.heads().to_vec(), last: known.last });
        self.set_unsent(store, stored.key, stored.id.clone(), rest);
    }

    pub(crate) fn forget_unsent(&mut self, store: &mut Store, key: DocKey, id: &DocumentId) {
        if self.unsent.contains_key(id) {
            self.set_unsent(store, key, id.clone(), None);
        }
    }

    /// Replaces or removes a document's entry, in memory and in the open batch.
    fn set_unsent(&mut self, store: &mut Store, key: DocKey, id: DocumentId, unsent: Option<Unsent>) {
        let entry = unsent.map(|unsent| (id.clone(), unsent));
        store.write(meta_write(UNSENT, &key.0, entry.as_ref()));
        store.then(Completion::Unsent);

        let previous = self.unsent.remove(&id);
        self.unsent.extend(entry);
        self.undo.push_back((id, previous));
    }

    /// Call when the oldest pending write is durable.
    pub(crate) fn on_saved(&mut self) {
        self.undo.pop_front();
    }

    /// Restores the durable counts. Call when the disk has refused all pending batches.
    pub(crate) fn roll_back(&mut self) {
        while let Some((id, previous)) = self.undo.pop_back() {
            match previous {
                Some(previous) => self.unsent.insert(id, previous),
                None => self.unsent.remove(&id),
            };
        }
    }

    pub(crate) fn queue_discard(&mut self, ticket: Ticket, discard: Discard) {
        self.discards.insert(ticket, discard);
    }

    pub(crate) fn cancel_discard(&mut self, store: &mut Store, ticket: Ticket) {
        self.discards.remove(&ticket);
        store.outbox.fail_item(Some(ticket));
    }

    /// Runs [`Transfer::Discard`], as a rebuild that leaves no log.
    pub(crate) fn discard<D: Document>(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        recovery: &mut Recovery<D>,
        key: DocKey,
        ticket: Ticket,
    ) {
        let Some((discard, open)) = self.discards.remove(&ticket).zip(cx.open.get(&key)) else {
            return cx.store.outbox.fail_item(Some(ticket));
        };
        let stored = self.stored(cx.store, cx.open, open.id());
        recovery.start_rebuild(cx, key, Cause::Discard(Box::new(BegunDiscard { discard, stored }), ticket));
    }

    /// Runs [`Transfer::Forget`].
    pub(crate) fn forget<D: Document>(
        &mut self,
        cx: &mut RecoveryContext<'_, D>,
        recovery: &mut Recovery<D>,
        key: DocKey,
        ticket: Ticket,
        expected: Option<Etag>,
    ) {
        // With another etag, the document has changes that the caller has not decided to drop.
        if cx.store.index().heads(&key).map(etag) != expected {
            return cx.store.outbox.fail_item(Some(ticket));
        }
        let Some(open) = cx.open.get(&key) else {
            return cx.store.outbox.fail_item(Some(ticket));
        };

        self.set_unsent(cx.store, key, open.id().clone(), None);
        // The document may return without this run's latest changes, whose numbers must not be reused.
        cx.store.renew_actors();
        cx.retained.clear(cx.store, cx.open, key, Clearance::Discarded(Vec::new()));
        cx.open.remove_record(cx.store, key, RecordRemoval::Purged);
        recovery.healing.end(cx, key);
        cx.store.then(Completion::Ticket(ticket));
    }
}

/// Runs [`Transfer::Recreate`].
pub(crate) fn recreate<D: Document>(
    cx: &mut RecoveryContext<'_, D>,
    recovery: &mut Recovery<D>,
    key: DocKey,
    ticket: Ticket,
    creator: &Actor,
) {
    let node = cx.store.author().node();
    let purged = cx.open.get(&key).and_then(|open| actors_before_recreation(open.log()?, open.id(), node, creator));
    match purged {
        Some(purged) => recovery.start_rebuild(cx, key, Cause::Purged(purged, Some(ticket))),
        None => cx.store.outbox.fail_item(Some(ticket)),
    }
}

/// The actors that a leaf treats as purged when it creates a document again. `None` if the log lacks the creator.
///
/// A leaf does not learn which actors the cluster has purged. It only knows that the creator is not among them. Nor
/// are its own later actors, because the cluster can hold their changes only together with the creator's.
fn actors_before_recreation(log: &Log, id: &DocumentId, leaf: NodeId, creator: &Actor) -> Option<BTreeSet<Actor>> {
    let creator_position = log.actors().position(|actor| actor == creator)?;

    let mut purged = BTreeSet::new();
    for (position, actor) in log.actors().enumerate() {
        if position < creator_position || !actor.is_of_leaf(leaf, id) {
            purged.insert(actor.clone());
        }
    }
    Some(purged)
}

/// Runs [`Transfer::PurgeCreator`].
pub(crate) fn purge_creator(cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, ticket: Ticket, creator: &Actor) {
    // A damaged log cannot prove that the actor is unused.
    if cx.store.index().is_hidden(&key) {
        return cx.store.outbox.fail_item(Some(ticket));
    }
    let Some((scope, log)) = cx.open.get(&key).and_then(|open| Some((open.id().scope(), open.log()?))) else {
        return cx.store.outbox.fail_item(Some(ticket));
    };

    // Purging an actor of this log would drop its changes on every server.
    let is_unused = log.actors().all(|actor| actor != creator);
    planted!(cx.store.faults(), CreatorKept, let is_unused = false);
    let number = match number_of(creator) {
        Some(number) if is_unused => number,
        Some(_) | None => return cx.store.outbox.complete_item(Some(ticket)),
    };

    cx.retained.purge_actors(cx.store, scope, vec![number], None);
    // The ticket completes with a batch, and a batch needs a write. So save the actor even if it was purged already.
    cx.retained.save_again(scope, vec![number]);
    cx.retained.save_purged(cx.store);
    cx.store.then(Completion::Ticket(ticket));
}

/// The actor for a leaf's edit of a synced document. `None` for any other edit.
///
/// A recreation gets a new actor. The purged actors then show whether the cluster has purged only the old document, or
/// the new one too.
pub(crate) fn actor(author: &LocalAuthor, id: &DocumentId, log: Option<&Log>) -> Option<Actor> {
    if !author.tracks(id.collection()) {
        return None;
    }
    let log = log?;

    // This actor never writes. It only supplies a hash that differs for each run and generation.
    let hash_source = Actor::new(author.node(), author.boot(), id, author.generation());
    let run = u64::from_be_bytes(*hash_source.0.last_chunk()?) & !RECREATIONS_MASK;

    // Go on with this run's latest actor, or take the next one if the edit creates the document again.
    let last_salt = log.actors().filter_map(Actor::salt).filter(|salt| salt & !RECREATIONS_MASK == run).max();
    let recreations = match last_salt {
        None => 0,
        Some(salt) if log.is_deleted() => (salt & RECREATIONS_MASK) + 1,
        Some(salt) => salt & RECREATIONS_MASK,
    };
    Some(Actor::of_leaf(author.node(), id, run | recreations.min(RECREATIONS_MASK)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replication::store::tests::{id, store};

    #[test]
    fn a_refused_batch_restores_the_durable_count() {
        let (mut store, mut leaf) = (store(), Leaf::default());
        let key = store.index().key(&id("one"));
        for changes in 1..=3 {
            let unsent = Unsent { changes, before: Vec::new(), last: ChangeHash([0; 32]) };
            leaf.set_unsent(&mut store, key, id("one"), Some(unsent));
        }
        leaf.on_saved();
        leaf.roll_back();
        assert_eq!(leaf.unsent()[&id("one")].changes, 1);
    }
}
