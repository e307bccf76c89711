//! Loads a document: its snapshot and state image, then its rows, then its log, and its content if that is wanted.
//!
//! | Step | Runs in | Ends in |
//! |---|---|---|
//! | read the snapshots and the state image, if there may be any | storage | [`Documents::on_snapshot_loaded`] |
//! | read the changes after the chosen snapshot | storage | [`Documents::on_rows_loaded`] |
//! | decode them into a log | a job | [`Documents::on_log_decoded`] |
//! | apply them, and verify the new ones | a job | [`Documents::on_content_built`] |
//!
//! If the changes exceed one page, the second and third step repeat, and keep only the log. The last step then builds
//! the content at the snapshot, and its [pages](super::pages) follow.
//!
//! A snapshot is only a cache. If it does not suffice for a step, the load starts again with the whole log.
//!
//! Two fields say how the next load begins:
//!
//! | Field | Set when | The load then |
//! |---|---|---|
//! | `start_before` | a change needs history from before the current cut | takes an earlier snapshot |
//! | `needs_whole_log` | a snapshot has not sufficed | ignores snapshots and the state image |

use bytes::Bytes;

use super::document::{ContentState, OpenDocument};
use super::pages::page_bytes;
use super::prepare::Preparation;
use super::update::{
    ContentUpdate, DecodeLog, DecodedLog, Extent, LoadedPage, NotBuilt, RefusedChange, Start, Updated,
};
use super::value::ValueRow;
use super::{Compaction, Documents};
use crate::api::{Event, LoadId};
use crate::documents::{ChangeHeader, Cut, Document, Log, NotApplied};
use crate::faults::planted;
use crate::marks::upkeep;
use crate::replication::store::Store;
use crate::replication::store::decode::{Chunks, StoredLog};
use crate::replication::store::meta::meta_removal;
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{
    Checkpoint, DocKey, Image, Snapshot, StoredChange, change_write, changes_from,
};
use crate::sometimes;
use crate::stats::Stats;
use crate::storage::Query;

/// A document's snapshots are stored in numbered slots, and this one holds the latest.
const LATEST_SLOT: u8 = 0;

/// The rows do not match the document's record.
#[derive(Debug)]
pub(crate) struct CorruptLog;

/// The content cannot be built even from the full log.
#[derive(Debug)]
pub(crate) struct Unreadable;

/// All changes after the start of a load, and the log index at which they end.
#[derive(Clone, Copy)]
struct DecodedRows<'a> {
    changes: &'a [StoredChange],
    headers: &'a [ChangeHeader],
    end: usize,
}

/// What a job does with the content once it has applied the rest of the log.
pub(super) enum Upkeep {
    None,
    Compact(Cut),
    /// It makes a checkpoint, if the content holds enough changes.
    Checkpoint,
}

impl<D: Document> Documents<D> {
    /// Starts to load the log. Returns true if it is there at once, because the document is new.
    pub(super) fn start_log(&mut self, store: &mut Store, key: DocKey) -> bool {
        let Some(open) = self.cache.get_mut(&key) else { return false };
        // A batch that is not durable yet may replace rows, and the index still describes the old ones.
        if open.pending_batch(store).is_some() || open.awaits_rows() {
            return false;
        }
        if store.index().contains(&key) {
            self.start_load(store, key);
            return false;
        }

        open.value_row = ValueRow::Absent;
        open.log = Some(Log::new(&D::genesis_hash(&store.genesis(&open.id))));
        true
    }

    /// Starts to load the content. Returns true if it is there at once, because the log is empty.
    pub(super) fn start_content(&mut self, store: &mut Store, key: DocKey) -> bool {
        let Some(open) = self.cache.get_mut(&key) else { return false };
        if open.log.as_ref().is_some_and(Log::is_empty) {
            open.set_content(D::new(&store.genesis(&open.id)));
            return true;
        }

        // Retried when the pending batch is durable.
        sometimes!("content waits for storage", open.pending_batch(store).is_some());
        if open.pending_batch(store).is_none() {
            self.start_load(store, key);
        }
        false
    }

