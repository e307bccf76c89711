//! Tells which documents the damage to a disk has hit.
//!
//! Every row of a document has the same 24 bytes in its key, its *place*. A damaged write can therefore have cost only
//! the documents whose places it contains. The key of a listed edit counts as a further place of its document.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::{Recovered, Table, Write};

use super::disk::DamagedWrite;

/// A part of the key of a listed edit, on a server and on a leaf.
const LISTED_KEYS: [&str; 2] = ["unplaced/", "leaf/refused/"];

/// The documents that a machine has stored, by their places.
#[derive(Clone, Debug, Default)]
pub(super) struct Places {
    documents: BTreeMap<Bytes, DocumentId>,
    /// The key of each listed edit, with each document that its row may name.
    listed: BTreeSet<(Bytes, DocumentId)>,
}

impl Places {
    pub(super) fn on_commit(&mut self, writes: &[Write]) {
        for write in writes.iter().filter(|write| write.table == Table::Documents) {
            if !self.documents.contains_key(&write.key)
                && let Some(record) = &write.value
                && let Some(id) = Recovered::document_id(&write.key, record)
            {
                self.documents.insert(write.key.clone(), id);
            }
        }

        for write in writes.iter().filter(|write| LISTED_KEYS.iter().any(|part| contains(&write.key, part))) {
            let Some(row) = &write.value else { continue };
            let named = self.documents.values().filter(|id| contains(row, id.collection()) && contains(row, id.key()));
            self.listed.extend(named.map(|id| (write.key.clone(), id.clone())));
        }
    }

    /// Adds the documents of a machine whose disk was copied.
    pub(super) fn extend(&mut self, other: Self) {
        self.documents.extend(other.documents);
        self.listed.extend(other.listed);
    }

    /// The documents of which these writes have stored or removed a row.
    pub(super) fn documents_in(&self, damaged: &[DamagedWrite]) -> BTreeSet<DocumentId> {
        let places = self.documents.iter().chain(self.listed.iter().map(|(key, id)| (key, id)));
        let hit = places.filter(|(place, _)| damaged.iter().any(|write| write.names(place)));
        hit.map(|(_, id)| id.clone()).collect()
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    memchr::memmem::find(bytes, text.as_bytes()).is_some()
}
