//! Lists the changes of a document, with one page of its log in memory at a time.
//!
//! A delete cannot name its editor, so its author first writes an empty change that does. A listing shows the two as
//! one entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use data_encoding::HEXLOWER;

use super::page_bytes;
use crate::api::{Event, HistoryEntry, LoadId, ReadError, ReadId};
use crate::documents::{ChangeHeader, ChangeKind, Document, DocumentId, Quarantine};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::replication::open::update::INLINE_BYTES_MAX;
use crate::replication::store::Store;
use crate::replication::store::base::Base;
use crate::replication::store::decode::{extend_log, log_at, read_from};
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{DocKey, StoredChange, changes_between, changes_of};

/// The listings in progress.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    /// Requests that wait for the start. Until then, recovered data may exist only in the page cache.
    early: Vec<(ReadId, DocumentId, Range<u32>)>,
    loading: BTreeMap<LoadId, Box<HistoryListing>>,
    /// The number of listings that are loading or in a job.
    running: usize,
}

/// A listing in progress. It loads a page of rows, and is then the job that decodes them.
#[derive(Debug)]
pub(crate) struct HistoryListing {
    id: ReadId,
    key: DocKey,
    /// The log indexes to list.
    changes: Range<u32>,
    /// The log indexes to load next. They include one more change at each end, to join deletes with their signatures.
    unread: Range<u32>,
    /// The entries of the pages so far, without a gap.
    entries: Vec<UnjoinedEntry>,
    page: HistoryPage,
    genesis: ChangeHash,
    faults: Faults,
}

/// The loaded rows that a listing has yet to decode.
#[derive(Debug, Default)]
struct HistoryPage {
    rows: Vec<(Bytes, Bytes)>,
    /// The changes that must be among the rows. A missing one is damage that the node has yet to notice.
    required: Range<u32>,
    /// The index's change count; storage may be ahead.
    durable: u32,
}

impl Histories {
    pub(crate) fn len(&self) -> usize {
        self.early.len() + self.running
    }

    /// Starts to list the changes at these log indexes. The answer is an [`Event::History`].
    pub(crate) fn start<D: Document>(
        &mut self,
        store: &mut Store,
        id: ReadId,
        document: &DocumentId,
        changes: Range<u32>,
    ) {
        let key = store.index().key(document);
        let will_never_start = !store.is_started() && store.is_failed();
        if will_never_start || store.index().is_hidden(&key) {
            return store.outbox.event(Event::History(id, Err(ReadError::Unreadable)));
        }
        if !store.is_started() {
            return self.early.push((id, document.clone(), changes));
        }

        let log_len = store.index().record(&key).map_or(0, |record| record.changes);
        let listing = HistoryListing {
            id,
            key,
            changes: changes.start..changes.end.min(log_len),
            unread: changes.start.saturating_sub(1)..changes.end.saturating_add(1).min(log_len),
            entries: Vec::new(),
            page: HistoryPage::default(),
            genesis: D::genesis_hash(&store.genesis(document)),
            faults: store.faults(),
        };
        self.running += 1;
        self.load_page(store, Box::new(listing));
    }

    /// Call when the store has started or failed.
    pub(crate) fn resume_early<D: Document>(&mut self, store: &mut Store) {
        for (id, document, changes) in std::mem::take(&mut self.early) {
            self.start::<D>(store, id, &document, changes);
        }
    }

    fn load_page(&mut self, store: &mut Store, listing: Box<HistoryListing>) {
        let HistoryListing { id, key, unread, .. } = &*listing;
        let Some(record) = store.index().record(key) else { return self.finish(store, *id, Err(ReadError::NotFound)) };

        // The reasons of a quarantine need the whole log.
        let query = if record.quarantined > 0 {
            changes_of(key)
        } else {
            let start = unread.start.max(record.base.changes).min(unread.end);
            changes_between(key, start, unread.end, page_bytes(store))
        };
        self.loading.insert(store.outbox.load(query, LoadPurpose::History), listing);
    }