    /// Requests the snapshots and the state image if the load can use them, and otherwise all changes at once.
    fn start_load(&mut self, store: &mut Store, key: DocKey) {
        sometimes!("loaded");
        let record = store.index().record(&key);
        let may_have_snapshot = record.as_ref().is_some_and(|record| self.may_be_cut(record));
        let Some(open) = self.cache.get_mut(&key) else { return };

        let has_base = record.is_some_and(|record| record.base.changes > 0);
        let looks_up_image = (may_have_snapshot || has_base) && open.looks_up_image();
        let looks_up_snapshot = may_have_snapshot && !open.needs_whole_log;
        let load = if !looks_up_snapshot && !looks_up_image {
            store.outbox.load(first_rows(store, &key, open, None), LoadPurpose::Open(key, None, None))
        } else if open.start_before.is_some() {
            store.outbox.load(Snapshot::query_all(&key), LoadPurpose::Snapshot(key))
        } else if looks_up_image {
            store.outbox.load(Snapshot::query_with_image(&key), LoadPurpose::Snapshot(key))
        } else {
            store.outbox.load(Snapshot::query_latest(&key), LoadPurpose::Snapshot(key))
        };

        open.begin_load(load);
    }

    /// Ends a load or a rebuild.
    pub(crate) fn end_load(&mut self, key: &DocKey) {
        if let Some(open) = self.cache.get_mut(key) {
            open.end_load();
        }
    }

    /// Chooses the latest usable snapshot, and loads the changes after it.
    pub(crate) fn on_snapshot_loaded(&mut self, store: &mut Store, key: DocKey, mut entries: Vec<(Bytes, Bytes)>) {
        let record = store.index().record(&key).filter(|record| self.may_be_cut(record));
        let Some(open) = self.cache.get_mut(&key) else { return };
        open.image = Image::take(&key, &mut entries).unwrap_or_default();

        // If the log is in memory, the snapshot must end no later than that log starts. The log may have admitted
        // changes that are concurrent with a later snapshot, and those cannot be applied to it.
        let cut_before = match &open.log {
            Some(log) => log.start() + 1,
            None => open.start_before.unwrap_or(usize::MAX),
        };
        let fits = |snapshot: &Snapshot| {
            record.as_ref().is_some_and(|record| snapshot.is_usable::<D>(record))
                && (snapshot.cut.changes() as usize) < cut_before
        };

        // Snapshots that do not fit are removed, but only with the document's next change or snapshot.
        let mut usable = Vec::new();
        for entry in &entries {
            match Snapshot::read(&key, std::slice::from_ref(entry)).filter(fits) {
                Some(snapshot) => usable.push(Box::new(snapshot)),
                None => open.outdated_snapshots.push(meta_removal(&entry.0, &[])),
            }
        }

        let snapshot = usable.into_iter().max_by_key(|snapshot| snapshot.cut.changes());
        if open.start_before.is_some()
            && let Some(snapshot) = &snapshot
        {
            // The later snapshots are outdated, so this one becomes the latest.
            open.outdated_snapshots.push(snapshot.write(&key, LATEST_SLOT));
        }

        let query = first_rows(store, &key, open, snapshot.as_deref());
        open.begin_load(store.outbox.load(query, LoadPurpose::Open(key, snapshot, None)));
    }

    /// Returns the job that decodes the rows.
    pub(crate) fn on_rows_loaded(
        &self,
        store: &Store,
        key: DocKey,
        load: LoadId,
        rows: LoadedPage,
    ) -> Option<DecodeLog> {
        let genesis = D::genesis_hash(&store.genesis(&self.cache.get(&key)?.id));
        Some(DecodeLog { load, rows, genesis, faults: store.faults() })
    }

