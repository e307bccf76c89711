//! One node's documents: requests and changes go in, [`Effect`]s come out.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use super::actors::ActorRange;
use super::base::ArrivingBases;
use super::batch::{Batches, Completion, Flush};
use super::compaction::Compaction;
use super::index::Index;
use super::job::{Job, Verdict};
use super::leaf::LeafRole;
use super::open::{Content, Incoming, Open, OpenDocuments, Origin, Waiter};
use super::orphans::Orphans;
use super::rebuild::Cause;
use super::records::{DocKey, DocumentRecord, KnownMember, NodeRecord, Recovered, Snapshot, members_write};
use super::retained::Retained;
use super::scrub::{Reading, Scrub};
use super::serve::Serves;
use super::trim::Trim;
use super::version::Version;
use crate::api::{
    BatchId, DocumentView, EditError, EditId, EditRequest, Edited, Event, HistoryEntry, LoadId, ReadError, ReadId,
    ReviewError,
};
use crate::config::Limits;
use crate::documents::gate::Log;
use crate::documents::{Document, DocumentId, Editor, IdempotencyKey, Scope};
use crate::faults::{Faults, planted};
use crate::identity::{Boot, ChangeHash, NodeId, SessionId};
use crate::sometimes;
use crate::stats::{Queue, Stats};
use crate::storage::Query;
use crate::time::{Instant, Wall};
use crate::wire::DocumentChanges;

/// Identifies a delivery of changes from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Ticket(pub(crate) u64);

#[derive(Debug)]
pub(crate) enum Effect<D> {
    Load {
        load: LoadId,
        query: Query,
    },
    Verify(Job<D>),
    Event(Event),
    /// The node record is durable, so the node may send.
    Started,
    /// The disk had no space for the node record.
    NodeRefused,
    /// Push these local changes, then answer their edits.
    Durable {
        authored: Vec<(DocumentId, Bytes)>,
        edits: Vec<DurableEdit>,
    },
    /// `complete` means that the whole delivery is durable.
    Delivered {
        ticket: Ticket,
        complete: bool,
    },
    /// A change arrived without its dependencies.
    Missing {
        document: DocumentId,
        from: NodeId,
    },
    /// A peer's change does not follow the local base.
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
    /// The node dropped data of this scope.
    Shrunk(Scope),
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
    pub(crate) scope: Scope,
    pub(crate) replicas: usize,
    pub(crate) timeout: std::time::Duration,
}

#[derive(Clone, Debug)]
pub(crate) struct Author {
    pub(crate) node: NodeId,
    pub(crate) boot: Boot,
    pub(crate) zone: String,
}

#[derive(Debug)]
pub(super) enum LoadPurpose {
    Snapshot(DocKey),
    Open(DocKey, Option<Box<Snapshot>>),
    History(ReadId, DocKey, Range<u32>),
    VersionSnapshot(Box<Version>),
    Version(Box<Version>),
    Trim(u64),
    Salvage(DocKey),
    Rebuild(DocKey, Cause),
    Serve(u64),
    Scrub(Box<Reading>),
}

#[derive(Debug)]
pub(crate) struct Replica<D> {
    pub(super) author: Author,
    pub(super) faults: Faults,
    pub(super) limits: Limits,
    pub(super) index: Index,
    pub(super) open: OpenDocuments<D>,
    pub(super) batches: Batches,
    pub(super) orphans: Orphans,
    pub(super) serves: Serves,
    pub(super) loads: BTreeMap<LoadId, LoadPurpose>,
    pub(super) retained: Retained,
    pub(super) leaf: LeafRole,
    pub(super) trim: Option<Trim<D>>,
    pub(super) scrub: Scrub,
    pub(super) arriving: ArrivingBases,
    /// Documents that wait for a peer's base.
    pub(super) outranked: BTreeSet<DocKey>,
    /// Documents whose rows a pending batch replaces or removes.
    pub(super) replacing: BTreeSet<DocKey>,
    pub(super) versions_pending: usize,
    pub(super) tickets: BTreeMap<Ticket, Delivery>,
    pub(super) effects: VecDeque<Effect<D>>,
    pub(super) compaction: Compaction,
    /// Recently pushed documents, which repair skips.
    pub(super) recent: BTreeMap<DocKey, Instant>,
    pub(super) sequence: u64,
    /// Rises when changes are discarded, to prevent actor reuse.
    pub(super) generation: u32,
    /// History requests deferred until `started`. Until then, recovered data may exist only in the page cache.
    early: Vec<(ReadId, DocumentId, Range<u32>)>,
    pub(super) waiting: usize,
    pub(super) incoming_bytes: usize,
    pub(super) last_id: u64,
    pub(super) full_until: Option<Instant>,
    pub(super) failed: bool,
    /// Recovered state is synced, so requests can be answered.
    pub(super) started: bool,
    /// The engine has left or is fenced.
    pub(super) closed: bool,
}

