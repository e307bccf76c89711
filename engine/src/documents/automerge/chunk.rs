//! Validates untrusted change chunks (<https://automerge.org/automerge-binary-format-spec/>).
//!
//! Automerge expands runs, and 100 bytes can claim a million operations, so columns are checked first. Features that
//! knot never writes are rejected: unknown columns, marks, text objects, bytes, timestamps, author footers and overlong
//! integers.

use std::panic::{AssertUnwindSafe, catch_unwind};

use automerge::Change;
use bytes::Bytes;
use sha2::{Digest, Sha256};

use super::DELETE_MESSAGE;
use crate::documents::{
    Actor, CHANGE_BYTES_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, DOCUMENT_BYTES_MAX, Malformed,
};
use crate::identity::ChangeHash;
use crate::time::Wall;

pub(super) const MAGIC: [u8; 4] = [0x85, 0x6f, 0x4a, 0x83];
pub(super) const CHECKSUM_BYTES: usize = 4;
const HASHED_AT: usize = MAGIC.len() + CHECKSUM_BYTES;
pub(super) const CHUNK_CHANGE: u8 = 1;
pub(super) const CHANGE_PREDECESSORS_MAX: u64 = 4 * CHANGE_OPS_MAX;
/// The field names of all operations together. A chunk stores a repeated name once, but each decoded operation has a
/// copy. An edit can remove one whole document and write another, and merges can exceed a document's limit.
pub(super) const CHANGE_NAME_BYTES_MAX: u64 = 4 * DOCUMENT_BYTES_MAX as u64;

pub(super) const OBJECT_ACTOR: u64 = 0x01;
pub(super) const OBJECT_COUNTER: u64 = 0x02;
pub(super) const KEY_ACTOR: u64 = 0x11;
pub(super) const KEY_COUNTER: u64 = 0x13;
pub(super) const KEY_TEXT: u64 = 0x15;
pub(super) const INSERT: u64 = 0x34;
pub(super) const ACTION: u64 = 0x42;
pub(super) const VALUE_META: u64 = 0x56;
pub(super) const VALUE: u64 = 0x57;
pub(super) const PREDECESSOR_COUNT: u64 = 0x70;
pub(super) const PREDECESSOR_ACTOR: u64 = 0x71;
pub(super) const PREDECESSOR_COUNTER: u64 = 0x73;
const COLUMNS: [u64; 12] = [
    OBJECT_ACTOR,
    OBJECT_COUNTER,
    KEY_ACTOR,
    KEY_COUNTER,
    KEY_TEXT,
    INSERT,
    ACTION,
    VALUE_META,
    VALUE,
    PREDECESSOR_COUNT,
    PREDECESSOR_ACTOR,
    PREDECESSOR_COUNTER,
];

/// Make a map, set, make a list, delete, increment.
const ACTIONS: [u64; 5] = [0, 1, 2, 3, 5];
/// Null, false, true, unsigned, signed, double, string, counter.
const VALUE_TYPES: [u64; 8] = [0, 1, 2, 3, 4, 5, 6, 8];

pub(super) fn parse(bytes: &[u8]) -> Result<(Change, ChangeHeader), Malformed> {
    let header = read(bytes)?;
    let change = catch_unwind(AssertUnwindSafe(|| Change::try_from(bytes)))
        .map_err(|_panic| Malformed::Columns)?
        .map_err(|_error| Malformed::Columns)?;
    if change.len() as u64 != header.ops {
        return Err(Malformed::Columns);
    }
    let hash = ChangeHash(change.hash().0);
    Ok((change, checked(bytes, hash, header)?))
}

/// Like [`parse`] for bytes that Automerge is known to decode.
pub(super) fn header(bytes: &[u8]) -> Result<ChangeHeader, Malformed> {
    checked(bytes, hash(bytes), read(bytes)?)
}

/// Like [`parse`] for previously validated bytes. The checksum shows that their columns are still valid.
pub(super) fn reread(bytes: &[u8]) -> Result<ChangeHeader, Malformed> {
    reread_with(bytes, hash(bytes))
}

