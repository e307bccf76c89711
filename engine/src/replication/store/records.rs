//! The on-disk layout. Every value begins with [`FORMAT`].
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | `Documents` | [`DocKey`] | [`DocumentRecord`] |
//! | `Changes` | [`DocKey`], then the change's `order`, its index in the log | [`StoredChange`] |
//! | `Meta` | `snapshot/`, [`DocKey`], then a slot unless it is 0 | [`Snapshot`] |
//! | `Meta` | `snapshot/`, [`DocKey`], then a zero byte | [`Image`] |
//! | `Meta` | [`NODE`] | [`NodeRecord`] |
//! | `Meta` | [`MEMBERS`] | a list of [`KnownMember`]s |
//!
//! [`meta`](super::meta) and [`value`](super::value) describe the other rows.
//!
//! A document can have several snapshots, each in a numbered slot; slot 0 holds the latest.
//!
//! A document's snapshots and its state image are neighbours in key order, so one range query can read several of them:
//!
//! ```text
//! snapshot/KEY        slot 0
//! snapshot/KEY 0x00   the image
//! snapshot/KEY 0x01   slot 1, and so on
//! ```

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::base::Rank;
use super::countdowns::{Countdowns, Deadline};
use crate::documents::{CHANGE_BYTES_MAX, Cut, Document, DocumentId, Log, Quarantine, Scope};
use crate::faults::Faults;
use crate::identity::{ChangeHash, ClusterId, words};
use crate::membership::{Departures, Record, Status};
use crate::storage::{Query, Table, Write};
use crate::time::Wall;
use crate::wire::{CHANGE_BYTES_MIN, append_encoded};

pub(crate) const FORMAT: u8 = 1;
/// Holds the usual [`DocumentRecord`].
const RECORD_CAPACITY_BYTES: usize = 128;

/// A stored record is damaged or was written by a newer version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Corrupt {
    /// The first byte of a value names a layout that this version does not know.
    #[error(
        "a record of {table:?} has layout {found}, and this version knows {FORMAT}: start the version that wrote it"
    )]
    Version {
        /// Where the record is stored.
        table: Table,
        /// The record's first byte.
        found: u8,
    },
    /// A record of this table is malformed.
    #[error("a record of {0:?} does not decode: restore this server's data, or empty its folder and let it catch up")]
    Record(Table),
}

/// Identifies a document in storage and in repair: `scope tag (8) | name hash (16)`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct DocKey(pub(crate) [u8; DOC_KEY_BYTES]);

pub(crate) const DOC_KEY_BYTES: usize = 24;
pub(crate) const SCOPE_TAG_BYTES: usize = 8;

impl Ord for DocKey {
    /// Byte order, without a call to `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        words(&self.0).cmp(words(&other.0))
    }
}

impl PartialOrd for DocKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl DocKey {
    pub(crate) fn new(secret: &[u8; 32], id: &DocumentId) -> Self {
        Self::tagged(scope_tag(secret, id.scope()), secret, id)
    }

    /// Like [`DocKey::new`], for a caller that knows the [`scope_tag`].
    pub(crate) fn tagged(scope_tag: [u8; SCOPE_TAG_BYTES], secret: &[u8; 32], id: &DocumentId) -> Self {
        let mut hasher = blake3::Hasher::new_keyed(secret);
        hasher.update(id.collection().as_bytes());
        hasher.update(b"/");
        hasher.update(id.key().as_bytes());
        let name_hash = hash_prefix(&hasher.finalize());

        let mut key = [0; DOC_KEY_BYTES];
        key[..SCOPE_TAG_BYTES].copy_from_slice(&scope_tag);
        key[SCOPE_TAG_BYTES..].copy_from_slice(&name_hash);
        Self(key)
    }

    /// The first byte of the name hash.
    pub(crate) fn first_byte(&self) -> u8 {
        self.0[SCOPE_TAG_BYTES]
    }

