//! Lists the changes of a document, one range of its log at a time.
//!
//! A delete cannot name its editor, so its author first writes an empty change that does. That change is the delete's
//! *signature*, and a listing shows the two as one entry.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use data_encoding::HEXLOWER;

use crate::api::{Event, HistoryEntry, ReadError, ReadId};
use crate::documents::{CHANGE_BYTES_MAX, ChangeHeader, ChangeKind, Document, DocumentId, Quarantine};
use crate::faults::Faults;
use crate::identity::ChangeHash;
use crate::replication::open::update::INLINE_BYTES_MAX;
use crate::replication::store::Store;
use crate::replication::store::base::Base;
use crate::replication::store::outbox::LoadPurpose;
use crate::replication::store::records::{DocKey, DocumentRecord, StoredChange, changes_between, changes_of};
use crate::replication::store::stored::{extend_log, log_at, read_from};
use crate::storage::Query;

/// A listing loads this much at a time. It holds at least one change besides the two at its ends.
const PAGE_BYTES: usize = 4 * CHANGE_BYTES_MAX;

/// Reads one extra change at each end, to join deletes with their editors. Quarantine reasons need the full log.
fn query(key: &DocKey, record: &DocumentRecord, changes: &Range<u32>) -> Query {
    if record.quarantined > 0 {
        return changes_of(key);
    }
    let end = changes.end.saturating_add(1).min(record.changes);
    let start = changes.start.saturating_sub(1).max(record.base.changes).min(end);
    changes_between(key, start, end, PAGE_BYTES)
}

/// The listings in progress.
#[derive(Debug, Default)]
pub(crate) struct Histories {
    /// Requests that wait for the start. Until then, recovered data may exist only in the page cache.
    early: Vec<(ReadId, DocumentId, Range<u32>)>,
    /// The number of listings that are loading or in a job.
    running: usize,
    /// The running listings that exceed a page.
    paged: BTreeMap<ReadId, PagedListing>,
}

#[derive(Debug, Default)]
struct PagedListing {
    /// The entries of the earlier pages.
    entries: Vec<HistoryEntry>,
    /// The load that follows the current page.
    next: Option<(Query, LoadPurpose)>,
}

impl Histories {
    pub(crate) fn len(&self) -> usize {
        self.early.len() + self.running
    }

    /// Starts to list the changes at these log indexes. The answer is an [`Event::History`].
    pub(crate) fn start(&mut self, store: &mut Store, id: ReadId, document: &DocumentId, changes: Range<u32>) {
        let key = store.index().key(document);
        let will_never_start = !store.is_started() && store.is_failed();
        if will_never_start || store.index().is_hidden(&key) {
            store.outbox.event(Event::History(id, Err(ReadError::Unreadable)));
        } else if !store.is_started() {
            self.early.push((id, document.clone(), changes));
        } else if let Some(record) = store.index().record(&key) {
            self.running += 1;
            let changes = changes.start..changes.end.min(record.changes);
            store.outbox.load(query(&key, &record, &changes), LoadPurpose::History(id, key, changes));
        } else {
            store.outbox.event(Event::History(id, Err(ReadError::NotFound)));
        }
    }

    /// Call when the store has started or failed.
    pub(crate) fn resume_early(&mut self, store: &mut Store) {
        for (id, document, changes) in std::mem::take(&mut self.early) {
            self.start(store, id, &document, changes);
        }
    }

    /// Returns the job that decodes the rows. `trimming` is the document that is being trimmed.
    pub(crate) fn on_loaded<D: Document>(
        &mut self,
        store: &mut Store,
        id: ReadId,
        key: DocKey,
        mut changes: Range<u32>,
        rows: Vec<(Bytes, Bytes)>,
        trimming: Option<DocKey>,
    ) -> Option<HistoryPage> {
        let Some(record) = store.index().record(&key) else {
            self.finish(store, id, Err(ReadError::NotFound));
            return None;
        };
        let genesis = D::genesis_hash(&store.genesis(&record.id));

        // The last row of a full page is only the extra change at its end. The next page lists it.
        let is_full = record.quarantined == 0
            && rows.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() >= PAGE_BYTES;
        if is_full
            && let Some(last) = rows.last().and_then(|(key, value)| StoredChange::read(key, value))
            && changes.start < last.order
            && last.order < changes.end
        {
            let rest = last.order..changes.end;
            changes.end = last.order;
            self.paged.entry(id).or_default().next =
                Some((query(&key, &record, &rest), LoadPurpose::History(id, key, rest)));
        }

        // A trim or a rebuild may have removed rows that the record still counts. That is not damage.
        let is_in_flux = trimming == Some(key) || store.is_replacing(&key);
        let required =
            if is_in_flux { 0..0 } else { changes.start.max(record.base.changes)..changes.end.min(record.changes) };
        Some(HistoryPage { id, changes, required, durable: record.changes, genesis, rows, faults: store.faults() })
    }

