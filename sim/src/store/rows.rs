//! The keys and values that steps write.
//!
//! All rows of a document have its *name* of 24 bytes in their keys. Any other row is its own name. Each value of some
//! size has a *tag* that no other write has, so a search of the files shows whether they still hold it.

use std::collections::BTreeMap;

use bytes::Bytes;
use knot_engine::documents::{DocumentId, Scope};
use knot_engine::storage::{LOST_COMMITS_KEY, VALUE_PREFIX};
use knot_engine::{Table, Write};
use knot_server::storage::{LEAF_STATE_KEY, NODE_KEY, Place};
use serde::{Deserialize, Serialize};

use crate::draw::Draw;

/// Begins each tag.
pub(super) const TAG_PREFIX: &[u8] = b"<tag>";
pub(super) const TAG_BYTES: usize = TAG_PREFIX.len() + 8;

/// The store sets this row if it has lost rows.
pub(super) const SALVAGED_KEY: &[u8] = b"driver/salvaged";
/// The rows in which the store reports its losses.
pub(super) const LOSS_KEYS: [&[u8]; 2] = [SALVAGED_KEY, LOST_COMMITS_KEY];
/// The rows that no peer can supply, so that the store must keep a second copy.
const SPARED_KEYS: [&[u8]; 3] = [NODE_KEY, b"trimmed", LEAF_STATE_KEY];
const REPORT_PREFIX: &[u8] = b"damaged/";
/// The first byte of a record.
const RECORD_FORMAT: u8 = 1;

pub(super) type Key = (Table, Bytes);
pub(super) type Rows = BTreeMap<Key, Bytes>;

/// What a row is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RowKind {
    Value,
    Record,
    Change,
    Meta,
    Spared,
    /// The engine's report of a damaged document.
    Report,
    /// A key that resembles a document's, but has another length.
    Odd,
}

/// Sets or removes rows with consecutive numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Edit {
    pub(super) row: RowKind,
    /// Which document, or which other row of this kind.
    pub(super) of: u8,
    /// The number of the first change.
    #[serde(default, skip_serializing_if = "crate::scenario::is_default")]
    pub(super) first: u32,
    /// How many further changes follow it.
    #[serde(default, skip_serializing_if = "crate::scenario::is_default")]
    pub(super) more: u16,
    /// The size of each value. Without it, the rows are removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) bytes: Option<u32>,
}

impl Edit {
    /// The writes of this edit. Each takes the next number of `serial`.
    pub(super) fn writes(&self, serial: &mut u64, noise: &mut Draw) -> Vec<Write> {
        let mut writes = Vec::new();
        for number in self.first..=self.first.saturating_add(self.more.into()) {
            *serial += 1;
            let (table, key) = self.key(number);
            let value = self.bytes.map(|bytes| self.value(bytes as usize, *serial, noise).into());
            writes.push(Write { table, key, value });
        }
        writes
    }

    fn key(&self, number: u32) -> Key {
        let place = place(self.of);
        let (table, key) = match self.row {
            RowKind::Value => return value_key(&place),
            RowKind::Record => return record_key(&place),
            RowKind::Change => (Table::Changes, [&place[..], &number.to_be_bytes()].concat()),
            RowKind::Spared => (Table::Meta, SPARED_KEYS[usize::from(self.of) % SPARED_KEYS.len()].to_vec()),
            RowKind::Report => (Table::Meta, [REPORT_PREFIX, format!("{:03}", self.of).as_bytes()].concat()),
            RowKind::Meta => {
                // These keys sort before and after the stored values.
                let prefix = if self.of.is_multiple_of(2) { "meta" } else { "zone" };
                (Table::Meta, format!("{prefix}/{:03}", self.of).into_bytes())
            }
            RowKind::Odd => match Table::ALL[number as usize % Table::ALL.len()] {
                Table::Meta => (Table::Meta, [VALUE_PREFIX, &place, &[0]].concat()),
                table @ (Table::Documents | Table::Changes) => (table, [&place[..], &[0]].concat()),
            },
        };
        (table, key.into())
    }

    fn value(&self, bytes: usize, serial: u64, noise: &mut Draw) -> Vec<u8> {
        let random = noise.bytes();
        let tag = [TAG_PREFIX, &random[..TAG_BYTES - TAG_PREFIX.len()]].concat();
        if self.row == RowKind::Record {
            return record(serial, &tag);
        }

        // Half of the values compress well.
        let mut value = vec![b'='; bytes];
        if serial.is_multiple_of(2) {
            blake3::Hasher::new().update(&random).finalize_xof().fill(&mut value);
        }
        let tag_bytes = bytes.min(TAG_BYTES);
        value[..tag_bytes].copy_from_slice(&tag[..tag_bytes]);
        value
    }
}

/// A record as the engine writes it, with the tag as its head. The store reads its sequence number after a loss.
fn record(sequence: u64, tag: &[u8]) -> Vec<u8> {
    let id = DocumentId::new(Scope::Global, "rows", "any").expect("the name is valid");
    let mut head = [0_u8; 32];
    head[..tag.len()].copy_from_slice(tag);

    // The other fields are flags, a time and counts.
    let fields = (id, vec![head], [false; 2], sequence, [0_u8; 4]);
    postcard::to_vec(&(RECORD_FORMAT, fields)).expect("a vector has room")
}

/// The name of a document. The order of the names differs from that of their numbers, and one is the greatest possible.
pub(super) fn place(document: u8) -> Place {
    if document == 1 {
        return [u8::MAX; size_of::<Place>()];
    }
    let mut place = *b"?-document-of-the-store?";
    place[0] = document.wrapping_mul(101) % 4;
    place[size_of::<Place>() - 1] = document;
    place
}

pub(super) fn value_key(place: &Place) -> Key {
    (Table::Meta, [VALUE_PREFIX, place].concat().into())
}

pub(super) fn record_key(place: &Place) -> Key {
    (Table::Documents, Bytes::copy_from_slice(place))
}

/// The name of the row's document, or else its key.
pub(super) fn name((_, key): &Key) -> Bytes {
    let start = if key.starts_with(VALUE_PREFIX) { VALUE_PREFIX.len() } else { 0 };
    key.slice(start..key.len().min(start + size_of::<Place>()))
}

pub(super) fn is_value((table, key): &Key) -> bool {
    *table == Table::Meta && key.starts_with(VALUE_PREFIX) && key.len() == VALUE_PREFIX.len() + size_of::<Place>()
}

pub(super) fn is_record((table, key): &Key) -> bool {
    *table == Table::Documents && key.len() == size_of::<Place>()
}

pub(super) fn is_change((table, key): &Key) -> bool {
    *table == Table::Changes && key.len() == size_of::<Place>() + size_of::<u32>()
}

pub(super) fn is_report((table, key): &Key) -> bool {
    *table == Table::Meta && key.starts_with(REPORT_PREFIX)
}

pub(super) fn is_spared((table, key): &Key) -> bool {
    *table == Table::Meta && SPARED_KEYS.contains(&&key[..])
}

/// A key as the log and the violations show it.
pub(super) fn describe(key: &Key) -> String {
    let name = name(key);
    let Some(document) = (0..=u8::MAX).find(|document| place(*document) == name[..]) else {
        return format!("{:?} {:?}", key.0, key.1);
    };

    if is_value(key) {
        format!("the value of document {document}")
    } else if is_record(key) {
        format!("the record of document {document}")
    } else if is_change(key)
        && let Some(number) = key.1.last_chunk()
    {
        format!("change {} of document {document}", u32::from_be_bytes(*number))
    } else {
        format!("the odd row of document {document} in {:?}", key.0)
    }
}