/// Like [`reread`] for bytes whose hash has just been computed.
pub(super) fn reread_with(bytes: &[u8], hash: ChangeHash) -> Result<ChangeHeader, Malformed> {
    checked(bytes, hash, read_outline(bytes)?.0)
}

/// Validates a snapshot's change and counts its operations.
pub(super) fn operations(bytes: &[u8]) -> Option<u64> {
    let (header, columns) = read_parts(bytes)?;
    columns.check(header.refers_to.len() as u64).map(|()| header.ops)
}

pub(super) fn hash(bytes: &[u8]) -> ChangeHash {
    ChangeHash(Sha256::digest(bytes.get(HASHED_AT..).unwrap_or_default()).into())
}

/// The length of the first chunk.
pub(super) fn length(bytes: &[u8]) -> Option<usize> {
    let mut reader = Reader(bytes);
    reader.take(HASHED_AT)?;
    let (_chunk_type, content) = (reader.take(1)?, reader.unsigned()?);
    usize::try_from(content).ok()?.checked_add(bytes.len() - reader.0.len())
}

pub(super) fn message(bytes: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader(bytes);
    reader.take(HASHED_AT)?;
    let (_chunk_type, _length) = (reader.take(1)?, reader.unsigned()?);
    let deps = reader.count()?;
    let (_deps, _actor) = (reader.take(deps.checked_mul(size_of::<ChangeHash>())?)?, reader.prefixed()?);
    let (_seq, _start_op, _wall) = (reader.unsigned()?, reader.unsigned()?, reader.signed()?);
    reader.prefixed()
}

pub(super) fn has_checksum(bytes: &[u8], hash: ChangeHash) -> bool {
    bytes.get(MAGIC.len()..HASHED_AT) == hash.0.get(..CHECKSUM_BYTES)
}

fn checked(bytes: &[u8], hash: ChangeHash, header: ChangeHeader) -> Result<ChangeHeader, Malformed> {
    if !has_checksum(bytes, hash) {
        return Err(Malformed::Checksum);
    }
    Ok(ChangeHeader { hash, ..header })
}

/// Leaves the hash zeroed.
fn read(bytes: &[u8]) -> Result<ChangeHeader, Malformed> {
    let (header, columns) = read_outline(bytes)?;
    columns.check(header.refers_to.len() as u64).ok_or(Malformed::Columns)?;
    columns.check_names().ok_or(Malformed::Columns)?;
    Ok(header)
}

fn read_outline(bytes: &[u8]) -> Result<(ChangeHeader, Columns<'_>), Malformed> {
    if bytes.len() > CHANGE_BYTES_MAX {
        return Err(Malformed::TooLong);
    }
    read_parts(bytes).filter(|(header, _)| !header.deps.is_empty()).ok_or(Malformed::NotAChange)
}

/// What follows the header, if the bytes are exactly one change chunk.
pub(super) fn body(bytes: &[u8]) -> Option<Reader<'_>> {
    let mut reader = Reader(bytes);
    if reader.take(MAGIC.len())? != MAGIC {
        return None;
    }
    reader.take(CHECKSUM_BYTES)?;
    if reader.take(1)? != [CHUNK_CHANGE] {
        return None;
    }
    (reader.unsigned()? == reader.0.len() as u64).then_some(reader)
}

fn read_parts(bytes: &[u8]) -> Option<(ChangeHeader, Columns<'_>)> {
    let mut reader = body(bytes)?;
    let deps = read_deps(&mut reader)?;
    let actor = read_actor(&mut reader)?;
    let seq = reader.unsigned()?;
    let start_op = reader.unsigned()?;
    let wall = Wall(reader.signed()?);
    let message = reader.prefixed()?;
    let refers_to = (0..reader.count()?).map(|_| read_actor(&mut reader)).collect::<Option<Vec<_>>>()?;
    let columns = Columns::read(&mut reader)?;
    if !reader.0.is_empty() {
        return None;
    }
    let ops = columns.ops;
    let is_delete = ops == 0 && message == DELETE_MESSAGE.as_bytes();
    let kind = if is_delete { ChangeKind::Delete } else { ChangeKind::Edit };
    let hash = ChangeHash([0; 32]);
    Some((ChangeHeader { hash, deps, actor, seq, start_op, ops, wall, kind, refers_to }, columns))
}

