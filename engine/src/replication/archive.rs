//! Converts a store's rows to entries that do not depend on the node or cluster, and back.
//!
//! Members and trimming rounds are left out. A restored store starts its retention period again.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::recovery::damage::{Damage, is_lost_commits};
use super::retention::first_sync::Newcomer;
use super::store::base::Rank;
use super::store::countdowns::{Countdown, Countdowns};
use super::store::decode::{Chunks, StoredLog};
use super::store::meta::{COPYING, DAMAGED, KEPT, NEWCOMER, PURGED, TRIMMED, UNPLACED};
use super::store::outbox::ActorRange;
use super::store::records::{
    DocKey, DocumentRecord, Image, NODE, NodeRecord, SNAPSHOTS, Snapshot, StoredChange, change_key, decode, encode,
    prefix_end,
};
use crate::documents::{AutomergeDocument, Document, DocumentId, Scope};
use crate::faults::Faults;
use crate::identity::ClusterId;
use crate::knob;
use crate::storage::{Query, Table, Write};

const PAGE_BYTES: usize = 1 << 20;

/// A key and its value.
type KeyValue = (Bytes, Bytes);

/// One element of a backup. Its encoding is stored, so only append variants.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ArchiveEntry {
    /// The cluster of the store. This entry comes first.
    Cluster(ClusterIdentity),
    /// The key and value of a row of [`Table::Meta`], such as a range of purged actors.
    Meta(Bytes, Bytes),
    /// One intact document or tombstone.
    Document(Box<ArchivedDocument>),
    /// Stands for a document that was left out.
    Damaged(Option<DocumentId>),
}

/// What a restored store needs in order to belong to a cluster.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct ClusterIdentity {
    /// The id that all members of the cluster share.
    pub id: ClusterId,
    /// Keys the hashes of document names.
    pub secret: [u8; 32],
}

/// A document or tombstone with its retained history.
#[derive(Debug, Serialize, Deserialize)]
pub struct ArchivedDocument {
    record: DocumentRecord,
    base: Rank,
    snapshot: Option<Snapshot>,
    /// The values of the document's rows in [`Table::Changes`]: the parts of its base snapshot, then its changes.
    log: Vec<Bytes>,
}

/// Visits every entry of a store, which must not change between calls of `scan`.
pub fn export<E>(
    scan: &dyn Fn(&Query) -> Result<Vec<KeyValue>, E>,
    visit: &mut dyn FnMut(ArchiveEntry) -> Result<(), E>,
) -> Result<(), E> {
    salvage(scan, None, &mut |found| match found {
        Salvaged::Certain(entry) => visit(entry),
        Salvaged::Doubtful(document) => visit(ArchiveEntry::Damaged(Some(document.record.id))),
        Salvaged::LostCommits => visit(ArchiveEntry::Damaged(None)),
    })
}

/// What [`salvage`] finds in a store.
#[doc(hidden)]
#[derive(Debug)]
pub enum Salvaged {
    Certain(ArchiveEntry),
    /// It is intact, but a lost commit may have changed or deleted it.
    Doubtful(Box<ArchivedDocument>),
    /// The store has a damage entry of lost commits.
    LostCommits,
}

/// Like [`export`], but also passes on doubtful documents. Those are the ones that the store reports as such, and all
/// with a sequence number up to `doubted_until`.
#[doc(hidden)]
pub fn salvage<E>(
    scan: &dyn Fn(&Query) -> Result<Vec<KeyValue>, E>,
    doubted_until: Option<u64>,
    found: &mut dyn FnMut(Salvaged) -> Result<(), E>,
) -> Result<(), E> {
    if let Some((_, value)) = RowCursor::new(scan, Table::Meta, NODE).seek(&[])?
        && let Ok(node) = decode::<NodeRecord>(Table::Meta, &value)
    {
        found(Salvaged::Certain(ArchiveEntry::Cluster(ClusterIdentity { id: node.cluster, secret: node.secret })))?;
    }

    for prefix in [TRIMMED, PURGED, UNPLACED, COPYING, KEPT] {
        let mut rows = RowCursor::new(scan, Table::Meta, prefix);
        while let Some((key, value)) = rows.next_if(|_| true)? {
            found(Salvaged::Certain(ArchiveEntry::Meta(key, value)))?;
        }
    }

    let mut documents = DocumentCursor {
        records: RowCursor::new(scan, Table::Documents, &[]),
        changes: RowCursor::new(scan, Table::Changes, &[]),
        snapshots: RowCursor::new(scan, Table::Meta, SNAPSHOTS[0]),
        damage: RowCursor::new(scan, Table::Meta, DAMAGED),
    };
    while let Some(key) = documents.peek()? {
        if let Some(salvaged) = documents.take(key, doubted_until)? {
            found(salvaged)?;
        }
    }
    Ok(())
}

