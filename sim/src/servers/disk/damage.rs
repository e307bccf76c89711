//! Damages files, and records what that has hit.
//!
//! The disk knows nothing of the store's format. It only remembers the bounds of each write, and keeps a copy of every
//! write that damage has touched. A checker finds out which documents are concerned by searching these copies for
//! their keys.

use std::ops::Range;

use bytes::Bytes;

use super::{CrashDisk, DiskState, Files};
use crate::draw::Draw;
use crate::scenario::Damage;

/// Formats keep lengths and checksums at the start of a write, so aimed damage prefers this many bytes.
const HEADER_BYTES: usize = 48;

/// A write of which some part is no longer as it was written, or was read wrongly.
#[derive(Clone, Debug)]
pub(crate) struct DamagedWrite {
    pub(crate) file: String,
    /// The whole write before the damage. It is empty if the damage has hit the file, but none of its writes.
    pub(crate) bytes: Bytes,
}

impl DamagedWrite {
    /// Whether the file holds rows. The others only describe such files, and can be rebuilt from them.
    pub(crate) fn is_data(&self) -> bool {
        self.file.ends_with(".data")
    }

    /// Whether the write has stored or removed a row with this key, or with a key that contains it.
    pub(crate) fn names(&self, key: &[u8]) -> bool {
        self.is_data() && memchr::memmem::find(&self.bytes, key).is_some()
    }
}

impl CrashDisk {
    /// Damages a random file that has a name and durable content.
    pub(crate) fn damage_any_file(&self, damage: Damage) {
        let mut state = self.state();
        let DiskState { files, draw, .. } = &mut *state;

        let mut used: Vec<(u64, String)> = files.names.iter().map(|(name, number)| (*number, name.clone())).collect();
        used.retain(|(number, _)| files.images[number].has_content());
        used.sort();
        if used.is_empty() {
            return;
        }

        let (number, name) = draw.pick(&used);
        let offset = files.images[number].draw_used_byte(draw);
        files.damage(name, damage, offset, draw);
    }

    /// Damages a file within one of its last `writes_max` writes.
    pub(crate) fn damage_file(&self, name: &str, damage: Damage, writes_max: usize, draw: &mut Draw) {
        let files = &mut self.state().files;
        let Some(number) = files.names.get(name) else { return };
        let writes: Vec<Range<usize>> = files.images[number].writes().collect();
        let last_writes = &writes[writes.len().saturating_sub(writes_max)..];
        let write = if last_writes.is_empty() { &(0..0) } else { draw.pick(last_writes) };

        let within_bytes = *draw.pick(&[1, HEADER_BYTES, usize::MAX, usize::MAX]);
        let offset = write.start + draw.index(write.len().clamp(1, within_bytes));
        files.damage(name, damage, offset, draw);
    }

    /// Gives a file the content that it has in the backup, if both have that file.
    pub(crate) fn restore_file(&self, name: &str) {
        let mut state = self.state();
        let DiskState { files, backup: Some(backup), .. } = &mut *state else { return };
        if let (Some(&number), Some(old)) = (files.names.get(name), backup.names.get(name)) {
            files.record_damage(name, number, 0..usize::MAX);
            files.images.insert(number, backup.images[old].clone());
        }
    }

    /// Whether the process still has a handle of a file that damage has deleted.
    pub(crate) fn has_lost_file_open(&self) -> bool {
        let state = self.state();
        state.handles.keys().any(|number| state.files.images.get(number).is_some_and(|file| file.is_lost))
    }

    /// What damage has hit in the present files, without the first `skipped` entries.
    pub(crate) fn damaged_writes(&self, skipped: usize) -> Vec<DamagedWrite> {
        self.state().files.damaged.get(skipped..).unwrap_or_default().to_vec()
    }
}

impl Files {
    fn damage(&mut self, name: &str, damage: Damage, offset: usize, draw: &mut Draw) {
        let number = self.names[name];
        match damage {
            Damage::Flipped => {
                self.record_damage(name, number, offset..offset + 1);
                self.get(number).flip(offset, draw.index(8));
            }
            Damage::Truncated => {
                self.record_damage(name, number, offset..usize::MAX);
                self.get(number).cut_off(offset);
            }
            Damage::Missing => {
                self.record_damage(name, number, 0..usize::MAX);
                self.names.remove(name);
                self.durable_names.remove(name);
                self.get(number).is_lost = true;
            }
        }
    }

    /// Records the writes that have bytes in `range`.
    pub(super) fn record_damage(&mut self, name: &str, number: u64, range: Range<usize>) {
        let file = &self.images[&number];
        let touched = file.writes().filter(|write| write.start < range.end && range.start < write.end);
        let mut copies: Vec<Bytes> = touched.map(|write| Bytes::copy_from_slice(&file.cached()[write])).collect();
        if copies.is_empty() {
            copies.push(Bytes::new());
        }
        self.damaged.extend(copies.into_iter().map(|bytes| DamagedWrite { file: name.to_owned(), bytes }));
    }
}

impl DiskState {
    /// Changes the result of a read at `offset`. Returns the part of the file that the reader has missed.
    pub(super) fn misread(&mut self, number: u64, offset: usize, out: &mut [u8]) -> Range<usize> {
        if self.draw.chance(500) && self.misread_write(number, offset, out) {
            return offset..offset + out.len();
        }
        self.misread_block(number, offset, out)
    }

    /// Reads from the same position within another write, where a similar record with a valid checksum may be. Returns
    /// false if the file has no such write.
    fn misread_write(&mut self, number: u64, offset: usize, out: &mut [u8]) -> bool {
        let file = &*self.files.get(number);
        let Some(own) = file.writes().find(|write| write.contains(&offset)) else { return false };
        let others = file.writes().filter(|write| *write != own);
        let candidates: Vec<&[u8]> =
            others.filter_map(|write| file.read(write.start + offset - own.start, out.len())).collect();
        if candidates.is_empty() {
            return false;
        }

        out.copy_from_slice(candidates[self.draw.index(candidates.len())]);
        true
    }

    /// Replaces one block by another block of the file, or by zeros.
    fn misread_block(&mut self, number: u64, offset: usize, out: &mut [u8]) -> Range<usize> {
        let Self { files, draw, block_bytes, .. } = self;
        let file = files.get(number).cached();
        let block = (offset + draw.index(out.len())) / *block_bytes;
        let blocks = file.len().div_ceil(*block_bytes) + 1;
        let other_block = (block + 1 + draw.index(blocks - 1)) % blocks;

        let missed = (block * *block_bytes).max(offset)..((block + 1) * *block_bytes).min(offset + out.len());
        for at in missed.clone() {
            let other = other_block * *block_bytes + at % *block_bytes;
            out[at - offset] = file.get(other).copied().unwrap_or(0);
        }
        missed
    }
}
