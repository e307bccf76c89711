//! A preallocated write-ahead journal with two halves.
//!
//! One half takes records while the other is *checkpointed*: copied into the redb file, the *tree*. A *record* is one
//! commit. Each swap starts a generation, counted from 1. The tree stores the last applied generation. A commit here
//! costs one write and one sync, whereas the tree copies every page on the path to a change.
//!
//! Records are block-aligned, so a write cannot tear a neighbour. Checksums are keyed, so user data cannot forge a
//! record. Records are numbered and synced one by one: only the last can be torn, and a gap is damage. The checksum key
//! is a secret stored in the tree. A *run* lasts from one opening of the journal to the next.

use bytes::Bytes;
use knot_engine::storage::{Table, Write};
use redb::StorageBackend;

use super::backend::WatchedFile;
use crate::hooks::{Defect, planted};
use crate::storage::error::{StorageError, full_or_failed};
use crate::storage::store::size_of_write;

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

/// The secret that keys the checksums.
pub(super) type JournalKey = [u8; 32];

/// An open journal, and the position of its next record.
#[derive(Debug)]
pub(super) struct Journal {
    backend: WatchedFile,
    key: JournalKey,
    generation: u64,
    /// The half that takes records: 0 or 1.
    half: usize,
    /// The next free block of that half.
    block: usize,
    /// The number of the next record. Each run counts from 0.
    number: u32,
    /// A buffer that every append reuses.
    record: Vec<u8>,
    /// After an unclean shutdown, the file is written over itself, because the page cache may hold data that never
    /// reached the disk. This is how far that has come.
    rewrite_offset: Option<u64>,
    /// Blocks are not allocated yet.
    is_new: bool,
    defect: Option<Defect>,
}

/// Identifies a record of the journal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordId {
    generation: u64,
    number: u32,
}

