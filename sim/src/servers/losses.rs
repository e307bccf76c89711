//! Tells which documents the damage to a disk has hit.
//!
//! Every row of a document has the same 24 bytes in its key, its *place*. A damaged write can therefore have cost only
//! the documents whose places it contains.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::{Recovered, Table, Write};

use super::disk::DamagedWrite;

/// The documents that a machine has stored, by their places.
#[derive(Clone, Debug, Default)]
pub(super) struct Places(BTreeMap<Bytes, DocumentId>);

impl Places {
    pub(super) fn on_commit(&mut self, writes: &[Write]) {
        for write in writes.iter().filter(|write| write.table == Table::Documents) {
            if !self.0.contains_key(&write.key)
                && let Some(record) = &write.value
                && let Some(id) = Recovered::document_id(&write.key, record)
            {
                self.0.insert(write.key.clone(), id);
            }
        }
    }

    /// Adds the documents of a machine whose disk was copied.
    pub(super) fn extend(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// The documents of which these writes have stored or removed a row.
    pub(super) fn documents_in(&self, damaged: &[DamagedWrite]) -> BTreeSet<DocumentId> {
        let hit = self.0.iter().filter(|(place, _)| damaged.iter().any(|write| write.names(place)));
        hit.map(|(_, id)| id.clone()).collect()
    }
}
