//! Imports and removals for leaves, and a leaf's record of unsent changes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::actors::number_of;
use super::base::is_part;
use super::batch::Completion;
use super::export::StoredDocument;
use super::index::etag;
use super::maintenance::Task;
use super::open::Origin;
use super::rebuild::Cause;
use super::records::DocKey;
use super::replica::{Delivery, Replica, Ticket};
use super::retained::{UNSENT, meta_write};
use crate::api::Etag;
use crate::documents::{Actor, Document, DocumentId, Editor, Log};
use crate::faults::planted;
use crate::identity::{ChangeHash, NodeId};
use crate::stats::Stats;
use crate::time::Instant;
use crate::wire::DocumentChanges;

/// The sender of imports. It has no session, so the engine sends it no replies.
const OUTSIDE: NodeId = NodeId([0; 16]);
/// These bits of a salt count recreations. The others identify the run.
const RECREATIONS: u64 = 0xffff;
const SYSTEM_PREFIX: &str = "knot.";

#[derive(Debug)]
#[non_exhaustive]
pub enum Transfer {
    /// Stores [checked](StoredDocument::check) changes and pushes them to peers.
    FromLeaf(Vec<Bytes>),
    FromCluster(Vec<Bytes>),
    /// Removes the document without a tombstone, if it still has this etag.
    Forget(Option<Etag>),
    /// On a leaf whose tombstone the cluster has purged: drops the document, and replays it from the change in which
    /// this actor [created](StoredDocument::unsent_creator) it again.
    Recreate(Actor),
    /// On a server: purges an actor whose creation of the document a leaf has replayed, so that no copy of the leaf's
    /// folder can repeat it. Does nothing if the document has changes of this actor.
    PurgeCreator(Actor),
}

/// A leaf's unconfirmed changes of one document. Stored in the same batch as each change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unsent {
    pub changes: u32,
    /// The heads before the first change.
    pub before: Vec<ChangeHash>,
    pub last: ChangeHash,
}

#[derive(Debug, Default)]
pub(super) struct LeafRole {
    pub(super) is_leaf: bool,
    pub(super) editor: Option<Editor>,
}

impl LeafRole {
    /// Only the cluster trims and purges these collections.
    pub(super) fn tracks(&self, collection: &str) -> bool {
        self.is_leaf && !collection.starts_with(SYSTEM_PREFIX)
    }

    /// The cluster accepts a leaf's changes only in the name of its user.
    pub(super) fn editor_of(&self, id: &DocumentId) -> Option<&Editor> {
        self.editor.as_ref().filter(|_| self.tracks(id.collection()))
    }
}

impl<D: Document> Replica<D> {
    pub(crate) fn become_leaf(&mut self, editor: Option<Editor>) {
        self.leaf = LeafRole { is_leaf: true, editor };
    }

    pub(crate) fn stored(&self, id: &DocumentId) -> StoredDocument {
        let key = self.index.key(id);
        let record = self.index.record(&key);
        let staged = self.open.get(&key).and_then(|open| open.record.as_ref()).map_or(0, |record| record.changes);
        let in_flight = staged.saturating_sub(record.as_ref().map_or(0, |record| record.changes));
        let durable = |unsent: &Unsent| Unsent { changes: unsent.changes.saturating_sub(in_flight), ..unsent.clone() };
        let may_have_snapshot = record.as_ref().is_some_and(|record| self.may_be_cut(record));
        StoredDocument {
            id: id.clone(),
            unsent: self.retained.unsent.get(id).map(durable),
            key,
            record,
            may_have_snapshot,
        }
    }

    pub(crate) fn is_replaying(&self, id: &DocumentId) -> bool {
        self.retained.holds.contains(id) || self.replacing.contains(&self.index.key(id))
    }

    pub(crate) fn unsent(&self) -> &BTreeMap<DocumentId, Unsent> {
        &self.retained.unsent
    }