    pub(crate) fn from_slice(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }
}

impl std::fmt::Debug for DocKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(&HEXLOWER.encode_display(&self.0), f)
    }
}

pub(crate) fn scope_tag(secret: &[u8; 32], scope: &Scope) -> [u8; SCOPE_TAG_BYTES] {
    let hash = blake3::keyed_hash(secret, scope.to_string().as_bytes());
    *hash.as_bytes().first_chunk().expect("a hash is longer than a tag")
}

/// The first half of a hash.
pub(super) fn hash_prefix(hash: &blake3::Hash) -> [u8; 16] {
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

/// The exclusive upper bound of `prefix`, if any.
#[must_use]
pub fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return Some(end);
        }
    }
    None
}

/// A summary of a document's log. The index holds one for each document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DocumentRecord {
    pub(crate) id: DocumentId,
    /// The changes that no other change depends on, sorted.
    pub(crate) heads: Vec<ChangeHash>,
    pub(crate) deleted: bool,
    /// Whether a concurrent edit overrides a delete.
    pub(crate) revived: bool,
    /// The index position of the document's latest update.
    pub(crate) sequence: u64,
    /// The time of the latest change by its author's clock, in milliseconds.
    pub(crate) modified: i64,
    /// The length of the log, including trimmed changes.
    pub(crate) changes: u32,
    /// The number of leading changes that are local or that this node has applied to check them.
    pub(crate) verified: u32,
    /// The number of quarantined changes that no operator has dismissed.
    pub(crate) quarantined: u32,
    /// Identifies the snapshot that replaces the trimmed changes, and counts them. It is stored after the fields
    /// above, if the document is trimmed or a later field follows.
    #[serde(skip)]
    pub(crate) base: Rank,
    /// When the heads expire, if any has a time to live. Stored after the base snapshot, where earlier releases do not
    /// look.
    #[serde(skip)]
    pub(crate) countdowns: Option<Box<Countdowns>>,
    /// Whether expiry alone has deleted the document. Stored in place of the countdowns.
    #[serde(skip)]
    pub(crate) expired: bool,
}

impl DocumentRecord {
    pub(crate) fn modified(&self) -> Wall {
        Wall(self.modified)
    }

    /// `None` unless the document expires.
    pub(crate) fn deadline(&self) -> Option<Deadline> {
        self.countdowns.as_ref()?.deadline()
    }

    /// Updates the fields that depend on the heads of the log without its quarantined changes. Call it when a
    /// quarantine has changed them.
    pub(crate) fn follow_live_heads(&mut self, log: &Log) {
        self.deleted = log.is_deleted();
        self.revived = log.is_revived();
        self.expired = log.is_expired();
        self.countdowns = Countdowns::from_log(log, self.countdowns.as_deref(), &[], None);
    }

    pub(crate) fn write(&self, key: &DocKey) -> Write {
        let mut row = Vec::with_capacity(RECORD_CAPACITY_BYTES);
        self.append_row(&mut row);
        // Drivers may retain the buffer.
        row.shrink_to_fit();
        Write { table: Table::Documents, key: Bytes::copy_from_slice(&key.0), value: Some(row.into()) }
    }

    pub(super) fn append_row(&self, out: &mut Vec<u8>) {
        out.push(FORMAT);
        let row = std::mem::take(out);
        *out = match &self.countdowns {
            Some(countdowns) => append_encoded(row, &(self, self.base, countdowns)),
            None if self.expired => append_encoded(row, &(self, self.base, Countdowns::EXPIRED)),
            None if self.base.changes > 0 => append_encoded(row, &(self, self.base)),
            None => append_encoded(row, self),
        };
    }

    pub(crate) fn read(key: &[u8], value: &[u8]) -> Result<(DocKey, Self), Corrupt> {
        const CORRUPT: Corrupt = Corrupt::Record(Table::Documents);

        let (mut record, rest): (Self, _) = decode_start(Table::Documents, value)?;
        record.read_optional_fields(rest).ok_or(CORRUPT)?;
        let key = DocKey::from_slice(key).ok_or(CORRUPT)?;
        record.id.check().map_err(|_| CORRUPT)?;
        Ok((key, record))
    }

