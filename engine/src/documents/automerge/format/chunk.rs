//! Validates untrusted change chunks (<https://automerge.org/automerge-binary-format-spec/>).
//!
//! Automerge expands run-length encoded columns, in which 100 bytes can claim a million operations, so columns are
//! checked first. Features that knot never writes are rejected: unknown columns, marks, text objects, bytes,
//! timestamps, author footers and overlong integers.
//!
//! ```text
//! chunk:  magic 4 | checksum 4 | type u8 | length | body          the hash includes everything from the type on
//! body:   deps | actor | seq | start_op | time | message | other actors | column ids and lengths | column data
//! ```
//!
//! Each operation is a row across the columns. A private function here returns `None` for malformed bytes.
//!
//! Three functions return a change's metadata, its [`ChangeHeader`]. They differ in how far they trust the bytes:
//!
//! | Function | Checks size and checksum | Checks all columns | Lets Automerge decode |
//! |---|---|---|---|
//! | `parse` | yes | yes | yes |
//! | `header` | yes | yes | no |
//! | `reread` | yes | no | no |

use std::panic::{AssertUnwindSafe, catch_unwind};

use automerge::Change;
use bytes::Bytes;

use crate::documents::{
    Actor, CHANGE_BYTES_MAX, CHANGE_OPS_MAX, ChangeHeader, ChangeKind, DOCUMENT_BYTES_MAX, Malformed,
};
use crate::identity::ChangeHash;
use crate::time::Wall;

pub(super) const MAGIC: [u8; 4] = [0x85, 0x6f, 0x4a, 0x83];
pub(crate) const CHECKSUM_BYTES: usize = 4;
const HASHED_AT: usize = MAGIC.len() + CHECKSUM_BYTES;
pub(super) const CHUNK_CHANGE: u8 = 1;
pub(super) const CHANGE_PREDECESSORS_MAX: u64 = 4 * CHANGE_OPS_MAX;
/// The field names of all operations together. A chunk stores a repeated name once, but each decoded operation has a
/// copy. An edit can remove one whole document and write another, and merges can exceed a document's limit.
pub(super) const CHANGE_NAME_BYTES_MAX: u64 = 4 * DOCUMENT_BYTES_MAX as u64;

// The ids of the columns.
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

// The codes of actions.
pub(super) const MAKE_MAP: u64 = 0;
pub(super) const SET: u64 = 1;
pub(super) const MAKE_LIST: u64 = 2;
pub(super) const DELETE: u64 = 3;
pub(super) const INCREMENT: u64 = 5;
const ACTIONS: [u64; 5] = [MAKE_MAP, SET, MAKE_LIST, DELETE, INCREMENT];

// The codes of value types.
pub(super) const NULL: u64 = 0;
pub(super) const FALSE: u64 = 1;
pub(super) const TRUE: u64 = 2;
pub(super) const UNSIGNED: u64 = 3;
pub(super) const SIGNED: u64 = 4;
pub(super) const DOUBLE: u64 = 5;
pub(super) const TEXT: u64 = 6;
pub(super) const COUNTER: u64 = 8;
const VALUE_TYPES: [u64; 8] = [NULL, FALSE, TRUE, UNSIGNED, SIGNED, DOUBLE, TEXT, COUNTER];

/// Marks an empty change as a delete.
pub(crate) const DELETE_MESSAGE: &str = "delete";

/// Validates untrusted bytes, and only then lets Automerge decode them.
pub(crate) fn parse(bytes: &[u8]) -> Result<(Change, ChangeHeader), Malformed> {
    let header = read_checking_columns(bytes)?;
    let change = catch_unwind(AssertUnwindSafe(|| Change::try_from(bytes)))
        .map_err(|_panic| Malformed::Columns)?
        .map_err(|_error| Malformed::Columns)?;
    if change.len() as u64 != header.ops {
        return Err(Malformed::Columns);
    }

    let hash = ChangeHash(change.hash().0);
    Ok((change, with_verified_hash(bytes, hash, header)?))
}

/// Like [`parse`] for bytes that Automerge is known to decode.
pub(crate) fn header(bytes: &[u8]) -> Result<ChangeHeader, Malformed> {
    with_verified_hash(bytes, hash(bytes), read_checking_columns(bytes)?)
}

