//! Rewrites a document's rows as a release with stricter validation would have stored them.
//!
//! A document has one row for each change, and a *record* with its heads and counts. Quarantining a change can alter
//! whether the document is deleted, so the record is updated from the resulting graph of changes, the `Log`.

use bytes::Bytes;
use knot_engine::documents::{Document, DocumentId, Log, Quarantine};
use knot_engine::storage::VALUE_PREFIX;
use knot_engine::{ChangeHash, Recovered, Table};
use serde::{Deserialize, Serialize};

use super::{Disk, Image};

/// Offset of the quarantine reason in a stored change, 0 for none. The change follows it.
const REASON_OFFSET: usize = 1;
/// The quarantine reason that [`Disk::quarantine`] writes.
const DOES_NOT_APPLY: u8 = 7;

/// The fields with which every row of [`Table::Documents`] begins.
#[derive(Serialize, Deserialize)]
struct RecordStart {
    format: u8,
    id: DocumentId,
    heads: Vec<ChangeHash>,
    deleted: bool,
    revived: bool,
    sequence: u64,
    modified: i64,
    changes: u32,
    verified: u32,
    quarantined: u32,
}

impl Disk {
    /// Quarantines the matching changes of a document, updates its record, and returns their count.
    ///
    /// It skips a document that is trimmed or partly unsynced, because its durable changes do not give its record.
    pub(crate) fn quarantine<D: Document>(
        &mut self,
        id: &DocumentId,
        mut is_refused: impl FnMut(&Bytes) -> bool,
    ) -> usize {
        let Some(record_key) = self.record_key_of(id) else { return 0 };
        if self.tail.keys().any(|(_, key)| key.starts_with(&record_key)) {
            return 0;
        }
        let mut changes = self.changes_at(&record_key);
        let Some(before) = whole_log::<D>(id, &changes) else { return 0 };

        let mut refused = 0;
        for stored in changes.values_mut() {
            if stored[REASON_OFFSET] == 0 && is_refused(&stored.slice(REASON_OFFSET + 1..)) {
                let mut bytes = stored.to_vec();
                bytes[REASON_OFFSET] = DOES_NOT_APPLY;
                *stored = bytes.into();
                refused += 1;
            }
        }
        if refused == 0 {
            return 0;
        }

        let after = whole_log::<D>(id, &changes).expect("only marks have changed");
        self.durable.extend(changes);
        let record =
            self.durable.get_mut(&(Table::Documents, record_key.clone())).expect("the place is that of a record");
        *record = updated_record(record, &before, &after);

        // The release that refused them stored no values.
        let value = (Table::Meta, [VALUE_PREFIX, &record_key[..]].concat().into());
        self.durable.remove(&value);
        self.tail.remove(&value);
        refused
    }

    /// The key of the document's record, with which the keys of its changes begin.
    fn record_key_of(&self, id: &DocumentId) -> Option<Bytes> {
        let mut records = self.durable.iter().filter(|((table, _), _)| *table == Table::Documents);
        let ((_, record_key), _) =
            records.find(|((_, key), row)| Recovered::document_id(key, row).as_ref() == Some(id))?;
        Some(record_key.clone())
    }

    fn changes_at(&self, record_key: &[u8]) -> Image {
        let rows =
            self.durable.iter().filter(|((table, key), _)| *table == Table::Changes && key.starts_with(record_key));
        rows.map(|(key, row)| (key.clone(), row.clone())).collect()
    }
}

/// The log of these rows, or `None` if they do not reach back to the genesis.
fn whole_log<D: Document>(id: &DocumentId, changes: &Image) -> Option<Log> {
    let mut log = Log::new(&D::genesis_hash(id));
    for stored in changes.values() {
        let is_quarantined = *stored.get(REASON_OFFSET)? != 0;
        let header = D::header(&stored.slice(REASON_OFFSET + 1..)).ok()?;
        if log.contains(&header.hash) || !log.knows_all(&header.deps) {
            return None;
        }
        // The record does not depend on the reason.
        log.push(&header, is_quarantined.then_some(Quarantine::Ancestor));
    }
    Some(log)
}

fn updated_record(row: &[u8], before: &Log, after: &Log) -> Bytes {
    let (mut record, rest) = postcard::take_from_bytes::<RecordStart>(row).expect("the engine has decoded it");
    record.deleted = after.is_deleted();
    record.revived = after.is_revived();
    for index in 0..after.len() {
        if before.quarantined(index).is_none() && after.quarantined(index).is_some() {
            record.quarantined += 1;
        }
    }

    let mut updated: Vec<u8> = postcard::to_vec(&record).expect("memory takes any record");
    updated.extend_from_slice(rest);
    updated.into()
}
