//! Loads a document: its snapshot and image, then its rows, then its log, and its content if that is wanted.

use bytes::Bytes;

use super::Documents;
use super::document::State;
use super::prepare::Preparation;
use super::update::{LogRead, Lookup, NotBuilt, Read, Start, Update, Updated};
use super::value::ValueRow;
use crate::api::{Event, LoadId};
use crate::documents::{ChangeHeader, Cut, Document, Log, Quarantine};
use crate::faults::planted;
use crate::identity::ChangeHash;
use crate::replication::store::Store;
use crate::replication::store::meta::meta_removal;
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{
    DocKey, Image, Snapshot, StoredChange, change_write, changes_from, changes_of,
};
use crate::replication::store::stored::{Chunks, Stored};
use crate::sometimes;
use crate::stats::Stats;

/// The rows do not match the record.
#[derive(Debug)]
pub(crate) struct CorruptLog;

/// The content cannot be built even from the full log.
#[derive(Debug)]
pub(crate) struct Unreadable;

impl<D: Document> Documents<D> {
    /// Returns true if no load was needed.
    pub(super) fn start_log(&mut self, store: &mut Store, key: DocKey) -> bool {
        let Some(open) = self.cache.get_mut(&key) else { return false };
        // With a pending batch, a task has replaced rows, and the index does not describe them yet.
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

    /// Returns true if no load was needed.
    pub(super) fn start_content(&mut self, store: &mut Store, key: DocKey) -> bool {
        let Some(open) = self.cache.get_mut(&key) else { return false };
        if open.log.as_ref().is_some_and(Log::is_empty) {
            let mut document = D::new(&store.genesis(&open.id));
            if store.forbids_flat_form() {
                document.forbid_flat_form();
            }
            open.set_content(document);
            return true;
        }
        // Retried when the pending batch is durable.
        sometimes!("content waits for storage", open.pending_batch(store).is_some());
        if open.pending_batch(store).is_none() {
            self.start_load(store, key);
        }
        false
    }

    fn start_load(&mut self, store: &mut Store, key: DocKey) {
        sometimes!("loaded");
        let record = store.index().record(&key);
        let may_have_snapshot = record.as_ref().is_some_and(|record| self.may_be_cut(record));
        let Some(open) = self.cache.get_mut(&key) else { return };
        // Other documents look for an image only after the flat form has declined one of their changes.
        open.wants_image |= may_have_snapshot || record.is_some_and(|record| record.base.changes > 0);
        let (query, purpose) = match (open.start_before, open.looks_up_image()) {
            (_, false) if open.is_whole || !may_have_snapshot => (changes_of(&key), LoadPurpose::Open(key, None)),
            (Some(_), _) => (Snapshot::all_of(&key), LoadPurpose::Snapshot(key)),
            (None, true) => (Snapshot::with_image(&key), LoadPurpose::Snapshot(key)),
            (None, false) => (Snapshot::of(&key), LoadPurpose::Snapshot(key)),
        };
        open.image = if open.looks_up_image() { Lookup::Absent } else { Lookup::Skipped };
        open.begin_load(store.outbox.load(query, purpose));
    }

    /// Ends a load or a rebuild.
    pub(crate) fn end_load(&mut self, key: &DocKey) {
        if let Some(open) = self.cache.get_mut(key) {
            open.end_load();
        }
    }

    pub(crate) fn on_snapshot_loaded(&mut self, store: &mut Store, key: DocKey, mut entries: Vec<(Bytes, Bytes)>) {
        let record = store.index().record(&key).filter(|record| self.may_be_cut(record));
        let Some(open) = self.cache.get_mut(&key) else { return };
        if let Some(image) = Image::take(&key, &mut entries) {
            open.image = Lookup::Found(image);
        }
        // A log in memory may have admitted changes that do not follow a later snapshot.
        let before = open.log.as_ref().map(|log| log.start() + 1).or(open.start_before).unwrap_or(usize::MAX);
        let fits = |snapshot: &Snapshot| {
            record.as_ref().is_some_and(|record| snapshot.is_usable::<D>(record))
                && (snapshot.cut.changes() as usize) < before
        };
        let mut usable = Vec::new();
        for entry in &entries {
            match Snapshot::read(&key, std::slice::from_ref(entry)).filter(fits) {
                Some(snapshot) => usable.push(Box::new(snapshot)),
                None => open.outdated_snapshots.push(meta_removal(&entry.0, &[])),
            }
        }
        let snapshot = usable.into_iter().max_by_key(|snapshot| snapshot.cut.changes());
        if open.start_before.is_some() {
            open.outdated_snapshots.extend(snapshot.as_ref().map(|snapshot| snapshot.write(&key, 0)));
        }
        let from = snapshot.as_ref().map_or(0, |snapshot| snapshot.cut.changes());
        open.begin_load(store.outbox.load(changes_from(&key, from), LoadPurpose::Open(key, snapshot)));
    }

    pub(crate) fn on_rows_loaded(
        &self,
        store: &Store,
        (key, load): (DocKey, LoadId),
        snapshot: Option<Box<Snapshot>>,
        entries: Vec<(Bytes, Bytes)>,
    ) -> Option<Read> {
        let genesis = D::genesis_hash(&store.genesis(&self.cache.get(&key)?.id));
        Some(Read { load, entries, snapshot, genesis, faults: store.faults() })
    }

    /// Returns the job that builds the content, if anything waits for that.
    pub(crate) fn on_log_read(
        &mut self,
        store: &mut Store,
        key: DocKey,
        LogRead { load, snapshot, stored }: LogRead,
    ) -> Result<Option<Box<Update<D>>>, CorruptLog> {
        // Another load may have begun since.
        let open = self.cache.get_mut(&key).filter(|open| matches!(open.state(), State::Loading(now) if *now == load));
        let Some(open) = open else { return Ok(None) };
        let Stored { base, mut changes, headers, log } = *stored.ok_or(CorruptLog)?;
        open.end_load();
        let start = snapshot.as_deref().or(base.as_ref().map(|base| &base.snapshot));
        let known = start.map_or(0, |start| start.cut.changes() as usize) + changes.len();
        open.changes_max = open.changes_max.max(start.map_or(0, |start| self.compaction.changes_max_after(start)));
        let start = match snapshot {
            Some(snapshot) => Start::Snapshot(*snapshot),
            None => Start::Log(start.cloned()),
        };
        if let Some(log) = &open.log {
            // Changes that were appended during the load are in `unapplied`. All others have to be stored.
            let appended = open.unapplied.iter().filter(|(order, _)| *order >= known).count();
            if (known..log.len()).filter(|order| log.quarantined(*order).is_none()).count() > appended {
                return Err(CorruptLog);
            }
        } else {
            // An unloaded log cannot grow, so the count must match the record.
            let record = store.index().record(&key);
            let is_whole = record.as_ref().is_none_or(|record| record.changes as usize == known);
            let Some(log) = log.filter(|_| is_whole) else {
                if matches!(start, Start::Log(_)) {
                    return Err(CorruptLog);
                }
                // Some changes do not descend from the snapshot.
                open.is_whole = true;
                self.start_load(store, key);
                return Ok(None);
            };
            (open.log, open.base, open.record) = (Some(log), base.map(Box::new), record);
            self.apply_review(store, key, &mut changes, &headers);
        }
        Ok(self.begin_build(store, &key, start, (&changes, &headers), known))
    }

    /// `changes` follow `start`, and end at the log index `known`.
    fn begin_build(
        &mut self,
        store: &mut Store,
        key: &DocKey,
        start: Start<D>,
        (changes, headers): (&[StoredChange], &[ChangeHeader]),
        known: usize,
    ) -> Option<Box<Update<D>>> {
        let open = self.cache.get_mut(key)?;
        let found = std::mem::take(&mut open.image);
        let is_wanted = std::mem::take(&mut open.wants_content) || !open.waiters.is_empty();
        let log = open.log.as_ref().filter(|_| is_wanted)?;
        let applied = changes.iter().zip(headers).filter(|(it, _)| log.quarantined(it.order as usize).is_none());
        let verified = open.record.as_ref().map_or(0, |record| record.verified);
        let mut chunks = Chunks::of(applied.clone().map(|(change, _)| change), verified);
        chunks.hashes = applied.map(|(_, header)| header.hash).collect();
        planted!(store.faults(), ArrivedDuringLoad, open.unapplied.clear());
        let appended = open.unapplied.drain(..).filter(|(order, _)| *order >= known);
        chunks.candidates.extend(appended.map(|(_, chunk)| chunk));
        let (number, genesis, log_len) = (store.outbox.next_number(), store.genesis(&open.id), log.len());
        open.begin_job(number);
        chunks.forbids_flat = store.forbids_flat_form();
        // A document with several heads is not flat, and one with quarantined changes skips some of its log.
        let is_plain = open.record.as_ref().is_some_and(|record| record.heads.len() == 1 && record.quarantined == 0);
        let image = if D::COMPACTS && is_plain && !open.is_whole { found } else { Lookup::Absent };
        let (cut, preparation, faults) = (None, None, store.faults());
        let mut update = Update { number, genesis, start, image, chunks, log_len, cut, preparation, faults };
        // A small update runs on the engine's task, so it must not take the request along.
        update.preparation = Preparation::of(store, open).filter(|_| !update.is_small()).map(Box::new);
        sometimes!("trial elsewhere", !update.is_small());
        Some(Box::new(update))
    }

    /// Lends the content, which must be ready, to a job that applies the rest of the log.
    pub(super) fn begin_update(&mut self, store: &mut Store, key: &DocKey, cut: Option<Cut>) -> Option<Box<Update<D>>> {
        let (open, number) = (self.cache.get_mut(key)?, store.outbox.next_number());
        let start = Start::Content(open.begin_job(number).expect("the content is ready"));
        let candidates = open.unapplied.drain(..).map(|(_, chunk)| chunk).collect();
        let (genesis, log_len) = (store.genesis(&open.id), open.log.as_ref().map_or(0, Log::len));
        let preparation = Preparation::of(store, open).filter(|_| cut.is_none()).map(Box::new);
        Some(Box::new(Update {
            number,
            genesis,
            start,
            image: Lookup::Skipped,
            chunks: Chunks { candidates, ..Chunks::default() },
            log_len,
            cut,
            preparation,
            faults: store.faults(),
        }))
    }

    pub(crate) fn on_content_built(
        &mut self,
        store: &mut Store,
        key: DocKey,
        updated: Updated<D>,
        stats: &mut Stats,
    ) -> Result<(), Unreadable> {
        let Updated { number, log_len, outcome, refused, snapshot, image, compacts, prepared } = updated;
        let Some(open) = self.cache.get_mut(&key) else { return Ok(()) };
        let is_current = matches!(open.state(), State::InJob(job) if *job == number);
        planted!(store.faults(), StaleVerdict, let is_current = open.is_in_job());
        if !is_current {
            sometimes!("verdict too late");
            sometimes!("verdict of an earlier trial", open.is_in_job());
            return Ok(());
        }
        let trial = match outcome {
            Ok(trial) => trial,
            Err(why) => {
                open.drop_content();
                open.wants_image |= why == NotBuilt::NeedsImage;
                open.is_whole |= why != NotBuilt::NeedsImage && open.log.as_ref().is_some_and(Log::is_cut);
                return if why == NotBuilt::Unreadable { Err(Unreadable) } else { Ok(()) };
            }
        };
        let image = image.filter(|_| open.record.as_ref().is_some_and(|record| record.quarantined == 0));
        open.set_content(trial.document);
        open.prepared = prepared.filter(|_| open.log.as_ref().is_some_and(|log| log.len() == log_len));
        let verified = u32::try_from(log_len).unwrap_or(u32::MAX);
        if let Some(record) = &mut open.record {
            record.verified = verified;
        }
        if compacts {
            self.on_compacted(store, key, snapshot.as_ref(), log_len);
        }
        if let Some(image) = image.filter(|_| store.has_room_for_caches()) {
            store.write(image.write(&key));
        }
        // Otherwise the staged record updates `verified` once it is durable.
        if refused.is_empty() {
            store.set_verified(&key, verified);
        }
        for (chunk, hash, why) in refused {
            self.quarantine(store, key, (hash, &chunk), why, stats);
        }
        Ok(())
    }

    /// The change still counts in heads and roots. Only its own row is marked; descendants are derived on load.
    fn quarantine(
        &mut self,
        store: &mut Store,
        key: DocKey,
        (hash, chunk): (ChangeHash, &Bytes),
        why: Quarantine,
        stats: &mut Stats,
    ) {
        let Some(open) = self.cache.get_mut(&key) else { return };
        open.drop_prepared();
        let (Some(log), Some(record)) = (&mut open.log, &mut open.record) else { return };
        let Some(order) = log.index_of(&hash) else { return };
        let affected = log.quarantine(order, why);
        if affected.is_empty() {
            return;
        }
        open.unapplied.retain(|(order, _)| !affected.contains(order));
        record.quarantined += u32::try_from(affected.len()).unwrap_or(u32::MAX);
        record.follow_live_heads(log);
        let (record, document) = (record.clone(), open.id.clone());
        stats.quarantined += affected.len() as u64;
        store.write(change_write(&key, u32::try_from(order).unwrap_or(u32::MAX), Some(why), chunk));
        self.stage(store, key, record);
        store.outbox.event(Event::Quarantined { document, change: hash, why });
    }
}
