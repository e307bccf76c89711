//! A preallocated write-ahead journal with two halves.
//!
//! One half takes records while the other is checkpointed into the tree. Each swap starts a generation, counted from 1.
//! The tree stores the last applied generation. A commit here costs one write and one sync, whereas the tree copies
//! every page on the path to a change.
//!
//! Records are block-aligned, so a write cannot tear a neighbour. Checksums are keyed, so user data cannot forge a
//! record. Records are numbered and synced one by one: only the last can be torn, and a gap is damage. The checksum key
//! is a secret stored in the tree.

use std::ops::Range;

use bytes::Bytes;
use knot_engine::storage::{Table, Write};
use redb::StorageBackend;

use super::backend::Watched;
use crate::hooks::{Defect, planted};
use crate::storage::error::{StorageError, full_or_failed};

const BLOCK_BYTES: usize = 4 << 10;
const HALF_BLOCKS: usize = 512;
const HALF_BYTES: usize = HALF_BLOCKS * BLOCK_BYTES;
pub(super) const JOURNAL_BYTES: usize = 2 * HALF_BYTES;

const MAGIC: [u8; 8] = *b"knot-jrn";
const CHECKSUM_BYTES: usize = 16;
/// `magic (8) | checksum (16) | generation (8) | number (4) | bytes of payload (4)`, numbers little-endian. The checksum
/// is over all that follows it.
const HEADER_BYTES: usize = MAGIC.len() + CHECKSUM_BYTES + 8 + 4 + 4;
/// `table (1) | bytes of key (4) | bytes of value (4)`, before the key and the value of each write.
const WRITE_HEADER_BYTES: usize = 1 + 4 + 4;
/// Value length that marks a delete.
const REMOVED: u32 = u32::MAX;

pub(super) type JournalKey = [u8; 32];

#[derive(Debug)]
pub(super) struct Journal {
    backend: Watched,
    key: JournalKey,
    generation: u64,
    half: usize,
    block: usize,
    number: u32,
    record: Vec<u8>,
    /// Progress of the rewrite after an unclean shutdown.
    rewriting: Option<u64>,
    /// Blocks are not allocated yet.
    is_new: bool,
    defect: Option<Defect>,
}

impl Journal {
    /// Opens or creates the journal. Returns the writes after generation `applied`, oldest first.
    pub(super) fn open(
        backend: Watched,
        key: JournalKey,
        applied: u64,
        unclean: bool,
    ) -> Result<(Self, Vec<Write>), StorageError> {
        let corrupt = |why: &str| StorageError::Corrupt(why.to_owned());
        let (bytes, len) = read(&backend)?;
        let halves: Vec<Half> = bytes.chunks_exact(HALF_BYTES).map(|half| Half::read(half, &key)).collect();
        let newest = halves.iter().map(|half| half.generation).max().unwrap_or_default();
        // An applied generation remains until two newer ones exist.
        if (1..applied).contains(&newest) {
            return Err(corrupt("the journal is older than the data; both files belong together"));
        }
        let lost = |half: &Half| half.stray > applied && (half.stray == half.generation || half.stray > newest);
        let mut live: Vec<(&Half, &[u8])> = halves.iter().zip(bytes.chunks_exact(HALF_BYTES)).collect();
        live.retain(|(half, _)| half.generation > applied);
        live.sort_by_key(|(half, _)| half.generation);
        if live.iter().zip(applied + 1..).any(|((half, _), expected)| half.generation != expected) {
            return Err(corrupt("the journal does not continue where the data ends; both files belong together"));
        }
        // Recovery finishes before any append, so all live records belong to one run.
        let whole = live.is_sorted_by(|(half, _), (next, _)| half.next == next.first);
        if !whole || halves.iter().any(lost) {
            return Err(corrupt("a record in the middle of the journal does not verify"));
        }
        let mut writes = Vec::new();
        for (half, bytes) in &live {
            for payload in half.payloads.iter().map(|range| bytes.get(range.clone()).unwrap_or_default()) {
                decode(payload, &mut writes).ok_or_else(|| corrupt("a record of the journal does not decode"))?;
            }
        }
        if len < JOURNAL_BYTES && !live.is_empty() {
            return Err(corrupt("the journal has been cut short"));
        }
        let half = halves.iter().position(|half| half.generation == newest).unwrap_or_default();
        // Mark the half full: a generation never spans runs.
        let (generation, block) = (newest.max(applied), HALF_BLOCKS);
        let mut journal = Self {
            backend,
            key,
            generation,
            half,
            block,
            number: 0,
            record: Vec::new(),
            rewriting: unclean.then_some(0),
            // Creation may have been interrupted before allocation.
            is_new: len < JOURNAL_BYTES || newest == 0,
            defect: None,
        };
        match journal.prepare() {
            // Reads work on a full disk.
            Ok(()) | Err(StorageError::Full) => Ok((journal, writes)),
            Err(error) => Err(error),
        }
    }

