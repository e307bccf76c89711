//! The lowest part: rows, batches, and the index of what is durable.
//!
//! A write goes into the open [`batch`], together with a [`Completion`]. A change enters the [`index`] only when that
//! batch is durable, so no peer or client sees a change that a crash could undo.
//!
//! The node numbers all updates of documents. That number is the update's *index position*, which the code stores as
//! `sequence`. The change feed lists documents in that order.
//!
//! A *row* is a key and its value on disk. A document has a row for its index record, and one for each change. A
//! *hidden* document is damaged, and only repair sees it.
//!
//! An update takes these steps:
//!
//! 1. `next_sequence` numbers it. `write` adds its rows to the open batch, and `then` adds its completion.
//! 2. `flush` hands the batch out for the disk.
//! 3. `on_persisted` returns the completion to the replica. If the disk refuses, `on_full` or `on_failed` does.
//! 4. Only after `on_persisted`, the replica updates the index with `on_updated`.
//!
//! A purge takes a document's last update out of the feed, which thus loses that position. The store keeps the
//! greatest lost position, because a reader that is behind it may have missed a delete. `note_removal` raises it,
//! and `save_removals` writes it to the row [`TRIMMED`]. That row also shows, by existing, that history was dropped.
//!
//! The disk is in one of three states:
//!
//! ```text
//!            refused               a batch is durable
//! Working -------------> Full ------------------------> Working
//!    |                    |
//!    `--------------------+--> Failed, until the next start
//! ```
//!
//! | Modules | Job |
//! |---|---|
//! | [`records`], [`meta`], [`base`], [`value`] | the formats of the rows: of documents, of the node's state, of base snapshots and of stored values |
//! | [`decode`], [`outline`], [`paged`] | turn rows into logs and content, at once or in pages |
//! | [`new_documents`] | writes the rows of many new documents into one buffer |
//! | [`batch`], [`outbox`] | the writes on their way to the disk, and all else that the replica sends out |
//! | [`index`], [`tree`], [`countdowns`] | what is durable, its digests for repair, and when each document expires |
//! | [`recent`], [`possible_conflicts`] | which documents were pushed lately, and which may have gained a conflict |
//! | [`author`] | the actors under which this node writes |

pub(crate) mod author;
pub(crate) mod base;
pub(crate) mod batch;
pub(crate) mod countdowns;
pub(crate) mod decode;
pub(crate) mod index;
pub(crate) mod meta;
pub(crate) mod new_documents;
pub(crate) mod outbox;
pub(crate) mod outline;
pub(crate) mod paged;
mod possible_conflicts;
mod recent;
pub(crate) mod records;
pub(crate) mod tree;
pub(crate) mod value;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

pub(crate) use self::author::LocalAuthor;
use self::base::Rank;
use self::batch::{Batches, Completion, Flush, Origin, RecordRemoval};
use self::index::{DocumentRecords, Index, summary};
use self::meta::{TRIMMED, meta_write};
use self::new_documents::NewRows;
use self::outbox::{Effect, Outbox};
use self::possible_conflicts::PossibleConflicts;
use self::recent::RecentPushes;
use self::records::{DocKey, DocumentRecord, change_key};
use crate::RecentExpiries;
use crate::api::{BatchId, Event, Summary};
use crate::config::Limits;
use crate::documents::{DocumentId, Editor};
use crate::faults::{Faults, planted};
use crate::identity::NodeId;
use crate::sometimes;
use crate::storage::{Table, Write};
use crate::time::{Instant, Wall};

