//! One node's copy of the documents. Requests and changes go in, and [`Effect`]s and [`Job`]s come out.
//!
//! The replica consists of parts, which the fields of [`Replica`] describe. This file builds them and passes simple
//! calls on. The modules below route the work that involves several parts.
//!
//! | Module | Routes |
//! |---|---|
//! | [`requests`] | what clients and peers ask, to a reader or into a document's queue |
//! | [`arrivals`] | the changes of peers, to `creations` or into a document's queue |
//! | [`creations`] | small new documents, into a batch without opening them |
//! | [`steps`] | what waits in those queues, to the part that serves it |
//! | [`changes`] | each new change, to every part that must know of it |
//! | [`drafts`] | a change that only records an idempotency key, or replays an edit with a base, into the log |
//! | [`corrections`] | the changes that remove duplicates or repeat a delete, into the log |
//! | [`storage`] | completions, rows and verdicts, back to the part that asked for them |
//! | [`upkeep`] | the engine's rounds and full syncs, to retention and recovery |
//! | [`deadlines`] | the questions of expiry, to the index |
//! | [`causal`] | causal tokens, to the index and the logs |
//! | [`values`] | each stored value to the disk, unless a part forbids it |
//! | [`counts`] | the engine's counts of writes, into the batches |
//!
//! [`job`] has the jobs of all parts as one type, and [`recovered`] has what a start reads from storage.

mod arrivals;
mod causal;
mod changes;
mod corrections;
pub(super) mod counts;
pub(super) mod creations;
mod deadlines;
mod drafts;
pub(crate) mod job;
pub(crate) mod recovered;
mod requests;
mod steps;
mod storage;
mod upkeep;
mod values;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use self::causal::AwaitedDots;
use self::job::Job;
use self::recovered::Recovered;
use super::leaf::Leaf;
use super::open::{Compaction, Documents};
use super::readers::Readers;
use super::readers::stored_document::{StoredDocument, Unsent};
use super::recovery::{Recovery, RecoveryContext};
use super::retention::Retained;
use super::store::base::Rank;
use super::store::index::Index;
use super::store::outbox::Effect;
use super::store::records::DocKey;
use super::store::{LocalAuthor, Store, StoredPositions};
use crate::api::EditId;
use crate::config::Limits;
use crate::documents::{Document, DocumentId, Editor, Log};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::retention::Notice;
use crate::stats::Queue;
use crate::time::Instant;

/// One node's copy of the documents. It owns the parts, and is all that the rest of the engine sees of them.
#[derive(Debug)]
pub(crate) struct Replica<D> {
    /// The batches of writes, and the index of what is durable.
    store: Store,
    /// The documents in memory, each with its queue of requests.
    open: Documents<D>,
    /// The reads of stored changes: histories, versions and repair responses.
    readers: Readers,
    /// Trims and purges.
    retained: Retained<D>,
    /// Heals damaged documents, and replays late edits.
    recovery: Recovery<D>,
    /// On a leaf, the changes that its cluster has not confirmed.
    leaf: Leaf,
    /// The changes that causal tokens wait for.
    awaited: AwaitedDots,
    /// The counter value after each increment, kept until the driver fetches it.
    totals: BTreeMap<EditId, i64>,
    /// Whether to mark the changes that leave a document's time to live as it is. Earlier releases would not show the
    /// editor of a change with that mark.
    records_kept_deadlines: bool,
    /// Whether all members recognise a replayed increment by its key.
    replays_by_key: bool,
    /// On a leaf, whether its cluster may have a member of an earlier release.
    is_cluster_earlier: bool,
    /// The jobs for the engine. To keep the order, each follows the effects that were in the store's outbox before it.
    outgoing: VecDeque<Outgoing<D>>,
    /// Whether the engine has left or is fenced.
    is_closed: bool,
}

/// What the replica passes to the engine, in the order in which it arose.
#[derive(Debug)]
pub(crate) enum Outgoing<D> {
    Effect(Effect),
    Job(Job<D>),
}

impl<D: Document> Replica<D> {
    pub(crate) fn new(
        author: LocalAuthor,
        secret: [u8; 32],
        recovered: Recovered,
        limits: Limits,
        faults: Faults,
    ) -> Self {
        let Recovered { documents, removed, retained, recovery, leaf, rows, .. } = recovered;
        let positions = StoredPositions { removed, reached: retained.position() };
        let mut store = Store::new(author, secret, documents, positions, limits, faults);
        let mut replica = Self {
            open: Documents::new(store.limits(), faults),
            readers: Readers::default(),
            retained: retained.open(&mut store, recovery.last_entry_number()),
            recovery: recovery.open(),
            leaf,
            store,
            awaited: AwaitedDots::default(),
            totals: BTreeMap::new(),
            records_kept_deadlines: false,
            replays_by_key: false,
            is_cluster_earlier: false,
            outgoing: VecDeque::new(),
            is_closed: false,
        };

        // Hide the documents that were damaged or incomplete before this start.
        let (recovery, mut cx) = replica.recovery();
        recovery.healing.recall(&mut cx, rows);
        replica
    }