/// Like [`parse`] for previously validated bytes. The checksum shows that their columns are still valid.
pub(crate) fn reread(bytes: &[u8]) -> Result<ChangeHeader, Malformed> {
    reread_with(bytes, hash(bytes))
}

/// Like [`reread`] for bytes whose hash has just been computed.
pub(crate) fn reread_with(bytes: &[u8], hash: ChangeHash) -> Result<ChangeHeader, Malformed> {
    let (header, _columns) = split_change(bytes)?;
    with_verified_hash(bytes, hash, header)
}

/// Validates a chunk in which a snapshot stores values, and counts its operations.
pub(crate) fn operations(bytes: &[u8]) -> Option<u64> {
    let (header, columns) = split_chunk(bytes)?;
    columns.check(header.refers_to.len() as u64).map(|()| header.ops)
}

pub(crate) fn hash(bytes: &[u8]) -> ChangeHash {
    sha256(bytes.get(HASHED_AT..).unwrap_or_default())
}

/// On a processor without SHA instructions, AWS-LC still uses vector instructions, which `sha2` does not.
#[cfg(feature = "aws-lc")]
pub(super) fn sha256(bytes: &[u8]) -> ChangeHash {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    ChangeHash(digest.as_ref().try_into().expect("SHA-256 has 32 bytes"))
}

#[cfg(not(feature = "aws-lc"))]
pub(super) fn sha256(bytes: &[u8]) -> ChangeHash {
    ChangeHash(<sha2::Sha256 as sha2::Digest>::digest(bytes).into())
}

/// The length of the first chunk.
pub(crate) fn length(bytes: &[u8]) -> Option<usize> {
    let mut reader = ByteReader(bytes);
    reader.take(HASHED_AT)?;
    let _chunk_type = reader.take(1)?;
    let body_bytes = usize::try_from(reader.unsigned()?).ok()?;

    let prefix_bytes = bytes.len() - reader.0.len();
    body_bytes.checked_add(prefix_bytes)
}

/// Skips to a change's message, without validating the change.
pub(crate) fn message(bytes: &[u8]) -> Option<&[u8]> {
    let mut reader = ByteReader(bytes);
    reader.take(HASHED_AT)?;
    let _chunk_type = reader.take(1)?;
    let _length = reader.unsigned()?;

    let dep_count = reader.count()?;
    let _deps = reader.take(dep_count.checked_mul(size_of::<ChangeHash>())?)?;
    let _actor = reader.prefixed()?;
    let _seq = reader.unsigned()?;
    let _start_op = reader.unsigned()?;
    let _wall = reader.signed()?;
    reader.prefixed()
}

pub(crate) fn has_checksum(bytes: &[u8], hash: ChangeHash) -> bool {
    bytes.get(MAGIC.len()..HASHED_AT) == hash.0.get(..CHECKSUM_BYTES)
}

/// Verifies the checksum, and completes the header with its hash.
fn with_verified_hash(bytes: &[u8], hash: ChangeHash, header: ChangeHeader) -> Result<ChangeHeader, Malformed> {
    if !has_checksum(bytes, hash) {
        return Err(Malformed::Checksum);
    }
    Ok(ChangeHeader { hash, ..header })
}

/// Reads the header and checks all columns. Leaves the hash zeroed.
fn read_checking_columns(bytes: &[u8]) -> Result<ChangeHeader, Malformed> {
    let (header, columns) = split_change(bytes)?;
    columns.check(header.refers_to.len() as u64).ok_or(Malformed::Columns)?;
    columns.check_names().ok_or(Malformed::Columns)?;
    Ok(header)
}

/// Like [`split_chunk`], with two rules from which snapshots are exempt: a change has a limited size, and depends at
/// least on the genesis.
fn split_change(bytes: &[u8]) -> Result<(ChangeHeader, Columns<'_>), Malformed> {
    if bytes.len() > CHANGE_BYTES_MAX {
        return Err(Malformed::TooLong);
    }
    split_chunk(bytes).filter(|(header, _)| !header.deps.is_empty()).ok_or(Malformed::NotAChange)
}

