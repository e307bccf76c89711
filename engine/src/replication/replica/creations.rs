//! Stores new documents without opening them.
//!
//! A small document that consists of one change needs neither a log nor content in memory. Its rows follow from the
//! change and its JSON, which [pure functions](crate::documents::creations) have prepared. The replica only checks that
//! the name is unused, and writes the rows of all such documents into one buffer, with one completion.
//!
//! Four laws hold:
//!
//! 1. The rows, the answer and the events equal those of an open document, except that a peer's value is stored too.
//! 2. Only a name of which this node knows nothing is created here. Every other request takes the general path.
//! 3. Whatever arrives for the document before it is durable opens it, and waits for that batch.
//! 4. The edits of one document take effect in the order of their group, whichever path each takes.
//!
//! A single edit or push is the case of one document.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use super::Replica;
use super::storage::{DurableChange, FollowUps};
use crate::api::{EditId, EditOptions, Edited, Event, Summary};
use crate::causal::Dot;
use crate::documents::creations::{CheckedCreation, Creation, CreationChecker, Sealer, Stored};
use crate::documents::{ACTOR_BYTES, Creations, Document, DocumentId, Lifetime, Ttl};
use crate::faults::planted;
use crate::identity::ChangeHash;
use crate::marks::upkeep;
use crate::replication::open::queue::QueuedEdit;
use crate::replication::open::renewal::Renewal;
use crate::replication::retention::actors::number_of_bytes;
use crate::replication::store::author::is_system;
use crate::replication::store::base::Rank;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::countdowns::{Countdown, Countdowns};
use crate::replication::store::index::etag;
use crate::replication::store::new_documents::{NewDocument, NewRows};
use crate::replication::store::outbox::{DurableEdit, Effect};
use crate::replication::store::records::{DocKey, DocumentRecord};
use crate::stats::Stats;
use crate::time::{Instant, Wall};

/// What the edits of some [`Creations`] have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SharedEdit<'a> {
    /// The id of the first edit. The others follow it.
    pub(crate) first: EditId,
    pub(crate) options: &'a EditOptions,
    /// Whether an edit of an existing document must fail.
    pub(crate) only_creates: bool,
    pub(crate) replicas: usize,
    pub(crate) timeout: Duration,
    pub(crate) wall: Wall,
    /// The time that most members agree on.
    pub(crate) clock: Option<Wall>,
}

/// What a document's only change says about its index record.
struct FirstChange {
    hash: ChangeHash,
    wall: Wall,
    lifetime: Option<Lifetime>,
    origin: Origin,
    sequence: u64,
    uptime_ms: u64,
}

impl<D: Document> Replica<D> {
    /// Writes each document that is new, and answers each PUT that would change nothing. Returns the indexes of the
    /// other PUTs, which need ordinary edits.
    pub(crate) fn create_all(&mut self, creations: &Creations, edit: SharedEdit<'_>, now: Instant) -> Vec<usize> {
        let all = creations.documents();
        let Some(Creation { id: first, .. }) = all.first() else { return Vec::new() };
        if !self.may_create(first, edit.options) || self.admits_write(first, false, now).is_err() {
            return (0..all.len()).collect();
        }

        // All documents are in one collection, so their changes have one message.
        let uptime_ms = self.retained.uptime_ms(now);
        let renewal = Renewal::Requested(edit.options.ttl, edit.clock);
        let lifetime = renewal.resolve(None, uptime_ms).lifetime;
        let editor = self.store.author().editor_of(first, edit.options.editor.as_ref());
        let sealer = Sealer::new(edit.wall, editor, lifetime, self.records_deadline_as_kept(first, renewal));
        let nodes_max = self.store.faults_of_edits(first).nodes_max();

        let mut rows = NewRows::with_capacity(all.len(), creations.size_bytes());
        let mut answers = Vec::with_capacity(all.len());
        let mut unchanged = Vec::new();
        let mut left = Vec::new();
        let mut keys_left = BTreeSet::new();
        for (index, (creation, key)) in all.iter().zip(self.keys_of(creations.ids())).enumerate() {
            let Creation { id, nodes, .. } = creation;
            // The ordinary edits are queued afterwards, and a later PUT of the same document must not overtake them.
            planted!(self.store.faults(), LineOvertakes, keys_left.clear());
            if keys_left.contains(&key) {
                left.push(index);
                continue;
            }
            if !self.is_unused(&key, id) || *nodes > nodes_max {
                if let Some(edited) = self.answer_if_same(&key, creation, edit) {
                    unchanged.push(edit.answer(index, id, edited));
                } else {
                    left.push(index);
                    keys_left.insert(key);
                }
                continue;
            }

            let actor = self.take_new_actor(id);
            let sequence = self.store.next_sequence();
            let created = rows.push(key, creations.json(creation), |out| {
                let hash = sealer.append(out, creations, creation, &actor);
                FirstChange { hash, wall: edit.wall, lifetime, origin: Origin::Here, sequence, uptime_ms }.record(id)
            });
            self.open.begin_creation(&self.store, key);

            // A causal token names only the last documents of a request. It then need not load their logs.
            if all.len() - index <= crate::causal::DOCUMENTS_COVERED {
                let dot = Dot { actor: number_of_bytes(&actor).to_be_bytes(), seq: 1 };
                self.awaited.record_heads(key, sequence, vec![dot]);
            }
            let edited = Edited { etag: created.etag, created: true, changed: true, held_by: 0, replicated: false };
            answers.push(edit.answer(index, id, edited));
        }

        upkeep!("created in a group", rows.len() > 1);
        upkeep!("created beside an ordinary edit", !rows.is_empty() && !left.is_empty());
        if !rows.is_empty() {
            self.store.write_new(rows, Origin::Here);
        }
        for answer in answers {
            self.store.then(Completion::Edit(answer));
        }
        if !unchanged.is_empty() {
            upkeep!("put answered unopened");
            self.store.outbox.emit(Effect::Durable { authored: Vec::new(), edits: unchanged });
        }
        left
    }

