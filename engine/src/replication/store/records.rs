//! The on-disk layout. Every value begins with [`FORMAT`].

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::base::Rank;
use super::terms::{Deadline, Terms};
use crate::documents::{CHANGE_BYTES_MAX, Cut, Document, DocumentId, Log, Quarantine, Scope};
use crate::faults::Faults;
use crate::identity::{ChangeHash, ClusterId, words};
use crate::membership::{Record, Status};
use crate::storage::{Query, Table, Write};
use crate::time::Wall;
use crate::wire::CHANGE_BYTES_MIN;

pub(crate) const FORMAT: u8 = 1;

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

/// `scope tag (8) | name hash (16)`.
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
    pub(crate) fn of(secret: &[u8; 32], id: &DocumentId) -> Self {
        Self::tagged(scope_tag(secret, id.scope()), secret, id)
    }

    /// Like [`DocKey::of`], for a caller that knows the [`scope_tag`].
    pub(crate) fn tagged(scope_tag: [u8; SCOPE_TAG_BYTES], secret: &[u8; 32], id: &DocumentId) -> Self {
        let mut key = [0; 24];
        let (tag, name) = key.split_at_mut(SCOPE_TAG_BYTES);
        tag.copy_from_slice(&scope_tag);
        let mut hasher = blake3::Hasher::new_keyed(secret);
        hasher.update(id.collection().as_bytes());
        hasher.update(b"/");
        hasher.update(id.key().as_bytes());
        name.iter_mut().zip(hasher.finalize().as_bytes()).for_each(|(to, from)| *to = *from);
        Self(key)
    }

    pub(crate) fn first_byte(&self) -> u8 {
        let [_, _, _, _, _, _, _, _, first, ..] = self.0;
        first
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
    let mut tag = [0; SCOPE_TAG_BYTES];
    let hash = blake3::keyed_hash(secret, scope.to_string().as_bytes());
    tag.iter_mut().zip(hash.as_bytes()).for_each(|(to, from)| *to = *from);
    tag
}

/// The exclusive upper bound of `prefix`, if any.
pub(crate) fn prefix_end(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return Some(end);
        }
    }
    None
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DocumentRecord {
    pub(crate) id: DocumentId,
    /// Sorted.
    pub(crate) heads: Vec<ChangeHash>,
    pub(crate) deleted: bool,
    pub(crate) revived: bool,
    pub(crate) sequence: u64,
    pub(crate) modified: i64,
    pub(crate) changes: u32,
    /// Leading changes that are local or passed their trial.
    pub(crate) verified: u32,
    pub(crate) quarantined: u32,
    /// Stored behind the other fields, and only if the document is trimmed.
    #[serde(skip)]
    pub(crate) base: Rank,
    /// Stored behind the base, and only if a head has a lifetime. Earlier releases do not look there.
    #[serde(skip)]
    pub(crate) terms: Option<Box<Terms>>,
    /// Only deadlines have deleted the document. Stored in place of the terms.
    #[serde(skip)]
    pub(crate) expired: bool,
}

impl DocumentRecord {
    pub(crate) fn modified(&self) -> Wall {
        Wall(self.modified)
    }

    /// `None` unless the document expires.
    pub(crate) fn deadline(&self) -> Option<Deadline> {
        self.terms.as_ref()?.deadline()
    }

    /// Call when a quarantine has changed the live heads.
    pub(crate) fn follow_live_heads(&mut self, log: &Log) {
        (self.deleted, self.revived, self.expired) = (log.is_deleted(), log.is_revived(), log.is_expired());
        self.terms = Terms::of(log, self.terms.as_deref(), &[], None);
    }

    pub(crate) fn write(&self, key: &DocKey) -> Write {
        let value = match &self.terms {
            Some(terms) => encode(&(self, self.base, terms)),
            None if self.expired => encode(&(self, self.base, Terms::EXPIRED)),
            None if self.base.changes > 0 => encode(&(self, self.base)),
            None => encode(self),
        };
        Write { table: Table::Documents, key: Bytes::copy_from_slice(&key.0), value: Some(value) }
    }

