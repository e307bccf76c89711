//! Compresses the older rows of a document's log.
//!
//! A block is 256 consecutive changes with a common 27-byte key prefix. It is stored as single records or as one pack,
//! which sorts right after them. Packs omit recomputable hashes: chunk checksums and dependencies within the pack.
//!
//! ```text
//! order (1) | DEFLATE(number of rows (4) | length of each row (4) | body)
//! ```
//!
//! The body has the rows one after the other, or in *column order*: all first bytes, then all second bytes, and so on,
//! each as its difference from the byte before. The encoder keeps whichever is smaller.
//!
//! A change's key is `document (24) | number (4)`, so the changes 256 to 511 of a document form its second block. Its
//! value holds a *chunk*, which is the change in Automerge's encoding and names its parents, or *dependencies*, by
//! hash.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::Range;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use sha2::{Digest, Sha256};

const DOCUMENT_BYTES: usize = 24;
const BLOCK_KEY_BYTES: usize = DOCUMENT_BYTES + 3;
/// One more than the longest key of a row.
const PACK_KEY_BYTES: usize = 65;
/// The first row of a block packs the block that is this many rows older. So at least 256 rows stay unpacked.
const PACK_DISTANCE_ROWS: u32 = 512;
/// Larger blocks stay unpacked, since reading one row unpacks all.
pub(super) const PACK_BYTES_MAX: usize = 1 << 20;
/// The longest row with which the column order is tried.
const COLUMNS_MAX: usize = 1 << 10;

const BY_ROWS: u8 = 0;
const BY_COLUMNS: u8 = 1;

/// Where the chunk's checksum is in a row: after the engine's two bytes and Automerge's magic. The rest is hashed.
const CHUNK_CHECKSUM: Range<usize> = 6..10;
const HASH_BYTES: usize = 32;

type Hash = [u8; HASH_BYTES];

/// The keys and values of a block's rows.
pub(super) type Block = BTreeMap<Bytes, Bytes>;

/// The prefix that a key shares with the other keys of its block.
pub(super) fn block_of(key: &[u8]) -> Option<&[u8]> {
    key.get(..BLOCK_KEY_BYTES)
}

/// The key of the pack for the block with this prefix.
pub(super) fn key_of(block: &[u8]) -> Vec<u8> {
    let mut key = block.to_vec();
    key.resize(PACK_KEY_BYTES, u8::MAX);
    key
}

pub(super) fn is_pack(key: &[u8]) -> bool {
    key.len() == PACK_KEY_BYTES
}

/// The key under which damage to a record is reported. For a pack it is the key of the block's last change.
pub(super) fn row_key(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(if is_pack(key) { &key[..=BLOCK_KEY_BYTES] } else { key })
}

/// The block that is old enough to be packed once the row `key` exists.
pub(super) fn due_block(key: &[u8]) -> Option<Vec<u8>> {
    let (document, order) = key.split_at_checked(DOCUMENT_BYTES)?;
    let older = u32::from_be_bytes(order.try_into().ok()?).checked_sub(PACK_DISTANCE_ROWS)?;
    let [block @ .., 0] = older.to_be_bytes() else { return None };
    Some([document, &block].concat())
}

/// Compresses a block; none if it is empty or too large.
pub(super) fn encode(block: &Block) -> Option<Vec<u8>> {
    let bytes: usize = block.iter().map(|(key, value)| key.len() + value.len()).sum();
    if block.is_empty() || bytes > PACK_BYTES_MAX {
        return None;
    }

    let mut hashes = Vec::new();
    let rows: Vec<Vec<u8>> = block.iter().map(|(key, value)| strip(key, value, &mut hashes)).collect::<Option<_>>()?;
    let lengths: Vec<usize> = rows.iter().map(Vec::len).collect();

    let by_rows = deflate(BY_ROWS, &lengths, &rows.concat())?;
    if lengths.iter().any(|length| *length > COLUMNS_MAX) {
        return Some(by_rows);
    }
    let by_columns = deflate(BY_COLUMNS, &lengths, &column_differences(&rows, &lengths))?;
    Some(if by_columns.len() < by_rows.len() { by_columns } else { by_rows })
}

/// Reverses [`encode`]. `key` is any key of the block. Returns `None` if the pack is malformed.
pub(super) fn decode(key: &[u8], pack: &[u8]) -> Option<Block> {
    let (order, compressed) = pack.split_first()?;
    let mut plain = Vec::new();
    DeflateDecoder::new(compressed).take(2 * PACK_BYTES_MAX as u64).read_to_end(&mut plain).ok()?;

    let (count, rest) = plain.split_first_chunk()?;
    let (lengths, body) = rest.split_at_checked(4 * u32::from_le_bytes(*count) as usize)?;
    let lengths: Vec<usize> = lengths.as_chunks().0.iter().map(|length| u32::from_le_bytes(*length) as usize).collect();
    if lengths.iter().sum::<usize>() != body.len() {
        return None;
    }
    let rows = split_body(*order, &lengths, body)?;

    let mut hashes = Vec::new();
    rows.iter().map(|row| restore(block_of(key)?, row, &mut hashes)).collect()
}