    /// Writes a single edit if it creates a small document. Returns false if it needs the general path.
    pub(super) fn create(&mut self, key: &DocKey, queued: &QueuedEdit, now: Instant) -> bool {
        let QueuedEdit { id: first, request, options, wall, clock, .. } = queued;
        let document = &request.document;

        // A document that does not exist fails every `If-Match`, and passes every `If-None-Match`.
        if request.precondition.if_match.is_some()
            || !self.may_create(document, options)
            || !self.is_unused(key, document)
        {
            return false;
        }
        let Some(creations) = Creations::from_edit(document, &request.edit) else { return false };

        let (replicas, timeout) = (request.replicas, request.timeout);
        let edit =
            SharedEdit { first: *first, options, only_creates: true, replicas, timeout, wall: *wall, clock: *clock };
        self.create_all(&creations, edit, now).is_empty()
    }

    /// Whether [`Replica::store_checked`] may store changes that have arrived in this way.
    pub(super) fn stores_checked(&self, origin: Origin) -> bool {
        // A leaf's change must be pushed, and has rules of its own.
        self.skips_opening() && origin != Origin::Leaf
    }

    /// Adds a peer's first change to `rows`. Returns false if it needs the general path.
    pub(super) fn store_checked(
        &mut self,
        rows: &mut NewRows,
        (key, id): (DocKey, &DocumentId),
        change: &Bytes,
        (checker, checked): (&CreationChecker, &CheckedCreation),
        origin: Origin,
        now: Instant,
    ) -> bool {
        let CheckedCreation { hash, actor, wall, lifetime, .. } = *checked;
        let is_purged = self.retained.is_number_purged(id.scope(), number_of_bytes(&actor)) == Some(true);
        if is_purged || is_system(id.collection()) || !self.is_unused(&key, id) {
            return false;
        }

        let sequence = self.store.next_sequence();
        let uptime_ms = self.retained.uptime_ms(now);
        rows.push(key, checker.json(checked), |out| {
            out.extend_from_slice(change);
            FirstChange { hash, wall, lifetime, origin, sequence, uptime_ms }.record(id)
        });
        self.open.begin_creation(&self.store, key);
        true
    }

    /// Enters durable documents into the index.
    pub(super) fn on_created(
        &mut self,
        documents: Vec<NewDocument>,
        origin: Origin,
        follow_ups: &mut FollowUps,
        now: Instant,
        stats: &mut Stats,
    ) {
        self.index().prefetch(documents.iter().map(|document| &document.key));
        for NewDocument { key, record, etag, authored } in documents {
            let (id, sequence, modified) = (record.id.clone(), record.sequence, record.modified());
            self.open.end_creation(&key);
            self.on_durable(DurableChange { key, record, authored, origin }, follow_ups, now, stats);

            // The etag is known, so this spares the lookup and the hash of `Store::report_change`.
            if !self.index().is_hidden(&key) {
                let summary = Summary { id, etag, deleted: false, revived: false, sequence, modified, changes: 1 };
                self.store.outbox.event(Event::Changed(summary));
            }
        }
    }

