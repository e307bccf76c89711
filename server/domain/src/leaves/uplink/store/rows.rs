//! Reads and writes the leaf's storage: the uplink's own rows, and documents as they are stored.
//!
//! The *uplink* is the leaf's end of its sync with the cluster. Its rows hold its state and the refused changes.

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::knob;
use knot_engine::transfer::StoredDocument;
use knot_engine::{EditError, Summary, Table, Write};
use knot_node::handle::{Handle, ServerEngine, Stopped};
use knot_node::storage::StorageError;
use serde_json::Value;

use crate::accounts::AccountError;

/// How many entries of the change feed one query of the engine reads.
const PAGE_DOCUMENTS: usize = 1_024;

/// The uplink's own rows are in [`Table::Meta`], and are never replicated. Writing `None` deletes a row.
#[derive(Clone)]
pub(crate) struct Rows(Handle);

impl Rows {
    pub(super) fn new(handle: Handle) -> Self {
        Self(handle)
    }

    pub(super) fn handle(&self) -> &Handle {
        &self.0
    }

    /// Returns the durable state of each document. An unknown document has no heads.
    pub(crate) async fn stored(&self, ids: Vec<DocumentId>) -> Result<Vec<StoredDocument>, Stopped> {
        self.0.query(move |engine, _| ids.iter().map(|id| engine.stored(id)).collect()).await
    }

    /// Visits all documents, including the tombstones, by reading the change feed from its start.
    pub(crate) async fn for_each_document(&self, mut visit: impl FnMut(Summary)) -> Result<(), Stopped> {
        let mut after = Some(0);
        while let Some(sequence) = after {
            let read = move |engine: &ServerEngine, _| {
                let size = knob!("page_documents", PAGE_DOCUMENTS);
                let mut page = engine.changes_since(sequence, size);
                // Only a full page can have a successor.
                let next = page.get(size - 1).map(|last| last.sequence);
                // The feed also has deletes of purged documents. Unlike tombstones, those have no heads.
                page.retain(|summary| !summary.deleted || engine.heads(&summary.id).is_some());
                (page, next)
            };
            let (page, next) = self.0.query(read).await?;
            for summary in page {
                visit(summary);
            }
            after = next;
        }
        Ok(())
    }

    pub(super) async fn write(&self, key: Bytes, value: Option<Value>) -> Result<(), AccountError> {
        self.write_bytes(key, value.map(|value| value.to_string().into())).await
    }

    pub(super) async fn write_bytes(&self, key: Bytes, value: Option<Bytes>) -> Result<(), AccountError> {
        let write = Write { table: Table::Meta, key, value };
        self.0.with_storage(|storage| storage.commit(&[&[write]])).await?.map_err(to_account_error)
    }
}

pub(super) fn to_account_error(error: StorageError) -> AccountError {
    if matches!(error, StorageError::Full) { EditError::DiskFull.into() } else { EditError::StorageFailed.into() }
}