    /// Returns the job that decodes the rows. `trimming` is the document that is being trimmed.
    pub(crate) fn on_loaded(
        &mut self,
        store: &mut Store,
        load: LoadId,
        rows: Vec<(Bytes, Bytes)>,
        is_complete: bool,
        trimming: Option<DocKey>,
    ) -> Option<Box<HistoryListing>> {
        let mut listing = self.end_load(load);
        let HistoryListing { id, key, changes, unread, page, .. } = &mut *listing;
        let Some(record) = store.index().record(key) else {
            self.finish(store, *id, Err(ReadError::NotFound));
            return None;
        };

        let page_end = match rows.last().and_then(|(key, value)| StoredChange::read(key, value)) {
            Some(last) if !is_complete => last.order + 1,
            Some(_) | None => unread.end,
        };
        let first_required = unread.start.max(changes.start).max(record.base.changes);
        unread.start = page_end;

        // A trim or a rebuild may have removed rows that the record still counts. That is not damage.
        let is_in_flux = trimming == Some(*key) || store.is_replacing(key);
        let required = if is_in_flux { 0..0 } else { first_required..page_end.min(changes.end).min(record.changes) };
        *page = HistoryPage { rows, required, durable: record.changes };
        Some(listing)
    }

    pub(crate) fn on_load_failed(&mut self, store: &mut Store, load: LoadId) {
        let listing = self.end_load(load);
        self.finish(store, listing.id, Err(ReadError::Unreadable));
    }

    fn end_load(&mut self, load: LoadId) -> Box<HistoryListing> {
        self.loading.remove(&load).expect("each load is answered once")
    }

    /// Takes the listing back from its job.
    pub(crate) fn on_decoded(
        &mut self,
        store: &mut Store,
        listing: Box<HistoryListing>,
        answer: Option<Result<Vec<HistoryEntry>, ReadError>>,
    ) {
        match answer {
            Some(answer) => self.finish(store, listing.id, answer),
            None => self.load_page(store, listing),
        }
    }

    fn finish(&mut self, store: &mut Store, id: ReadId, answer: Result<Vec<HistoryEntry>, ReadError>) {
        self.running -= 1;
        store.outbox.event(Event::History(id, answer));
    }
}

impl HistoryListing {
    pub(crate) const fn key(&self) -> DocKey {
        self.key
    }

    /// Whether the job is cheap enough for the engine's task. A later page never is, because the last one joins all.
    pub(crate) fn is_small(&self) -> bool {
        self.entries.is_empty()
            && self.page.rows.iter().map(|(_, value)| value.len()).sum::<usize>() <= INLINE_BYTES_MAX
    }

    /// Returns `None` if the listing needs another page.
    pub(crate) fn run<D: Document>(&mut self) -> Option<Result<Vec<HistoryEntry>, ReadError>> {
        let Some(page) = std::mem::take(&mut self.page).decode::<D>(&self.genesis, self.faults) else {
            return Some(Err(ReadError::Unreadable));
        };

        // After a gap, a trim has removed the earlier entries. After a quarantine, this page has them all again.
        if self.entries.last().zip(page.first()).is_some_and(|(last, first)| last.order + 1 != first.order) {
            self.entries.clear();
        }
        self.entries.extend(page);
        if !self.unread.is_empty() {
            return None;
        }

        Some(Ok(join_signatures(std::mem::take(&mut self.entries), &self.changes)))
    }
}

