//! One file: durable bytes, page cache and unsynced operations.

use crate::draw::Draw;

/// The unit of torn writes.
pub(super) const BLOCK_BYTES: usize = 4 << 10;

#[derive(Clone, Debug)]
enum Change {
    Write(usize, Vec<u8>),
    SetLen(usize),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    durable: Vec<u8>,
    cache: Vec<u8>,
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

    /// Lets `write` skip the zeros that initialize a file.
    fn changes_nothing(&self, offset: usize, data: &[u8]) -> bool {
        let is_there = |image: &[u8]| {
            let (there, beyond) = data.split_at(image.len().saturating_sub(offset).min(data.len()));
            image.get(offset..offset + there.len()).unwrap_or_default() == there && beyond.iter().all(|byte| *byte == 0)
        };
        let is_write = |change: &Change| matches!(change, Change::Write(..));
        !self.pending.iter().any(is_write) && is_there(&self.cache) && is_there(&self.durable)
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
            self.settle(change);
        }
    }

    fn settle(&mut self, change: Change) {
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
    pub(super) fn forget_pending(&mut self) {
        for change in std::mem::take(&mut self.pending) {
            // The file system journals lengths separately.
            if matches!(change, Change::SetLen(_)) {
                self.settle(change);
            }
        }
    }

    /// A power cut keeps random blocks in any order and a prefix of the length changes. Truncated data stays gone.
    pub(super) fn cut(&mut self, draw: &mut Draw) {
        let pending = std::mem::take(&mut self.pending);
        let lengths = pending.iter().filter(|change| matches!(change, Change::SetLen(_))).count();
        let mut kept = draw.index(lengths + 1);
        let mut writes: Vec<(usize, Vec<u8>)> = Vec::new();
        for change in pending {
            match change {
                Change::Write(offset, data) => writes.push((offset, data)),
                Change::SetLen(len) if kept > 0 => {
                    kept -= 1;
                    writes.retain_mut(|(offset, data)| {
                        data.truncate(len.saturating_sub(*offset));
                        !data.is_empty()
                    });
                    self.settle(Change::SetLen(len));
                }
                Change::SetLen(_) => {}
            }
        }
        draw.shuffle(&mut writes);
        for (offset, data) in writes {
            for (at, block) in data.chunks(BLOCK_BYTES).enumerate() {
                if draw.chance(500) {
                    self.settle(Change::Write(offset + at * BLOCK_BYTES, block.to_vec()));
                }
            }
        }
        self.forget();
    }

    pub(super) fn forget(&mut self) {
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
        self.forget();
    }
}