    /// The recovery part, and the lower parts that it borrows.
    fn recovery(&mut self) -> (&mut Recovery<D>, RecoveryContext<'_, D>) {
        (
            &mut self.recovery,
            RecoveryContext { store: &mut self.store, open: &mut self.open, retained: &mut self.retained },
        )
    }

    pub(crate) fn poll_outgoing(&mut self) -> Option<Outgoing<D>> {
        self.outgoing.pop_front().or_else(|| self.store.outbox.poll_effect().map(Outgoing::Effect))
    }

    pub(crate) fn poll_notice(&mut self) -> Option<Notice> {
        self.store.outbox.poll_notice()
    }

    /// Adopts another cluster's secret. The keys of documents derive from it, so this empties the cache.
    pub(crate) fn adopt(&mut self, secret: [u8; 32]) {
        self.store.adopt(secret);
        self.open.forget_all(self.store.limits(), self.store.faults());
    }

    pub(crate) const fn set_short_of_space(&mut self, is_short: bool) {
        self.store.set_short_of_space(is_short);
    }

    pub(crate) fn become_leaf(&mut self, editor: Option<Editor>) {
        self.store.become_leaf(editor);
    }

    /// For simulators: shortens a log in memory to about `kept` changes whenever it reaches `changes`.
    pub(crate) fn compact_after(&mut self, changes: usize, kept: usize) {
        self.open.set_compaction(Compaction { after: changes, kept });
    }

    /// Refuses all later edits and transfers.
    pub(crate) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Only for a planted bug.
    pub(crate) fn forget(&mut self, key: &DocKey) {
        self.store.forget(key);
        self.open.forget(key);
    }

    pub(crate) const fn index(&self) -> &Index {
        self.store.index()
    }

    /// Whether the replica has neither a document nor a pending write of one.
    pub(crate) fn is_empty(&self) -> bool {
        self.store.is_empty()
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.store.is_failed()
    }

    /// Whether the disk is full, or takes only writes that free space.
    pub(crate) const fn is_full(&self) -> bool {
        self.store.is_full()
    }

    /// Whether the document was pushed within `window`.
    pub(crate) fn is_recent(&self, key: &DocKey, now: Instant, window: Duration) -> bool {
        self.store.is_recent(key, now, window)
    }

    pub(crate) fn forget_recent(&mut self, now: Instant) {
        self.store.forget_recent(now);
        self.leaf.long_logs.sweep(now);
    }

    /// The rank of the document's base snapshot, or the default if it has none. The higher rank wins.
    pub(crate) fn rank(&self, document: &DocumentId) -> Rank {
        self.index().record(&self.index().key(document)).map(|record| record.base).unwrap_or_default()
    }

    /// Whether the document's log has all these heads. False if the log is not cached.
    pub(crate) fn knows_all(&self, document: &DocumentId, heads: &[ChangeHash]) -> bool {
        self.open.log(&self.index().key(document)).is_some_and(|log| log.knows_all(heads))
    }

    /// Like `knows_all`, but the heads must be durable.
    pub(crate) fn stores_all(&self, document: &DocumentId, heads: &[ChangeHash]) -> bool {
        let key = self.index().key(document);
        let Some(log) = self.open.log(&key) else { return false };
        let Some(record) = self.index().record(&key) else { return false };
        heads.iter().all(|head| log.index_of(head).is_some_and(|index| index < record.changes as usize))
    }

    /// Earlier changes for a repair request, since the peer may know none of the current heads.
    pub(crate) fn landmarks(&self, document: &DocumentId) -> Vec<ChangeHash> {
        self.open.log(&self.index().key(document)).map(Log::landmarks).unwrap_or_default()
    }

    /// The document's durable state, for reads on another task.
    pub(crate) fn stored(&self, id: &DocumentId) -> StoredDocument {
        self.leaf.stored(&self.store, &self.open, id)
    }

    pub(crate) const fn unsent(&self) -> &BTreeMap<DocumentId, Unsent> {
        self.leaf.unsent()
    }

    /// On a leaf, records that the cluster holds all of `stored`.
    pub(crate) fn confirm(&mut self, stored: &StoredDocument) {
        self.leaf.confirm(&mut self.store, stored);
    }

    /// The requests that count against [`Limits::waiters`].
    fn waiting(&self) -> usize {
        self.open.waiting() + self.readers.histories.len()
    }

    pub(crate) fn queues(&self) -> Vec<Queue> {
        let limits = self.store.limits();
        let mut queues = vec![
            Queue { name: "persist_bytes", depth: self.store.bytes_waiting(), limit: limits.persist_bytes },
            Queue { name: "waiters", depth: self.waiting(), limit: limits.waiters },
            Queue { name: "versions", depth: self.readers.versions.len(), limit: limits.versions },
        ];
        queues.extend(self.open.queues(limits));
        queues
    }

    pub(crate) fn caches(&self) -> [Queue; 2] {
        self.open.caches(self.store.limits())
    }

    pub(crate) fn cached_documents(&self) -> usize {
        self.open.len()
    }

    /// The number of repair responses in progress.
    pub(crate) fn serving(&self) -> usize {
        self.readers.responses.len()
    }
}
