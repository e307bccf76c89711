//! One file: durable bytes, page cache and unsynced operations.

use std::ops::Range;

use super::BLOCK_BYTES;
use crate::draw::Draw;

/// An operation that is not durable yet.
#[derive(Clone, Debug)]
enum Change {
    /// Writes the bytes at this offset.
    Write(usize, Vec<u8>),
    SetLen(usize),
}

/// The contents of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    /// The bytes that survive a power cut.
    durable: Vec<u8>,
    /// The bytes that reads return.
    cache: Vec<u8>,
    /// The operations since the last sync, in order.
    pending: Vec<Change>,
    /// Where each write has put its bytes, oldest first. Writes of only zeros are left out.
    writes: Vec<Range<usize>>,
    /// Damage has deleted the file, so whatever an open handle still writes is lost too.
    pub(super) is_lost: bool,
}

impl Image {
    pub(super) fn len(&self) -> usize {
        self.cache.len()
    }

    pub(super) fn cached(&self) -> &[u8] {
        &self.cache
    }

    pub(super) fn durable(&self) -> &[u8] {
        &self.durable
    }

    /// The parts of the file that single writes have filled, oldest first.
    pub(super) fn writes(&self) -> impl Iterator<Item = Range<usize>> {
        let cut = self.writes.iter().map(|write| write.start..write.end.min(self.len()));
        cut.filter(|write| !write.is_empty())
    }

    pub(super) fn read(&self, offset: usize, len: usize) -> Option<&[u8]> {
        self.cache.get(offset..offset.checked_add(len)?)
    }

    pub(super) fn set_len(&mut self, len: usize) {
        if len != self.cache.len() {
            self.cache.resize(len, 0);
            self.pending.push(Change::SetLen(len));
        }
    }

    pub(super) fn write(&mut self, offset: usize, data: &[u8]) {
        let end = offset + data.len();
        if self.cache.len() < end {
            self.set_len(end);
        }
        if self.changes_nothing(offset, data) {
            return;
        }
        self.write_cache(offset, data);
        self.pending.push(Change::Write(offset, data.to_vec()));
    }

    /// Bytes that are written over themselves keep the bounds of their first writes.
    fn write_cache(&mut self, offset: usize, data: &[u8]) {
        let range = offset..offset + data.len();
        if self.cache[range.clone()] == *data {
            return;
        }

        self.cache[range.clone()].copy_from_slice(data);
        self.writes.retain(|earlier| earlier.start < range.start || range.end < earlier.end);
        if data.iter().any(|byte| *byte != 0) {
            self.writes.push(range);
        }
    }

    /// Whether the file has these bytes whatever a power cut does. It lets `write` skip the zeros that initialize a
    /// file.
    fn changes_nothing(&self, offset: usize, data: &[u8]) -> bool {
        let has_pending_write = self.pending.iter().any(|change| matches!(change, Change::Write(..)));
        !has_pending_write && holds_at(&self.cache, offset, data) && holds_at(&self.durable, offset, data)
    }

    /// Persists `data` at a random block, while the cache shows it at `offset`. Returns the offset of that block.
    pub(super) fn write_elsewhere(&mut self, offset: usize, data: &[u8], block_bytes: usize, draw: &mut Draw) -> usize {
        let end = offset + data.len();
        if self.cache.len() < end {
            self.set_len(end);
        }
        self.write_cache(offset, data);

        let blocks = (self.cache.len() - data.len()) / block_bytes + 1;
        let elsewhere = draw.index(blocks) * block_bytes;
        self.pending.push(Change::Write(elsewhere, data.to_vec()));
        elsewhere
    }

    pub(super) fn sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            self.persist(change);
        }
    }

    /// Makes an operation durable. A write does not extend the file, so its part beyond the durable length is lost.
    fn persist(&mut self, change: Change) {
        match change {
            Change::SetLen(len) => self.durable.resize(len, 0),
            Change::Write(offset, data) => {
                let end = (offset + data.len()).min(self.durable.len());
                if offset < end {
                    self.durable[offset..end].copy_from_slice(&data[..end - offset]);
                }
            }
        }
    }

    /// A failed sync: writes stay cached but never become durable.
    pub(super) fn fail_sync(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            // The file system journals lengths separately.
            if matches!(change, Change::SetLen(_)) {
                self.persist(change);
            }
        }
    }

    /// A power cut keeps random blocks in any order and a prefix of the length changes. Truncated data stays gone.
    pub(super) fn cut_power(&mut self, block_bytes: usize, draw: &mut Draw) {
        let pending = std::mem::take(&mut self.pending);
        let lengths = pending.iter().filter(|change| matches!(change, Change::SetLen(_))).count();
        let mut lengths_to_keep = draw.index(lengths + 1);

        let mut writes: Vec<(usize, Vec<u8>)> = Vec::new();
        for change in pending {
            match change {
                Change::Write(offset, data) => writes.push((offset, data)),
                Change::SetLen(len) if lengths_to_keep > 0 => {
                    lengths_to_keep -= 1;
                    writes.retain_mut(|(offset, data)| {
                        data.truncate(len.saturating_sub(*offset));
                        !data.is_empty()
                    });
                    self.persist(Change::SetLen(len));
                }
                Change::SetLen(_) => {}
            }
        }

        draw.shuffle(&mut writes);
        for (offset, data) in writes {
            for (at, block) in data.chunks(block_bytes).enumerate() {
                if draw.chance(500) {
                    self.persist(Change::Write(offset + at * block_bytes, block.to_vec()));
                }
            }
        }
        self.drop_cache();
    }

    /// Discards all that is not durable, so that reads return the durable bytes.
    pub(super) fn drop_cache(&mut self) {
        self.pending.clear();
        self.cache.clone_from(&self.durable);
    }

    pub(super) fn has_content(&self) -> bool {
        self.durable.iter().any(|byte| *byte != 0)
    }

    /// Draws the offset of a byte in a non-zero block.
    pub(super) fn draw_used_byte(&self, draw: &mut Draw) -> usize {
        let blocks = self.durable.chunks(BLOCK_BYTES).enumerate();
        let used: Vec<usize> =
            blocks.filter(|(_, block)| block.iter().any(|byte| *byte != 0)).map(|(at, _)| at).collect();

        let at = *draw.pick(&used) * BLOCK_BYTES;
        let len = BLOCK_BYTES.min(self.durable.len() - at);
        at + draw.index(len)
    }

    /// Flips a bit on the disk and in the cache.
    pub(super) fn flip(&mut self, offset: usize, bit: usize) {
        for bytes in [&mut self.durable, &mut self.cache] {
            if let Some(byte) = bytes.get_mut(offset) {
                *byte ^= 1 << bit;
            }
        }
    }

    /// Cuts off the end on the disk and in the cache. Unsynced operations do not bring it back.
    pub(super) fn cut_off(&mut self, len: usize) {
        self.durable.truncate(len);
        self.cache.truncate(len);
        for change in &mut self.pending {
            match change {
                Change::SetLen(pending_len) => *pending_len = len.min(*pending_len),
                Change::Write(offset, data) => data.truncate(len.saturating_sub(*offset)),
            }
        }
    }
}

/// Whether `bytes` has `data` at `offset`, if everything beyond its end counts as zero.
fn holds_at(bytes: &[u8], offset: usize, data: &[u8]) -> bool {
    let (within, beyond) = data.split_at(bytes.len().saturating_sub(offset).min(data.len()));
    bytes.get(offset..offset + within.len()).unwrap_or_default() == within && beyond.iter().all(|byte| *byte == 0)
}