    pub(crate) fn transfer(
        &mut self,
        ticket: Ticket,
        document: DocumentId,
        transfer: Transfer,
        now: Instant,
        stats: &mut Stats,
    ) {
        self.tickets.insert(ticket, Delivery { outstanding: 1, complete: true });
        let (origin, changes) = match transfer {
            _ if self.closed => return self.delivered(Some(ticket), 1, false),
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

    pub(super) fn recreate(&mut self, key: DocKey, ticket: Ticket, creator: &Actor) {
        let actors = self.open.get(&key).and_then(|open| open.log.as_ref()).into_iter().flat_map(Log::actors);
        let mut others: BTreeSet<Actor> = actors.cloned().collect();
        if others.remove(creator) {
            self.start_rebuild(key, Cause::Purged(others, Some(ticket)));
        } else {
            self.delivered(Some(ticket), 1, false);
        }
    }

    pub(super) fn purge_creator(&mut self, key: DocKey, ticket: Ticket, creator: &Actor) {
        let open = self.open.get(&key).filter(|_| !self.index.is_hidden(&key));
        let Some((id, log)) = open.and_then(|open| Some((&open.id, open.log.as_ref()?))) else {
            return self.delivered(Some(ticket), 1, false);
        };
        let is_unused = log.actors().all(|actor| actor != creator);
        planted!(self.faults, CreatorKept, let is_unused = false);
        let Some(number) = number_of(creator).filter(|_| is_unused) else {
            return self.delivered(Some(ticket), 1, true);
        };
        let scope = id.scope().clone();
        self.purge_actors(&scope, vec![number], None);
        // A batch needs a write, even if the actor was purged already.
        self.scope_state_mut(&scope).into_iter().for_each(|state| state.purged.save_again([number]));
        self.save_purged();
        self.batches.then(Completion::Ticket(ticket));
    }

    pub(super) fn forget(&mut self, key: DocKey, ticket: Ticket, expected: Option<Etag>) {
        let Some(open) = self.open.get(&key).filter(|_| self.index.heads(&key).map(etag) == expected) else {
            return self.delivered(Some(ticket), 1, false);
        };
        self.set_unsent(key, open.id.clone(), None);
        // The document may return without this run's latest changes, whose numbers must not be reused.
        self.generation += 1;
        self.clear(key);
        self.remove_record(key, true);
        self.end_damage(key);
        self.batches.then(Completion::Ticket(ticket));
    }

    /// Call before appending the change.
    pub(super) fn note_unsent(&mut self, key: DocKey, last: ChangeHash) {
        let Some(open) = self.open.get(&key).filter(|open| self.leaf.tracks(open.id.collection())) else { return };
        let before = open.record.as_ref().map(|record| record.heads.clone()).unwrap_or_default();
        let known = self.retained.unsent.get(&open.id).cloned().unwrap_or(Unsent { changes: 0, before, last });
        self.set_unsent(key, open.id.clone(), Some(Unsent { changes: known.changes.saturating_add(1), last, ..known }));
    }

    pub(crate) fn confirm(&mut self, stored: &StoredDocument) {
        let (Some(sent), Some(known)) = (&stored.unsent, self.retained.unsent.get(&stored.id)) else { return };
        let changes = known.changes.saturating_sub(sent.changes);
        let rest = (changes > 0).then(|| Unsent { changes, before: stored.heads().to_vec(), last: known.last });
        self.set_unsent(stored.key, stored.id.clone(), rest);
    }

    pub(super) fn forget_unsent(&mut self, key: DocKey, id: &DocumentId) {
        if self.retained.unsent.contains_key(id) {
            self.set_unsent(key, id.clone(), None);
        }
    }

    fn set_unsent(&mut self, key: DocKey, id: DocumentId, unsent: Option<Unsent>) {
        let entry = unsent.map(|unsent| (id.clone(), unsent));
        self.batches.write(meta_write(UNSENT, &key.0, entry.as_ref()));
        let previous = self.retained.unsent.remove(&id).map(Box::new);
        self.retained.unsent.extend(entry);
        self.batches.then(Completion::Unsent { id, previous });
    }

    pub(super) fn roll_back_unsent(&mut self, refused: &[Completion]) {
        for done in refused.iter().rev() {
            if let Completion::Unsent { id, previous } = done {
                self.retained.unsent.remove(id);
                self.retained.unsent.extend(previous.clone().map(|previous| (id.clone(), *previous)));
            }
        }
    }

    /// A recreation gets a new actor, which shows whether a purge has seen it.
    pub(super) fn leaf_actor(&self, key: &DocKey, id: &DocumentId) -> Option<Actor> {
        self.leaf.tracks(id.collection()).then_some(())?;
        let (node, log) = (self.author.node, self.open.get(key)?.log.as_ref()?);
        let run = u64::from_be_bytes(*Actor::new(node, &self.author.boot, id, self.generation).0.last_chunk()?)
            & !RECREATIONS;
        let used = log.actors().filter_map(Actor::salt).filter(|salt| salt & !RECREATIONS == run).max();
        let count = used.map_or(0, |salt| (salt & RECREATIONS) + u64::from(log.is_deleted()));
        Some(Actor::of_leaf(node, id, run | count.min(RECREATIONS)))
    }
}
