//! Encrypts the byte stream of a peer session in segments: `length u16 | ciphertext | tag 16`.
//!
//! The sender appends plaintext to one open segment, and encrypts that in place once it is full or has to be sent.
//! The nonce is the segment's number. An empty segment triggers Noise's REKEY, so a leaked key does not expose earlier
//! traffic.

use std::mem::take;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::cipher::{Cipher, TAG_BYTES};
use super::{PeerMisbehaved, SendError};

/// With its tag, the longest Noise message.
pub(super) const SEGMENT_PLAIN_BYTES_MAX: usize = u16::MAX as usize - TAG_BYTES;

/// The sender rekeys once a key has sealed this much plaintext.
pub(super) const KEY_BYTES_MAX: u64 = 1 << 30;

/// A larger transmit buffer is handed over whole, so that the session does not keep its allocation.
const BUFFER_BYTES_KEPT: usize = 128 << 10;
const LENGTH_BYTES: usize = 2;

/// The key and nonce counter of one direction. The counter continues across rekeys.
struct Direction {
    cipher: Cipher,
    counter: u64,
}

impl Direction {
    fn new(key: &[u8; 32]) -> Self {
        Self { cipher: Cipher::new(key), counter: 0 }
    }

    /// `u64::MAX` is reserved for rekeying.
    fn next_nonce(&mut self) -> Option<u64> {
        let counter = self.counter;
        self.counter = counter.checked_add(1)?;
        Some(counter)
    }

    fn rekey(&mut self) -> Option<()> {
        let mut key = [0; 32];
        let _tag = self.cipher.seal(u64::MAX, &[], &mut key)?;
        self.cipher = Cipher::new(&key);
        Some(())
    }
}

/// Encrypts outgoing bytes. The last segment stays open until it is taken, so small writes share it.
pub(super) struct Sealer {
    direction: Direction,
    buffer: BytesMut,
    /// Offset of the open segment.
    open_at: Option<usize>,
    /// How much plaintext the current key has sealed.
    key_bytes: u64,
}

impl Sealer {
    /// `first` is sent verbatim before the first segment.
    pub(super) fn new(key: &[u8; 32], first: BytesMut) -> Self {
        Self { direction: Direction::new(key), buffer: first, open_at: None, key_bytes: 0 }
    }

    pub(super) fn pending_bytes(&self) -> usize {
        self.buffer.len()
    }

    pub(super) fn push(&mut self, parts: &[&[u8]]) -> Result<(), SendError> {
        if self.key_bytes >= KEY_BYTES_MAX {
            self.rekey()?;
        }

        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let segments = bytes / SEGMENT_PLAIN_BYTES_MAX + 2;
        self.buffer.reserve(bytes + segments * (LENGTH_BYTES + TAG_BYTES));

        for part in parts {
            self.push_part(part)?;
        }
        Ok(())
    }

    fn push_part(&mut self, mut bytes: &[u8]) -> Result<(), SendError> {
        while !bytes.is_empty() {
            let start = self.open_segment();
            let filled = self.buffer.len() - start - LENGTH_BYTES;
            let room = SEGMENT_PLAIN_BYTES_MAX - filled;
            let (now, later) = bytes.split_at_checked(room).unwrap_or((bytes, &[]));
            self.buffer.put_slice(now);
            if now.len() == room {
                self.close_segment().ok_or(SendError::Exhausted)?;
            }
            bytes = later;
        }
        Ok(())
    }

    pub(super) fn rekey(&mut self) -> Result<(), SendError> {
        self.close_segment().ok_or(SendError::Exhausted)?;

        // An empty segment, still under the old key, tells the peer to rekey too.
        self.open_segment();
        self.close_segment().ok_or(SendError::Exhausted)?;

        self.key_bytes = 0;
        self.direction.rekey().ok_or(SendError::Exhausted)
    }

    /// Seals the open segment and takes all pending bytes. Returns no bytes if nonces are exhausted.
    pub(super) fn take(&mut self) -> Bytes {
        if self.close_segment().is_none() {
            return Bytes::new();
        }

        if self.buffer.len() > BUFFER_BYTES_KEPT {
            take(&mut self.buffer).freeze()
        } else {
            self.buffer.split().freeze()
        }
    }

