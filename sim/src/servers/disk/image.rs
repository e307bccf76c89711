//! One file: durable bytes, page cache and unsynced operations.

use crate::draw::Draw;

/// The unit of torn writes.
pub(super) const BLOCK_BYTES: usize = 4 << 10;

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
}

impl Image {
    pub(super) fn len(&self) -> usize {
        self.cache.len()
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
        self.cache[offset..end].copy_from_slice(data);
        self.pending.push(Change::Write(offset, data.to_vec()));
    }

    /// Whether the file has these bytes whatever a power cut does. It lets `write` skip the zeros that initialize a
    /// file.
    fn changes_nothing(&self, offset: usize, data: &[u8]) -> bool {
        let has_pending_write = self.pending.iter().any(|change| matches!(change, Change::Write(..)));
        !has_pending_write && holds_at(&self.cache, offset, data) && holds_at(&self.durable, offset, data)
    }

    /// Persists `data` at a random block, while the cache shows it at `offset`.
    pub(super) fn write_elsewhere(&mut self, offset: usize, data: &[u8], draw: &mut Draw) {
        let end = offset + data.len();
        if self.cache.len() < end {
            self.set_len(end);
        }
        self.cache[offset..end].copy_from_slice(data);

        let blocks = (self.cache.len() - data.len()) / BLOCK_BYTES + 1;
        self.pending.push(Change::Write(draw.index(blocks) * BLOCK_BYTES, data.to_vec()));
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
    pub(super) fn cut_power(&mut self, draw: &mut Draw) {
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
            for (at, block) in data.chunks(BLOCK_BYTES).enumerate() {
                if draw.chance(500) {
                    self.persist(Change::Write(offset + at * BLOCK_BYTES, block.to_vec()));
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

    /// Flips a bit in a non-zero block.
    pub(super) fn rot(&mut self, draw: &mut Draw) {
        let blocks = self.durable.chunks(BLOCK_BYTES).enumerate();
        let used: Vec<usize> =
            blocks.filter(|(_, block)| block.iter().any(|byte| *byte != 0)).map(|(at, _)| at).collect();

        let at = *draw.pick(&used) * BLOCK_BYTES;
        let len = BLOCK_BYTES.min(self.durable.len() - at);
        self.durable[at + draw.index(len)] ^= 1 << draw.index(8);
        self.drop_cache();
    }
}

/// Whether `bytes` has `data` at `offset`, if everything beyond its end counts as zero.
fn holds_at(bytes: &[u8], offset: usize, data: &[u8]) -> bool {
    let (within, beyond) = data.split_at(bytes.len().saturating_sub(offset).min(data.len()));
    bytes.get(offset..offset + within.len()).unwrap_or_default() == within && beyond.iter().all(|byte| *byte == 0)
}