/// The body in column order. Counters and times differ from the previous row by a constant, which compresses to almost
/// nothing.
fn column_differences(rows: &[Vec<u8>], lengths: &[usize]) -> Vec<u8> {
    let mut differences = Vec::new();
    let mut previous = 0;
    for (row, column) in column_order(lengths) {
        let byte = rows[row][column];
        differences.push(byte.wrapping_sub(previous));
        previous = byte;
    }
    differences
}

/// Splits a body of either order into rows of these lengths.
fn split_body(order: u8, lengths: &[usize], mut body: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut rows: Vec<Vec<u8>> = lengths.iter().map(|length| vec![0; *length]).collect();
    match order {
        BY_ROWS => {
            for row in &mut rows {
                body.read_exact(row).ok()?;
            }
        }
        BY_COLUMNS => {
            let mut byte = 0_u8;
            for ((row, column), difference) in column_order(lengths).zip(body) {
                byte = byte.wrapping_add(*difference);
                rows[row][column] = byte;
            }
        }
        _ => return None,
    }
    Some(rows)
}

/// Row and column of every byte: all first bytes, then all second bytes, and so on.
fn column_order(lengths: &[usize]) -> impl Iterator<Item = (usize, usize)> {
    let columns = lengths.iter().copied().max().unwrap_or(0).min(COLUMNS_MAX);
    let column = move |at| (0..lengths.len()).filter(move |row| lengths[*row] > at).map(move |row| (row, at));
    (0..columns).flat_map(column)
}

fn deflate(order: u8, lengths: &[usize], body: &[u8]) -> Option<Vec<u8>> {
    let mut head = Vec::new();
    for number in std::iter::once(&lengths.len()).chain(lengths) {
        head.extend(u32::try_from(*number).ok()?.to_le_bytes());
    }

    let mut encoder = DeflateEncoder::new(vec![order], Compression::default());
    encoder.write_all(&head).ok()?;
    encoder.write_all(body).ok()?;
    encoder.finish().ok()
}

/// A row without its hashes: `length (1) | rest of the key | length (1) | distances | value`. A distance says how many rows
/// earlier a dependency is, or is 0 if the hash is still in the value.
fn strip(key: &[u8], value: &[u8], hashes: &mut Vec<Hash>) -> Option<Vec<u8>> {
    let mut value = value.to_vec();
    let hash = toggle_checksum(&mut value);

    let mut distances = Vec::new();
    for dependency in dependencies(&mut value).unwrap_or_default() {
        let found = (1..=u8::MAX).zip(hashes.iter().rev()).find(|(_, earlier)| *earlier == dependency);
        if let Some((distance, _)) = found {
            distances.push(distance);
            dependency.fill(0);
        } else {
            distances.push(0);
        }
    }
    hashes.push(hash);

    let rest = key.get(BLOCK_KEY_BYTES..)?;
    let rest_length = u8::try_from(rest.len()).ok()?;
    let distances_length = u8::try_from(distances.len()).ok()?;
    Some([&[rest_length], rest, &[distances_length], &distances, &value].concat())
}

/// Reverses [`strip`].
fn restore(block: &[u8], row: &[u8], hashes: &mut Vec<Hash>) -> Option<(Bytes, Bytes)> {
    let (rest, row) = split_prefixed(row)?;
    let (distances, value) = split_prefixed(row)?;

    let mut value = value.to_vec();
    for (dependency, distance) in dependencies(&mut value).unwrap_or_default().iter_mut().zip(distances) {
        if let Some(back) = distance.checked_sub(1) {
            *dependency = *hashes.iter().nth_back(back.into())?;
        }
    }

    hashes.push(toggle_checksum(&mut value));
    Some(([block, rest].concat().into(), value.into()))
}

/// Splits `length (1) | part | rest` into the part and the rest.
fn split_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first()?;
    rest.split_at_checked((*length).into())
}

/// XORs the chunk's hash into its checksum, and returns the hash. A correct checksum becomes zero; a second call restores
/// any value.
fn toggle_checksum(value: &mut [u8]) -> Hash {
    let hash: Hash = Sha256::digest(value.get(CHUNK_CHECKSUM.end..).unwrap_or_default()).into();
    for (byte, mask) in value.get_mut(CHUNK_CHECKSUM).unwrap_or_default().iter_mut().zip(hash) {
        *byte ^= mask;
    }
    hash
}

/// The dependencies of a chunk. They follow its type (1 byte), its length (LEB128) and their count.
fn dependencies(value: &mut [u8]) -> Option<&mut [Hash]> {
    let rest = value.get_mut(CHUNK_CHECKSUM.end + 1..)?;
    let length_bytes = rest.iter().position(|byte| *byte < 0x80)? + 1;
    let (count, rest) = rest.get_mut(length_bytes..)?.split_first_mut()?;
    rest.as_chunks_mut().0.get_mut(..usize::from(*count))
}
