//! The interface of a store.
//!
//! A store has three tables of *rows*. `Documents` has the *record* of each document, with its name and heads, under a
//! key that is called its *place*. `Changes` has the histories, and `Meta` all else, including stored values.

use std::ops::ControlFlow;

use bytes::Bytes;
use knot_engine::prefix_end;
use knot_engine::storage::{DocumentsQuery, LOST_COMMITS_KEY, Query, Table, Write};

use super::error::StorageError;
use super::names::SALVAGED_KEY;
use super::stats::StoreStats;

const SCAN_BYTES: usize = 4 << 20;

/// An ordered key-value store. Everything readable is durable.
pub trait Storage: Send + Sync + 'static {
    /// Applies the batches in order, atomically and durably.
    ///
    /// # Errors
    /// [`StorageError::Full`] changes nothing and can be retried. [`StorageError::Failed`] is permanent.
    fn commit(&self, batches: &[&[Write]]) -> Result<(), StorageError>;

    /// Reads a range from one snapshot, skipping damaged rows.
    ///
    /// # Errors
    /// If the read fails.
    fn scan(&self, query: &Query) -> Result<Scan, StorageError>;

    /// Visits every row of [`Table::Documents`], in any order, until `visit` breaks. A start reads them this way,
    /// because key order can be far slower.
    ///
    /// # Errors
    /// If a read fails.
    fn for_each_document(&self, visit: RowVisitor<'_>) -> Result<(), StorageError> {
        let mut query =
            Query { table: Table::Documents, start: Bytes::new(), end: Bytes::new(), bytes_max: SCAN_BYTES };
        loop {
            let scan = self.scan(&query)?;
            for (key, value) in &scan.entries {
                if visit(key, value).is_break() {
                    return Ok(());
                }
            }

            let Some(next) = scan.resume_key() else { return Ok(()) };
            query.start = next;
        }
    }

    /// Closes the store. Later calls fail.
    ///
    /// # Errors
    /// If the clean shutdown cannot be recorded.
    fn close(&self) -> Result<(), StorageError>;

    /// Erases the bytes of removed rows from the files. May rewrite the whole store.
    fn erase_removed(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Durably records that the server has left its cluster permanently.
    ///
    /// # Errors
    /// If the record cannot be written.
    fn mark_retired(&self) -> Result<(), StorageError> {
        Ok(())
    }

    /// Size on disk.
    fn size_bytes(&self) -> u64;

    /// Fatal damage, which the next open salvages.
    fn damage(&self) -> Option<StorageError>;

    /// Whether the store has failed permanently, possibly on a thread of its own. Never blocks on the disk.
    fn has_failed(&self) -> bool {
        false
    }

    /// Rows that failed verification since the last call. Never blocks on the disk.
    fn take_damaged(&self) -> Vec<(Table, Bytes)> {
        Vec::new()
    }

    /// Captures all commits so far. Overwritten rows occupy disk space until the snapshot is dropped.
    fn snapshot(&self) -> Result<Box<dyn StoreSnapshot>, StorageError> {
        Err(StorageError::Failed(std::io::ErrorKind::Unsupported.into()))
    }

    /// Whether the engine should store the values of documents. A store may turn this on while it is open, never off.
    /// Never blocks on the disk.
    fn keeps_values(&self) -> bool {
        false
    }

    /// False if the disk is nearly full. Missing stored values are then not added in the background.
    fn has_spare_room(&self) -> bool {
        true
    }

    /// Whether the store has refused a commit to keep free space for deletes and compaction. Until that ends, it must
    /// receive only deletes, trims, purges and small records. Never blocks on the disk.
    #[doc(hidden)]
    fn is_short_of_space(&self) -> bool {
        false
    }

    /// The store's figures for operators, if it has any. Never blocks on the disk.
    #[doc(hidden)]
    fn stats(&self) -> Option<StoreStats> {
        None
    }

    /// Has a compaction begin within a second, or after the running one. Returns false if the store has none.
    #[doc(hidden)]
    fn request_compaction(&self) -> bool {
        false
    }

    /// Whether the document at `place` has a stored value. Never blocks on the disk.
    fn has_value(&self, _place: &Place) -> bool {
        false
    }

    /// Reads the record of the document at `place` and its stored value, both from one snapshot. Unless `may_block`, it
    /// reads only what is in memory or in the page cache.
    fn look_up_value(&self, _place: &Place, _may_block: bool) -> ValueLookup {
        ValueLookup::Missing
    }

    /// Like [`Storage::look_up_value`] for the first of `places`, in order, until `visit` breaks. It visits at least one,
    /// if there are any.
    #[doc(hidden)]
    fn visit_values(&self, places: &[Place], may_block: bool, visit: ValueVisitor<'_>) {
        for place in places {
            let lookup = self.look_up_value(place, may_block);
            let rows = match &lookup {
                ValueLookup::Found { record, value } => ValueRows::Found { record, value },
                ValueLookup::Missing => ValueRows::Missing,
                ValueLookup::WouldBlock => ValueRows::WouldBlock,
            };
            if visit(rows).is_break() {
                return;
            }
        }
    }

    /// Reads the changes of several documents, skipping damaged rows. The rows are in the order of the query.
    ///
    /// # Errors
    /// If a read fails.
    #[doc(hidden)]
    fn scan_documents(&self, query: &DocumentsQuery) -> Result<Scan, StorageError> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        for (index, place) in query.places.iter().enumerate() {
            if index > 0 && bytes >= query.bytes_max.max(1) {
                return Ok(Scan { entries, complete: false });
            }

            let first = if index == 0 { query.skipped_changes } else { 0 };
            let start = [&place[..], &first.to_be_bytes()].concat().into();
            let end = prefix_end(place).unwrap_or_default().into();
            let bytes_max = query.bytes_max.saturating_sub(bytes);
            let scan = self.scan(&Query { table: Table::Changes, start, end, bytes_max })?;

            bytes += scan.entries.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>();
            entries.extend(scan.entries);
            if !scan.complete {
                return Ok(Scan { entries, complete: false });
            }
        }
        Ok(Scan { entries, complete: true })
    }
}