    pub(crate) fn read(key: &[u8], value: &[u8]) -> Result<(DocKey, Self), Corrupt> {
        let (mut record, rest): (Self, _) = decode_start(Table::Documents, value)?;
        if !rest.is_empty() {
            let corrupt = || Corrupt::Record(Table::Documents);
            let base = postcard::take_from_bytes::<Rank>(rest).ok().filter(|(base, _)| base.changes <= record.changes);
            let (base, rest) = base.ok_or_else(corrupt)?;
            record.base = base;
            if !rest.is_empty() {
                record.terms = Some(postcard::from_bytes(rest).map_err(|_| corrupt())?);
                record.expired = record.terms.take_if(|terms| **terms == Terms::EXPIRED).is_some();
            }
        }
        let key = DocKey::from_slice(key).ok_or(Corrupt::Record(Table::Documents))?;
        record.id.check().map_err(|_| Corrupt::Record(Table::Documents))?;
        Ok((key, record))
    }
}

pub(crate) fn change_key(key: &DocKey, order: u32) -> Bytes {
    [&key.0[..], &order.to_be_bytes()].concat().into()
}

/// Flag in the quarantine byte.
const DROPPED: u8 = 1 << 7;

/// `format (1) | quarantine (1, 0 for none) | chunk`.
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

#[derive(Clone, Debug)]
pub(crate) struct StoredChange {
    pub(crate) key: DocKey,
    pub(crate) order: u32,
    pub(crate) quarantine: Option<Quarantine>,
    /// Dismissed by an operator; does not affect replication.
    pub(crate) dropped: bool,
    pub(crate) chunk: Bytes,
}

impl StoredChange {
    pub(crate) fn read(key: &Bytes, value: &Bytes) -> Option<Self> {
        let (document, order) = key.split_at_checked(DOC_KEY_BYTES)?;
        let [format, quarantine, ..] = **value else { return None };
        (format == FORMAT).then_some(())?;
        let chunk = value.slice(2..);
        // Peers would treat any other size as misbehaviour.
        (CHANGE_BYTES_MIN..=CHANGE_BYTES_MAX).contains(&chunk.len()).then_some(())?;
        Some(Self {
            key: DocKey::from_slice(document)?,
            order: u32::from_be_bytes(order.try_into().ok()?),
            quarantine: quarantine_of(quarantine & !DROPPED),
            dropped: quarantine & DROPPED != 0,
            chunk,
        })
    }

    pub(crate) fn write(&self) -> Write {
        let code = self.quarantine.map_or(0, quarantine_code) | if self.dropped { DROPPED } else { 0 };
        stored_write(&self.key, self.order, code, &self.chunk)
    }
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

/// The key range of snapshots in [`Table::Meta`].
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
    /// Slot 0 holds the latest snapshot.
    pub(crate) fn of(key: &DocKey) -> Query {
        Query { end: Image::key(key), ..Self::all_of(key) }
    }

    /// Also reads the document's [`Image`].
    pub(crate) fn with_image(key: &DocKey) -> Query {
        Query { end: Self::key(key, 1), ..Self::all_of(key) }
    }

    pub(crate) fn all_of(key: &DocKey) -> Query {
        let start = Self::key(key, 0);
        let end = prefix_end(&start).unwrap_or_default().into();
        Query { table: Table::Meta, start, end, bytes_max: usize::MAX }
    }

    fn key(key: &DocKey, slot: u8) -> Bytes {
        [SNAPSHOTS[0], &key.0, (slot > 0).then_some(slot).as_slice()].concat().into()
    }

    /// `format (1) | checksum (16) | cut, kept`.
    pub(crate) fn write(&self, key: &DocKey, slot: u8) -> Write {
        let record = encode(self);
        let (format, record) = record.split_at(1);
        let value = [format, &checksum(key, record), record].concat().into();
        Write { table: Table::Meta, key: Self::key(key, slot), value: Some(value) }
    }

    pub(crate) fn removal(key: &DocKey, slot: u8) -> Write {
        Write { table: Table::Meta, key: Self::key(key, slot), value: None }
    }

    pub(crate) fn fits(&self, record: &DocumentRecord) -> bool {
        record.base.changes < self.cut.changes() && self.cut.changes() <= record.verified
    }

    pub(crate) fn is_usable<D: Document>(&self, record: &DocumentRecord) -> bool {
        self.fits(record) && D::is_complete_snapshot(&self.kept)
    }