#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) outstanding: usize,
    pub(super) complete: bool,
}

impl<D: Document> Replica<D> {
    pub(crate) fn new(
        author: Author,
        secret: [u8; 32],
        Recovered { documents, retained, rows, .. }: Recovered,
        limits: Limits,
        faults: Faults,
    ) -> Self {
        let mut index = Index::new(secret, faults);
        index.hold(Scope::Global);
        index.hold(Scope::Zone(author.zone.as_str().into()));
        for (key, record) in documents {
            planted!(faults, TombstoneNotRecovered if record.deleted, continue);
            index.update(key, record);
        }
        let retained = retained.open(&author);
        index.recall(retained.removed.unwrap_or(0), retained.timeline.position());
        let mut replica = Self {
            sequence: index.sequence(),
            index,
            open: OpenDocuments::new(limits.log_cache_bytes, limits.document_cache_bytes),
            batches: Batches::new(),
            orphans: Orphans::new(limits.orphans, limits.orphan_bytes, faults),
            serves: Serves::default(),
            loads: BTreeMap::new(),
            tickets: BTreeMap::new(),
            effects: VecDeque::new(),
            compaction: Compaction::default(),
            recent: BTreeMap::new(),
            generation: 0,
            retained,
            leaf: LeafRole::default(),
            trim: None,
            scrub: Scrub::default(),
            arriving: ArrivingBases::default(),
            outranked: BTreeSet::new(),
            replacing: BTreeSet::new(),
            versions_pending: 0,
            early: Vec::new(),
            waiting: 0,
            incoming_bytes: 0,
            last_id: 0,
            full_until: None,
            failed: false,
            started: false,
            closed: false,
            author,
            faults,
            limits,
        };
        planted!(faults, SequenceRestarts, replica.sequence = 0);
        replica.recall_damage(rows);
        replica
    }

    pub(crate) fn pop_effect(&mut self) -> Option<Effect<D>> {
        self.effects.pop_front()
    }

    pub(crate) fn is_recent(&self, key: &DocKey, now: Instant, window: std::time::Duration) -> bool {
        self.recent.get(key).is_some_and(|at| now.since(*at) < window)
    }

    /// Only for a planted bug.
    pub(crate) fn purge(&mut self, key: &DocKey) {
        self.index.remove(key);
        self.open.remove(key);
    }

    pub(crate) fn flush(&mut self) -> Option<Flush> {
        if !self.failed && (self.full_until.is_none() || self.batches.bytes_waiting() > 0) {
            self.save_purged();
        }
        self.batches.flush()
    }

    pub(crate) fn index(&self) -> &Index {
        &self.index
    }

    /// Adopts another cluster's secret.
    pub(crate) fn adopt(&mut self, secret: [u8; 32]) {
        assert!(self.index.is_empty(), "a node with documents keeps its secret");
        self.index = Index::new(secret, self.faults);
        self.index.hold(Scope::Global);
        self.index.hold(Scope::Zone(self.author.zone.as_str().into()));
        self.orphans = Orphans::new(self.limits.orphans, self.limits.orphan_bytes, self.faults);
        self.open = OpenDocuments::new(self.limits.log_cache_bytes, self.limits.document_cache_bytes);
        // Pending deliveries belong to the old cluster.
        let over = std::mem::take(&mut self.tickets).into_keys();
        self.effects.extend(over.map(|ticket| Effect::Delivered { ticket, complete: false }));
    }

    /// Pending writes count too.
    pub(crate) fn is_empty(&self) -> bool {
        self.index.is_empty() && self.sequence == 0
    }

    pub(crate) fn save_node(&mut self, record: &NodeRecord) {
        self.batches.write(record.write());
        self.batches.then(Completion::Node);
    }

