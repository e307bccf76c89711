//! What a replica reads from storage when it starts.

use bytes::Bytes;

use super::counts::CountRows;
use crate::documents::DocumentId;
use crate::identity::ClusterId;
use crate::membership::Departures;
use crate::replication::leaf::Leaf;
use crate::replication::recovery::{RowCounts, StoredRecovery};
use crate::replication::retention::StoredRetained;
use crate::replication::store::index::DocumentRecords;
use crate::replication::store::meta::TRIMMED;
use crate::replication::store::records::{
    Corrupt, DEPARTURES, DocKey, DocumentRecord, KnownMember, MEMBERS, NODE, NodeRecord, SNAPSHOTS, decode,
};
use crate::storage::{Table, VALUE_PREFIX};

/// State read at startup. The driver pushes every entry in [`Recovered::ranges`], in any order.
#[derive(Debug, Default)]
pub struct Recovered {
    pub(crate) unclean: bool,
    pub(crate) node: Option<NodeRecord>,
    /// The stored members, or `None` if there is no such row.
    pub(crate) members: Option<Vec<KnownMember>>,
    /// `None` if the row is absent or unreadable. Neither prevents a start.
    pub(crate) departures: Option<Departures>,
    pub(super) documents: DocumentRecords,
    /// The greatest sequence number that a purge has removed from the change feed. It is in the row [`TRIMMED`].
    pub(super) removed: Option<u64>,
    pub(super) retained: StoredRetained,
    pub(crate) counts: CountRows,
    pub(super) recovery: StoredRecovery,
    pub(super) leaf: Leaf,
    /// The rows of changes that each document has. They are counted only for a salvaged store.
    pub(crate) rows: Option<RowCounts>,
}

impl Recovered {
    /// The document that a row of [`Table::Documents`] describes.
    #[must_use]
    pub fn document_id(key: &[u8], value: &[u8]) -> Option<DocumentId> {
        DocumentRecord::read(key, value).ok().map(|(_, record)| record.id)
    }

    /// What such a row says about its document: its sequence number, whether it is deleted, and how many rows it has in
    /// [`Table::Changes`].
    #[doc(hidden)]
    #[must_use]
    pub fn document_state(key: &[u8], value: &[u8]) -> Option<(u64, bool, u32)> {
        let (_, record) = DocumentRecord::read(key, value).ok()?;
        Some((record.sequence, record.deleted, record.changes.saturating_sub(record.base.rows().start)))
    }

    /// The cluster that the node's record names.
    #[doc(hidden)]
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.node.as_ref().map(|node| node.cluster)
    }

    /// `unclean` means that the previous run did not close storage, so its last writes may be unsynced.
    #[must_use]
    pub fn new(unclean: bool) -> Self {
        Self { unclean, ..Self::default() }
    }

    /// Declares that records may be lost. The driver must also push every key of [`Table::Changes`], with any value, so
    /// the engine can heal incomplete documents.
    ///
    /// If a document has lost both its record and its last change, the remaining rows look like a complete, older
    /// version. A store that knows of such a loss keeps the key of that change, with an empty value.
    pub fn salvaged(&mut self) {
        self.rows.get_or_insert_default();
    }

    /// The half-open key ranges to read. An empty end is unbounded.
    #[must_use]
    pub fn ranges() -> [(Table, Bytes, Bytes); 3] {
        // Snapshots and stored values are read on demand, so the ranges leave them out.
        let [snapshots, behind] = SNAPSHOTS.map(Bytes::from_static);
        [
            (Table::Meta, Bytes::new(), snapshots),
            (Table::Meta, behind, Bytes::from_static(VALUE_PREFIX)),
            (Table::Documents, Bytes::new(), Bytes::new()),
        ]
    }

    /// Adds an entry.
    ///
    /// # Errors
    /// If it does not decode.
    pub fn push(&mut self, table: Table, key: &[u8], value: &[u8]) -> Result<(), Corrupt> {
        match (table, key) {
            (Table::Meta, NODE) => self.node = Some(decode(table, value)?),
            (Table::Meta, MEMBERS) => self.members = Some(decode(table, value)?),
            (Table::Meta, DEPARTURES) => self.departures = Departures::decode(value),
            (Table::Meta, TRIMMED) => self.removed = Some(decode(table, value)?),
            (Table::Meta, _) => {
                self.counts.recover(key, value);
                self.retained.recover(key, value)?;
                self.recovery.recover(key, value)?;
                self.leaf.recover(key, value)?;
            }
            (Table::Changes, _) => self.count_change(key),
            (Table::Documents, _) => {
                let (key, record) = DocumentRecord::read(key, value)?;
                self.documents.push(key, &record);
            }
        }
        Ok(())
    }

    /// In a salvaged store, counts a row of [`Table::Changes`] and notes how far its document's rows reach.
    fn count_change(&mut self, key: &[u8]) {
        let Some(rows) = &mut self.rows else { return };
        let Some(document) = key.first_chunk().copied().map(DocKey) else { return };
        let Some(order) = key.last_chunk().copied().map(u32::from_be_bytes) else { return };

        let (count, end) = rows.entry(document).or_default();
        *count += 1;
        *end = order.saturating_add(1).max(*end);
    }
}