    /// Installs a decoded log. Returns the job that builds the content, if anything waits for that.
    pub(crate) fn on_log_decoded(
        &mut self,
        store: &mut Store,
        key: DocKey,
        DecodedLog { load, snapshot, stored, extent }: DecodedLog,
    ) -> Result<Option<Box<ContentUpdate<D>>>, CorruptLog> {
        let Some(open) = self.cache.get_mut(&key) else { return Ok(None) };
        // Another load may have begun since.
        if !matches!(open.state(), ContentState::Loading(current) if *current == load) {
            return Ok(None);
        }
        let stored = stored.ok_or(CorruptLog)?;
        if extent == Extent::Beginning
            && open.log.is_none()
            && let Some(next) = stored.log.as_ref().and_then(|log| u32::try_from(log.len()).ok())
        {
            let query = Query { bytes_max: page_bytes(), ..changes_from(&key, next) };
            open.begin_load(store.outbox.load(query, LoadPurpose::Open(key, snapshot, Some(stored))));
            return Ok(None);
        }
        let StoredLog { base, mut changes, headers, log } = *stored;
        open.end_load();

        let start = match snapshot {
            Some(snapshot) => Start::Snapshot(*snapshot),
            None => Start::Log(base.as_ref().map(|base| base.snapshot.clone())),
        };
        // This is the log index after the last loaded row.
        let mut rows_end = changes.len();
        if let Some(snapshot) = start.snapshot() {
            rows_end += snapshot.cut.changes() as usize;
            // No compaction is due before the log in memory has this many changes, or this much work.
            open.changes_max = open.changes_max.max(self.compaction.changes_max_after(snapshot));
            open.work_max = open.work_max.max(Compaction::work_max_after(snapshot));
        }

        // If the log is in memory already, the rows were loaded only for the content.
        if let Some(log) = &open.log {
            if extent != Extent::Changes {
                return Ok(self.begin_build(store, &key, start, None));
            }
            check_no_rows_missing(log, &open.unapplied, rows_end)?;
            let rows = DecodedRows { changes: &changes, headers: &headers, end: rows_end };
            return Ok(self.begin_build(store, &key, start, Some(rows)));
        }

        // An unloaded log cannot grow, so the count must match the record.
        let record = store.index().record(&key);
        let has_all_rows =
            record.as_ref().is_none_or(|record| log.as_ref().map(Log::len) == Some(record.changes as usize));

        // An earlier release does not remove the snapshot of a short log, so after a rollback it can be another's.
        let has_other_heads =
            log.as_ref().zip(record.as_ref()).is_some_and(|(log, record)| !log.knows_all(&record.heads));
        let is_foreign_snapshot = matches!(start, Start::Snapshot(_)) && has_other_heads;
        if log.is_none() || !has_all_rows || is_foreign_snapshot {
            if matches!(start, Start::Log(_)) {
                return Err(CorruptLog);
            }
            // Some changes do not descend from the snapshot.
            open.needs_whole_log = true;
            self.start_load(store, key);
            return Ok(None);
        }

        open.log = log;
        open.changes_loaded = changes.len();
        open.base = base.map(Box::new);
        open.record = record;
        if extent != Extent::Changes {
            return Ok(self.begin_build(store, &key, start, None));
        }

        // An operator may be waiting to release or drop quarantined changes.
        self.apply_review(store, key, &mut changes, &headers);
        let rows = DecodedRows { changes: &changes, headers: &headers, end: rows_end };
        Ok(self.begin_build(store, &key, start, Some(rows)))
    }

    /// Returns the job that builds the content, if it is wanted. Without `rows`, the changes stay on disk for now.
    fn begin_build(
        &mut self,
        store: &mut Store,
        key: &DocKey,
        start: Start<D>,
        rows: Option<DecodedRows<'_>>,
    ) -> Option<Box<ContentUpdate<D>>> {
        let open = self.cache.get_mut(key)?;
        let image = std::mem::take(&mut open.image);
        let is_wanted = std::mem::take(&mut open.wants_content) || !open.waiters.is_empty();
        if !is_wanted {
            return None;
        }

        let Some(rows) = rows else { return self.begin_paged_build(store, key, start, image) };

        let log_len = open.log.as_ref()?.len();
        let chunks = Self::take_chunks(store, open, rows)?;
        let loaded_ops = rows.headers.iter().map(|header| header.ops).sum();

        let job_number = store.outbox.next_number();
        open.begin_job(job_number);
        let update = ContentUpdate::new(store, &open.id, job_number, start, log_len);
        let mut update = ContentUpdate { image, chunks, loaded_ops, ..update };

        // A job on another thread also prepares the first waiter. A small one runs on the engine's task, which that
        // preparation would block.
        if !update.is_small() {
            sometimes!("trial elsewhere");
            update.preparation = Preparation::for_first_waiter(store, open).map(Box::new);
        }
        Some(Box::new(update))
    }