    pub(crate) fn save_members(&mut self, members: &[KnownMember]) {
        if !self.failed {
            self.batches.write(members_write(members));
        }
    }

    /// False if the log is not cached.
    pub(crate) fn knows_all(&self, document: &DocumentId, heads: &[ChangeHash]) -> bool {
        let open = self.open.get(&self.index.key(document));
        open.and_then(|open| open.log.as_ref()).is_some_and(|log| log.knows_all(heads))
    }

    /// Like `knows_all`, but the heads must be durable.
    pub(crate) fn stores_all(&self, document: &DocumentId, heads: &[ChangeHash]) -> bool {
        let key = self.index.key(document);
        let log = self.open.get(&key).and_then(|open| open.log.as_ref());
        let (Some(log), Some(record)) = (log, self.index.record(&key)) else { return false };
        heads.iter().all(|head| log.index_of(head).is_some_and(|index| index < record.changes as usize))
    }

    /// Earlier changes for a repair request, since the peer may know none of the current heads.
    pub(crate) fn landmarks(&self, document: &DocumentId) -> Vec<ChangeHash> {
        let open = self.open.get(&self.index.key(document));
        open.and_then(|open| open.log.as_ref()).map(Log::landmarks).unwrap_or_default()
    }

    pub(crate) fn compact_after(&mut self, changes: usize, kept: usize) {
        self.compaction = Compaction { after: changes, kept };
    }

    pub(crate) fn close(&mut self) {
        self.closed = true;
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.failed
    }

    pub(crate) fn is_full(&self) -> bool {
        self.full_until.is_some()
    }

    pub(crate) fn edit(
        &mut self,
        id: EditId,
        (request, editor, once): (EditRequest, Option<Editor>, Option<IdempotencyKey>),
        wall: Wall,
        now: Instant,
        stats: &mut Stats,
    ) {
        if let Err(error) = self.admits_edit(&request, now) {
            self.answer_edit(id, Err(error));
            return;
        }
        let key = self.index.key(&request.document);
        let document = request.document.clone();
        let open = self.open.touch(key, &document);
        open.waiters.push_back(Waiter::Edit { id, request: Box::new(request), editor, once, wall });
        self.waiting += 1;
        self.advance(key, now, stats);
    }

    fn admits_edit(&self, request: &EditRequest, now: Instant) -> Result<(), EditError> {
        if self.closed {
            return Err(EditError::Left);
        }
        if self.failed {
            return Err(EditError::StorageFailed);
        }
        if self.full_until.is_some_and(|until| now < until) {
            sometimes!("edit refused while full");
            return Err(EditError::DiskFull);
        }
        if !request.document.scope().is_held_in(&self.author.zone) {
            return Err(EditError::NotHeldHere);
        }
        let crowded = self.batches.bytes_waiting() >= self.limits.persist_bytes;
        planted!(self.faults, PersistUnbounded, let crowded = false);
        if self.waiting >= self.limits.waiters || crowded {
            sometimes!("edit refused as busy");
            return Err(EditError::Busy);
        }
        Ok(())
    }

    pub(crate) fn read(&mut self, id: ReadId, document: &DocumentId, conflicts: bool, now: Instant, stats: &mut Stats) {
        if let Err(error) = self.admits_read(document) {
            self.answer_read(id, Err(error));
            return;
        }
        let key = self.index.key(document);
        let is_unknown = !self.index.contains(&key) && !self.index.is_hidden(&key) && self.open.get(&key).is_none();
        if is_unknown && !self.retained.holds.contains(document) {
            self.answer_read(id, Err(ReadError::NotFound));
            return;
        }
        let open = self.open.touch(key, document);
        open.waiters.push_back(Waiter::Read { id, conflicts });
        self.waiting += 1;
        self.advance(key, now, stats);
    }

    pub(super) fn admits_read(&self, document: &DocumentId) -> Result<(), ReadError> {
        if !document.scope().is_held_in(&self.author.zone) {
            return Err(ReadError::NotHeldHere);
        }
        if self.waiting >= self.limits.waiters {
            return Err(ReadError::Busy);
        }
        Ok(())
    }