    /// Takes the entries of a page, and answers unless another page follows.
    pub(crate) fn finish(&mut self, store: &mut Store, id: ReadId, answer: Result<Vec<HistoryEntry>, ReadError>) {
        let PagedListing { entries: earlier, next } = self.paged.remove(&id).unwrap_or_default();
        let answer = answer.map(|page| earlier.into_iter().chain(page).collect());
        if let Some((query, purpose)) = next
            && let Ok(entries) = answer
        {
            self.paged.insert(id, PagedListing { entries, next: None });
            store.outbox.load(query, purpose);
            return;
        }

        self.running -= 1;
        store.outbox.event(Event::History(id, answer));
    }
}

/// The job that turns loaded rows into the entries of a listing.
#[derive(Debug)]
pub(crate) struct HistoryPage {
    id: ReadId,
    changes: Range<u32>,
    /// The changes that must be among the rows. A missing one is damage that the node has yet to notice.
    required: Range<u32>,
    /// The index's change count; storage may be ahead.
    durable: u32,
    genesis: ChangeHash,
    rows: Vec<(Bytes, Bytes)>,
    faults: Faults,
}

impl HistoryPage {
    pub(crate) const fn id(&self) -> ReadId {
        self.id
    }

    pub(crate) fn is_small(&self) -> bool {
        self.rows.iter().map(|(_, value)| value.len()).sum::<usize>() <= INLINE_BYTES_MAX
    }

    pub(crate) fn run<D: Document>(&self) -> Result<Vec<HistoryEntry>, ReadError> {
        let genesis = self.genesis;
        let (base, rows) = Base::split(&self.rows, &genesis);
        let first =
            rows.first().and_then(|(key, value)| StoredChange::read(key, value)).map_or(0, |change| change.order);
        let rows = rows.get(..self.durable.saturating_sub(first) as usize).unwrap_or(rows);
        let (stored, headers) = read_from::<D>(rows, first).ok_or(ReadError::Unreadable)?;
        if stored.iter().filter(|change| self.required.contains(&change.order)).count() < self.required.len() {
            return Err(ReadError::Unreadable);
        }

        // Inherited quarantine is derived from the log, which needs the rows from its beginning.
        let log = if first == 0 || base.is_some() {
            let start = log_at(&genesis, base.as_ref().map(|base| &base.snapshot));
            Some(extend_log::<D>(start, &stored, &headers, self.faults).ok_or(ReadError::Unreadable)?)
        } else {
            None
        };

        let mut entries = Vec::with_capacity(stored.len());
        let mut selected = BTreeSet::new();
        for (change, header) in stored.iter().zip(&headers) {
            let editor = D::editor(&change.chunk).map(|editor| editor.to_string());
            let may_be_signature = editor.is_some() && header.ops == 0 && header.kind == ChangeKind::Edit;
            let quarantine = log.as_ref().and_then(|log| log.quarantined(change.order as usize));
            let entry = HistoryEntry { editor, ..entry(change, header, &genesis, quarantine) };
            if self.changes.contains(&change.order) {
                selected.insert(entry.hash.clone());
            }
            entries.push(UnjoinedEntry { entry, may_be_signature });
        }

        // The rows reach beyond the requested range, so that a delete at its edge finds its signature.
        let mut history = join_signatures(entries);
        history.retain(|entry| selected.contains(&entry.hash));
        Ok(history)
    }
}

/// The entry of exactly one change.
struct UnjoinedEntry {
    entry: HistoryEntry,
    /// Whether the change is empty and names an editor.
    may_be_signature: bool,
}

/// Merges each delete with its signature: the delete takes over its editor and its dependencies.
fn join_signatures(entries: Vec<UnjoinedEntry>) -> Vec<HistoryEntry> {
    let mut signatures: BTreeMap<String, HistoryEntry> = BTreeMap::new();
    let mut joined = BTreeSet::new();
    let mut history: Vec<HistoryEntry> = Vec::with_capacity(entries.len());

    for UnjoinedEntry { mut entry, may_be_signature } in entries {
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
        history.push(entry);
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