    /// The changes that a build applies: the loaded ones outside quarantine, then those that arrived during the load.
    fn take_chunks(store: &Store, open: &mut OpenDocument<D>, rows: DecodedRows<'_>) -> Option<Chunks> {
        let DecodedRows { changes, headers, end: rows_end } = rows;
        let log = open.log.as_ref()?;
        let applied =
            changes.iter().zip(headers).filter(|(change, _)| log.quarantined(change.order as usize).is_none());
        let verified = open.record.as_ref().map_or(0, |record| record.verified);
        let mut chunks = Chunks::new(applied.clone().map(|(change, _)| change), verified);
        chunks.hashes = applied.map(|(_, header)| header.hash).collect();
        chunks.avoids_shortcuts = store.avoids_shortcuts();

        planted!(store.faults(), ArrivedDuringLoad, open.unapplied.clear());
        let appended = open.unapplied.drain(..).filter(|(order, _)| *order >= rows_end);
        chunks.candidates.extend(appended.map(|(_, chunk)| chunk));
        Some(chunks)
    }

    /// Lends the content to a job that applies the rest of the log. It must be ready, and lack only unapplied changes.
    pub(super) fn begin_update(
        &mut self,
        store: &mut Store,
        key: &DocKey,
        upkeep: Upkeep,
    ) -> Option<Box<ContentUpdate<D>>> {
        let open = self.cache.get_mut(key)?;
        let log = open.log.as_ref()?;
        let log_len = log.len();
        let method = open.paging.method(log, log_len, matches!(upkeep, Upkeep::Checkpoint));

        let job_number = store.outbox.next_number();
        let start = Start::Content(open.begin_job(job_number).expect("the content is ready"));
        let mut update = ContentUpdate { method, ..ContentUpdate::new(store, &open.id, job_number, start, log_len) };
        update.chunks.candidates = open.unapplied.drain(..).map(|(_, chunk)| chunk).collect();
        match upkeep {
            Upkeep::None => update.preparation = Preparation::for_first_waiter(store, open).map(Box::new),
            Upkeep::Compact(cut) => {
                update.cut = Some(cut);
                update.is_renewed = open.record.as_ref().is_some_and(|record| record.countdowns.is_some());
            }
            Upkeep::Checkpoint => {}
        }
        Some(Box::new(update))
    }

    /// Takes the content back from a job, and records what the job has verified, refused and compacted.
    pub(crate) fn on_content_built(
        &mut self,
        store: &mut Store,
        key: DocKey,
        updated: Updated<D>,
        stats: &mut Stats,
    ) -> Result<(), Unreadable> {
        let Updated { number: job_number, log_len, outcome, refused, snapshot, image, compacts, prepared, .. } =
            updated;
        let Some(open) = self.cache.get_mut(&key) else { return Ok(()) };

        // Ignore the result unless the document still waits for this very job.
        let is_current = matches!(open.state(), ContentState::InJob(job) if *job == job_number);
        planted!(store.faults(), StaleVerdict, let is_current = open.is_in_job());
        if !is_current {
            sometimes!("verdict too late");
            sometimes!("verdict of an earlier trial", open.is_in_job());
            return Ok(());
        }

        match outcome {
            Ok(trial) => open.set_content(trial.document),
            Err(why) => return Self::on_not_built(open, &why),
        }
        open.paging.on_applied(log_len, updated.is_at_checkpoint);

        // A change that was appended during the job outdates what the job has prepared.
        let is_log_unchanged = open.log.as_ref().is_some_and(|log| log.len() == log_len);
        open.prepared = if is_log_unchanged { prepared } else { None };
        let may_have_image = open.record.as_ref().is_some_and(|record| record.quarantined == 0);
        let may_await_quarantine = !may_have_image && open.pending_batch(store).is_some();

        // `verified` counts the leading changes that have had their trial, so that later loads can trust them.
        let mut verified = u32::try_from(log_len).unwrap_or(u32::MAX);
        if let Some(record) = &mut open.record {
            verified = verified.max(record.verified);
            record.verified = verified;
        }

        if let Some(state) = updated.checkpoint
            && let Some(heads) = open.log.as_ref().and_then(|log| log.heads_before(log_len))
            && may_have_image
            && store.has_room_for_caches()
        {
            upkeep!("checkpoint stored");
            store.write(Checkpoint { changes: log_len, heads, state }.write(&key));
        }

        if compacts {
            self.on_compacted(store, key, snapshot.as_ref(), log_len);
        }
        if let Some(image) = image
            && may_have_image
            && store.has_room_for_caches()
        {
            store.write(image.write(&key));
        }

        // The index must not call a refused change verified before its quarantine is durable. So in that case
        // `verified` reaches the index with the record that `quarantine` writes. An earlier job may have refused it.
        if refused.is_empty() && !may_await_quarantine {
            store.set_verified(&key, verified);
        }
        for change in refused {
            self.quarantine(store, key, change, stats);
        }
        Ok(())
    }