    pub(crate) fn history(&mut self, id: ReadId, document: &DocumentId, changes: Range<u32>) {
        let key = self.index.key(document);
        if let Err(error) = self.admits_read(document) {
            self.answer_history(id, Err(error));
        } else if !self.started && self.failed || self.index.is_hidden(&key) {
            self.answer_history(id, Err(ReadError::Unreadable));
        } else if !self.started {
            self.waiting += 1;
            self.early.push((id, document.clone(), changes));
        } else if let Some(record) = self.index.record(&key) {
            self.waiting += 1;
            self.load(super::history::query(&key, &record, &changes), LoadPurpose::History(id, key, changes));
        } else {
            self.answer_history(id, Err(ReadError::NotFound));
        }
    }

    pub(super) fn load(&mut self, query: Query, purpose: LoadPurpose) -> LoadId {
        self.last_id += 1;
        let load = LoadId(self.last_id);
        self.loads.insert(load, purpose);
        self.effects.push_back(Effect::Load { load, query });
        load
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
            let outstanding = changes.iter().map(|document| document.changes.len()).sum::<usize>() + 1;
            self.tickets.insert(ticket, Delivery { outstanding, complete: true });
        }
        for DocumentChanges { document, changes } in changes {
            let held = document.scope().is_held_in(&self.author.zone);
            planted!(self.faults, ForeignTaken, let held = true);
            let named = document.check().is_ok();
            planted!(self.faults, NameUnchecked, let named = true);
            let entitled = named && held;
            let room = self.incoming_bytes < self.limits.incoming_bytes
                && self.batches.bytes_waiting() < self.limits.persist_bytes
                && !self.failed
                && self.full_until.is_none_or(|until| now >= until);
            if !entitled || !room {
                sometimes!("changes without room", entitled);
                stats.dropped(if entitled { "changes without room" } else { "changes not held here" });
                let is_stored = false;
                planted!(self.faults, RoomlessHeld, let is_stored = entitled);
                self.delivered(ticket, changes.len(), is_stored);
                continue;
            }
            let key = self.index.key(&document);
            let open = self.open.touch(key, &document);
            for chunk in changes {
                self.incoming_bytes += chunk.len();
                open.incoming.push_back(Incoming { chunk, ticket, from: Some(from), origin });
            }
            self.advance(key, now, stats);
        }
        self.delivered(ticket, 1, true);
    }

    pub(super) fn delivered(&mut self, ticket: Option<Ticket>, parts: usize, complete: bool) {
        let Some(ticket) = ticket else { return };
        let Some(delivery) = self.tickets.get_mut(&ticket) else { return };
        delivery.outstanding = delivery.outstanding.saturating_sub(parts);
        delivery.complete &= complete;
        if delivery.outstanding == 0 {
            sometimes!("delivery not whole", !delivery.complete);
            let complete = delivery.complete;
            self.tickets.remove(&ticket);
            self.effects.push_back(Effect::Delivered { ticket, complete });
        }
    }

    pub(crate) fn persisted(&mut self, batch: BatchId, now: Instant, stats: &mut Stats) {
        sometimes!("disk has room again", self.full_until.is_some());
        stats.batches += 1;
        self.full_until = None;
        let mut authored = Vec::new();
        let mut edits = Vec::new();
        // Resume documents only after the index has caught up.
        let mut woken = Vec::new();
        planted!(self.faults, NextBatchCounted, let batch = BatchId(batch.0 + 1));
        for done in self.batches.persisted(batch) {
            match done {
                Completion::Node => self.start(now, stats),
                Completion::Update { key, record, authored: chunk, origin } => {
                    match chunk {
                        Some(chunk) => {
                            stats.changes_authored += 1;
                            authored.push((record.id.clone(), chunk));
                        }
                        None => stats.changes_received += 1,
                    }
                    // Repaired changes are not being pushed, so repair must not skip them.
                    if origin != Origin::Repair {
                        self.recent.insert(key, now);
                    }
                    woken.extend(self.updated(key, *record).then_some(key));
                }
                Completion::Edit(edit) => edits.push(edit),
                Completion::Read { id, answer, .. } => self.answer_read(id, *answer),
                Completion::Review { id, answer } => self.answer_review(id, Ok(answer)),
                Completion::Ticket(ticket) => self.delivered(Some(ticket), 1, true),
                Completion::Removed { key, purged, deleted } => {
                    self.on_removed(key, purged, deleted.map(|summary| *summary));
                    woken.push(key);
                }
                Completion::Trimmed { key, base } => {
                    self.on_trimmed(key, base);
                    woken.push(key);
                }
                Completion::Purged { .. } | Completion::Unsent { .. } => {}
                Completion::Unplaced { number, entry } => {
                    self.on_unplaced_saved(number, entry.map(|entry| *entry), now)
                }
                Completion::Damage { key, damage } => self.on_damage_saved(key, damage.map(|damage| *damage)),
            }
        }
        for key in woken {
            self.advance(key, now, stats);
        }
        planted!(self.faults, PushBeforePersist, authored.clear());
        planted!(self.faults, AckBeforePersist, edits.clear());
        self.effects.push_back(Effect::Durable { authored, edits });
    }

    fn start(&mut self, now: Instant, stats: &mut Stats) {
        self.effects.push_back(Effect::Started);
        if !std::mem::replace(&mut self.started, true) {
            sometimes!("asked before the start", self.waiting > 0);
            self.hold_recovered(now);
            for key in self.open.keys() {
                self.advance(key, now, stats);
            }
            self.answer_early();
        }
    }

    fn answer_early(&mut self) {
        for (id, document, changes) in std::mem::take(&mut self.early) {
            self.waiting -= 1;
            self.history(id, &document, changes);
        }
    }

    /// Returns whether the document has waiters.
    fn updated(&mut self, key: DocKey, record: DocumentRecord) -> bool {
        if self.replacing.remove(&key) || self.index.is_hidden(&key) {
            self.effects.push_back(Effect::Shrunk(record.id.scope().clone()));
        }
        self.index.update(key, record);
        if let Some(summary) = self.index.summary(&key) {
            self.effects.push_back(Effect::Event(Event::Changed(summary)));
        }
        let Some(open) = self.open.get_mut(&key) else { return false };
        if matches!(open.content, Content::Absent) && open.load.is_none() {
            open.unapplied.clear();
        }
        planted!(self.faults, PersistWakesNobody, return false);
        open.is_awaited()
    }

    /// The disk is full; no pending batch was written.
    pub(crate) fn refused(&mut self, batch: BatchId, until: Instant, now: Instant, stats: &mut Stats) {
        // The first refusal already discarded the whole epoch.
        if !self.batches.is_pending(batch) {
            sometimes!("refused in its turn");
            return;
        }
        sometimes!("disk full");
        self.full_until = Some(until);
        let mut again = Vec::new();
        let keys = self.open.keys();
        let lost: Vec<DocKey> = keys
            .iter()
            .filter(|key| {
                let batch = self.open.get(key).and_then(|open| open.batch);
                batch.is_some_and(|batch| self.batches.is_pending(batch))
            })
            .copied()
            .collect();
        self.discard(&EditError::DiskFull, &ReviewError::DiskFull, &mut again);
        self.generation += 1;
        planted!(self.faults, GenerationKept, self.generation -= 1);
        for key in lost {
            self.end_refused_review(key);
            planted!(self.faults, RefusedKept, continue);
            if let Some(open) = self.open.get_mut(&key) {
                open.reset();
            }
        }
        planted!(self.faults, ReadsLostWhenFull, again.clear());
        sometimes!("read asked again", !again.is_empty());
        for (key, id, conflicts) in again {
            match self.index.id(&key) {
                Some(document) => {
                    self.open.touch(key, &document).waiters.push_back(Waiter::Read { id, conflicts });
                    self.waiting += 1;
                }
                None => self.answer_read(id, Err(ReadError::NotFound)),
            }
        }
        for key in self.open.keys() {
            self.advance(key, now, stats);
        }
        self.sequence = self.sequence.max(self.index.sequence());
    }

    /// Permanently fails all unacknowledged requests.
    pub(crate) fn storage_failed(&mut self) {
        sometimes!("storage failed");
        self.failed = true;
        let mut reads = Vec::new();
        self.discard(&EditError::StorageFailed, &ReviewError::StorageFailed, &mut reads);
        for (_, id, _) in reads {
            self.answer_read(id, Err(ReadError::Unreadable));
        }
        for key in self.open.keys() {
            self.fail_waiters(key, &EditError::StorageFailed, &ReviewError::StorageFailed);
        }
        for (id, ..) in std::mem::take(&mut self.early) {
            self.waiting -= 1;
            self.answer_history(id, Err(ReadError::Unreadable));
        }
        self.effects.push_back(Effect::Event(Event::StorageFailed));
    }

    fn discard(&mut self, error: &EditError, review: &ReviewError, reads: &mut Vec<(DocKey, ReadId, bool)>) {
        self.replacing.clear();
        let refused = self.batches.refused();
        self.roll_back_unsent(&refused);
        for done in refused {
            match done {
                Completion::Node => self.effects.push_back(Effect::NodeRefused),
                Completion::Update { .. } | Completion::Removed { .. } | Completion::Unsent { .. } => {}
                Completion::Trimmed { .. } => self.abandon_trim(),
                Completion::Purged { scope, firsts } => {
                    if let Some(state) = self.retained.scopes.get_mut(&scope) {
                        state.purged.save_again(firsts);
                    }
                }
                Completion::Unplaced { number, .. } => self.retry_unplaced(number),
                Completion::Damage { .. } => {
                    self.retained.scopes.values_mut().for_each(|state| state.syncs_wanted += 1)
                }
                Completion::Edit(edit) => self.answer_edit(edit.id, Err(error.clone())),
                Completion::Read { id, key, conflicts, .. } => reads.push((key, id, conflicts)),
                Completion::Review { id, .. } => self.answer_review(id, Err(review.clone())),
                Completion::Ticket(ticket) => {
                    let is_stored = false;
                    planted!(self.faults, HeldWhenRefused, let is_stored = true);
                    self.delivered(Some(ticket), 1, is_stored);
                }
            }
        }
    }

    pub(super) fn answer_edit(&mut self, id: EditId, answer: Result<Edited, EditError>) {
        self.effects.push_back(Effect::Event(Event::Edited(id, answer)));
    }

    pub(super) fn answer_read(&mut self, id: ReadId, answer: Result<DocumentView, ReadError>) {
        self.effects.push_back(Effect::Event(Event::Read(id, answer)));
    }

    pub(super) fn answer_history(&mut self, id: ReadId, answer: Result<Vec<HistoryEntry>, ReadError>) {
        self.effects.push_back(Effect::Event(Event::History(id, answer)));
    }

    pub(crate) fn verdict(&mut self, verdict: Verdict<D>, now: Instant, stats: &mut Stats) {
        let key = verdict.key;
        self.on_verdict(verdict, stats);
        planted!(self.faults, VerdictWakesNobody, return);
        self.advance(key, now, stats);
    }

    pub(crate) fn queues(&self) -> Vec<Queue> {
        vec![
            Queue { name: "persist_bytes", depth: self.batches.bytes_waiting(), limit: self.limits.persist_bytes },
            Queue { name: "waiters", depth: self.waiting, limit: self.limits.waiters },
            Queue { name: "versions", depth: self.versions_pending, limit: self.limits.versions },
            Queue { name: "incoming_bytes", depth: self.incoming_bytes, limit: self.limits.incoming_bytes },
            Queue { name: "orphans", depth: self.orphans.len(), limit: self.limits.orphans },
            Queue { name: "orphan_bytes", depth: self.orphans.bytes(), limit: self.limits.orphan_bytes },
        ]
    }

    pub(crate) fn caches(&self) -> [Queue; 2] {
        let [logs, contents] = self.open.weights();
        [
            Queue { name: "log_cache_bytes", depth: logs, limit: self.limits.log_cache_bytes },
            Queue { name: "document_cache_bytes", depth: contents, limit: self.limits.document_cache_bytes },
        ]
    }

    pub(crate) fn cached_documents(&self) -> usize {
        self.open.len()
    }

    pub(super) fn genesis(&self, id: &DocumentId) -> DocumentId {
        planted!(self.faults, GenesisUnshared, return node_specific(id, self.author.node));
        id.clone()
    }

    pub(crate) fn forget_recent(&mut self, now: Instant) {
        self.recent.retain(|_, at| now.since(*at) < crate::config::RECENT);
    }
}

impl<D: Document> Open<D> {
    pub(super) fn state(&self) -> Option<&DocumentRecord> {
        self.record.as_ref()
    }
}

/// Only for a planted bug.
fn node_specific(id: &DocumentId, node: NodeId) -> DocumentId {
    DocumentId::from_parts(id.scope().clone(), id.collection().into(), format!("{}{node}", id.key()).into())
}
