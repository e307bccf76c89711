//! redb's own check of a data file. It covers what checksums do not: the header's geometry and the allocator's state.
//!
//! The check repairs what it finds, possibly by returning to an older commit, so it only runs on a [`Scratch`].

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};

use redb::{Builder, StorageBackend};

use super::backend::{CACHE_BYTES, Fault, WatchedFile, from_redb_error, redb_panicked};
use crate::quiet;
use crate::storage::error::StorageError;

const BLOCK_BYTES: usize = 4 << 10;

/// Checks a closed file without modifying it.
pub(super) fn verify(backend: &WatchedFile) -> Result<(), StorageError> {
    let end = backend.len().map_err(StorageError::Failed)?;
    if end == 0 {
        return Ok(());
    }

    let is_intact = quiet::catch(|| {
        let scratch = Scratch::over(backend, end);
        let mut database = Builder::new().set_cache_size(CACHE_BYTES).create_with_backend(scratch)?;
        Ok::<_, redb::Error>(database.check_integrity()?)
    });

    match is_intact {
        Some(Ok(true)) => Ok(()),
        Some(Ok(false)) => Err(StorageError::Corrupt("its checksums do not hold".to_owned())),
        Some(Err(error)) => Err(match backend.take_fault() {
            Some(Fault::Failed(error)) => StorageError::Failed(error),
            Some(Fault::Full) | None => from_redb_error(error),
        }),
        None => Err(redb_panicked()),
    }
}

/// A file whose changes are kept in memory.
#[derive(Debug)]
pub(super) struct Scratch {
    backend: WatchedFile,
    changed: Mutex<Changed>,
}

/// How a [`Scratch`] differs from its file.
#[derive(Debug)]
struct Changed {
    /// The current length.
    end: u64,
    /// Length of the file prefix that was never truncated.
    kept: u64,
    /// The blocks that were written, by number.
    blocks: BTreeMap<u64, Box<[u8; BLOCK_BYTES]>>,
}

impl Scratch {
    /// Wraps a file of length `end`.
    pub(super) fn over(backend: &WatchedFile, end: u64) -> Self {
        Self { backend: backend.clone(), changed: Mutex::new(Changed { end, kept: end, blocks: BTreeMap::new() }) }
    }

    fn changed(&self) -> MutexGuard<'_, Changed> {
        self.changed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads a block, with zeros beyond offset `kept`.
    fn block(&self, number: u64, kept: u64) -> io::Result<Box<[u8; BLOCK_BYTES]>> {
        let mut block = Box::new([0; BLOCK_BYTES]);
        let begin = number * BLOCK_BYTES as u64;
        let kept_bytes = usize::try_from(kept.saturating_sub(begin)).unwrap_or(BLOCK_BYTES).min(BLOCK_BYTES);
        self.backend.read(begin, block.get_mut(..kept_bytes).unwrap_or_default())?;
        Ok(block)
    }
}

/// The part of a read or a write that lies in one block.
struct Piece {
    /// The number of the block.
    number: u64,
    /// The bytes within the block.
    range: Range<usize>,
}

/// Splits a range of the file at the boundaries of blocks.
fn pieces(mut offset: u64, mut len: usize) -> impl Iterator<Item = Piece> {
    std::iter::from_fn(move || {
        if len == 0 {
            return None;
        }

        let number = offset / BLOCK_BYTES as u64;
        let start = offset_in_block(offset);
        let bytes = len.min(BLOCK_BYTES - start);
        offset += bytes as u64;
        len -= bytes;
        Some(Piece { number, range: start..start + bytes })
    })
}

fn offset_in_block(offset: u64) -> usize {
    usize::try_from(offset % BLOCK_BYTES as u64).unwrap_or(0)
}

impl StorageBackend for Scratch {
    fn len(&self) -> io::Result<u64> {
        Ok(self.changed().end)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let changed = self.changed();
        if offset + out.len() as u64 > changed.end {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }

        let len = out.len();
        let touched = offset / BLOCK_BYTES as u64..=(offset + len as u64) / BLOCK_BYTES as u64;
        let is_unchanged = changed.blocks.range(touched).next().is_none() && offset + len as u64 <= changed.kept;
        if is_unchanged {
            return self.backend.read(offset, out);
        }

        let mut rest = out;
        for Piece { number, range } in pieces(offset, len) {
            let (into, left) = rest.split_at_mut(range.len());
            match changed.blocks.get(&number) {
                Some(block) => into.copy_from_slice(&block[range]),
                None => into.copy_from_slice(&self.block(number, changed.kept)?[range]),
            }
            rest = left;
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let mut changed = self.changed();

        // If the file grows again, the truncated bytes must read as zeros.
        if len < changed.end {
            changed.kept = changed.kept.min(len);
            let last = len / BLOCK_BYTES as u64;
            changed.blocks.retain(|number, _| *number <= last);
            if let Some(block) = changed.blocks.get_mut(&last) {
                block[offset_in_block(len)..].fill(0);
            }
        }
        changed.end = len;
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let mut changed = self.changed();
        let kept = changed.kept;
        let mut rest = data;
        for Piece { number, range } in pieces(offset, data.len()) {
            let (from, left) = rest.split_at(range.len());
            let block = match changed.blocks.entry(number) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(self.block(number, kept)?),
            };
            block[range].copy_from_slice(from);
            rest = left;
        }

        changed.end = changed.end.max(offset + data.len() as u64);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use redb::backends::InMemoryBackend;

    use super::*;

    fn scratch(content: &[u8]) -> Scratch {
        let file = InMemoryBackend::new();
        file.set_len(content.len() as u64).unwrap();
        file.write(0, content).unwrap();
        Scratch::over(&WatchedFile::new(Arc::new(file)), content.len() as u64)
    }

    fn all(scratch: &Scratch) -> Vec<u8> {
        let mut out = vec![9; usize::try_from(scratch.len().unwrap()).unwrap()];
        scratch.read(0, &mut out).unwrap();
        out
    }

    #[test]
    fn truncated_bytes_read_as_zeros_after_growth() {
        const TWO_BLOCKS: usize = 2 * BLOCK_BYTES;
        for written in [false, true] {
            let scratch = scratch(&[1; TWO_BLOCKS]);
            if written {
                scratch.write(0, &[1; TWO_BLOCKS]).unwrap();
            }
            scratch.set_len(10).unwrap();
            assert_eq!(all(&scratch), [1; 10]);
            scratch.set_len(TWO_BLOCKS as u64 + 5).unwrap();
            let whole = all(&scratch);
            assert_eq!(whole.len(), TWO_BLOCKS + 5);
            assert!(whole[..10] == [1; 10] && whole[10..].iter().all(|byte| *byte == 0), "written: {written}");
            scratch.write(12, &[2; 2]).unwrap();
            assert_eq!(all(&scratch)[8..16], [1, 1, 0, 0, 2, 2, 0, 0]);
        }
    }

    #[test]
    fn underlying_file_is_unchanged() {
        let scratch = scratch(&[1; 20]);
        scratch.write(5, &[2; 30]).unwrap();
        assert_eq!(scratch.len().unwrap(), 35);
        assert_eq!(all(&scratch), [&[1; 5][..], &[2; 30]].concat());
        scratch.set_len(0).unwrap();
        let mut file = [0; 20];
        scratch.backend.read(0, &mut file).unwrap();
        assert_eq!(file, [1; 20]);
    }
}