    /// Must succeed before the first append. Idempotent.
    pub(super) fn prepare(&mut self) -> Result<(), StorageError> {
        if let Some(offset) = &mut self.rewriting {
            self.backend.rewrite(offset)?;
            self.rewriting = None;
        }
        if self.is_new {
            preallocate(&self.backend)?;
            self.is_new = false;
        }
        Ok(())
    }

    pub(super) fn plant(&mut self, defect: Option<Defect>) {
        self.defect = defect;
    }

    pub(super) fn has_room(&self, payload_bytes: usize) -> bool {
        self.block + (HEADER_BYTES + payload_bytes).div_ceil(BLOCK_BYTES) <= HALF_BLOCKS
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// The generation and number of the next record.
    pub(super) fn place(&self) -> (u64, u32) {
        (self.generation, self.number)
    }

    /// Switches to the other half, which must be checkpointed.
    pub(super) fn turn(&mut self) {
        self.generation += 1;
        self.half = 1 - self.half;
        self.block = 0;
    }

    /// Writes and syncs a record, which must fit. A copy-on-write file system may still be full; the next record then
    /// reuses the position.
    pub(super) fn append(&mut self, batches: &[&[Write]]) -> Result<(), StorageError> {
        let payload_bytes = payload_bytes(batches);
        self.record.clear();
        self.record.extend(MAGIC);
        self.record.extend([0; CHECKSUM_BYTES]);
        self.record.extend(self.generation.to_le_bytes());
        self.record.extend(self.number.to_le_bytes());
        self.record.extend(length(payload_bytes).to_le_bytes());
        batches.iter().flat_map(|batch| batch.iter()).for_each(|write| encode(write, &mut self.record));
        let (head, covered) = self.record.split_at_mut(MAGIC.len() + CHECKSUM_BYTES);
        let checksum = checksum(&self.key, covered);
        head.iter_mut().skip(MAGIC.len()).zip(checksum).for_each(|(to, from)| *to = from);
        let blocks = self.record.len().div_ceil(BLOCK_BYTES);
        self.record.resize(blocks * BLOCK_BYTES, 0);
        let offset = (self.half * HALF_BLOCKS + self.block) * BLOCK_BYTES;
        // Header last, so that a partial write is never a valid record.
        let (first, rest) = self.record.split_at(BLOCK_BYTES);
        let written = match rest {
            [] => Ok(()),
            rest => self.backend.write((offset + BLOCK_BYTES) as u64, rest),
        };
        written.and_then(|()| self.backend.write(offset as u64, first)).map_err(full_or_failed)?;
        self.sync()?;
        self.block += blocks;
        self.number = self.number.wrapping_add(1);
        Ok(())
    }

    fn sync(&self) -> Result<(), StorageError> {
        planted!(self.defect, JournalUnsynced, return Ok(()));
        self.backend.sync_data().map_err(StorageError::Failed)
    }
}

/// Returns the unapplied writes before the damage.
pub(super) fn salvage(backend: &Watched, key: &JournalKey, applied: u64) -> Result<Vec<Write>, StorageError> {
    let (bytes, _) = read(backend)?;
    let mut halves: Vec<(Half, &[u8])> =
        bytes.chunks_exact(HALF_BYTES).map(|half| (Half::read(half, key), half)).collect();
    halves.sort_by_key(|(half, _)| half.generation);
    let (mut writes, mut generation, mut number) = (Vec::new(), applied, None);
    for (half, bytes) in halves.iter().filter(|(half, _)| half.generation > applied) {
        if half.generation != generation + 1 || number.is_some_and(|number| number != half.first) {
            break;
        }
        for payload in half.payloads.iter().filter_map(|range| bytes.get(range.clone())) {
            let mut record = Vec::new();
            if decode(payload, &mut record).is_none() {
                return Ok(writes);
            }
            writes.append(&mut record);
        }
        (generation, number) = (half.generation, Some(half.next));
    }
    Ok(writes)
}

/// Returns the zero-padded journal and the file length.
fn read(backend: &Watched) -> Result<(Vec<u8>, usize), StorageError> {
    let mut bytes = vec![0; JOURNAL_BYTES];
    let len = usize::try_from(backend.len().map_err(StorageError::Failed)?).unwrap_or(usize::MAX);
    let there = bytes.get_mut(..len.min(JOURNAL_BYTES)).unwrap_or_default();
    backend.read(0, there).map_err(StorageError::Failed)?;
    Ok((bytes, len))
}

pub(super) fn payload_bytes(batches: &[&[Write]]) -> usize {
    let bytes = |write: &Write| WRITE_HEADER_BYTES + write.key.len() + write.value.as_ref().map_or(0, Bytes::len);
    batches.iter().flat_map(|batch| batch.iter()).map(bytes).sum()
}

#[derive(Debug, Default)]
struct Half {
    /// 0 if the half is empty.
    generation: u64,
    /// The records are numbered `first..next`.
    first: u32,
    next: u32,
    payloads: Vec<Range<usize>>,
    /// Newest generation of valid records after an invalid one, or 0.
    stray: u64,
}

impl Half {
    fn read(bytes: &[u8], key: &JournalKey) -> Self {
        let record_at = |block: usize| Record::read(bytes.get(block * BLOCK_BYTES..)?, key);
        let mut half = Self::default();
        let mut block = 0;
        while let Some(record) = record_at(block)
            && (block == 0 || (record.generation, record.number) == (half.generation, half.next))
        {
            if block == 0 {
                (half.generation, half.first) = (record.generation, record.number);
            }
            half.next = record.number.wrapping_add(1);
            let start = block * BLOCK_BYTES + HEADER_BYTES;
            half.payloads.push(start..start + record.payload_bytes);
            block += (HEADER_BYTES + record.payload_bytes).div_ceil(BLOCK_BYTES);
        }
        let strays = (block..HALF_BLOCKS).filter_map(record_at);
        half.stray = strays.map(|record| record.generation).max().unwrap_or_default();
        half
    }
}

struct Record {
    generation: u64,
    number: u32,
    payload_bytes: usize,
}

impl Record {
    fn read(bytes: &[u8], key: &JournalKey) -> Option<Self> {
        let (found, after) = bytes.strip_prefix(&MAGIC)?.split_first_chunk::<CHECKSUM_BYTES>()?;
        let (generation, rest) = after.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let payload_bytes = usize::try_from(u32::from_le_bytes(*rest.first_chunk()?)).ok()?;
        let covered = after.get(..8 + 4 + 4 + payload_bytes)?;
        let (generation, number) = (u64::from_le_bytes(*generation), u32::from_le_bytes(*number));
        (checksum(key, covered) == *found).then_some(Self { generation, number, payload_bytes })
    }
}

/// Writes zeros, so that later syncs need no metadata update.
fn preallocate(backend: &Watched) -> Result<(), StorageError> {
    let zeros = vec![0; HALF_BYTES];
    let made = backend
        .set_len(JOURNAL_BYTES as u64)
        .and_then(|()| backend.write(0, &zeros))
        .and_then(|()| backend.write(HALF_BYTES as u64, &zeros));
    made.map_err(full_or_failed)?;
    backend.sync_data().map_err(StorageError::Failed)
}

fn checksum(key: &JournalKey, covered: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut checksum = [0; CHECKSUM_BYTES];
    checksum.iter_mut().zip(blake3::keyed_hash(key, covered).as_bytes()).for_each(|(to, from)| *to = *from);
    checksum
}

fn encode(write: &Write, record: &mut Vec<u8>) {
    record.push(match write.table {
        Table::Meta => 0,
        Table::Documents => 1,
        Table::Changes => 2,
    });
    record.extend(length(write.key.len()).to_le_bytes());
    record.extend(write.value.as_ref().map_or(REMOVED, |value| length(value.len())).to_le_bytes());
    record.extend(&*write.key);
    record.extend(write.value.iter().flat_map(|value| value.iter()));
}

fn decode(mut payload: &[u8], writes: &mut Vec<Write>) -> Option<()> {
    while let Some((table, rest)) = payload.split_first() {
        let table = match table {
            0 => Table::Meta,
            1 => Table::Documents,
            2 => Table::Changes,
            _ => return None,
        };
        let (key_bytes, rest) = rest.split_first_chunk()?;
        let (value_bytes, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_le_bytes(*key_bytes) as usize)?;
        let (value, rest) = match u32::from_le_bytes(*value_bytes) {
            REMOVED => (None, rest),
            bytes => rest.split_at_checked(bytes as usize).map(|(value, rest)| (Some(value), rest))?,
        };
        let (key, value) = (Bytes::copy_from_slice(key), value.map(Bytes::copy_from_slice));
        writes.push(Write { table, key, value });
        payload = rest;
    }
    Some(())
}

/// Callers have checked that the record fits.
fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(REMOVED)
}