impl ArchiveEntry {
    /// Marks a restored store as a replacement for a member of a running cluster. Its server then drops nothing before
    /// it has met that cluster, even if it has no seeds.
    #[must_use]
    pub fn replacement() -> Self {
        Self::Meta(Bytes::from_static(NEWCOMER), encode(&Newcomer::Replacement))
    }

    /// The scope of a document, or of a range of purged actors.
    #[must_use]
    pub fn scope(&self) -> Option<Scope> {
        match self {
            Self::Document(document) => Some(document.id().scope().clone()),
            Self::Meta(key, value) if key.starts_with(PURGED) => {
                decode::<(Scope, ActorRange)>(Table::Meta, value).ok().map(|(scope, _)| scope)
            }
            Self::Cluster(_) | Self::Meta(..) | Self::Damaged(_) => None,
        }
    }

    /// Appends the entry to `to`, in the postcard encoding that [`Self::decode`] reads.
    pub fn encode(&self, to: &mut Vec<u8>) {
        postcard::to_extend(self, to).expect("writing to memory cannot fail");
    }

    /// Decodes the first entry of `bytes`, and also returns the remaining bytes. `None` if the entry is malformed.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (entry, rest) = postcard::take_from_bytes(bytes).ok()?;
        let is_valid = !matches!(&entry, Self::Document(document) if document.id().check().is_err());
        is_valid.then_some((entry, rest))
    }

    /// The rows of this entry in a store of `cluster`.
    #[must_use]
    pub fn into_writes(self, cluster: &ClusterIdentity) -> Vec<Write> {
        match self {
            Self::Cluster(_) => vec![NodeRecord { cluster: cluster.id, secret: cluster.secret, starts: 0 }.write()],
            Self::Meta(key, value) => vec![Write { table: Table::Meta, key, value: Some(value) }],
            Self::Damaged(_) => Vec::new(),
            Self::Document(mut document) => {
                let key = DocKey::new(&cluster.secret, document.id());
                document.record.base = document.base;
                let DerivedExpiry { countdowns, expired } = document.expiry().unwrap_or_default();
                document.record.countdowns = countdowns;
                document.record.expired = expired;

                let snapshot = document.snapshot.as_ref().map(|snapshot| snapshot.write(&key, 0));
                let log =
                    document.rows(key, 0).map(|(key, value)| Write { table: Table::Changes, key, value: Some(value) });
                log.chain(snapshot).chain([document.record.write(&key)]).collect()
            }
        }
    }
}

impl ArchivedDocument {
    /// The document's scope, collection and key.
    #[must_use]
    pub fn id(&self) -> &DocumentId {
        &self.record.id
    }