/// Receives the key and the value of a row, and says whether it wants more.
pub type RowVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// The key of a document's row in [`Table::Documents`].
pub type Place = [u8; 24];

/// The result of [`Storage::look_up_value`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ValueLookup {
    /// Both rows exist and are intact.
    Found {
        /// The document's row in [`Table::Documents`].
        record: Bytes,
        /// Its row in [`Table::Meta`], whose key is [`VALUE_PREFIX`](knot_engine::storage::VALUE_PREFIX) and the place.
        value: Bytes,
    },
    /// One of the rows is absent or unreadable.
    Missing,
    /// The answer needs the disk. Ask again on a thread that may block.
    WouldBlock,
}

/// A [`ValueLookup`] that borrows its rows.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub enum ValueRows<'a> {
    Found { record: &'a [u8], value: &'a [u8] },
    Missing,
    WouldBlock,
}

/// The argument of [`Storage::visit_values`].
#[doc(hidden)]
pub type ValueVisitor<'a> = &'a mut dyn FnMut(ValueRows<'_>) -> ControlFlow<()>;

impl From<ValueRows<'_>> for ValueLookup {
    fn from(rows: ValueRows<'_>) -> Self {
        match rows {
            ValueRows::Found { record, value } => {
                Self::Found { record: Bytes::copy_from_slice(record), value: Bytes::copy_from_slice(value) }
            }
            ValueRows::Missing => Self::Missing,
            ValueRows::WouldBlock => Self::WouldBlock,
        }
    }
}

/// A read-only view of a store at one moment. Later commits do not affect it.
pub trait StoreSnapshot: Send + std::fmt::Debug {
    /// Like [`Storage::scan`], but may return a damaged row of [`Table::Documents`] with an empty value, so that a
    /// backup knows that it lacks a document. Fails once the store has closed or reopened its file.
    fn scan(&self, query: &Query) -> Result<Scan, StorageError>;
}

/// Reads one row of [`Table::Meta`]. `None` if it does not exist.
pub fn read_meta(storage: &dyn Storage, key: &'static [u8]) -> Result<Option<Bytes>, StorageError> {
    let query = Query { table: Table::Meta, start: key.into(), end: after(key), bytes_max: SCAN_BYTES };
    Ok(storage.scan(&query)?.entries.pop().map(|(_, value)| value))
}

/// Visits a range in bounded memory. An empty `end` is unbounded.
pub fn for_each_row<E: From<StorageError>>(
    storage: &dyn Storage,
    (table, start, end): (Table, Bytes, Bytes),
    mut visit: impl FnMut(Bytes, Bytes) -> Result<(), E>,
) -> Result<(), E> {
    let mut query = Query { table, start, end, bytes_max: SCAN_BYTES };
    loop {
        let scan = storage.scan(&query)?;
        let next = scan.resume_key();
        for (key, value) in scan.entries {
            visit(key, value)?;
        }

        let Some(next) = next else { return Ok(()) };
        query.start = next;
    }
}

/// The write that sets or removes the row [`SALVAGED_KEY`], which has the next start search for incomplete documents.
pub(crate) fn salvage_flag(is_set: bool) -> Write {
    Write { table: Table::Meta, key: SALVAGED_KEY.into(), value: is_set.then(|| Bytes::from_static(&[1])) }
}

/// The write that tells the engine of lost commits. It then doubts the documents up to this sequence number.
pub(super) fn lost_commits_row(doubted_until: u64) -> Write {
    let value = Bytes::copy_from_slice(&doubted_until.to_be_bytes());
    Write { table: Table::Meta, key: LOST_COMMITS_KEY.into(), value: Some(value) }
}

/// Whether `key` sorts after the range of `query`. An empty `end` is unbounded.
pub(super) fn is_past(key: &[u8], query: &Query) -> bool {
    !query.end.is_empty() && *key >= *query.end
}

/// The size of a write's key and value.
pub(super) fn size_of_write(write: &Write) -> usize {
    write.key.len() + write.value.as_ref().map_or(0, Bytes::len)
}

/// The least key above `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// The result of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scan {
    /// Keys with values, in key order.
    pub entries: Vec<(Bytes, Bytes)>,
    /// If false, `bytes_max` was reached: resume after the last key.
    pub complete: bool,
}

impl Scan {
    /// The key at which the next scan starts, or `None` at the end of the range.
    pub(super) fn resume_key(&self) -> Option<Bytes> {
        if self.complete {
            return None;
        }
        let (last, _) = self.entries.last()?;
        Some(after(last))
    }
}