    /// Decodes the base snapshot and then the countdowns, as far as the row has them. Returns `None` if they are
    /// malformed.
    fn read_optional_fields(&mut self, bytes: &[u8]) -> Option<()> {
        if bytes.is_empty() {
            return Some(());
        }
        let (base, rest) = postcard::take_from_bytes::<Rank>(bytes).ok()?;
        if base.changes > self.changes {
            return None;
        }
        self.base = base;

        if rest.is_empty() {
            return Some(());
        }
        let countdowns: Countdowns = postcard::from_bytes(rest).ok()?;
        if countdowns == Countdowns::EXPIRED {
            self.expired = true;
        } else {
            self.countdowns = Some(Box::new(countdowns));
        }
        Some(())
    }
}

/// The fields of a [`DocumentRecord`] that a stored value needs. Reading them allocates nothing.
#[derive(Debug)]
pub(super) struct RecordView<'a> {
    pub(super) heads: &'a [[u8; 32]],
    pub(super) deleted: bool,
    pub(super) sequence: u64,
    pub(super) modified: Wall,
    pub(super) changes: u32,
    pub(super) quarantined: u32,
    /// Whether the row goes on, with a base snapshot and perhaps countdowns.
    pub(super) has_optional_fields: bool,
}

impl<'a> RecordView<'a> {
    pub(super) fn read(row: &'a [u8]) -> Option<Self> {
        /// A [`Scope`] has the bytes of an optional zone.
        type Name<'a> = (Option<&'a [u8]>, &'a [u8], &'a [u8]);

        let ((_, head_count), rest): ((Name<'_>, usize), _) = decode_start(Table::Documents, row).ok()?;
        let (heads, rest) = rest.split_at_checked(head_count.checked_mul(size_of::<ChangeHash>())?)?;
        let (fields, rest) = postcard::take_from_bytes::<(bool, bool, u64, i64, u32, u32, u32)>(rest).ok()?;
        let (deleted, _revived, sequence, modified, changes, _verified, quarantined) = fields;

        Some(Self {
            heads: heads.as_chunks().0,
            deleted,
            sequence,
            modified: Wall(modified),
            changes,
            quarantined,
            has_optional_fields: !rest.is_empty(),
        })
    }
}

pub(crate) fn change_key(key: &DocKey, order: u32) -> Bytes {
    [&key.0[..], &order.to_be_bytes()].concat().into()
}

/// The bit of the quarantine byte that holds [`StoredChange::dropped`].
const DROPPED: u8 = 1 << 7;

/// Writes the row of a change: `format (1) | quarantine (1, 0 for none) | chunk`.
pub(crate) fn change_write(key: &DocKey, order: u32, quarantine: Option<Quarantine>, chunk: &[u8]) -> Write {
    stored_write(key, order, quarantine.map_or(0, quarantine_code), chunk)
}

fn stored_write(key: &DocKey, order: u32, code: u8, chunk: &[u8]) -> Write {
    let mut value = Vec::with_capacity(2 + chunk.len());
    value.push(FORMAT);
    value.push(code);
    value.extend_from_slice(chunk);
    Write { table: Table::Changes, key: change_key(key, order), value: Some(value.into()) }
}

/// A decoded row of [`Table::Changes`].
#[derive(Clone, Debug)]
pub(crate) struct StoredChange {
    pub(crate) key: DocKey,
    pub(crate) order: u32,
    pub(crate) quarantine: Option<Quarantine>,
    /// Whether an operator has dismissed its quarantine. That does not affect replication.
    pub(crate) dropped: bool,
    pub(crate) chunk: Bytes,
}

impl StoredChange {
    /// Returns `None` if the row is malformed.
    pub(crate) fn read(key: &Bytes, value: &Bytes) -> Option<Self> {
        let (document, order) = key.split_at_checked(DOC_KEY_BYTES)?;
        let [format, quarantine, ..] = **value else { return None };
        if format != FORMAT {
            return None;
        }

        // Peers would treat any other size as misbehaviour.
        let chunk = value.slice(2..);
        if !(CHANGE_BYTES_MIN..=CHANGE_BYTES_MAX).contains(&chunk.len()) {
            return None;
        }

        Some(Self {
            key: DocKey::from_slice(document)?,
            order: u32::from_be_bytes(order.try_into().ok()?),
            quarantine: quarantine_of(quarantine & !DROPPED),
            dropped: quarantine & DROPPED != 0,
            chunk,
        })
    }