/// The index of durable documents, and the writes that are on their way to the disk.
#[derive(Debug)]
pub(crate) struct Store {
    author: LocalAuthor,
    /// Every part queues its effects here, and the replica drains them. The outbox keeps its own state private.
    pub(crate) outbox: Outbox,
    limits: Limits,
    faults: Faults,
    index: Index,
    batches: Batches,
    phase: StartupPhase,
    disk: Disk,
    /// The disk still works, but its remaining space is reserved for deletes, trimming and purges.
    is_short_of_space: bool,
    /// Whether the disk has refused a batch in this shortage.
    has_shortage_refused: bool,
    /// The last index position that was given out. The index reaches it when the batches are durable.
    sequence: u64,
    /// The last position that was given out before the disk last refused a batch.
    refused_until: u64,
    lost_position: LostPosition,
    /// Documents with a rewrite or removal that is not durable yet. The index is out of date for them.
    replacing: BTreeSet<DocKey>,
    /// Recently pushed documents. Repair skips them, because their pushes may still be on the way.
    recent: RecentPushes,
    /// The positions of the latest deletes that a deadline has caused.
    expiries: RecentExpiries,
    possible_conflicts: PossibleConflicts,
}

/// Whether the data that was read at the start is known to be durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StartupPhase {
    /// After a crash, recovered data may exist only in the page cache.
    Starting,
    /// The first batch, with the row that identifies this node, is durable. So is everything that was recovered.
    Running,
}

/// Whether the disk accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disk {
    Working,
    /// The disk has refused a batch. The replica writes again from `until` on.
    Full {
        until: Instant,
    },
    Failed,
}

/// The greatest position that the change feed has lost to a purge. `None` before the first trim or purge.
#[derive(Debug)]
struct LostPosition {
    sequence: Option<u64>,
    is_saved: bool,
}

/// The index positions that earlier runs have stored apart from the records.
#[derive(Debug, Default)]
pub(crate) struct StoredPositions {
    /// The greatest position that the feed has lost. The row [`TRIMMED`] holds it, for purges as well as trims.
    pub(crate) removed: Option<u64>,
    /// No position up to this one is given out again.
    pub(crate) reached: u64,
}

impl Store {
    pub(crate) fn new(
        author: LocalAuthor,
        secret: [u8; 32],
        documents: DocumentRecords,
        positions: StoredPositions,
        limits: Limits,
        faults: Faults,
    ) -> Self {
        let mut index = new_index(&author, secret, documents, faults);
        index.restore_positions(positions.removed.unwrap_or(0), positions.reached);
        let sequence = index.sequence();
        planted!(faults, SequenceRestarts, let sequence = 0);

        Self {
            author,
            outbox: Outbox::default(),
            limits,
            faults,
            index,
            batches: Batches::new(),
            phase: StartupPhase::Starting,
            disk: Disk::Working,
            is_short_of_space: false,
            has_shortage_refused: false,
            sequence,
            refused_until: 0,
            lost_position: LostPosition { sequence: positions.removed, is_saved: true },
            replacing: BTreeSet::new(),
            recent: RecentPushes::default(),
            expiries: RecentExpiries::default(),
            possible_conflicts: PossibleConflicts::after(sequence),
        }
    }

    /// Moves an empty node into another cluster. The index derives its keys from the cluster's `secret`.
    pub(crate) fn adopt(&mut self, secret: [u8; 32]) {
        assert!(self.index.is_empty(), "a node with documents keeps its secret");
        self.index = new_index(&self.author, secret, DocumentRecords::default(), self.faults);
        // Pending deliveries belong to the old cluster.
        self.outbox.fail_deliveries();
    }

    pub(crate) const fn author(&self) -> &LocalAuthor {
        &self.author
    }

    /// Call after discarding changes that may be this node's. Their actor and `seq` must not name other changes.
    pub(crate) fn renew_actors(&mut self) {
        self.author.renew_actors();
    }

    pub(crate) fn become_leaf(&mut self, editor: Option<Editor>) {
        self.author.become_leaf(editor);
    }