impl Journal {
    /// Opens or creates the journal. Returns the writes after generation `applied`, oldest first.
    pub(super) fn open(
        backend: WatchedFile,
        key: JournalKey,
        applied: u64,
        unclean: bool,
    ) -> Result<(Self, Vec<Write>), StorageError> {
        let (bytes, len) = read(&backend)?;
        let halves = read_halves(&bytes, &key);
        let newest = halves.iter().map(|half| half.generation).max().unwrap_or_default();
        let unapplied = unapplied_halves(&halves, applied);
        check_continuity(&halves, &unapplied, applied, newest)?;

        let mut writes = Vec::new();
        for payload in unapplied.iter().flat_map(|half| &half.payloads) {
            decode(payload, &mut writes).ok_or_else(|| corrupt("a record of the journal does not decode"))?;
        }
        if len < JOURNAL_BYTES && !unapplied.is_empty() {
            return Err(corrupt("the journal has been cut short"));
        }

        let mut journal = Self {
            backend,
            key,
            generation: newest.max(applied),
            half: halves.iter().position(|half| half.generation == newest).unwrap_or_default(),
            // Mark the half full: a generation never spans runs.
            block: HALF_BLOCKS,
            number: 0,
            record: Vec::new(),
            rewrite_offset: unclean.then_some(0),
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

    /// Rewrites or allocates the file, if that is still due. It must succeed before the first append.
    pub(super) fn prepare(&mut self) -> Result<(), StorageError> {
        if let Some(offset) = &mut self.rewrite_offset {
            self.backend.rewrite(offset)?;
            self.rewrite_offset = None;
        }
        if self.is_new {
            preallocate(&self.backend)?;
            self.is_new = false;
        }
        Ok(())
    }

    /// Enables a planted bug for the simulator.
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
    pub(super) fn next_record(&self) -> RecordId {
        RecordId { generation: self.generation, number: self.number }
    }

    /// Switches to the other half, which must be checkpointed.
    pub(super) fn swap_halves(&mut self) {
        self.generation += 1;
        self.half = 1 - self.half;
        self.block = 0;
    }

    /// Writes and syncs a record, which must fit. A copy-on-write file system may still be full; the next record then
    /// reuses the position.
    pub(super) fn append(&mut self, batches: &[&[Write]]) -> Result<(), StorageError> {
        self.encode_record(batches);

        // Header last, so that a partial write is never a valid record.
        let offset = (self.half * HALF_BLOCKS + self.block) * BLOCK_BYTES;
        let (first, rest) = self.record.split_at(BLOCK_BYTES);
        if !rest.is_empty() {
            self.backend.write((offset + BLOCK_BYTES) as u64, rest).map_err(full_or_failed)?;
        }
        self.backend.write(offset as u64, first).map_err(full_or_failed)?;
        self.sync()?;

        self.block += self.record.len() / BLOCK_BYTES;
        self.number = self.number.wrapping_add(1);
        Ok(())
    }

    /// Fills the buffer with the next record, padded to whole blocks.
    fn encode_record(&mut self, batches: &[&[Write]]) {
        self.record.clear();
        self.record.extend(MAGIC);
        self.record.extend([0; CHECKSUM_BYTES]);
        self.record.extend(self.generation.to_le_bytes());
        self.record.extend(self.number.to_le_bytes());
        self.record.extend(length(payload_bytes(batches)).to_le_bytes());
        for write in batches.iter().copied().flatten() {
            encode(write, &mut self.record);
        }

        let (head, covered) = self.record.split_at_mut(MAGIC.len() + CHECKSUM_BYTES);
        head[MAGIC.len()..].copy_from_slice(&checksum(&self.key, covered));

        let padded_bytes = self.record.len().next_multiple_of(BLOCK_BYTES);
        self.record.resize(padded_bytes, 0);
    }

    fn sync(&self) -> Result<(), StorageError> {
        planted!(self.defect, JournalUnsynced, return Ok(()));
        self.backend.sync_data().map_err(StorageError::Failed)
    }
}

/// Returns the unapplied writes before the damage.
pub(super) fn salvage(backend: &WatchedFile, key: &JournalKey, applied: u64) -> Result<Vec<Write>, StorageError> {
    let (bytes, _) = read(backend)?;
    let halves = read_halves(&bytes, key);

    let mut writes = Vec::new();
    let mut generation = applied;
    let mut next_number: Option<u32> = None;
    for half in unapplied_halves(&halves, applied) {
        let follows = half.generation == generation + 1 && next_number.is_none_or(|number| number == half.first);
        if !follows {
            break;
        }

        for payload in &half.payloads {
            // A commit is atomic, so a record that decodes only in part adds nothing.
            let mut record = Vec::new();
            if decode(payload, &mut record).is_none() {
                return Ok(writes);
            }
            writes.append(&mut record);
        }
        generation = half.generation;
        next_number = Some(half.next);
    }
    Ok(writes)
}

fn read_halves<'a>(bytes: &'a [u8], key: &JournalKey) -> Vec<Half<'a>> {
    bytes.as_chunks::<HALF_BYTES>().0.iter().map(|half| Half::read(half, key)).collect()
}

/// The halves whose generations the tree lacks, oldest first.
fn unapplied_halves<'a>(halves: &'a [Half<'a>], applied: u64) -> Vec<&'a Half<'a>> {
    let mut unapplied: Vec<_> = halves.iter().filter(|half| half.generation > applied).collect();
    unapplied.sort_by_key(|half| half.generation);
    unapplied
}

