//! Appends a change to a document's log, and stages the document's next index record.
//!
//! The caller takes two steps, between which it can compute the value to store with the change:
//!
//! 1. `append` adds the change to the log and to the next batch, and gives the document in memory its next index
//!    record.
//! 2. `stage_appended` adds that row to the same batch. The index shows it once that is durable.
//!
//! Of two changes with the same actor and sequence number, the one with the lower hash displaces the other into
//! quarantine.

use bytes::Bytes;

use super::Documents;
use super::document::{ContentState, OpenDocument};
use crate::api::Etag;
use crate::documents::{ChangeHeader, ChangeKind, DeadlineEffect, Document, DocumentId, Log, Quarantine};
use crate::faults::planted;
use crate::replication::store::Store;
use crate::replication::store::batch::{Completion, Origin};
use crate::replication::store::countdowns::{Countdown, Countdowns};
use crate::replication::store::index::etag;
use crate::replication::store::outbox::Effect;
use crate::replication::store::records::{DocKey, DocumentRecord, change_write};
use crate::replication::store::value::Rendered;
use crate::sometimes;
use crate::stats::Stats;

/// A change that the gate has judged, and that is to be appended.
#[derive(Debug)]
pub(crate) struct NewChange<'a> {
    pub(crate) header: &'a ChangeHeader,
    pub(crate) chunk: Bytes,
    /// The gate's reason to store the change without applying it.
    pub(crate) quarantine: Option<Quarantine>,
    pub(crate) origin: Origin,
}

/// A change that is in the log and in the open batch. Its record must be [staged](Documents::stage_appended) next.
#[derive(Debug)]
#[must_use]
pub(crate) struct Appended {
    record: DocumentRecord,
    chunk: Bytes,
    origin: Origin,
}

impl Appended {
    pub(crate) const fn chunk(&self) -> &Bytes {
        &self.chunk
    }

    /// Whether the change moves or keeps the deadline of an existing document.
    pub(crate) fn is_renewal(&self) -> bool {
        self.record.changes > 1 && self.record.countdowns.is_some()
    }
}

impl<D: Document> Documents<D> {
    /// Adds a change to the log, which must be in memory, and to the open batch.
    pub(crate) fn append(
        &mut self,
        store: &mut Store,
        key: DocKey,
        change: NewChange<'_>,
        uptime_ms: u64,
        stats: &mut Stats,
    ) -> Appended {
        let is_local = change.origin == Origin::Here;
        let open = self.cache.get_mut(&key).expect("the gate has judged the change on an open document");
        open.drop_prepared();

        let log = open.log.as_mut().expect("the gate has judged the change on the log");
        let log_index = log.len();
        let displaced = log.push(change.header, change.quarantine);
        let effect = D::deadline_effect(&change.chunk);
        log.record_effect(effect);
        log.record_work(change.header.ops, change.chunk.len());

        // If two changes have the same actor and sequence number, the log quarantines one of them by itself.
        let quarantine = log.quarantined(log_index);
        let newly_quarantined = saturating_u32(displaced.len()) + u32::from(quarantine.is_some());
        stats.quarantined += u64::from(newly_quarantined);

        let before = open.record.as_ref();
        let countdowns = Self::next_countdowns(log, before, &change, effect, uptime_ms);
        let record = next_record(store, &open.id, log, before, &change, newly_quarantined, countdowns);
        if Self::may_add_conflict(before, &record, &change.chunk) {
            store.note_possible_conflict(key, &record);
        }
        open.record = Some(record.clone());

        // A load can begin at a snapshot only if all later changes descend from it. The gate has not checked that for
        // snapshots after the start of this log, so they are removed. For a whole log, that is all of them.
        store.extend(open.outdated_snapshots.drain(..));
        let is_log_whole = log.start() == record.base.changes as usize;
        if D::COMPACTS && !is_local && is_log_whole && !open.has_no_snapshots {
            store.extend(self.compaction.removals_for_whole(key, log));
            open.has_no_snapshots = true;
        }

        Self::drop_displaced(store, open, &displaced);
        sometimes!("changed during trial", !is_local && open.is_in_job());
        sometimes!("changed during load", !is_local && open.awaits_rows());

        // Queue a peer's change for the content. Absent content gets it from storage when it loads.
        let is_content_in_use = !matches!(open.state(), ContentState::Absent);
        planted!(store.faults(), ArrivedDuringTrial if open.is_in_job(), let is_content_in_use = false);
        if !is_local && quarantine.is_none() && is_content_in_use {
            open.unapplied.push((log_index, change.chunk.clone()));
        }

        // The key of the row ends with the log index, which storage calls `order`.
        let order = saturating_u32(log_index);
        planted!(store.faults(), OrderFromIndex, let order = store.index().record(&key).map_or(0, |old| old.changes));
        store.write(change_write(&key, order, quarantine, &change.chunk));
        Appended { record, chunk: change.chunk, origin: change.origin }
    }