    pub(crate) const fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) const fn faults(&self) -> Faults {
        self.faults
    }

    /// The simulator's settings for an edit of this document.
    ///
    /// Besides planted bugs, [`Faults`] can hold a lower limit on fields and elements. System collections are exempt.
    pub(crate) fn faults_of_edits(&self, id: &DocumentId) -> Faults {
        if author::is_system(id.collection()) { self.faults().with_nodes_max(None) } else { self.faults() }
    }

    /// Whether a simulation has switched quick loads and trials off on this node.
    pub(crate) fn avoids_shortcuts(&self) -> bool {
        self.faults().avoids_shortcuts(self.author().node())
    }

    pub(crate) const fn index(&self) -> &Index {
        &self.index
    }

    /// The name from which the document's genesis is derived. It is `id` itself, unless a bug is planted.
    pub(crate) fn genesis(&self, id: &DocumentId) -> DocumentId {
        planted!(self.faults, GenesisUnshared, return node_specific(id, self.author.node()));
        id.clone()
    }

    /// Whether the store has neither a document nor a pending write of one.
    pub(crate) fn is_empty(&self) -> bool {
        self.index.is_empty() && self.index.sequence() == 0 && self.sequence == self.refused_until
    }

    pub(crate) fn is_started(&self) -> bool {
        self.phase == StartupPhase::Running
    }

    /// Notes that the first batch is durable. Returns false if the store had started before.
    pub(crate) fn start(&mut self) -> bool {
        std::mem::replace(&mut self.phase, StartupPhase::Running) == StartupPhase::Starting
    }

    pub(crate) fn is_failed(&self) -> bool {
        self.disk == Disk::Failed
    }

    /// Whether the disk has refused the last batch, or takes only writes that free space.
    pub(crate) const fn is_full(&self) -> bool {
        matches!(self.disk, Disk::Full { .. }) || self.is_short_of_space
    }

    pub(crate) const fn is_short_of_space(&self) -> bool {
        self.is_short_of_space
    }

    pub(crate) const fn set_short_of_space(&mut self, is_short_of_space: bool) {
        self.is_short_of_space = is_short_of_space;
        self.has_shortage_refused &= is_short_of_space;
    }

    /// Whether the disk is full, and it is too early for another attempt.
    pub(crate) fn is_backing_off(&self, now: Instant) -> bool {
        matches!(self.disk, Disk::Full { until } if now < until)
    }

    /// Whether the pending writes have reached their limit.
    pub(crate) fn is_write_queue_full(&self) -> bool {
        self.batches.bytes_waiting() >= self.limits.persist_bytes
    }

    pub(crate) fn bytes_waiting(&self) -> usize {
        self.batches.bytes_waiting()
    }

    /// Whether an optional row, such as a stored value, may be written. Such rows leave most of
    /// [`Limits::persist_bytes`] to edits.
    pub(crate) fn has_room_for_caches(&self) -> bool {
        const PENDING_SHARE: usize = 4;
        !self.is_full() && !self.is_failed() && self.bytes_waiting() < self.limits().persist_bytes / PENDING_SHARE
    }

    /// Adds a write to the open batch, and returns the id of that batch.
    pub(crate) fn write(&mut self, write: Write) -> BatchId {
        self.batches.write(write)
    }

    /// Adds new documents to the open batch, with their completion.
    pub(crate) fn write_new(&mut self, rows: NewRows, origin: Origin) {
        let documents = rows.finish(origin == Origin::Here, |write| {
            self.batches.write(write);
        });
        self.then(Completion::Created { documents, origin });
    }

    /// The batch to which writes are added now.
    pub(crate) const fn open_batch(&self) -> BatchId {
        self.batches.open_id()
    }

    pub(crate) fn write_node(&mut self, row: Write) {
        self.batches.write_node(row);
    }

    /// See [`Batches::count_writes`].
    pub(crate) fn count_writes(&mut self, added: [u64; 2]) {
        self.batches.count_writes(added);
    }

    pub(crate) fn extend(&mut self, writes: impl IntoIterator<Item = Write>) {
        self.batches.extend(writes);
    }

    /// Attaches `done` to the open batch. The replica gets it back when that batch is durable or refused.
    pub(crate) fn then(&mut self, done: Completion) {
        self.batches.then(done);
    }

    /// Like [`Store::then`], for any pending batch.
    pub(crate) fn after(&mut self, batch: BatchId, done: Completion) {
        assert!(self.batches.is_pending(batch), "a finished batch completes nothing more");
        self.batches.after(batch, done);
    }

    pub(crate) fn is_pending(&self, batch: BatchId) -> bool {
        self.batches.is_pending(batch)
    }

    pub(crate) fn flush(&mut self) -> Option<Flush> {
        self.batches.flush()
    }

    /// Returns the completions of `batch` and all earlier batches, which are now durable.
    pub(crate) fn on_persisted(&mut self, batch: BatchId) -> Vec<Completion> {
        sometimes!("disk has room again", self.is_full());
        if matches!(self.disk, Disk::Full { .. }) {
            self.disk = Disk::Working;
        }
        planted!(self.faults, NextBatchCounted, let batch = BatchId(batch.0 + 1));
        self.batches.persisted(batch)
    }

    /// Discards all pending batches, and returns their completions.
    pub(crate) fn on_full(&mut self, until: Instant) -> Vec<Completion> {
        // The first refusal of a shortage only says that the reserve is reached. Deletes still fit, so nothing pauses.
        let has_reached_reserve = self.is_short_of_space && !self.has_shortage_refused;
        self.has_shortage_refused = self.is_short_of_space;

        if !self.is_failed() {
            self.disk = Disk::Full { until: if has_reached_reserve { Instant::ZERO } else { until } };
        }
        self.discard()
    }

    /// Like [`Store::on_full`], but the disk takes no more writes until the next start.
    pub(crate) fn on_failed(&mut self) -> Vec<Completion> {
        self.disk = Disk::Failed;
        self.discard()
    }

    fn discard(&mut self) -> Vec<Completion> {
        self.replacing.clear();
        self.sequence = self.sequence.max(self.index.sequence());
        self.refused_until = self.sequence;
        self.batches.refused()
    }

    pub(crate) const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The index position for the next record.
    pub(crate) fn next_sequence(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    /// Enters a durable record into the index.
    pub(crate) fn on_updated(&mut self, key: DocKey, record: DocumentRecord, origin: Origin, now: Instant) {
        // Repaired changes are not being pushed, so repair must not skip them.
        if origin != Origin::Repair {
            self.recent.insert(record.sequence, now);
        }

        // A replaced or damaged log may lack changes that this node held before.
        let was_replaced = self.replacing.remove(&key);
        if was_replaced || self.index.is_hidden(&key) {
            self.outbox.emit(Effect::Shrunk(record.id.scope().clone()));
        }

        if record.expired {
            self.expiries.push(record.sequence);
        }
        self.index.update(key, record);
    }

    /// Reports the document's durable state to the readers of the feed, unless the document is hidden.
    pub(crate) fn report_change(&mut self, key: &DocKey) {
        if let Some(summary) = self.index.summary(key) {
            self.outbox.event(Event::Changed(summary));
        }
    }

    /// Call when the open batch gets an update that may give the document a conflict.
    pub(crate) fn note_possible_conflict(&mut self, key: DocKey, record: &DocumentRecord) {
        self.possible_conflicts.insert(key, record.sequence);
    }

    /// Whether no update after `sequence` can have given the document a conflict. See [`possible_conflicts`].
    pub(crate) fn is_plain_after(&self, id: &DocumentId, sequence: u64) -> bool {
        self.possible_conflicts.is_plain_after(&self.index.key(id), sequence)
    }

    /// Whether the update is an expiry. It must be the document's latest update, or a recent one.
    pub(crate) fn has_expired(&self, summary: &Summary) -> bool {
        if !summary.deleted {
            return false;
        }
        if self.expiries.contains(summary.sequence) {
            return true;
        }

        let latest = self.index.record(&self.index.key(&summary.id));
        latest.is_some_and(|record| record.expired && record.sequence == summary.sequence)
    }

    /// Removes the document's changes at these log indexes.
    pub(crate) fn remove_rows(&mut self, key: &DocKey, rows: Range<u32>) {
        for order in rows {
            self.write(Write { table: Table::Changes, key: change_key(key, order), value: None });
        }
    }

    /// Notes that a pending batch replaces the document's rows.
    ///
    /// The index does not describe the document's rows until its record is updated or removed.
    pub(crate) fn begin_replacing(&mut self, key: DocKey) {
        self.replacing.insert(key);
    }

    pub(crate) fn is_replacing(&self, key: &DocKey) -> bool {
        self.replacing.contains(key)
    }

    /// Removes the document's record. It leaves the index when the returned batch is durable.
    pub(crate) fn remove_record(&mut self, key: DocKey, removal: RecordRemoval) -> BatchId {
        let deleted = match removal {
            RecordRemoval::Purged => self.note_purge(&key),
            RecordRemoval::Emptied => None,
        };
        let batch = self.write(Write { table: Table::Documents, key: key.0.to_vec().into(), value: None });
        self.then(Completion::Removed { key, removal, deleted });
        batch
    }

    /// Notes that the feed loses the document. If it is still live here, returns the delete that the feed must report.
    fn note_purge(&mut self, key: &DocKey) -> Option<Box<Summary>> {
        let last = summary(&self.index.record(key)?);
        self.note_removal(last.sequence);
        if last.deleted {
            return None;
        }

        let sequence = self.next_sequence_without_record();
        Some(Box::new(Summary { deleted: true, revived: false, sequence, ..last }))
    }

    /// Has the feed report a document as deleted, because damage has left nothing of it and no peer has supplied it.
    pub(crate) fn report_vanished(&mut self, key: DocKey, id: DocumentId) {
        let sequence = self.next_sequence_without_record();

        let etag = index::etag(&[]);
        let deleted = Summary { id, etag, deleted: true, revived: false, sequence, modified: Wall(0), changes: 0 };
        self.then(Completion::Removed { key, removal: RecordRemoval::Purged, deleted: Some(Box::new(deleted)) });
    }

    /// The index position for a delete that only the feed reports. No record keeps it, so it counts as lost at once.
    fn next_sequence_without_record(&mut self) -> u64 {
        let sequence = self.next_sequence();
        self.note_removal(sequence);
        sequence
    }

    /// Takes a document out of the index once its removal is durable. Returns whether the index had the document.
    pub(crate) fn on_removed(&mut self, key: DocKey, removal: RecordRemoval, deleted: Option<Summary>) -> bool {
        self.replacing.remove(&key);

        let id = self.index.id(&key);
        match removal {
            RecordRemoval::Purged => self.index.purge(&key, deleted.clone()),
            RecordRemoval::Emptied => self.index.remove(&key),
        }

        if let Some(id) = &id {
            self.outbox.emit(Effect::Shrunk(id.scope().clone()));
        }
        if let Some(summary) = deleted {
            self.outbox.event(Event::Changed(summary));
        }
        id.is_some()
    }

    /// Only for a planted bug.
    pub(crate) fn forget(&mut self, key: &DocKey) {
        self.index.remove(key);
    }

    /// Notes that a trim has dropped history, so that the row [`TRIMMED`] must exist. The feed loses no position.
    pub(crate) fn note_trim(&mut self) {
        const BEFORE_FIRST_POSITION: u64 = 0;
        self.note_removal(BEFORE_FIRST_POSITION);
    }

    /// Notes that the change feed loses the position `sequence`.
    pub(crate) fn note_removal(&mut self, sequence: u64) {
        self.lost_position =
            LostPosition { sequence: self.lost_position.sequence.max(Some(sequence)), is_saved: false };
    }

    /// Writes the row [`TRIMMED`] if it has changed.
    pub(crate) fn save_removals(&mut self) {
        if !self.lost_position.is_saved {
            self.lost_position.is_saved = true;
            self.write_removals();
        }
    }

    /// Writes that row even if it has not changed, as when it is damaged on disk.
    pub(crate) fn write_removals(&mut self) {
        self.write(meta_write(TRIMMED, &[], self.lost_position.sequence.as_ref()));
    }

    pub(crate) fn set_hidden(&mut self, key: DocKey, is_hidden: bool) {
        self.index.set_hidden(key, is_hidden);
    }

    /// Notes how many leading changes of the document are local or have passed their trial.
    pub(crate) fn set_verified(&mut self, key: &DocKey, verified: u32) {
        self.index.set_verified(key, verified);
    }

    /// Call after a clock has jumped. A time to live that began before this uptime then ignores the wall clock.
    pub(crate) fn trust_clock_from(&mut self, uptime_ms: u64) {
        self.index.trust_clock_from(uptime_ms);
    }

    /// Enters a new base snapshot into the index. Returns the number of newly trimmed changes.
    pub(crate) fn set_base(&mut self, key: &DocKey, base: Rank) -> u32 {
        self.index.set_base(key, base)
    }

    /// Whether the document's latest update was pushed within `window`.
    pub(crate) fn is_recent(&self, key: &DocKey, now: Instant, window: Duration) -> bool {
        let pushed_at = self.index.sequence_of(key).and_then(|sequence| self.recent.get(sequence));
        pushed_at.is_some_and(|at| now.since(at) < window)
    }

    pub(crate) fn forget_recent(&mut self, now: Instant) {
        self.recent.expire(now);
    }
}

