//! Frames, the unit that is written atomically: `length (4) | length sum (4) | payload sum (8) | payload | 0xff`.
//!
//! Both sums are seeded with the store's secret salt, the file and the frame's offset. A frame therefore verifies only
//! where it was written, and a document cannot contain one. The last byte is not zero, so a frame that was written in
//! part is never completed by the zeros that follow it.

use std::io;

use knot_engine::knob;
use twox_hash::XxHash3_128;

use super::files::SegmentFile;
use crate::storage::error::StorageError;

pub(super) const HEADER_BYTES: usize = 16;
const LAST_BYTE: u8 = u8::MAX;
/// 2^64 divided by the golden ratio. Multiplying by it spreads nearby offsets over all bits.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
/// How much a [`Window`] reads at once.
const WINDOW_BYTES: usize = 256 << 10;

pub(super) fn hash(seed: u64, bytes: &[u8]) -> u64 {
    (XxHash3_128::oneshot_with_seed(seed, bytes) >> 64) as u64
}

/// The seed for what begins at `offset` of the file with this `seed`.
pub(super) const fn seed_at(seed: u64, offset: u32) -> u64 {
    seed ^ (offset as u64).wrapping_mul(GOLDEN_RATIO)
}

/// Converts an offset or a length within a file. Writers keep files far below 4 GiB.
pub(super) fn to_u32(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("files and commits have a limit")
}

/// The length has its own checksum, so that a reader rejects a wrong length without reading that many bytes.
fn length_sum(seed: u64, length: [u8; 4]) -> [u8; 4] {
    let [sum @ .., _, _, _, _] = hash(seed, &length).to_le_bytes();
    sum
}

/// A frame that is being filled.
#[derive(Debug)]
pub(super) struct NewFrame {
    file_seed: u64,
    offset: u32,
    bytes: Vec<u8>,
}

impl NewFrame {
    /// Begins a frame that will be written at `offset`.
    pub(super) fn new(file_seed: u64, offset: u32, capacity_bytes: usize) -> Self {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + capacity_bytes + 1);
        bytes.resize(HEADER_BYTES, 0);
        Self { file_seed, offset, bytes }
    }

    pub(super) fn payload_bytes(&self) -> usize {
        self.bytes.len() - HEADER_BYTES
    }

    /// The seed for what is appended next, and the buffer to append it to.
    pub(super) fn tail(&mut self) -> (u64, &mut Vec<u8>) {
        (seed_at(self.file_seed, self.offset + to_u32(self.bytes.len())), &mut self.bytes)
    }

    /// Fills in the header, and returns the bytes to write.
    pub(super) fn finish(mut self) -> Vec<u8> {
        let seed = seed_at(self.file_seed, self.offset);
        let length = to_u32(self.payload_bytes()).to_le_bytes();
        let sum = hash(seed, &self.bytes[HEADER_BYTES..]).to_le_bytes();

        self.bytes[..4].copy_from_slice(&length);
        self.bytes[4..8].copy_from_slice(&length_sum(seed, length));
        self.bytes[8..HEADER_BYTES].copy_from_slice(&sum);
        self.bytes.push(LAST_BYTE);
        self.bytes
    }
}

pub(super) fn encode_frame(file_seed: u64, offset: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = NewFrame::new(file_seed, offset, payload.len());
    frame.bytes.extend_from_slice(payload);
    frame.finish()
}

/// The payload of a finished frame.
pub(super) fn payload_of(frame: &[u8]) -> &[u8] {
    &frame[HEADER_BYTES..frame.len() - 1]
}

/// Reads a file mostly from front to back, in large pieces.
#[derive(Debug)]
pub(super) struct Window<'a> {
    file: &'a dyn SegmentFile,
    seed: u64,
    /// Nothing behind this offset is read.
    limit: u32,
    /// The offset in the file of the buffered `bytes`.
    start: u32,
    bytes: Vec<u8>,
}