    pub(crate) fn write(&self) -> Write {
        let flag = if self.dropped { DROPPED } else { 0 };
        let code = self.quarantine.map_or(0, quarantine_code) | flag;
        stored_write(&self.key, self.order, code, &self.chunk)
    }
}

/// The stored code of a reason is its index plus one.
const QUARANTINE_CODES: [Quarantine; 9] = [
    Quarantine::TooLarge,
    Quarantine::SequenceGap,
    Quarantine::OperationCounter,
    Quarantine::UnknownActor,
    Quarantine::UnboundActor,
    Quarantine::Ancestor,
    Quarantine::Apply,
    Quarantine::Panic,
    Quarantine::Reload,
];

fn quarantine_code(why: Quarantine) -> u8 {
    let at = QUARANTINE_CODES.iter().position(|known| *known == why).unwrap_or(QUARANTINE_CODES.len() - 1);
    u8::try_from(at + 1).unwrap_or(u8::MAX)
}

fn quarantine_of(code: u8) -> Option<Quarantine> {
    let at = usize::from(code).checked_sub(1)?;
    Some(QUARANTINE_CODES.get(at).copied().unwrap_or(Quarantine::Apply))
}

pub(crate) fn changes_between(key: &DocKey, from: u32, to: u32, bytes_max: usize) -> Query {
    Query { table: Table::Changes, start: change_key(key, from), end: change_key(key, to), bytes_max }
}

pub(crate) fn changes_of(key: &DocKey) -> Query {
    Query {
        table: Table::Changes,
        start: change_key(key, 0),
        end: prefix_end(&key.0).unwrap_or_default().into(),
        bytes_max: usize::MAX,
    }
}

pub(crate) fn changes_from(key: &DocKey, from: u32) -> Query {
    Query { start: change_key(key, from), ..changes_of(key) }
}

/// The key range of snapshots in [`Table::Meta`]: their prefix, and the exclusive end. `0` follows `/` in ASCII.
pub(crate) const SNAPSHOTS: [&[u8]; 2] = [b"snapshot/", b"snapshot0"];
const CHECKSUM_BYTES: usize = 16;

/// A document's state at a [`Cut`]. Only a cache: without it, the full log is read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) cut: Cut,
    /// The output of [`Document::compact`].
    pub(crate) kept: Bytes,
}

impl Snapshot {
    /// Reads the latest snapshot, which is in slot 0.
    pub(crate) fn query_latest(key: &DocKey) -> Query {
        Query { end: Image::key(key), ..Self::query_all(key) }
    }

    /// Reads the latest snapshot and the document's [`Image`].
    pub(crate) fn query_with_image(key: &DocKey) -> Query {
        Query { end: Self::key(key, 1), ..Self::query_all(key) }
    }

    /// Reads the snapshots of all slots, and the state image.
    pub(crate) fn query_all(key: &DocKey) -> Query {
        let start = Self::key(key, 0);
        let end = prefix_end(&start).unwrap_or_default().into();
        Query { table: Table::Meta, start, end, bytes_max: usize::MAX }
    }

