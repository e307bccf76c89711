//! Writes the rows of new documents into one buffer, and remembers which of those documents are not durable yet.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::records::{DOC_KEY_BYTES, DocKey, DocumentRecord, FORMAT};
use super::value;
use crate::api::{BatchId, Etag};
use crate::storage::{Table, VALUE_PREFIX, Write};

/// About what the keys, the record and the fields of the change add to a document's columns and JSON.
const OVERHEAD_BYTES: usize = 256;
/// The index of a document's first change, as its key ends.
const FIRST_ORDER: [u8; 4] = 0_u32.to_be_bytes();
/// The row of a change begins with the format, and with the code for no quarantine.
const CHANGE_PREFIX: [u8; 2] = [FORMAT, 0];

/// The rows of some new documents. Each has a key, a change, a stored value and an index record.
#[derive(Debug)]
pub(crate) struct NewRows {
    bytes: Vec<u8>,
    documents: Vec<(NewDocument, Layout)>,
}

/// A document with one change, which enters the index once its batch is durable.
#[derive(Debug)]
pub(crate) struct NewDocument {
    pub(crate) key: DocKey,
    pub(crate) record: DocumentRecord,
    pub(crate) etag: Etag,
    /// The change, if this node must push it.
    pub(crate) authored: Option<Bytes>,
}

/// Where the values of a document's rows are in the buffer.
#[derive(Debug)]
struct Layout {
    change: Range<usize>,
    value: Range<usize>,
    record: Range<usize>,
    /// The key of the stored value, followed by [`FIRST_ORDER`]. The two other keys are parts of that.
    keys: Range<usize>,
}

/// The new documents of the pending batches. They are neither open nor in the index.
#[derive(Debug, Default)]
pub(crate) struct PendingDocuments {
    /// One map for each first byte of the name hash, because an import keeps thousands pending. There are none before
    /// the first document.
    batches: Vec<BTreeMap<DocKey, BatchId>>,
}

impl NewRows {
    /// `content_bytes` is the size of all changes and values, or an estimate.
    pub(crate) fn with_capacity(documents: usize, content_bytes: usize) -> Self {
        let bytes = Vec::with_capacity(content_bytes + documents * OVERHEAD_BYTES);
        Self { bytes, documents: Vec::with_capacity(documents) }
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.documents.is_empty()
    }

    pub(crate) const fn len(&self) -> usize {
        self.documents.len()
    }

    /// Adds a document. `write_change` appends its change, and returns the record that describes it.
    pub(crate) fn push(
        &mut self,
        key: DocKey,
        json: &[u8],
        write_change: impl FnOnce(&mut Vec<u8>) -> DocumentRecord,
    ) -> &NewDocument {
        let bytes = &mut self.bytes;
        let start = bytes.len();
        bytes.extend_from_slice(&CHANGE_PREFIX);
        let record = write_change(bytes);
        let change = start..bytes.len();

        value::append_row(bytes, &record, json, true);
        let value = change.end..bytes.len();
        record.append_row(bytes);
        let record_row = value.end..bytes.len();

        for part in [VALUE_PREFIX, &key.0, &FIRST_ORDER] {
            bytes.extend_from_slice(part);
        }
        let layout = Layout { change, value, keys: record_row.end..bytes.len(), record: record_row };

        let etag = super::index::etag(&record.heads);
        &self.documents.push_mut((NewDocument { key, record, etag, authored: None }, layout)).0
    }

    /// Passes all rows to `write`. If the changes `are_local`, the documents keep them for the push.
    pub(super) fn finish(self, are_local: bool, mut write: impl FnMut(Write)) -> Vec<NewDocument> {
        let bytes = Bytes::from(self.bytes);
        let mut documents = Vec::with_capacity(self.documents.len());
        for (mut document, Layout { change, value, record, keys }) in self.documents {
            let name = keys.start + VALUE_PREFIX.len()..keys.start + VALUE_PREFIX.len() + DOC_KEY_BYTES;
            if are_local {
                document.authored = Some(bytes.slice(change.start + CHANGE_PREFIX.len()..change.end));
            }

            let rows = [
                (Table::Meta, keys.start..name.end, value),
                (Table::Documents, name.clone(), record),
                (Table::Changes, name.start..keys.end, change),
            ];
            for (table, key, value) in rows {
                write(Write { table, key: bytes.slice(key), value: Some(bytes.slice(value)) });
            }
            documents.push(document);
        }
        documents
    }
}

impl PendingDocuments {
    /// The batch that creates the document.
    pub(crate) fn batch_of(&self, key: &DocKey) -> Option<BatchId> {
        self.batches.get(usize::from(key.first_byte()))?.get(key).copied()
    }

    pub(crate) fn insert(&mut self, key: DocKey, batch: BatchId) {
        self.batches.resize_with(usize::from(u8::MAX) + 1, BTreeMap::new);
        let is_new = self.batches[usize::from(key.first_byte())].insert(key, batch).is_none();
        assert!(is_new, "a pending document is not created again");
    }

    pub(crate) fn remove(&mut self, key: &DocKey) {
        if let Some(batches) = self.batches.get_mut(usize::from(key.first_byte())) {
            batches.remove(key);
        }
    }
}
