//! Framing and compression.
//!
//! Codec 0 is uncompressed. Codec 1 is the uncompressed length as u32, then an LZ4 block.

use std::fmt;
use std::mem::take;

use bytes::{Buf, Bytes, BytesMut};
use lz4_flex::block::{CompressTable, compress_into_with_table, decompress_into, get_maximum_output_size};

use super::PeerMisbehaved;

/// Maximum uncompressed frame length.
pub const FRAME_BYTES_MAX: usize = 1 << 20;

/// Shorter frames rarely shrink.
const COMPRESSED_FROM_BYTES: usize = 512;
/// A larger compression buffer is freed before the next frame.
const SCRATCH_BYTES_KEPT: usize = 64 << 10;
/// LZ4 cannot expand a block further, so a higher declared length is rejected before it is allocated.
const LZ4_RATIO_MAX: usize = 255;

const LENGTH_BYTES: usize = 4;
const CODEC_BYTES: usize = 1;
const CODEC_PLAIN: u8 = 0;
const CODEC_LZ4: u8 = 1;

pub(super) struct FrameEncoder {
    compression: bool,
    table: CompressTable,
    scratch: Vec<u8>,
}

impl FrameEncoder {
    pub(super) fn new(compression: bool) -> Self {
        Self { compression, table: CompressTable::default(), scratch: Vec::new() }
    }

    /// Returns the header and the content to send. `frame` must not exceed [`FRAME_BYTES_MAX`].
    pub(super) fn encode<'a>(&'a mut self, frame: &'a [u8]) -> ([u8; LENGTH_BYTES + CODEC_BYTES], &'a [u8]) {
        assert!(frame.len() <= FRAME_BYTES_MAX, "the session has refused a longer frame");

        if self.scratch.len() > SCRATCH_BYTES_KEPT {
            self.scratch = Vec::new();
        }

        let should_compress = self.compression && frame.len() >= COMPRESSED_FROM_BYTES;
        let compressed = if should_compress { self.compress(frame) } else { None };
        let (codec, content) = match compressed {
            Some(compressed) => (CODEC_LZ4, compressed),
            None => (CODEC_PLAIN, frame),
        };
        let [a, b, c, d] = u32_length(CODEC_BYTES + content.len());
        ([a, b, c, d, codec], content)
    }

    /// Returns `None` unless compression saves a tenth.
    fn compress(&mut self, frame: &[u8]) -> Option<&[u8]> {
        let bound = LENGTH_BYTES + get_maximum_output_size(frame.len());
        if self.scratch.len() < bound {
            self.scratch.resize(bound, 0);
        }

        let (plain_bytes, block) = self.scratch.split_first_chunk_mut::<LENGTH_BYTES>()?;
        *plain_bytes = u32_length(frame.len());
        let block_bytes = compress_into_with_table(frame, block, &mut self.table).ok()?;

        let compressed_bytes = LENGTH_BYTES + block_bytes;
        let worthwhile = compressed_bytes <= frame.len() / 10 * 9;
        if worthwhile { self.scratch.get(..compressed_bytes) } else { None }
    }
}

impl fmt::Debug for FrameEncoder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameEncoder").field("compression", &self.compression).finish_non_exhaustive()
    }
}

fn u32_length(bytes: usize) -> [u8; LENGTH_BYTES] {
    u32::try_from(bytes).unwrap_or(u32::MAX).to_le_bytes()
}

/// An incremental frame decoder. Buffers at most one partial frame and avoids copying contiguous ones.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    input: Bytes,
    partial: BytesMut,
}

impl FrameDecoder {
    /// Appends received plaintext.
    pub fn handle_bytes(&mut self, input: Bytes) {
        if self.input.is_empty() {
            self.input = input;
        } else {
            let mut joined = BytesMut::from(&self.input[..]);
            joined.extend_from_slice(&input);
            self.input = joined.freeze();
        }
    }

    /// Returns the next complete frame.
    ///
    /// # Errors
    /// If the stream is malformed. This is fatal.
    pub fn poll_frame(&mut self) -> Result<Option<Bytes>, PeerMisbehaved> {
        // A frame that lies entirely in the input needs no copy.
        if self.partial.is_empty()
            && let Some((length, rest)) = self.input.split_first_chunk::<LENGTH_BYTES>()
        {
            let frame_bytes = checked_length(*length)?;
            if rest.len() >= frame_bytes {
                self.input.advance(LENGTH_BYTES);
                return decode_frame(self.input.split_to(frame_bytes)).map(Some);
            }
        }

        if !self.fill_partial(LENGTH_BYTES) {
            return Ok(None);
        }
        let Some((length, _)) = self.partial.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let frame_bytes = checked_length(*length)?;
        if !self.fill_partial(LENGTH_BYTES + frame_bytes) {
            return Ok(None);
        }

        let mut frame = take(&mut self.partial).freeze();
        frame.advance(LENGTH_BYTES);
        decode_frame(frame).map(Some)
    }

    /// Moves input to the partial frame until that has `bytes` bytes. Returns whether the input sufficed.
    fn fill_partial(&mut self, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.partial.len());
        let moved = self.input.split_to(missing.min(self.input.len()));
        self.partial.extend_from_slice(&moved);
        self.partial.len() >= bytes
    }
}

fn checked_length(length: [u8; LENGTH_BYTES]) -> Result<usize, PeerMisbehaved> {
    let bytes = usize::try_from(u32::from_le_bytes(length)).unwrap_or(usize::MAX);
    match bytes.checked_sub(CODEC_BYTES) {
        None => Err(PeerMisbehaved::FrameWithoutCodec),
        Some(bytes) if bytes > FRAME_BYTES_MAX => Err(PeerMisbehaved::FrameTooLong { bytes }),
        Some(_) => Ok(bytes),
    }
}

fn decode_frame(mut frame: Bytes) -> Result<Bytes, PeerMisbehaved> {
    match frame.try_get_u8() {
        Err(_) => Err(PeerMisbehaved::FrameWithoutCodec),
        Ok(CODEC_PLAIN) => Ok(frame),
        Ok(CODEC_LZ4) => decompress(&frame),
        Ok(codec) => Err(PeerMisbehaved::Codec { codec }),
    }
}

fn decompress(content: &[u8]) -> Result<Bytes, PeerMisbehaved> {
    let (length, block) = content.split_first_chunk::<LENGTH_BYTES>().ok_or(PeerMisbehaved::Compression)?;
    let bytes = usize::try_from(u32::from_le_bytes(*length)).unwrap_or(usize::MAX);
    if bytes > FRAME_BYTES_MAX {
        return Err(PeerMisbehaved::FrameTooLong { bytes });
    }
    if bytes > block.len() * LZ4_RATIO_MAX {
        return Err(PeerMisbehaved::Compression);
    }

    let mut frame = vec![0; bytes];
    match decompress_into(block, &mut frame) {
        Ok(written) if written == bytes => Ok(frame.into()),
        Ok(_) | Err(_) => Err(PeerMisbehaved::Compression),
    }
}
