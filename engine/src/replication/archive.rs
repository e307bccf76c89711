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
use super::store::meta::{DAMAGED, NEWCOMER, PURGED, TRIMMED, UNPLACED};
use super::store::outbox::ActorRange;
use super::store::records::{
    DocKey, DocumentRecord, Image, NODE, NodeRecord, SNAPSHOTS, Snapshot, StoredChange, change_key, decode, encode,
    prefix_end,
};
use super::store::stored::{Chunks, Stored};
use super::store::terms::{Term, Terms};
use crate::documents::{AutomergeDocument, Document, DocumentId, Scope};
use crate::faults::Faults;
use crate::identity::ClusterId;
use crate::storage::{Query, Table, Write};

const PAGE_BYTES: usize = 1 << 20;

type Row = (Bytes, Bytes);

/// The encoding is stored in backups: only append variants.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ArchiveEntry {
    /// Comes first.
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
    log: Vec<Bytes>,
}

/// Visits every entry of a store, which must not change between calls of `scan`.
pub fn export<E>(
    scan: &dyn Fn(&Query) -> Result<Vec<Row>, E>,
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
    /// The store has a report of lost commits.
    LostCommits,
}

/// Like [`export`], but also passes on doubtful documents. Those are the ones that the store reports as such, and all
/// with a sequence number up to `doubted_until`.
#[doc(hidden)]
pub fn salvage<E>(
    scan: &dyn Fn(&Query) -> Result<Vec<Row>, E>,
    doubted_until: Option<u64>,
    found: &mut dyn FnMut(Salvaged) -> Result<(), E>,
) -> Result<(), E> {
    let meta = |prefix| Cursor::new(scan, Table::Meta, prefix);
    if let Some(Ok(NodeRecord { cluster, secret, .. })) = meta(NODE).seek(&[])?.map(|row| decode(Table::Meta, &row.1)) {
        found(Salvaged::Certain(ArchiveEntry::Cluster(ClusterIdentity { id: cluster, secret })))?;
    }
    for mut rows in [TRIMMED, PURGED, UNPLACED].map(meta) {
        while let Some((key, value)) = rows.next_if(|_| true)? {
            found(Salvaged::Certain(ArchiveEntry::Meta(key, value)))?;
        }
    }
    let [mut records, mut changes] = [Table::Documents, Table::Changes].map(|table| Cursor::new(scan, table, &[]));
    let [mut snapshots, mut damages] = [SNAPSHOTS[0], DAMAGED].map(meta);
    // A damaged document may be left with only its changes, or only its report.
    while let Some(key) =
        [records.peek_document()?, changes.peek_document()?, damages.peek_document()?].into_iter().flatten().min()
    {
        let record = records.next_if(|row| row.starts_with(&key.0))?;
        let mut rows = Vec::new();
        while let Some(row) = changes.next_if(|row| row.starts_with(&key.0))? {
            rows.push(row);
        }
        let report = damages.next_if(|row| row.starts_with(&key.0))?;
        if is_lost_commits(&key) {
            found(Salvaged::LostCommits)?;
            continue;
        }
        let report = report.map(|(_, value)| Damage::read(&value).unwrap_or_default());
        let is_hidden = report.as_ref().is_some_and(|report| !report.is_readable());
        let is_doubtful = report.as_ref().is_some_and(Damage::is_only_doubtful);
        let Some(Ok((_, record))) = record.as_ref().map(|(key, value)| DocumentRecord::read(key, value)) else {
            if is_hidden || record.is_some() || !rows.is_empty() {
                found(Salvaged::Certain(ArchiveEntry::Damaged(report.and_then(Damage::into_document))))?;
            }
            continue;
        };
        let expected = (record.base.rows().start..record.changes).map(|order| change_key(&key, order));
        if is_hidden && !is_doubtful || !expected.eq(rows.iter().map(|(key, _)| &key[..])) {
            found(Salvaged::Certain(ArchiveEntry::Damaged(Some(record.id))))?;
            continue;
        }
        let snapshot = Snapshot::read(&key, snapshots.seek(&key.0)?.as_slice()).filter(|found| found.fits(&record));
        let log = rows.into_iter().map(|(_, value)| value).collect();
        let is_doubtful = is_doubtful || Some(record.sequence) <= doubted_until;
        let document = Box::new(ArchivedDocument { base: record.base, record, snapshot, log });
        found(if is_doubtful {
            Salvaged::Doubtful(document)
        } else {
            Salvaged::Certain(ArchiveEntry::Document(document))
        })?;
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
        postcard::to_io(self, to).expect("writing to memory cannot fail");
    }

    /// Also returns the remaining bytes.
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
                let key = DocKey::of(&cluster.secret, document.id());
                document.record.base = document.base;
                (document.record.terms, document.record.expired) = document.expiry().unwrap_or_default();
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
        Some(Duration::from_millis(self.expiry()?.0?.deadline()?.ttl_ms))
    }

    /// `None` if the changes do not lead to the recorded heads.
    #[must_use]
    pub fn value<D: Document>(&self) -> Option<Value> {
        let build = |snapshot| catch_unwind(AssertUnwindSafe(|| self.build::<D>(snapshot))).ok().flatten();
        let snapshot = self.snapshot.as_ref().filter(|snapshot| D::is_complete_snapshot(&snapshot.kept));
        let snapshot = snapshot.filter(|_| self.record.quarantined == 0);
        snapshot.and_then(|snapshot| build(Some(snapshot))).or_else(|| build(None))
    }

    fn build<D: Document>(&self, snapshot: Option<&Snapshot>) -> Option<Value> {
        let from = snapshot.map_or(0, |snapshot| snapshot.cut.changes());
        let rows: Vec<Row> = self.rows(DocKey(Default::default()), from).collect();
        let stored = Stored::read::<D>(&rows, snapshot, &D::genesis_hash(self.id()), Faults::default())?;
        let log = stored.log.as_ref().filter(|log| log.heads() == self.record.heads)?;
        let applied = stored.changes.iter().filter(|change| log.quarantined(change.order as usize).is_none());
        // An image never leaves its server.
        let (chunks, image) = (Chunks::of(applied, self.record.verified), Image::default());
        let trial = chunks.load::<D>(self.id(), snapshot, stored.base_snapshot(), &image);
        Some(trial.ok()?.document.value())
    }

    /// The terms, and whether the document has expired. An archive holds neither. The terms start again, as the uptime
    /// of a restored store does.
    fn expiry(&self) -> Option<(Option<Box<Terms>>, bool)> {
        let rows: Vec<Row> = self.rows(DocKey(Default::default()), 0).collect();
        let term = |(key, value): &Row| {
            let chunk = StoredChange::read(key, value)?.chunk;
            let lifetime = AutomergeDocument::lifetime(&chunk)?;
            Some(Term::new(AutomergeDocument::reread(&chunk).ok()?.hash, lifetime, 0))
        };
        let terms = Some(rows.iter().filter_map(term).collect::<Vec<_>>()).filter(|terms| !terms.is_empty())?;
        let root = AutomergeDocument::genesis_hash(self.id());
        let log = Stored::read::<AutomergeDocument>(&rows, None, &root, Faults::default())?.log?;
        Some((Terms::of(&log, None, &terms, Some(0)), log.is_expired()))
    }

    fn rows(&self, key: DocKey, from: u32) -> impl Iterator<Item = Row> {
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

struct Cursor<'a, E> {
    scan: &'a dyn Fn(&Query) -> Result<Vec<Row>, E>,
    prefix_bytes: usize,
    next_page: Option<Query>,
    page: VecDeque<Row>,
}

