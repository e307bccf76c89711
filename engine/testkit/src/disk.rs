//! An in-memory disk.

use std::collections::BTreeMap;

use bytes::Bytes;
use knot_engine::storage::DocumentsQuery;
use knot_engine::{Query, Table, Write};

/// The engine's tables as one ordered map. Clone it to take a backup.
pub type Disk = BTreeMap<(Table, Bytes), Bytes>;

/// A stored change is `format | quarantine reason | chunk`. Reason 0 means that it is live.
const REASON_OFFSET: usize = 1;
const DOES_NOT_APPLY: u8 = 7;

/// Commits a batch. A write without a value deletes its key.
pub fn apply(disk: &mut Disk, writes: impl IntoIterator<Item = Write>) {
    for Write { table, key, value } in writes {
        match value {
            Some(value) => disk.insert((table, key), value),
            None => disk.remove(&(table, key)),
        };
    }
}

/// Returns the entries of a range, whether they are complete, and their size in bytes.
pub fn scan(disk: &Disk, query: &Query) -> (Vec<(Bytes, Bytes)>, bool, usize) {
    let mut entries = Vec::new();
    let mut bytes = 0;
    for ((table, key), value) in disk.range((query.table, query.start.clone())..) {
        if *table != query.table || !query.end.is_empty() && *key >= query.end {
            break;
        }
        if bytes >= query.bytes_max {
            return (entries, false, bytes);
        }
        bytes += key.len() + value.len();
        entries.push((key.clone(), value.clone()));
    }
    (entries, true, bytes)
}

/// Returns the changes of several documents, and whether they are complete.
pub fn scan_documents(disk: &Disk, query: &DocumentsQuery) -> (Vec<(Bytes, Bytes)>, bool) {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut skipped = query.skipped_changes as usize;
    for place in &query.places {
        let rows = disk.range((Table::Changes, Bytes::copy_from_slice(place))..);
        let rows = rows.take_while(|((table, key), _)| *table == Table::Changes && key.starts_with(place));
        for ((_, key), value) in rows.skip(std::mem::take(&mut skipped)) {
            if bytes >= query.bytes_max {
                return (entries, false);
            }
            bytes += key.len() + value.len();
            entries.push((key.clone(), value.clone()));
        }
    }
    (entries, true)
}

/// All stored changes, in key order.
pub fn chunks(disk: &Disk) -> Vec<Bytes> {
    let changes = disk.iter().filter(|((table, _), _)| *table == Table::Changes);
    changes.map(|(_, value)| value.slice(REASON_OFFSET + 1..)).collect()
}

/// Quarantines the selected live changes, as an older release might have.
pub fn quarantine(disk: &mut Disk, mut select: impl FnMut(&Bytes) -> bool) {
    for (_, stored) in disk.iter_mut().filter(|((table, _), _)| *table == Table::Changes) {
        if stored.get(REASON_OFFSET) == Some(&0) && select(&stored.slice(REASON_OFFSET + 1..)) {
            let mut bytes = stored.to_vec();
            bytes[REASON_OFFSET] = DOES_NOT_APPLY;
            *stored = bytes.into();
        }
    }
}