    /// Whether this is a tombstone.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.record.deleted
    }

    /// The time to live that the last write has given the document. `None` unless it expires.
    #[must_use]
    pub fn ttl(&self) -> Option<Duration> {
        Some(Duration::from_millis(self.expiry()?.countdowns?.deadline()?.full_ms))
    }

    /// The document's value. `None` if the changes do not lead to the recorded heads.
    #[must_use]
    pub fn value<D: Document>(&self) -> Option<Value> {
        let build = |snapshot| catch_unwind(AssertUnwindSafe(|| self.build::<D>(snapshot))).ok().flatten();

        // The snapshot only saves time. Quarantined changes need the whole log.
        if let Some(snapshot) = &self.snapshot
            && D::is_complete_snapshot(&snapshot.kept)
            && self.record.quarantined == 0
            && let Some(value) = build(Some(snapshot))
        {
            return Some(value);
        }
        build(None)
    }

    fn build<D: Document>(&self, snapshot: Option<&Snapshot>) -> Option<Value> {
        let from = snapshot.map_or(0, |snapshot| snapshot.cut.changes());
        let rows: Vec<KeyValue> = self.rows(DocKey(Default::default()), from).collect();
        let stored = StoredLog::read::<D>(&rows, snapshot, &D::genesis_hash(self.id()), Faults::default())?;
        let log = stored.log.as_ref().filter(|log| log.heads() == self.record.heads)?;

        let applied = stored.changes.iter().filter(|change| log.quarantined(change.order as usize).is_none());
        // A state image never leaves its server.
        let image = Image::default();
        let chunks = Chunks::new(applied, self.record.verified);
        let trial = chunks.load::<D>(self.id(), snapshot, stored.base_snapshot(), &image);
        Some(trial.ok()?.document.value())
    }

    /// Returns `None` unless a change has a lifetime. The countdowns start again at zero, as the uptime of a restored
    /// store does.
    fn expiry(&self) -> Option<DerivedExpiry> {
        let rows: Vec<KeyValue> = self.rows(DocKey(Default::default()), 0).collect();
        let countdown = |(key, value): &KeyValue| {
            let chunk = StoredChange::read(key, value)?.chunk;
            let lifetime = AutomergeDocument::lifetime(&chunk)?;
            Some(Countdown::new(AutomergeDocument::reread(&chunk).ok()?.hash, lifetime, 0))
        };
        let countdowns: Vec<Countdown> = rows.iter().filter_map(countdown).collect();
        if countdowns.is_empty() {
            return None;
        }

        let genesis = AutomergeDocument::genesis_hash(self.id());
        let log = StoredLog::read::<AutomergeDocument>(&rows, None, &genesis, Faults::default())?.log?;
        Some(DerivedExpiry {
            countdowns: Countdowns::from_log(&log, None, &countdowns, Some(0)),
            expired: log.is_expired(),
        })
    }

    /// The rows of the log from the index `from` on, as they are stored under `key`.
    fn rows(&self, key: DocKey, from: u32) -> impl Iterator<Item = KeyValue> {
        let rows = (self.base.rows().start..self.record.changes).zip(&self.log);
        rows.filter(move |(order, _)| *order >= from)
            .map(move |(order, value)| (change_key(&key, order), value.clone()))
    }
}

impl std::fmt::Debug for ClusterIdentity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClusterIdentity").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The fields of a record that an archive does not hold, and that are derived from the changes again.
#[derive(Default)]
struct DerivedExpiry {
    countdowns: Option<Box<Countdowns>>,
    expired: bool,
}

/// Reads the four kinds of rows of the documents side by side. All are sorted by [`DocKey`].
struct DocumentCursor<'a, E> {
    records: RowCursor<'a, E>,
    changes: RowCursor<'a, E>,
    snapshots: RowCursor<'a, E>,
    /// The damage entries.
    damage: RowCursor<'a, E>,
}