    /// Returns the offset of the open segment. If there is none, starts one with a placeholder for its length.
    fn open_segment(&mut self) -> usize {
        *self.open_at.get_or_insert_with(|| {
            self.buffer.put_bytes(0, LENGTH_BYTES);
            self.buffer.len() - LENGTH_BYTES
        })
    }

    /// Encrypts the open segment in place, if there is one. Returns `None` if nonces are exhausted.
    fn close_segment(&mut self) -> Option<()> {
        let Some(start) = self.open_at else {
            return Some(());
        };

        let segment = self.buffer.get_mut(start..)?;
        let (length, plain) = segment.split_first_chunk_mut::<LENGTH_BYTES>()?;
        *length = u16::try_from(plain.len() + TAG_BYTES).ok()?.to_le_bytes();
        self.key_bytes += plain.len() as u64;

        let nonce = self.direction.next_nonce()?;
        let tag = self.direction.cipher.seal(nonce, length, plain)?;
        self.buffer.put_slice(&tag);
        self.open_at = None;
        Some(())
    }
}

impl std::fmt::Debug for Sealer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sealer")
            .field("counter", &self.direction.counter)
            .field("pending_bytes", &self.buffer.len())
            .finish_non_exhaustive()
    }
}

/// Decrypts incoming segments.
pub(super) struct Opener {
    direction: Direction,
}

impl Opener {
    pub(super) fn new(key: &[u8; 32]) -> Self {
        Self { direction: Direction::new(key) }
    }

    /// How many segments have been opened.
    pub(super) fn opened(&self) -> u64 {
        self.direction.counter
    }

    /// Decrypts the next complete segment. A rekey yields empty bytes.
    pub(super) fn open_next(&mut self, received: &mut BytesMut) -> Result<Option<Bytes>, PeerMisbehaved> {
        let Some((length, rest)) = received.split_first_chunk::<LENGTH_BYTES>() else {
            return Ok(None);
        };
        let length = *length;
        let sealed_bytes = usize::from(u16::from_le_bytes(length));
        if sealed_bytes < TAG_BYTES {
            return Err(PeerMisbehaved::SegmentTooShort { bytes: sealed_bytes });
        }
        if rest.len() < sealed_bytes {
            return Ok(None);
        }

        received.advance(LENGTH_BYTES);
        let mut segment = received.split_to(sealed_bytes);
        let nonce = self.direction.next_nonce().ok_or(PeerMisbehaved::Exhausted)?;
        let plain_bytes =
            self.direction.cipher.open(nonce, &length, &mut segment).ok_or(PeerMisbehaved::SegmentForged)?;

        if plain_bytes == 0 {
            self.direction.rekey().ok_or(PeerMisbehaved::SegmentForged)?;
        }
        segment.truncate(plain_bytes);
        Ok(Some(segment.freeze()))
    }
}

impl std::fmt::Debug for Opener {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Opener").field("counter", &self.direction.counter).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_that_has_sealed_enough_is_replaced() {
        let (mut sealer, mut opener) = (Sealer::new(&[7; 32], BytesMut::new()), Opener::new(&[7; 32]));
        let mut carry = |sealer: &mut Sealer, bytes: &[u8]| {
            sealer.push(&[bytes]).unwrap();
            let mut sent = BytesMut::from(&sealer.take()[..]);
            let mut segments = 0;
            let mut opened = Vec::new();
            while let Some(plain) = opener.open_next(&mut sent).unwrap() {
                segments += 1;
                opened.extend_from_slice(&plain);
            }
            assert_eq!(opened, bytes);
            segments
        };
        assert_eq!(carry(&mut sealer, b"under the first"), 1);
        sealer.key_bytes = KEY_BYTES_MAX - 1;
        assert_eq!(carry(&mut sealer, b"the last of it"), 1);
        assert_eq!(carry(&mut sealer, b"under the second"), 2, "the change, and what was sent");
        assert_eq!(carry(&mut sealer, b"and on"), 1);
    }
}