impl<'a, E> Cursor<'a, E> {
    fn new(scan: &'a dyn Fn(&Query) -> Result<Vec<Row>, E>, table: Table, prefix: &'static [u8]) -> Self {
        let end = prefix_end(prefix).unwrap_or_default().into();
        let next_page = Some(Query { table, start: prefix.into(), end, bytes_max: PAGE_BYTES });
        Self { scan, prefix_bytes: prefix.len(), next_page, page: VecDeque::new() }
    }

    /// The next key, without the prefix.
    fn peek(&mut self) -> Result<Option<&[u8]>, E> {
        if let Some(query) = self.next_page.take_if(|_| self.page.is_empty()) {
            self.page = (self.scan)(&query)?.into();
            self.next_page =
                self.page.back().map(|(last, _)| Query { start: [&last[..], &[0]].concat().into(), ..query });
        }
        Ok(self.page.front().and_then(|(key, _)| key.get(self.prefix_bytes..)))
    }

    fn peek_document(&mut self) -> Result<Option<DocKey>, E> {
        Ok(self.peek()?.and_then(<[u8]>::first_chunk).copied().map(DocKey))
    }

    fn next_if(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Result<Option<Row>, E> {
        Ok(if self.peek()?.is_some_and(is_wanted) { self.page.pop_front() } else { None })
    }

    fn seek(&mut self, key: &[u8]) -> Result<Option<Row>, E> {
        while self.next_if(|next| next < key)?.is_some() {}
        self.next_if(|next| next == key)
    }
}
