//! Keeps every committed change, to check that trimmed documents equal their full history.

use std::collections::BTreeMap;

use knot_engine::documents::{AutomergeDocument, Conflict, Document, DocumentId};
use knot_engine::{ChangeHash, Etag, Table, Write};
use serde_json::Value;

use crate::checker::etag_of;
use crate::models::tap::{Rebuilt, Tap};

/// The changes and the states that any server has committed, whatever it has trimmed since.
#[derive(Debug)]
pub(crate) struct Archive {
    tap: Tap,
    /// The heads of each committed state, by its etag.
    heads: BTreeMap<[u8; 16], Vec<ChangeHash>>,
}

/// A document as all its changes give it.
#[derive(Debug)]
pub(crate) struct FullDocument {
    /// `None` if the document is deleted.
    pub(crate) value: Option<Value>,
    pub(crate) conflicts: Vec<Conflict>,
}

impl Default for Archive {
    fn default() -> Self {
        Self { tap: Tap::new(|bytes| AutomergeDocument::header(bytes).ok(), 0), heads: BTreeMap::new() }
    }
}

impl Archive {
    pub(crate) fn on_commit(&mut self, writes: &[Write]) {
        self.tap.read(writes);
        for record in writes.iter().filter(|write| write.table == Table::Documents).flat_map(|write| &write.value) {
            // A record begins with its format, id and heads.
            if let Ok((_, _, heads)) = postcard::from_bytes::<(u8, DocumentId, Vec<ChangeHash>)>(record) {
                self.heads.insert(etag_of(&heads).0, heads);
            }
        }
    }

    /// Builds the state with this etag from all its changes. Fails if the archive lacks the state or one of them.
    pub(crate) fn rebuild(&self, id: &DocumentId, etag: Etag) -> Result<FullDocument, String> {
        let heads = self.heads.get(&etag.0).ok_or_else(|| format!("no server stored {id} as {etag}"))?;
        let Rebuilt { document: mut full, is_complete, exists } = self.tap.rebuild::<AutomergeDocument>(id, heads);
        if !is_complete {
            return Err(format!("the stored changes of {id} do not lead to {etag}"));
        }

        Ok(FullDocument { value: exists.then(|| full.value()), conflicts: full.conflicts() })
    }
}
