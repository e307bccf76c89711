//! The row that holds a document's value as JSON, so that a driver can read it without the engine.
//!
//! ```text
//! version (1) | flags (1) | binding (8) | compact JSON
//! ```
//!
//! `binding` is a hash of the index record for which the value was computed. The engine removes a value whenever it
//! outdates it, so the binding is a second guard: it also holds if a driver writes for a while without keeping values.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use smallvec::SmallVec;

use super::author::is_system;
use super::index::etag;
use super::records::{DocKey, DocumentRecord, RecordView, SCOPE_TAG_BYTES, scope_tag};
use crate::api::Etag;
use crate::documents::{DocumentId, Scope};
use crate::identity::ChangeHash;
use crate::storage::{Table, VALUE_PREFIX, Write};
use crate::time::Wall;

/// Raise it when equal changes begin to read as other JSON. Rows of another version count as absent.
const VERSION: u8 = 1;
/// The bit of the flags that holds [`StoredValue::is_conflict_free`].
const CONFLICT_FREE: u8 = 1;
const BINDING_BYTES: usize = 8;
const HEADER_BYTES: usize = 2 + BINDING_BYTES;

/// A document's value, as [`Engine::keep_values`](crate::Engine::keep_values) stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredValue {
    /// The document's state.
    pub etag: Etag,
    /// Its position in the change feed.
    pub sequence: u64,
    /// The time of its latest change.
    pub modified: Wall,
    /// The bytes that `serde_json` writes for the value that [`Engine::read`](crate::Engine::read) returns.
    pub json: Bytes,
    /// Whether no field has concurrent values.
    pub is_conflict_free: bool,
    /// Whether the document has a deadline. [`Engine::expires_in`](crate::Engine::expires_in) tells which.
    pub expires: bool,
}

impl StoredValue {
    /// Decodes the row `value`. `record` is the row of [`Table::Documents`] with the key `place`, from the same
    /// snapshot. `None` if the value does not belong to that record.
    #[must_use]
    pub fn read(place: &[u8; 24], record: &[u8], value: &Bytes) -> Option<Self> {
        ValueView::read(place, record, value).map(|view| view.to_stored(value.slice(HEADER_BYTES..)))
    }
}

/// A [`StoredValue`] that borrows from its rows.
#[derive(Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub struct ValueView<'a> {
    /// See [`StoredValue::sequence`].
    pub sequence: u64,
    /// See [`StoredValue::json`].
    pub json: &'a [u8],
    /// See [`StoredValue::is_conflict_free`].
    pub is_conflict_free: bool,
    /// See [`StoredValue::modified`].
    pub modified: Wall,
    heads: &'a [[u8; 32]],
    expires: bool,
}

impl<'a> ValueView<'a> {
    /// See [`StoredValue::read`].
    #[must_use]
    pub fn read(place: &[u8; 24], record: &'a [u8], value: &'a [u8]) -> Option<Self> {
        let RecordView { heads, deleted, sequence, modified, changes, quarantined, has_optional_fields } =
            RecordView::read(record)?;
        let ([version, flags, bound_to @ ..], json) = value.split_first_chunk::<HEADER_BYTES>()?;
        if *version != VERSION || deleted || *bound_to != binding(sequence, changes, quarantined, heads.iter()) {
            return None;
        }

        let expires = has_optional_fields && DocumentRecord::read(place, record).ok()?.1.deadline().is_some();
        Some(Self { sequence, json, is_conflict_free: flags & CONFLICT_FREE != 0, heads, modified, expires })
    }

    /// `json` must be a copy of [`ValueView::json`].
    #[must_use]
    pub fn to_stored(&self, json: Bytes) -> StoredValue {
        let Self { sequence, is_conflict_free, modified, expires, .. } = *self;
        StoredValue { etag: self.etag(), sequence, modified, json, is_conflict_free, expires }
    }

    /// See [`StoredValue::etag`].
    #[must_use]
    pub fn etag(&self) -> Etag {
        match self.heads {
            [only] => etag(&[ChangeHash(*only)]),
            heads => etag(&heads.iter().copied().map(ChangeHash).collect::<Vec<_>>()),
        }
    }
}

/// Finds the rows of documents in one node's store. It can be used on any thread.
#[derive(Clone)]
pub struct ValueLocator {
    secret: [u8; 32],
    zone: Arc<str>,
    /// The tags of the two scopes that the node holds. Hashing one takes as long as hashing a name.
    global_tag: [u8; SCOPE_TAG_BYTES],
    zone_tag: [u8; SCOPE_TAG_BYTES],
}

impl ValueLocator {
    pub(crate) fn new(secret: [u8; 32], zone: &str) -> Self {
        let global_tag = scope_tag(&secret, &Scope::Global);
        let zone_tag = scope_tag(&secret, &Scope::Zone(zone.into()));
        Self { secret, zone: zone.into(), global_tag, zone_tag }
    }

    /// The document's key in [`Table::Documents`]. `None` if only the engine may answer a read: the document belongs to
    /// a system collection, or to another zone.
    #[must_use]
    pub fn place(&self, id: &DocumentId) -> Option<[u8; 24]> {
        if !id.scope().is_held_in(&self.zone) || is_system(id.collection()) {
            return None;
        }
        let tag = if *id.scope() == Scope::Global { self.global_tag } else { self.zone_tag };
        Some(DocKey::tagged(tag, &self.secret, id).0)
    }
}

impl fmt::Debug for ValueLocator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ValueLocator").field("zone", &self.zone).finish_non_exhaustive()
    }
}

/// A value that is not bound to a record yet.
#[derive(Debug)]
pub(crate) struct Rendered {
    pub(crate) json: Vec<u8>,
    pub(crate) is_conflict_free: bool,
}

impl Rendered {
    pub(crate) fn write(&self, key: &DocKey, record: &DocumentRecord) -> Write {
        let mut row = Vec::with_capacity(HEADER_BYTES + self.json.len());
        append_row(&mut row, record, &self.json, self.is_conflict_free);
        Write { value: Some(row.into()), ..value_removal(key) }
    }
}

pub(super) fn append_row(out: &mut Vec<u8>, record: &DocumentRecord, json: &[u8], is_conflict_free: bool) {
    let heads = record.heads.iter().map(|head| &head.0);
    out.extend_from_slice(&[VERSION, if is_conflict_free { CONFLICT_FREE } else { 0 }]);
    out.extend_from_slice(&binding(record.sequence, record.changes, record.quarantined, heads));
    out.extend_from_slice(json);
}

pub(crate) fn value_removal(key: &DocKey) -> Write {
    Write { table: Table::Meta, key: [VALUE_PREFIX, &key.0].concat().into(), value: None }
}

/// Hashes a record. It leaves out `verified` and `base`: snapshots and trims rewrite them, and change no value.
fn binding<'a>(
    sequence: u64,
    changes: u32,
    quarantined: u32,
    heads: impl Iterator<Item = &'a [u8; 32]>,
) -> [u8; BINDING_BYTES] {
    let mut fields = SmallVec::<u8, 80>::new();
    fields.extend(sequence.to_le_bytes());
    fields.extend(changes.to_le_bytes());
    fields.extend(quarantined.to_le_bytes());
    for head in heads {
        fields.extend(*head);
    }
    *blake3::hash(&fields).as_bytes().first_chunk().expect("a hash is longer than a binding")
}