    pub(crate) fn read(key: &DocKey, entries: &[(Bytes, Bytes)]) -> Option<Self> {
        let (_, row) = entries.first()?;
        let (format, value) = row.split_first()?;
        let (sum, record) = value.split_at_checked(CHECKSUM_BYTES)?;
        let is_whole = *format == FORMAT && checksum(key, record) == sum;
        is_whole.then(|| postcard::from_bytes(record).ok())?
    }
}

/// The output of [`Document::take_image`], or empty. A document has one at most, for the snapshot or base that its
/// loads begin at. It checks itself, so an outdated one only takes space.
#[derive(Clone, Debug, Default)]
pub(crate) struct Image(pub(crate) Bytes);

impl Image {
    /// With fewer values and changes, a full state is too cheap to be worth a row.
    const VALUES_MIN: usize = 24;

    /// `None` unless it saves later loads a full state.
    pub(crate) fn of(document: &mut impl Document, faults: Faults) -> Option<Self> {
        document.take_image(if faults.prepares_all() { 0 } else { Self::VALUES_MIN }).map(Self)
    }

    /// Earlier releases take the row for a damaged snapshot, which they ignore or remove.
    fn key(key: &DocKey) -> Bytes {
        [SNAPSHOTS[0], &key.0, &[0]].concat().into()
    }

    pub(crate) fn query(key: &DocKey) -> Query {
        Query { start: Self::key(key), ..Snapshot::with_image(key) }
    }

    pub(crate) fn write(&self, key: &DocKey) -> Write {
        Write { value: Some([&[FORMAT], &self.0[..]].concat().into()), ..Self::removal(key) }
    }

    pub(crate) fn removal(key: &DocKey) -> Write {
        Write { table: Table::Meta, key: Self::key(key), value: None }
    }

    /// Removes the image's row from the rows of a document's snapshots.
    pub(crate) fn take(key: &DocKey, entries: &mut Vec<(Bytes, Bytes)>) -> Option<Self> {
        let wanted = Self::key(key);
        let (_, row) = entries.remove(entries.iter().position(|(found, _)| *found == wanted)?);
        (row.first() == Some(&FORMAT)).then(|| Self(row.slice(1..)))
    }
}

fn checksum(key: &DocKey, record: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&key.0).update(record);
    let mut sum = [0; CHECKSUM_BYTES];
    sum.iter_mut().zip(hasher.finalize().as_bytes()).for_each(|(to, from)| *to = *from);
    sum
}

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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeRecord {
    pub(crate) cluster: ClusterId,
    /// Keys name hashes and sums. Fixed once a document exists.
    pub(crate) secret: [u8; 32],
    pub(crate) starts: u32,
}

pub(crate) const NODE: &[u8] = b"node";
pub(crate) const MEMBERS: &[u8] = b"members";

impl NodeRecord {
    pub(crate) fn write(&self) -> Write {
        Write { table: Table::Meta, key: Bytes::from_static(NODE), value: Some(encode(self)) }
    }
}

/// Record, status, and whether the member is expected.
pub(crate) type KnownMember = (Arc<Record>, Status, bool);

pub(crate) fn members_write(members: &[KnownMember]) -> Write {
    Write { table: Table::Meta, key: Bytes::from_static(MEMBERS), value: Some(encode(&members)) }
}

pub(crate) fn encode<T: Serialize>(record: &T) -> Bytes {
    /// Holds the usual [`DocumentRecord`].
    const CAPACITY_BYTES: usize = 128;
    let mut bytes = Vec::with_capacity(CAPACITY_BYTES);
    bytes.push(FORMAT);
    // Serialising into memory cannot fail.
    let mut bytes = postcard::to_extend(record, bytes).unwrap_or_default();
    // Drivers may retain the buffer.
    bytes.shrink_to_fit();
    bytes.into()
}

pub(crate) fn decode<'a, T: Deserialize<'a>>(table: Table, value: &'a [u8]) -> Result<T, Corrupt> {
    decode_start(table, value).map(|(record, _)| record)
}

/// Also returns the bytes after the record.
pub(crate) fn decode_start<'a, T: Deserialize<'a>>(table: Table, value: &'a [u8]) -> Result<(T, &'a [u8]), Corrupt> {
    match value.split_first() {
        Some((&FORMAT, record)) => postcard::take_from_bytes(record).map_err(|_| Corrupt::Record(table)),
        Some((&found, _)) => Err(Corrupt::Version { table, found }),
        None => Err(Corrupt::Record(table)),
    }
}