impl<'a> Window<'a> {
    pub(super) fn new(file: &'a dyn SegmentFile, seed: u64, limit: u32) -> Result<Self, StorageError> {
        let size = u32::try_from(file.size_bytes().map_err(StorageError::Failed)?).unwrap_or(u32::MAX);
        Ok(Self { file, seed, limit: limit.min(size), start: 0, bytes: Vec::new() })
    }

    pub(super) const fn limit(&self) -> u32 {
        self.limit
    }

    /// Reads `length` bytes at `offset`. Returns `None` if they reach past the limit or the file.
    pub(super) fn get(&mut self, offset: u32, length: usize) -> Result<Option<&[u8]>, StorageError> {
        let Some(left) = self.limit.checked_sub(offset) else { return Ok(None) };
        let left = left as usize;
        if left < length {
            return Ok(None);
        }

        let is_buffered = offset >= self.start && (offset - self.start) as usize + length <= self.bytes.len();
        if !is_buffered {
            let piece_bytes = length.max(knob!("store_window_bytes", WINDOW_BYTES)).min(left);
            // If the file has shrunk meanwhile, the wanted bytes can be intact although the piece's end is gone.
            if !self.fill(offset, piece_bytes)? && !self.fill(offset, length)? {
                return Ok(None);
            }
        }

        Ok(Some(&self.bytes[(offset - self.start) as usize..][..length]))
    }

    /// Replaces the buffer by `length` bytes at `offset`. Returns false if the file ends before them.
    fn fill(&mut self, offset: u32, length: usize) -> Result<bool, StorageError> {
        self.start = offset;
        self.bytes.resize(length, 0);
        let Err(error) = self.file.read(offset.into(), &mut self.bytes) else { return Ok(true) };

        self.bytes.clear();
        if error.kind() == io::ErrorKind::UnexpectedEof { Ok(false) } else { Err(StorageError::Failed(error)) }
    }

    /// The payload of the frame at `offset`, and the offset of the next frame. `None` unless the frame verifies.
    pub(super) fn frame(&mut self, offset: u32) -> Result<Option<(&[u8], u32)>, StorageError> {
        let seed = seed_at(self.seed, offset);
        let Some(&[a, b, c, d, ref sum @ ..]) = self.get(offset, 8)? else { return Ok(None) };
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        if length == 0 || sum != length_sum(seed, [a, b, c, d]) {
            return Ok(None);
        }

        let Some(frame) = self.get(offset, HEADER_BYTES + length + 1)? else { return Ok(None) };
        let payload = payload_of(frame);
        let is_whole = frame[8..HEADER_BYTES] == hash(seed, payload).to_le_bytes() && frame.last() == Some(&LAST_BYTE);
        Ok(is_whole.then(|| (payload, offset + to_u32(frame.len()))))
    }

    /// The offset of the first frame that begins behind `offset`.
    pub(super) fn frame_after(&mut self, mut offset: u32) -> Result<Option<u32>, StorageError> {
        const ZEROS: [u8; 512] = [0; 512];
        while offset < self.limit {
            offset += 1;
            // A length is never zero, so no frame begins in zeros, except in their last three bytes.
            while self.get(offset, ZEROS.len())? == Some(&ZEROS) {
                offset += to_u32(ZEROS.len() - 3);
            }
            if self.frame(offset)?.is_some() {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }
}

/// Appends `number` in LEB128.
pub(super) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    loop {
        let low = number.to_le_bytes()[0] & 0x7f;
        number >>= 7;
        if number == 0 {
            return out.push(low);
        }
        out.push(low | 0x80);
    }
}

/// Takes a number in LEB128 from the front of `bytes`. Returns `None` if it is cut short or does not fit into `T`.
pub(super) fn take_number<T: TryFrom<u64>>(bytes: &mut &[u8]) -> Option<T> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return T::try_from(number).ok();
        }
    }
    None
}

/// Appends `bytes` behind their length.
pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Reverses [`put_bytes`].
pub(super) fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length: usize = take_number(bytes)?;
    bytes.split_off(..length)
}