fn read_deps(reader: &mut Reader<'_>) -> Option<Vec<ChangeHash>> {
    let deps = (0..reader.count()?)
        .map(|_| reader.take(32)?.first_chunk().copied().map(ChangeHash))
        .collect::<Option<Vec<_>>>()?;
    let ascending = deps.iter().zip(deps.iter().skip(1)).all(|(a, b)| a < b);
    ascending.then_some(deps)
}

fn read_actor(reader: &mut Reader<'_>) -> Option<Actor> {
    Some(Actor(Bytes::copy_from_slice(reader.prefixed()?)))
}

/// In the order of [`COLUMNS`].
pub(super) struct Columns<'a> {
    slices: [&'a [u8]; COLUMNS.len()],
    pub(super) ops: u64,
    /// The chunk lists a column without bytes, which encoders omit.
    pub(super) lists_empty: bool,
}

impl<'a> Columns<'a> {
    pub(super) fn read(reader: &mut Reader<'a>) -> Option<Self> {
        let mut lengths = [0; COLUMNS.len()];
        let (mut previous, mut lists_empty) = (None, false);
        for _ in 0..reader.count()? {
            let column = reader.unsigned()?;
            if previous >= Some(column) {
                return None;
            }
            previous = Some(column);
            let slot = COLUMNS.iter().position(|known| *known == column)?;
            let length = reader.count()?;
            lists_empty |= length == 0;
            *lengths.get_mut(slot)? = length;
        }
        let mut slices: [&[u8]; COLUMNS.len()] = [&[]; COLUMNS.len()];
        for (slice, length) in slices.iter_mut().zip(lengths) {
            *slice = reader.take(length)?;
        }
        let mut ops = 0_u64;
        for_runs(Self::of(&slices, ACTION), CHANGE_OPS_MAX, Reader::unsigned, |action, run| {
            ops += run;
            ACTIONS.contains(&action?).then_some(())
        })?;
        Some(Self { slices, ops, lists_empty })
    }