/// What follows the length, if the bytes are exactly one change chunk.
pub(crate) fn body(bytes: &[u8]) -> Option<ByteReader<'_>> {
    let mut reader = ByteReader(bytes);
    if reader.take(MAGIC.len())? != MAGIC {
        return None;
    }
    reader.take(CHECKSUM_BYTES)?;
    if reader.take(1)? != [CHUNK_CHANGE] {
        return None;
    }

    let declared_bytes = reader.unsigned()?;
    (declared_bytes == reader.0.len() as u64).then_some(reader)
}

/// Reads the header and locates the columns. Leaves the hash zeroed.
fn split_chunk(bytes: &[u8]) -> Option<(ChangeHeader, Columns<'_>)> {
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

fn read_deps(reader: &mut ByteReader<'_>) -> Option<Vec<ChangeHash>> {
    let deps = (0..reader.count()?)
        .map(|_| reader.take(size_of::<ChangeHash>())?.first_chunk().copied().map(ChangeHash))
        .collect::<Option<Vec<_>>>()?;
    let ascending = deps.iter().zip(deps.iter().skip(1)).all(|(a, b)| a < b);
    ascending.then_some(deps)
}

fn read_actor(reader: &mut ByteReader<'_>) -> Option<Actor> {
    Some(Actor(Bytes::copy_from_slice(reader.prefixed()?)))
}

/// The encoded columns of a change.
pub(crate) struct Columns<'a> {
    /// The bytes of each column, in the order of [`COLUMNS`].
    slices: [&'a [u8]; COLUMNS.len()],
    pub(crate) ops: u64,
    /// The chunk lists a column without bytes, which encoders omit.
    pub(super) lists_empty: bool,
}

impl<'a> Columns<'a> {
    /// Locates the columns, which must be known and ascend by id, and counts the operations.
    pub(crate) fn read(reader: &mut ByteReader<'a>) -> Option<Self> {
        let mut lengths = [0; COLUMNS.len()];
        let mut previous = None;
        let mut lists_empty = false;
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
        for_runs(Self::find(&slices, ACTION), CHANGE_OPS_MAX, ByteReader::unsigned, |action, run| {
            ops += run;
            require(ACTIONS.contains(&action?))
        })?;
        Some(Self { slices, ops, lists_empty })
    }

    fn find(slices: &[&'a [u8]; COLUMNS.len()], column: u64) -> &'a [u8] {
        COLUMNS.iter().zip(slices).find_map(|(known, slice)| (*known == column).then_some(*slice)).unwrap_or_default()
    }

    pub(crate) fn get(&self, column: u64) -> &'a [u8] {
        Self::find(&self.slices, column)
    }

    /// Checks that no column has more rows than there are operations, and that all values are in range.
    fn check(&self, other_actors: u64) -> Option<()> {
        let ops = self.ops;
        check_actors(self.get(OBJECT_ACTOR), ops, other_actors)?;
        for_runs(self.get(OBJECT_COUNTER), ops, ByteReader::unsigned, |counter, _| {
            require(u32::try_from(counter.unwrap_or(0)).is_ok())
        })?;

        check_actors(self.get(KEY_ACTOR), ops, other_actors)?;
        check_counters(self.get(KEY_COUNTER), ops)?;
        for_runs(self.get(KEY_TEXT), ops, ByteReader::text, |_, _| Some(()))?;
        check_booleans(self.get(INSERT), ops)?;

        self.check_values()?;
        self.check_predecessors(other_actors)
    }

    /// An operation can have any number of predecessors, so their columns have a row for each of those.
    fn check_predecessors(&self, other_actors: u64) -> Option<()> {
        let mut predecessors = 0_u64;
        for_runs(self.get(PREDECESSOR_COUNT), self.ops, ByteReader::unsigned, |count, run| {
            predecessors = predecessors.checked_add(count?.checked_mul(run)?)?;
            require(predecessors <= CHANGE_PREDECESSORS_MAX)
        })?;

        check_actors(self.get(PREDECESSOR_ACTOR), predecessors, other_actors)?;
        check_counters(self.get(PREDECESSOR_COUNTER), predecessors)
    }

    /// Enforces [`CHANGE_NAME_BYTES_MAX`].
    fn check_names(&self) -> Option<()> {
        let mut bytes_left = CHANGE_NAME_BYTES_MAX;
        for_runs(self.get(KEY_TEXT), self.ops, ByteReader::prefixed, |name, run| {
            let name_bytes = name.unwrap_or_default().len() as u64;
            bytes_left = bytes_left.checked_sub(name_bytes.checked_mul(run)?)?;
            Some(())
        })
    }

    /// Each value is described by `length << 4 | type`. The lengths must add up to the column of values.
    fn check_values(&self) -> Option<()> {
        let mut value_bytes = 0_u64;
        for_runs(self.get(VALUE_META), self.ops, ByteReader::unsigned, |meta, run| {
            let meta = meta?;
            value_bytes = value_bytes.checked_add((meta >> 4).checked_mul(run)?)?;
            require(VALUE_TYPES.contains(&(meta & 0xf)))
        })?;
        require(value_bytes == self.get(VALUE).len() as u64)
    }
}

/// Fails a check unless the condition holds.
const fn require(condition: bool) -> Option<()> {
    if condition { Some(()) } else { None }
}

/// Visits each run's value and length, without expanding it. Fails beyond `rows_max` rows.
///
/// A positive count repeats one value, a negative count precedes that many values, and zero precedes a count of nulls.
fn for_runs<'a, T>(
    column: &'a [u8],
    rows_max: u64,
    value: impl Fn(&mut ByteReader<'a>) -> Option<T>,
    mut each: impl FnMut(Option<T>, u64) -> Option<()>,
) -> Option<()> {
    let mut reader = ByteReader(column);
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

/// Index 0 is the author, and the other actors follow.
fn check_actors(column: &[u8], rows_max: u64, other_actors: u64) -> Option<()> {
    for_runs(column, rows_max, ByteReader::unsigned, |actor, _| require(actor.unwrap_or(0) <= other_actors))
}

/// Checks that the counters of a delta-encoded column fit 32 bits.
fn check_counters(column: &[u8], rows_max: u64) -> Option<()> {
    let mut counter = 0_i64;
    for_runs(column, rows_max, ByteReader::signed, |difference, run| {
        let run = i64::try_from(run).ok()?;
        counter = counter.checked_add(difference.unwrap_or(0).checked_mul(run)?)?;
        require(u32::try_from(counter).is_ok())
    })
}

fn check_booleans(column: &[u8], rows_max: u64) -> Option<()> {
    let mut reader = ByteReader(column);
    let mut rows_left = rows_max;
    while !reader.0.is_empty() {
        rows_left = rows_left.checked_sub(reader.unsigned()?)?;
    }
    Some(())
}

/// Holds the bytes that are not read yet.
pub(crate) struct ByteReader<'a>(pub(crate) &'a [u8]);

impl<'a> ByteReader<'a> {
    #[inline]
    pub(crate) fn take(&mut self, len: usize) -> Option<&'a [u8]> {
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

    /// Reads a number of items. Each takes at least one byte, so the number cannot exceed the bytes that are left.
    #[inline]
    fn count(&mut self) -> Option<usize> {
        let count = usize::try_from(self.unsigned()?).ok()?;
        (count <= self.0.len()).then_some(count)
    }

    /// Reads a length, and then that many bytes.
    #[inline]
    pub(super) fn prefixed(&mut self) -> Option<&'a [u8]> {
        let len = self.count()?;
        self.take(len)
    }

    #[inline]
    pub(crate) fn text(&mut self) -> Option<&'a str> {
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
                let is_overlong = byte == 0 && shift > 0;
                return (!is_overlong).then_some(value);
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
                // A last byte that only repeats the sign of the one before is needless.
                let overlong =
                    shift > 0 && ((byte == 0 && previous & 0x40 == 0) || (byte == 0x7f && previous & 0x40 != 0));
                // Extend the sign of a negative number.
                if byte & 0x40 != 0 && shift + 7 < 64 {
                    value |= -1 << (shift + 7);
                }
                return (!overlong).then_some(value);
            }
            previous = byte;
        }
        None
    }
}