impl<E> DocumentCursor<'_, E> {
    /// The next document. A damaged one may be left with only its changes, or only its damage entry.
    fn peek(&mut self) -> Result<Option<DocKey>, E> {
        let keys = [self.records.peek_document()?, self.changes.peek_document()?, self.damage.peek_document()?];
        Ok(keys.into_iter().flatten().min())
    }

    /// Takes the rows of the next document, and judges them. Returns `None` if they call for no entry.
    fn take(&mut self, key: DocKey, doubted_until: Option<u64>) -> Result<Option<Salvaged>, E> {
        let record_row = self.records.next_if(|row| row.starts_with(&key.0))?;
        let mut rows = Vec::new();
        while let Some(row) = self.changes.next_if(|row| row.starts_with(&key.0))? {
            rows.push(row);
        }
        let damage_row = self.damage.next_if(|row| row.starts_with(&key.0))?;
        if is_lost_commits(&key) {
            return Ok(Some(Salvaged::LostCommits));
        }

        let damage = damage_row.map(|(_, value)| Damage::read(&value).unwrap_or_default());
        let is_hidden = damage.as_ref().is_some_and(|damage| !damage.is_readable());
        let is_only_doubtful = damage.as_ref().is_some_and(Damage::is_only_doubtful);

        // Without a record, only the damage entry can name the document.
        let Some(Ok((_, record))) = record_row.as_ref().map(|(key, value)| DocumentRecord::read(key, value)) else {
            if is_hidden || record_row.is_some() || !rows.is_empty() {
                return Ok(Some(Salvaged::Certain(ArchiveEntry::Damaged(damage.and_then(Damage::into_document)))));
            }
            return Ok(None);
        };
        if (is_hidden && !is_only_doubtful) || !has_all_rows(&key, &record, &rows) {
            return Ok(Some(Salvaged::Certain(ArchiveEntry::Damaged(Some(record.id)))));
        }

        let snapshot_row = self.snapshots.seek(&key.0)?;
        let snapshot = Snapshot::read(&key, snapshot_row.as_slice()).filter(|snapshot| snapshot.fits(&record));
        let log = rows.into_iter().map(|(_, value)| value).collect();
        let is_doubtful = is_only_doubtful || doubted_until.is_some_and(|until| record.sequence <= until);
        let document = Box::new(ArchivedDocument { base: record.base, record, snapshot, log });
        if is_doubtful {
            return Ok(Some(Salvaged::Doubtful(document)));
        }
        Ok(Some(Salvaged::Certain(ArchiveEntry::Document(document))))
    }
}

/// Whether `rows` have exactly the keys that the record calls for.
fn has_all_rows(key: &DocKey, record: &DocumentRecord, rows: &[KeyValue]) -> bool {
    let expected = (record.base.rows().start..record.changes).map(|order| change_key(key, order));
    expected.eq(rows.iter().map(|(key, _)| &key[..]))
}

/// Reads the rows with one prefix in order, a page at a time. Its methods compare keys without that prefix.
struct RowCursor<'a, E> {
    scan: &'a dyn Fn(&Query) -> Result<Vec<KeyValue>, E>,
    prefix_bytes: usize,
    next_page: Option<Query>,
    page: VecDeque<KeyValue>,
}

impl<'a, E> RowCursor<'a, E> {
    fn new(scan: &'a dyn Fn(&Query) -> Result<Vec<KeyValue>, E>, table: Table, prefix: &'static [u8]) -> Self {
        let end = prefix_end(prefix).unwrap_or_default().into();
        let next_page =
            Some(Query { table, start: prefix.into(), end, bytes_max: knob!("archive_page_bytes", PAGE_BYTES) });
        Self { scan, prefix_bytes: prefix.len(), next_page, page: VecDeque::new() }
    }

    /// The next key, without the prefix.
    fn peek(&mut self) -> Result<Option<&[u8]>, E> {
        if self.page.is_empty()
            && let Some(query) = self.next_page.take()
        {
            self.page = (self.scan)(&query)?.into();
            // Appending zero gives the next key. An empty page is the end.
            self.next_page =
                self.page.back().map(|(last, _)| Query { start: [&last[..], &[0]].concat().into(), ..query });
        }
        Ok(self.page.front().and_then(|(key, _)| key.get(self.prefix_bytes..)))
    }

    /// The document to which the next row belongs.
    fn peek_document(&mut self) -> Result<Option<DocKey>, E> {
        Ok(self.peek()?.and_then(<[u8]>::first_chunk).copied().map(DocKey))
    }

    fn next_if(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Option<KeyValue>, E> {
        Ok(if self.peek()?.is_some_and(is_wanted) { self.page.pop_front() } else { None })
    }

    /// Skips the rows before `key`, and takes the row with that key if there is one.
    fn seek(&mut self, key: &[u8]) -> Result<Option<KeyValue>, E> {
        while self.next_if(|next| next < key)?.is_some() {}
        self.next_if(|next| next == key)
    }
}