    /// Notes what the next load must read in addition, unless no load can succeed.
    fn on_not_built(open: &mut OpenDocument<D>, why: &NotBuilt) -> Result<(), Unreadable> {
        upkeep!("version was dropped", matches!(why, NotBuilt::Page(NotApplied::Pruned(_))));
        open.drop_content();
        open.paging.on_not_built(why);

        let was_judged = matches!(why, NotBuilt::NeedsWholeLog | NotBuilt::Unreadable);
        if was_judged && open.log.as_ref().is_some_and(Log::is_cut) {
            open.needs_whole_log = true;
        }
        if *why == NotBuilt::Unreadable { Err(Unreadable) } else { Ok(()) }
    }

    /// Quarantines a change that has failed its trial. The change still counts in heads and roots. Only its own row is
    /// marked; descendants are derived on load.
    fn quarantine(&mut self, store: &mut Store, key: DocKey, change: RefusedChange, stats: &mut Stats) {
        let RefusedChange { chunk, hash, why } = change;
        let Some(open) = self.cache.get_mut(&key) else { return };
        open.drop_prepared();
        let Some(log) = &mut open.log else { return };
        let Some(record) = &mut open.record else { return };
        let Some(order) = log.index_of(&hash) else { return };

        let affected = log.quarantine(order, why);
        if affected.is_empty() {
            return;
        }
        open.unapplied.retain(|(order, _)| !affected.contains(order));
        record.quarantined += u32::try_from(affected.len()).unwrap_or(u32::MAX);
        record.follow_live_heads(log);
        stats.quarantined += affected.len() as u64;

        let record = record.clone();
        let document = open.id.clone();
        store.write(change_write(&key, u32::try_from(order).unwrap_or(u32::MAX), Some(why), &chunk));
        self.stage(store, key, record);
        store.outbox.event(Event::Quarantined { document, change: hash, why });
    }
}

/// Reads the first page of the rows after a snapshot, or of all rows. A base snapshot does not count against the page.
fn first_rows<D: Document>(store: &Store, key: &DocKey, open: &OpenDocument<D>, snapshot: Option<&Snapshot>) -> Query {
    let query = changes_from(key, snapshot.map_or(0, |snapshot| snapshot.cut.changes()));
    if open.needs_all_rows() {
        return query;
    }

    let base_bytes = match (snapshot, store.index().record(key)) {
        (None, Some(record)) => record.base.row_bytes_max(),
        (Some(_), _) | (None, None) => 0,
    };
    Query { bytes_max: base_bytes + page_bytes(), ..query }
}

/// Checks a log in memory against loaded rows that end at `rows_end`. Each later change outside quarantine must have
/// been appended during the load, and so be in `unapplied`.
fn check_no_rows_missing(log: &Log, unapplied: &[(usize, Bytes)], rows_end: usize) -> Result<(), CorruptLog> {
    let appended = unapplied.iter().filter(|(order, _)| *order >= rows_end).count();
    let not_loaded = (rows_end..log.len()).filter(|order| log.quarantined(*order).is_none()).count();
    if not_loaded > appended { Err(CorruptLog) } else { Ok(()) }
}