    /// The keys of documents that are about to be looked up.
    pub(super) fn keys_of<'a>(&self, ids: impl Iterator<Item = &'a DocumentId>) -> Vec<DocKey> {
        let keys: Vec<DocKey> = ids.map(|id| self.index().key(id)).collect();
        self.index().prefetch(keys.iter());
        keys
    }

    /// Whether new documents can stay closed. Without stored values, the first read would open them anyway.
    fn skips_opening(&self) -> bool {
        // These bugs are planted in the general path.
        planted!(self.store.faults(), GenesisUnshared, return false);
        planted!(self.store.faults(), PushBeforePersist, return false);
        planted!(self.store.faults(), AckBeforePersist, return false);

        D::TAKES_CREATIONS && self.open.keeps_values() && self.store.is_started() && !self.store.avoids_shortcuts()
    }

    /// Whether an edit with these options can create this document, or another of its collection, without opening it.
    fn may_create(&self, id: &DocumentId, options: &EditOptions) -> bool {
        // Such an edit has a note, or depends on a version.
        let needs_content = options.key.is_some() || options.horizon.is_some() || options.base.is_some();
        // The server reads its own records at once, and a leaf counts its unsent changes in the log.
        let needs_log = is_system(id.collection()) || self.store.author().tracks(id.collection());
        self.skips_opening() && !needs_content && !needs_log
    }

    /// Whether this node knows nothing of the document: no change, no damage and no late edit.
    fn is_unused(&self, key: &DocKey, id: &DocumentId) -> bool {
        !self.index().contains(key) && self.open.is_closed(key) && !self.is_recovering(key, id)
    }

    fn is_recovering(&self, key: &DocKey, id: &DocumentId) -> bool {
        self.index().is_hidden(key) || self.recovery.healing.concerns(key) || self.recovery.unplaced.delays_requests(id)
    }

    /// The answer to a PUT that would change nothing, as the document's stored value has shown.
    fn answer_if_same(&self, key: &DocKey, creation: &Creation, edit: SharedEdit<'_>) -> Option<Edited> {
        let Stored::Same(sequence) = creation.stored else { return None };
        let record = self.index().record(key)?;

        // An edit of a document with concurrent changes or a deadline can do more than write its value.
        let is_settled = record.heads.len() == 1 && record.countdowns.is_none() && record.quarantined == 0;
        let renews = matches!(edit.options.ttl, Ttl::For(_) | Ttl::Forever);
        if record.sequence != sequence || !is_settled || renews || edit.only_creates {
            return None;
        }
        if !self.open.is_at_rest(&self.store, key) || self.is_recovering(key, &creation.id) {
            return None;
        }
        Some(Edited { etag: etag(&record.heads), created: false, changed: false, held_by: 0, replicated: false })
    }

    /// The actor that `choose_actor` would take for the document.
    fn take_new_actor(&mut self, id: &DocumentId) -> [u8; ACTOR_BYTES] {
        self.retained.take_new_actor(&self.store, id.scope()).unwrap_or_else(|| {
            let actor = self.store.author().hashed_actor(id, self.store.faults());
            actor.0[..].try_into().expect("a local actor names its node")
        })
    }
}

impl SharedEdit<'_> {
    pub(crate) const fn id_of(&self, index: usize) -> EditId {
        EditId(self.first.0 + index as u64)
    }

    fn answer(&self, index: usize, document: &DocumentId, edited: Edited) -> DurableEdit {
        let Self { replicas, timeout, .. } = *self;
        let edited = Edited { replicated: replicas == 0, ..edited };
        DurableEdit { id: self.id_of(index), edited, document: document.clone(), replicas, timeout }
    }
}

impl FirstChange {
    fn record(self, id: &DocumentId) -> DocumentRecord {
        let countdown = self.lifetime.map(|lifetime| Countdown::new(self.hash, lifetime, self.uptime_ms));
        DocumentRecord {
            id: id.clone(),
            heads: vec![self.hash],
            deleted: false,
            revived: false,
            sequence: self.sequence,
            modified: self.wall.0,
            changes: 1,
            verified: u32::from(self.origin == Origin::Here),
            quarantined: 0,
            base: Rank::default(),
            countdowns: countdown.map(Countdowns::from_creation),
            expired: false,
        }
    }
}