impl HistoryPage {
    /// Returns `None` if a row is corrupt or missing.
    fn decode<D: Document>(&self, genesis: &ChangeHash, faults: Faults) -> Option<Vec<UnjoinedEntry>> {
        let (base, rows) = Base::split(&self.rows, genesis);
        let first =
            rows.first().and_then(|(key, value)| StoredChange::read(key, value)).map_or(0, |change| change.order);
        let rows = rows.get(..self.durable.saturating_sub(first) as usize).unwrap_or(rows);
        let (stored, headers) = read_from::<D>(rows, first)?;
        if stored.iter().filter(|change| self.required.contains(&change.order)).count() < self.required.len() {
            return None;
        }

        // Inherited quarantine is derived from the log, which needs the rows from its beginning.
        let log = if first == 0 || base.is_some() {
            let start = log_at(genesis, base.as_ref().map(|base| &base.snapshot));
            Some(extend_log::<D>(start, &stored, &headers, faults)?)
        } else {
            None
        };

        let mut entries = Vec::with_capacity(stored.len());
        for (change, header) in stored.iter().zip(&headers) {
            let editor = D::editor(&change.chunk).map(|editor| editor.to_string());
            let may_be_signature = editor.is_some() && header.ops == 0 && header.kind == ChangeKind::Edit;
            let quarantine = log.as_ref().and_then(|log| log.quarantined(change.order as usize));
            let entry = HistoryEntry { editor, ..entry(change, header, genesis, quarantine) };
            entries.push(UnjoinedEntry { order: change.order, entry, may_be_signature });
        }
        Some(entries)
    }
}

/// The entry of exactly one change.
#[derive(Debug)]
struct UnjoinedEntry {
    /// Its index in the log.
    order: u32,
    entry: HistoryEntry,
    /// Whether the change is empty and names an editor.
    may_be_signature: bool,
}

/// Returns the entries at the `listed` log indexes. A delete replaces its signature, and takes over the editor and the
/// dependencies of that.
fn join_signatures(entries: Vec<UnjoinedEntry>, listed: &Range<u32>) -> Vec<HistoryEntry> {
    let mut signatures: BTreeMap<String, HistoryEntry> = BTreeMap::new();
    let mut joined = BTreeSet::new();
    let mut history: Vec<HistoryEntry> = Vec::with_capacity(entries.len());

    for UnjoinedEntry { order, mut entry, may_be_signature } in entries {
        if let Some(own) = signature_among_deps(&entry, &signatures)
            && let Some(signature) = signatures.remove(&entry.deps.swap_remove(own))
        {
            entry.editor = signature.editor;
            entry.deps.extend(signature.deps);
            entry.deps.sort_unstable();
            entry.deps.dedup();
            joined.insert(signature.hash);
        }
        if may_be_signature {
            signatures.insert(entry.hash.clone(), entry.clone());
        }
        if listed.contains(&order) {
            history.push(entry);
        }
    }

    history.retain(|entry| !joined.contains(&entry.hash));
    history
}

/// If the entry is a delete, finds the dependency that is its signature: the previous change of the same actor.
fn signature_among_deps(entry: &HistoryEntry, signatures: &BTreeMap<String, HistoryEntry>) -> Option<usize> {
    if entry.kind != "delete" {
        return None;
    }
    entry.deps.iter().position(|dep| {
        signatures.get(dep).is_some_and(|signature| signature.actor == entry.actor && signature.seq + 1 == entry.seq)
    })
}

/// Describes a change, without its editor.
fn entry(
    change: &StoredChange,
    header: &ChangeHeader,
    genesis: &ChangeHash,
    quarantine: Option<Quarantine>,
) -> HistoryEntry {
    HistoryEntry {
        hash: header.hash.to_string(),
        deps: header.deps.iter().filter(|dep| *dep != genesis).map(ToString::to_string).collect(),
        node: header.actor.node().map(|node| node.to_string()).unwrap_or_default(),
        editor: None,
        actor: HEXLOWER.encode(&header.actor.0),
        seq: header.seq,
        time: header.wall.0,
        kind: match header.kind {
            ChangeKind::Edit => "edit",
            ChangeKind::Delete => "delete",
        },
        bytes: change.chunk.len(),
        quarantine: quarantine.map(|why| why.to_string()),
        dropped: quarantine.is_some() && change.dropped,
    }
}