    /// The countdowns of `log`, which ends with `change`. A change with a time to live adds one. If it only repeats the
    /// deadline that its author knew, it must not extend the one that is running here.
    fn next_countdowns(
        log: &Log,
        before: Option<&DocumentRecord>,
        change: &NewChange<'_>,
        effect: DeadlineEffect,
        uptime_ms: u64,
    ) -> Option<Box<Countdowns>> {
        let repeats_deadline = matches!(effect, DeadlineEffect::Continues(_));
        let running = if repeats_deadline { before.and_then(DocumentRecord::deadline) } else { None };
        let lifetime = D::lifetime(&change.chunk);
        let countdown =
            lifetime.map(|lifetime| Countdown::new(change.header.hash, lifetime, uptime_ms).within(running));

        let known = before.and_then(|record| record.countdowns.as_deref());
        Countdowns::from_log(log, known, countdown.as_slice(), Some(uptime_ms))
    }

    /// False for a first change, and for an ordinary change after the only head: its author has seen every value.
    fn may_add_conflict(before: Option<&DocumentRecord>, after: &DocumentRecord, chunk: &[u8]) -> bool {
        let had_several_heads = before.is_some_and(|record| record.heads.len() > 1);
        if had_several_heads || after.heads.len() != 1 || after.quarantined > 0 {
            return true;
        }
        after.changes > 1 && !D::is_ordinary(chunk)
    }

    /// Forgets the content if the new change has displaced earlier ones into quarantine, because it may hold them.
    fn drop_displaced(store: &mut Store, open: &mut OpenDocument<D>, displaced: &[usize]) {
        planted!(store.faults(), DisplacedShown, return);
        if displaced.is_empty() {
            return;
        }

        sometimes!("displaced");
        open.drop_content();
        open.unapplied.retain(|(log_index, _)| !displaced.contains(log_index));
        // The displaced changes may be this node's, whose next change must not continue a quarantined one.
        store.renew_actors();
    }

    /// Stages the record of an appended change, and returns its etag. `value` must be the document's value after this
    /// change.
    pub(crate) fn stage_appended(
        &mut self,
        store: &mut Store,
        key: DocKey,
        appended: Appended,
        value: Option<Rendered>,
    ) -> Etag {
        let Appended { record, chunk, origin } = appended;
        let etag = etag(&record.heads);
        let authored = matches!(origin, Origin::Here | Origin::Leaf).then_some(chunk);
        self.stage_with(store, key, record, value, authored, origin);
        etag
    }

    /// Writes a record that no new change has caused, and removes the stored value.
    pub(crate) fn stage(&mut self, store: &mut Store, key: DocKey, record: DocumentRecord) {
        store.note_possible_conflict(key, &record);
        // As after a repair, there is nothing to push, and the document does not count as recently pushed.
        self.stage_with(store, key, record, None, None, Origin::Repair);
    }

    /// Writes a record, which enters the index once it is durable. `authored` is then pushed to the peers.
    fn stage_with(
        &mut self,
        store: &mut Store,
        key: DocKey,
        record: DocumentRecord,
        value: Option<Rendered>,
        authored: Option<Bytes>,
        origin: Origin,
    ) {
        let batch = store.write(record.write(&key));
        self.replace_value(store, key, &record, value);
        planted!(store.faults(), PushBeforePersist, push_early(store, &record, authored.clone()));
        store.then(Completion::Update { key, record: Box::new(record), authored, origin });
        if let Some(open) = self.cache.get_mut(&key) {
            open.batch = Some(batch);
        }
    }
}

/// The record of `log`, which ends with `change`. It takes the next index position.
fn next_record(
    store: &mut Store,
    id: &DocumentId,
    log: &Log,
    before: Option<&DocumentRecord>,
    change: &NewChange<'_>,
    newly_quarantined: u32,
    countdowns: Option<Box<Countdowns>>,
) -> DocumentRecord {
    let mut heads = log.heads();
    let deleted = log.is_deleted();
    let revived = log.is_revived();
    planted!(store.faults(), HeadsUnsorted, heads.sort_by_key(|head| log.index_of(head)));
    planted!(store.faults(), DeleteBeatsEdit if revived, let deleted = true);
    planted!(store.faults(), DeletedByArrival, let deleted = change.header.kind == ChangeKind::Delete);
    planted!(store.faults(), RevivedKept if before.is_some_and(|record| record.revived), let revived = true);

    let modified = log.modified(before.map(DocumentRecord::modified).unwrap_or_default());
    planted!(store.faults(), ModifiedByArrival, let modified = change.header.wall);

    let heads_before = before.map_or(0, |record| record.heads.len());
    sometimes!("heads split", heads.len() > heads_before.max(1));
    sometimes!("heads joined", heads.len() < heads_before);
    sometimes!("deleted twice", deleted && heads.len() > 1);
    sometimes!("delete beside an edit", log.is_revived());

    let changes = saturating_u32(log.len());
    // `verified` counts the leading changes that need no trial. A local edit was made on the result of all of them.
    let verified = if change.origin == Origin::Here { changes } else { before.map_or(0, |record| record.verified) };
    DocumentRecord {
        id: id.clone(),
        heads,
        deleted,
        revived,
        sequence: store.next_sequence(),
        modified: modified.0,
        changes,
        verified,
        quarantined: before.map_or(0, |record| record.quarantined) + newly_quarantined,
        base: before.map(|record| record.base).unwrap_or_default(),
        countdowns,
        expired: log.is_expired(),
    }
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Only for a planted bug.
fn push_early(store: &mut Store, record: &DocumentRecord, chunk: Option<Bytes>) {
    if let Some(chunk) = chunk {
        store.outbox.emit(Effect::Durable { authored: vec![(record.id.clone(), chunk)], edits: Vec::new() });
    }
}