    fn of(slices: &[&'a [u8]; COLUMNS.len()], column: u64) -> &'a [u8] {
        COLUMNS.iter().zip(slices).find_map(|(known, slice)| (*known == column).then_some(*slice)).unwrap_or_default()
    }

    pub(super) fn get(&self, column: u64) -> &'a [u8] {
        Self::of(&self.slices, column)
    }

    fn check(&self, other_actors: u64) -> Option<()> {
        let ops = self.ops;
        let known_actor = |actor: Option<u64>, _| (actor.unwrap_or(0) <= other_actors).then_some(());
        for_runs(self.get(OBJECT_ACTOR), ops, Reader::unsigned, known_actor)?;
        for_runs(self.get(OBJECT_COUNTER), ops, Reader::unsigned, |counter, _| {
            u32::try_from(counter.unwrap_or(0)).ok().map(drop)
        })?;
        for_runs(self.get(KEY_ACTOR), ops, Reader::unsigned, known_actor)?;
        check_counters(self.get(KEY_COUNTER), ops)?;
        for_runs(self.get(KEY_TEXT), ops, Reader::text, |_, _| Some(()))?;
        check_booleans(self.get(INSERT), ops)?;
        self.check_values()?;

        let mut predecessors = 0_u64;
        for_runs(self.get(PREDECESSOR_COUNT), ops, Reader::unsigned, |count, run| {
            predecessors = predecessors.checked_add(count?.checked_mul(run)?)?;
            (predecessors <= CHANGE_PREDECESSORS_MAX).then_some(())
        })?;
        for_runs(self.get(PREDECESSOR_ACTOR), predecessors, Reader::unsigned, known_actor)?;
        check_counters(self.get(PREDECESSOR_COUNTER), predecessors)
    }

    fn check_names(&self) -> Option<()> {
        let mut bytes_left = CHANGE_NAME_BYTES_MAX;
        for_runs(self.get(KEY_TEXT), self.ops, Reader::prefixed, |name, run| {
            bytes_left = bytes_left.checked_sub((name.unwrap_or_default().len() as u64).checked_mul(run)?)?;
            Some(())
        })
    }

    fn check_values(&self) -> Option<()> {
        let mut value_bytes = 0_u64;
        for_runs(self.get(VALUE_META), self.ops, Reader::unsigned, |meta, run| {
            let meta = meta?;
            value_bytes = value_bytes.checked_add((meta >> 4).checked_mul(run)?)?;
            VALUE_TYPES.contains(&(meta & 0xf)).then_some(())
        })?;
        (value_bytes == self.get(VALUE).len() as u64).then_some(())
    }
}

/// Visits each run's value and length. Fails beyond `rows_max` rows.
fn for_runs<'a, T>(
    column: &'a [u8],
    rows_max: u64,
    value: impl Fn(&mut Reader<'a>) -> Option<T>,
    mut each: impl FnMut(Option<T>, u64) -> Option<()>,
) -> Option<()> {
    let mut reader = Reader(column);
    let mut rows_left = rows_max;
    while !reader.0.is_empty() {
        let count = reader.signed()?;
        let run = match count {
            0 => reader.unsigned()?,
            _ => count.unsigned_abs(),
        };
        rows_left = rows_left.checked_sub(run)?;
        match count {
            0 => each(None, run)?,
            1.. => each(Some(value(&mut reader)?), run)?,
            _ => {
                for _ in 0..run {
                    each(Some(value(&mut reader)?), 1)?;
                }
            }
        }
    }
    Some(())
}

/// The column is delta-encoded.
fn check_counters(column: &[u8], rows_max: u64) -> Option<()> {
    let mut counter = 0_i64;
    for_runs(column, rows_max, Reader::signed, |difference, run| {
        let run = i64::try_from(run).ok()?;
        counter = counter.checked_add(difference.unwrap_or(0).checked_mul(run)?)?;
        u32::try_from(counter).ok().map(drop)
    })
}

fn check_booleans(column: &[u8], rows_max: u64) -> Option<()> {
    let mut reader = Reader(column);
    let mut rows_left = rows_max;
    while !reader.0.is_empty() {
        rows_left = rows_left.checked_sub(reader.unsigned()?)?;
    }
    Some(())
}

pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    pub(super) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(taken)
    }

    #[inline]
    fn byte(&mut self) -> Option<u8> {
        let (byte, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*byte)
    }

    /// Counted items take at least one byte each.
    #[inline]
    fn count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.unsigned()?).ok()?;
        (count <= self.0.len()).then_some(count)
    }

    #[inline]
    pub(super) fn prefixed(&mut self) -> Option<&'a [u8]> {
        let len = self.count()?;
        self.take(len)
    }

    #[inline]
    pub(super) fn text(&mut self) -> Option<&'a str> {
        std::str::from_utf8(self.prefixed()?).ok()
    }

    /// Canonical unsigned LEB128.
    #[inline]
    pub(super) fn unsigned(&mut self) -> Option<u64> {
        let [byte @ ..0x80, rest @ ..] = self.0 else { return self.long_unsigned() };
        self.0 = rest;
        Some((*byte).into())
    }

    fn long_unsigned(&mut self) -> Option<u64> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return None;
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                return (byte != 0 || shift == 0).then_some(value);
            }
        }
        None
    }

    /// Canonical signed LEB128.
    #[inline]
    pub(super) fn signed(&mut self) -> Option<i64> {
        let [byte @ ..0x80, rest @ ..] = self.0 else { return self.long_signed() };
        self.0 = rest;
        // The sign is the seventh bit.
        Some(((byte << 1).cast_signed() >> 1).into())
    }

    fn long_signed(&mut self) -> Option<i64> {
        let mut value = 0_i64;
        let mut previous = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            if shift == 63 && byte != 0 && byte != 0x7f {
                return None;
            }
            value |= i64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                let overlong =
                    shift > 0 && ((byte == 0 && previous & 0x40 == 0) || (byte == 0x7f && previous & 0x40 != 0));
                if byte & 0x40 != 0 && shift < 57 {
                    value |= -1 << (shift + 7);
                }
                return (!overlong).then_some(value);
            }
            previous = byte;
        }
        None
    }
}