    fn key(key: &DocKey, slot: u8) -> Bytes {
        let suffix: &[u8] = if slot == 0 { &[] } else { std::slice::from_ref(&slot) };
        [SNAPSHOTS[0], &key.0, suffix].concat().into()
    }

    /// Writes the row of a slot: `format (1) | checksum (16) | cut, kept`.
    pub(crate) fn write(&self, key: &DocKey, slot: u8) -> Write {
        let record = encode(self);
        let (format, record) = record.split_at(1);
        let value = [format, &checksum(key, record), record].concat().into();
        Write { table: Table::Meta, key: Self::key(key, slot), value: Some(value) }
    }

    pub(crate) fn removal(key: &DocKey, slot: u8) -> Write {
        Write { table: Table::Meta, key: Self::key(key, slot), value: None }
    }

    /// Whether the snapshot is later than the document's base snapshot, and covers only verified changes.
    pub(crate) fn fits(&self, record: &DocumentRecord) -> bool {
        record.base.changes < self.cut.changes() && self.cut.changes() <= record.verified
    }

    /// Whether a load may begin at this snapshot.
    pub(crate) fn is_usable<D: Document>(&self, record: &DocumentRecord) -> bool {
        self.fits(record) && D::is_complete_snapshot(&self.kept)
    }

    /// The distinct snapshots among these rows at which a load may begin, the latest last.
    pub(crate) fn all_usable<D: Document>(key: &DocKey, rows: &[(Bytes, Bytes)], record: &DocumentRecord) -> Vec<Self> {
        let snapshots = rows.chunks(1).filter_map(|row| Self::read(key, row));
        let mut usable: Vec<Self> = snapshots.filter(|found| found.is_usable::<D>(record)).collect();
        usable.sort_by_key(|found| found.cut.changes());
        usable.dedup_by_key(|found| found.cut.changes());
        usable
    }

    /// Decodes the first of `entries`. Returns `None` if that row is missing or damaged.
    pub(crate) fn read(key: &DocKey, entries: &[(Bytes, Bytes)]) -> Option<Self> {
        let (_, row) = entries.first()?;
        let (format, value) = row.split_first()?;
        let (sum, record) = value.split_at_checked(CHECKSUM_BYTES)?;
        if *format != FORMAT || checksum(key, record) != sum {
            return None;
        }
        postcard::from_bytes(record).ok()
    }
}

/// A snapshot or base snapshot in a form that is quick to decode, from [`Document::take_image`]. It is empty if there
/// is none.
///
/// A document has at most one state image, which can be a [`Checkpoint`]. Its checksum covers the snapshot or base
/// snapshot that it was built on, so a load recognises an outdated state image and ignores it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image(pub(crate) Bytes);

/// A state image of the snapshot and some changes after it, from [`Document::checkpoint`].
#[derive(Debug)]
pub(crate) struct Checkpoint {
    /// The log index after those changes, and their heads.
    pub(crate) changes: usize,
    pub(crate) heads: Vec<ChangeHash>,
    pub(crate) state: Bytes,
}

impl Checkpoint {
    /// No other state image begins with this byte, so whatever expects one of those ignores the row.
    const MARK: u8 = 0xc0;

    pub(crate) fn from_image(Image(image): &Image) -> Option<Self> {
        let ((changes, heads), state) = postcard::take_from_bytes(image.strip_prefix(&[Self::MARK])?).ok()?;
        Some(Self { changes, heads, state: image.slice_ref(state) })
    }

    pub(crate) fn write(&self, key: &DocKey) -> Write {
        let mut value = append_encoded(vec![FORMAT, Self::MARK], &(self.changes, &self.heads));
        value.extend_from_slice(&self.state);
        Write { value: Some(value.into()), ..Image::removal(key) }
    }
}

impl Image {
    /// A smaller snapshot is so quick to decode that its state image is not worth a row.
    const BYTES_MIN: usize = 1_024;