/// Fails unless the journal has every record from the tree's generation, `applied`, up to its own `newest`.
fn check_continuity(
    halves: &[Half<'_>],
    unapplied: &[&Half<'_>],
    applied: u64,
    newest: u64,
) -> Result<(), StorageError> {
    // An applied generation remains until two newer ones exist.
    if (1..applied).contains(&newest) {
        return Err(corrupt("the journal is older than the data; both files belong together"));
    }
    if unapplied.iter().zip(applied + 1..).any(|(half, expected)| half.generation != expected) {
        return Err(corrupt("the journal does not continue where the data ends; both files belong together"));
    }

    // Recovery finishes before any append, so all unapplied records belong to one run.
    let are_consecutive = unapplied.windows(2).all(|pair| pair[0].next == pair[1].first);
    if !are_consecutive || halves.iter().any(|half| half.has_lost_record(applied, newest)) {
        return Err(corrupt("a record in the middle of the journal does not verify"));
    }
    Ok(())
}

fn corrupt(why: &str) -> StorageError {
    StorageError::Corrupt(why.to_owned())
}

/// Returns the zero-padded journal and the file length.
fn read(backend: &WatchedFile) -> Result<(Vec<u8>, usize), StorageError> {
    let mut bytes = vec![0; JOURNAL_BYTES];
    let len = usize::try_from(backend.len().map_err(StorageError::Failed)?).unwrap_or(usize::MAX);
    backend.read(0, &mut bytes[..len.min(JOURNAL_BYTES)]).map_err(StorageError::Failed)?;
    Ok((bytes, len))
}

/// The size of the batches in a record, without its header.
pub(super) fn payload_bytes(batches: &[&[Write]]) -> usize {
    batches.iter().copied().flatten().map(|write| WRITE_HEADER_BYTES + size_of_write(write)).sum()
}

/// The consecutive, valid records at the start of one half of the file.
#[derive(Debug, Default)]
struct Half<'a> {
    /// 0 if the half is empty.
    generation: u64,
    /// The records are numbered `first..next`.
    first: u32,
    next: u32,
    payloads: Vec<&'a [u8]>,
    /// Newest generation of valid records after an invalid one, or 0.
    stray_generation: u64,
}

impl<'a> Half<'a> {
    fn read(bytes: &'a [u8], key: &JournalKey) -> Self {
        let record_at = |block: usize| Record::read(bytes.get(block * BLOCK_BYTES..)?, key);

        let mut half = Self::default();
        let mut block = 0;
        while let Some(record) = record_at(block) {
            if block == 0 {
                half.generation = record.generation;
                half.first = record.number;
            } else if record.generation != half.generation || record.number != half.next {
                break;
            }

            half.next = record.number.wrapping_add(1);
            let start = block * BLOCK_BYTES + HEADER_BYTES;
            half.payloads.push(&bytes[start..start + record.payload_bytes]);
            block += (HEADER_BYTES + record.payload_bytes).div_ceil(BLOCK_BYTES);
        }

        let strays = (block..HALF_BLOCKS).filter_map(record_at);
        half.stray_generation = strays.map(|record| record.generation).max().unwrap_or_default();
        half
    }

    /// Whether a valid record shows that an invalid one before it is damaged, and not a torn last write.
    fn has_lost_record(&self, applied: u64, newest: u64) -> bool {
        // The tree has these records anyway.
        if self.stray_generation <= applied {
            return false;
        }

        // This generation goes on behind the invalid record, or a newer one has lost its first record.
        self.stray_generation == self.generation || self.stray_generation > newest
    }
}

/// The header of a record that is complete and matches its checksum.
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
        if checksum(key, covered) != *found {
            return None;
        }
        Some(Self { generation: u64::from_le_bytes(*generation), number: u32::from_le_bytes(*number), payload_bytes })
    }
}

/// Writes zeros, so that later syncs need no metadata update.
fn preallocate(backend: &WatchedFile) -> Result<(), StorageError> {
    let zeros = vec![0; HALF_BYTES];
    backend.set_len(JOURNAL_BYTES as u64).map_err(full_or_failed)?;
    backend.write(0, &zeros).map_err(full_or_failed)?;
    backend.write(HALF_BYTES as u64, &zeros).map_err(full_or_failed)?;
    backend.sync_data().map_err(StorageError::Failed)
}

fn checksum(key: &JournalKey, covered: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut checksum = [0; CHECKSUM_BYTES];
    checksum.copy_from_slice(&blake3::keyed_hash(key, covered).as_bytes()[..CHECKSUM_BYTES]);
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

/// Appends the writes of a record's payload. Returns `None` if it is malformed.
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

        writes.push(Write { table, key: Bytes::copy_from_slice(key), value: value.map(Bytes::copy_from_slice) });
        payload = rest;
    }
    Some(())
}

/// Converts a size for a header. Callers have checked that the record fits.
fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(REMOVED)
}