fn new_index(author: &LocalAuthor, secret: [u8; 32], documents: DocumentRecords, faults: Faults) -> Index {
    let mut index = Index::new(secret, documents, faults);
    for scope in author.scopes() {
        index.add_scope(scope);
    }
    index
}

/// Only for a planted bug.
fn node_specific(id: &DocumentId, node: NodeId) -> DocumentId {
    DocumentId::from_parts(id.scope().clone(), id.collection().into(), format!("{}{node}", id.key()).into())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::documents::Scope;
    use crate::identity::{Boot, ChangeHash};

    /// An empty store that has started.
    pub(crate) fn store() -> Store {
        let author = LocalAuthor::new(NodeId([1; 16]), Boot([2; 16]), "au".to_owned());
        let mut store = Store::new(
            author,
            [3; 32],
            DocumentRecords::default(),
            StoredPositions::default(),
            Limits::default(),
            Faults::default(),
        );
        store.start();
        store
    }

    pub(crate) fn id(key: &str) -> DocumentId {
        DocumentId::new(Scope::Global, "notes", key).unwrap()
    }

    /// Enters a live document with one change into the index.
    pub(crate) fn insert(store: &mut Store, name: &str) -> DocKey {
        let key = store.index().key(&id(name));
        let record = DocumentRecord {
            id: id(name),
            heads: vec![ChangeHash([4; 32])],
            deleted: false,
            revived: false,
            sequence: store.next_sequence(),
            modified: 0,
            changes: 1,
            verified: 1,
            quarantined: 0,
            base: Rank::default(),
            countdowns: None,
            expired: false,
        };
        store.on_updated(key, record, Origin::Repair, Instant::ZERO);
        while store.outbox.poll_effect().is_some() {}
        key
    }

    #[test]
    fn a_full_disk_works_again_but_a_failed_one_does_not() {
        let (mut store, until) = (store(), Instant::ZERO + Duration::from_secs(1));
        store.on_full(until);
        assert!(store.is_backing_off(Instant::ZERO) && !store.is_backing_off(until) && store.is_full());
        store.on_persisted(BatchId(9));
        assert!(!store.is_full());
        store.on_failed();
        store.on_full(until);
        store.on_persisted(BatchId(10));
        assert!(store.is_failed());
    }

    #[test]
    fn a_purged_live_document_leaves_the_index_as_a_delete_once_that_is_durable() {
        let mut store = store();
        let key = insert(&mut store, "one");
        let batch = store.remove_record(key, RecordRemoval::Purged);
        store.flush().unwrap();
        assert!(store.index().contains(&key));
        let Some(Completion::Removed { deleted, .. }) = store.on_persisted(batch).pop() else { panic!("no removal") };
        assert!(store.on_removed(key, RecordRemoval::Purged, deleted.map(|summary| *summary)));
        let feed: Vec<_> = store.index().changes_since(1, 9).into_iter().map(|it| (it.id, it.deleted)).collect();
        assert_eq!(feed, [(id("one"), true)]);
    }
}