    /// Takes the document's state image. Returns `None` unless a new state image would speed up later loads.
    pub(crate) fn from_document(document: &mut impl Document, faults: Faults) -> Option<Self> {
        // A simulation can treat every document as a large one.
        let bytes_min = if faults.prepares_all() { 0 } else { Self::BYTES_MIN };
        document.take_image(bytes_min).map(Self)
    }

    /// Releases before 0.1.2 take the row for a damaged snapshot, which they ignore or remove.
    fn key(key: &DocKey) -> Bytes {
        [SNAPSHOTS[0], &key.0, &[0]].concat().into()
    }

    pub(crate) fn query(key: &DocKey) -> Query {
        Query { start: Self::key(key), ..Snapshot::query_with_image(key) }
    }

    pub(crate) fn write(&self, key: &DocKey) -> Write {
        Write { value: Some([&[FORMAT], &self.0[..]].concat().into()), ..Self::removal(key) }
    }

    pub(crate) fn removal(key: &DocKey) -> Write {
        Write { table: Table::Meta, key: Self::key(key), value: None }
    }

    /// Removes the state image's row from the rows of a document's snapshots.
    pub(crate) fn take(key: &DocKey, entries: &mut Vec<(Bytes, Bytes)>) -> Option<Self> {
        let wanted = Self::key(key);
        let at = entries.iter().position(|(found, _)| *found == wanted)?;
        let (_, row) = entries.remove(at);
        (row.first() == Some(&FORMAT)).then(|| Self(row.slice(1..)))
    }
}

fn checksum(key: &DocKey, record: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&key.0).update(record);
    hash_prefix(&hasher.finalize())
}

/// What a node stores about itself and its cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRecord {
    pub(crate) cluster: ClusterId,
    /// The key for name hashes, and for the digests that repair compares. It is fixed once a document exists.
    pub(crate) secret: [u8; 32],
    /// How often the node has started.
    pub(crate) starts: u32,
}

pub(crate) const NODE: &[u8] = b"node";
pub(crate) const MEMBERS: &[u8] = b"members";
/// The key is from the releases in which the server's driver wrote this row.
pub(crate) const DEPARTURES: &[u8] = b"driver/departures";

impl NodeRecord {
    pub(crate) fn write(&self) -> Write {
        Write { table: Table::Meta, key: Bytes::from_static(NODE), value: Some(encode(self)) }
    }
}

/// A member's record, its status, and whether it is expected.
pub(crate) type KnownMember = (Arc<Record>, Status, bool);

pub(crate) fn members_write(members: &[KnownMember]) -> Write {
    Write { table: Table::Meta, key: Bytes::from_static(MEMBERS), value: Some(encode(&members)) }
}

pub(crate) fn departures_write(departures: &Departures) -> Write {
    Write { table: Table::Meta, key: Bytes::from_static(DEPARTURES), value: Some(departures.encode()) }
}

/// Encodes a row's value: [`FORMAT`], then the record in postcard.
pub(crate) fn encode<T: Serialize>(record: &T) -> Bytes {
    let mut bytes = Vec::with_capacity(RECORD_CAPACITY_BYTES);
    bytes.push(FORMAT);
    let mut bytes = append_encoded(bytes, record);
    // Drivers may retain the buffer.
    bytes.shrink_to_fit();
    bytes.into()
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(table: Table, value: &'a [u8]) -> Result<T, Corrupt> {
    decode_start(table, value).map(|(record, _)| record)
}

/// Like [`decode`], but also returns the bytes after the record.
pub(crate) fn decode_start<'a, T: Deserialize<'a>>(table: Table, value: &'a [u8]) -> Result<(T, &'a [u8]), Corrupt> {
    match value.split_first() {
        Some((&FORMAT, record)) => postcard::take_from_bytes(record).map_err(|_| Corrupt::Record(table)),
        Some((&found, _)) => Err(Corrupt::Version { table, found }),
        None => Err(Corrupt::Record(table)),
    }
}
