//! One segment: a data file of frames, and a keys file that repeats the heads of their entries.
//!
//! If damage hid a row's latest version, an older one would come back. The keys file prevents that: it still says which
//! rows the damaged entries held. In turn, the data file can rebuild a damaged keys file. The keys file consists of
//! frames too, each of which lists the next part of the data file:
//!
//! ```text
//! start | end | LZ4((gap to the previous entry | head)*)
//! ```

use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use super::entry::{Head, for_each_head};
use super::files::{SegmentFile, SegmentFolder};
use super::frame::{HEADER_BYTES, NewFrame, Window, frame_of, hash, narrow, put_number, seed_at, take_number};
use super::index::Extent;
use super::lock;
use crate::storage::error::{StorageError, full_or_failed, unopened};

/// A frame of the keys file ends once its heads reach this size.
const HEADS_BYTES: usize = 256 << 10;

/// Each with the offset of its entry.
pub(super) type Heads = Vec<(u32, Head)>;

/// Orders the segments. Recovery replays them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::storage) struct SegmentId {
    pub(in crate::storage) generation: u32,
    /// 0 for the segment that takes the commits. Compaction adds parts before the next generation.
    pub(in crate::storage) part: u32,
}

impl SegmentId {
    pub(super) const fn is_written_by_commits(self) -> bool {
        self.part == 0
    }

    pub(in crate::storage) fn data_name(self) -> String {
        format!("{self}.data")
    }

    pub(super) fn keys_name(self) -> String {
        format!("{self}.keys")
    }

    /// The segment to which a file belongs.
    pub(super) fn of_file(name: &str) -> Option<Self> {
        let (generation, part) = name.split_once('.')?.0.split_once('-')?;
        let id = Self { generation: generation.parse().ok()?, part: part.parse().ok()? };
        (name == id.data_name() || name == id.keys_name()).then_some(id)
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:010}-{:04}", self.generation, self.part)
    }
}

/// How far the keys file has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Listed {
    /// It lists the data file up to this offset.
    pub(super) data_end: u32,
    pub(super) keys_end: u32,
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) id: SegmentId,
    /// Names the segment in the index, until the store closes.
    pub(super) number: u32,
    pub(super) data: Arc<dyn SegmentFile>,
    seed: u64,
    /// The end of the last frame.
    end: AtomicU32,
    listed: Mutex<Listed>,
}

impl Segment {
    pub(super) fn new(id: SegmentId, number: u32, salt: u64, data: Arc<dyn SegmentFile>) -> Arc<Self> {
        let seed = hash(salt, [id.generation, id.part].map(u32::to_le_bytes).as_flattened());
        Arc::new(Self { id, number, data, seed, end: AtomicU32::new(0), listed: Mutex::default() })
    }

    pub(super) fn end(&self) -> u32 {
        self.end.load(Ordering::Acquire)
    }

    pub(super) fn set_end(&self, end: u32) {
        self.end.store(end, Ordering::Release);
    }

    pub(super) fn listed(&self) -> Listed {
        *lock(&self.listed)
    }

    pub(super) fn set_listed(&self, listed: Listed) {
        *lock(&self.listed) = listed;
    }

    pub(super) const fn entry_seed(&self, offset: u32) -> u64 {
        seed_at(self.seed, offset)
    }

    /// The frame that follows the last one.
    pub(super) fn next_frame(&self, capacity_bytes: usize) -> NewFrame {
        NewFrame::at(self.seed, self.end(), capacity_bytes)
    }

    pub(super) fn window(&self, limit: u32) -> Result<Window<'_>, StorageError> {
        Window::new(&*self.data, self.seed, limit)
    }

    /// Returns no bytes if the file was cut short.
    pub(super) fn read(&self, extent: Extent) -> Result<Vec<u8>, StorageError> {
        let mut bytes = vec![0; extent.bytes as usize];
        match self.data.read(extent.offset.into(), &mut bytes) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Vec::new()),
            Err(error) => Err(StorageError::Failed(error)),
        }
    }

    /// Visits the entries that the keys file lists below `limit`, each with its offset, until a frame does not verify.
    pub(super) fn read_keys(
        &self,
        folder: &dyn SegmentFolder,
        limit: u32,
        mut visit: impl FnMut(Heads) -> Result<(), StorageError>,
    ) -> Result<Listed, StorageError> {
        let mut listed = Listed::default();
        let Some(keys) = folder.open(&self.id.keys_name()).map_err(unopened)? else { return Ok(listed) };
        let mut window = Window::new(&*keys, !self.seed, u32::MAX)?;
        while let Some((payload, keys_end)) = window.frame(listed.keys_end)?
            && let Some((range, heads)) = decode_heads(payload)
            && range.start == listed.data_end
            && range.end <= limit
        {
            visit(heads)?;
            listed = Listed { data_end: range.end, keys_end };
        }
        Ok(listed)
    }

    /// Extends the keys file up to `end`, which must be durable.
    pub(super) fn list(&self, folder: &dyn SegmentFolder, end: u32) -> Result<(), StorageError> {
        let mut listed = self.listed();
        if listed.data_end >= end {
            return Ok(());
        }
        let name = self.id.keys_name();
        let existing = if listed.keys_end > 0 { folder.open(&name).map_err(unopened)? } else { None };
        let keys = match existing {
            Some(keys) => keys,
            None => {
                listed = Listed::default();
                let keys = folder.create(&name).map_err(unopened)?;
                self.set_listed(listed);
                folder.sync().map(|()| keys).map_err(StorageError::Failed)?
            }
        };
        let mut window = self.window(end)?;
        while listed.data_end < end {
            let (payload, data_end) = self.encode_heads(&mut window, listed.data_end..end)?;
            let frame = frame_of(!self.seed, listed.keys_end, &payload);
            keys.write(listed.keys_end.into(), &frame).map_err(full_or_failed)?;
            listed = Listed { data_end, keys_end: listed.keys_end + narrow(frame.len()) };
        }
        keys.sync().map_err(StorageError::Failed)?;
        self.set_listed(listed);
        Ok(())
    }

    /// Lists the first frames of `range`, and returns where they end.
    fn encode_heads(&self, window: &mut Window<'_>, range: Range<u32>) -> Result<(Vec<u8>, u32), StorageError> {
        let (mut heads, mut offset, mut entry_end) = (Vec::new(), range.start, range.start);
        while offset < range.end && heads.len() < HEADS_BYTES {
            let damaged = || StorageError::Corrupt(format!("a commit in {} does not verify", self.id.data_name()));
            let (payload, next) = window.frame(offset)?.ok_or_else(damaged)?;
            let list = |at: u32, head: Head, bytes: &[u8]| {
                let start = offset + narrow(HEADER_BYTES) + at;
                put_number(&mut heads, (start - entry_end).into());
                heads.extend_from_slice(bytes);
                entry_end = start + narrow(head.entry_bytes);
            };
            for_each_head(payload, list).then_some(()).ok_or_else(damaged)?;
            offset = next;
        }
        let mut payload = Vec::new();
        put_number(&mut payload, range.start.into());
        put_number(&mut payload, offset.into());
        payload.extend(lz4_flex::compress_prepend_size(&heads));
        Ok((payload, offset))
    }
}

fn decode_heads(mut payload: &[u8]) -> Option<(Range<u32>, Heads)> {
    let range: Range<u32> = take_number(&mut payload)?..take_number(&mut payload)?;
    let plain = lz4_flex::decompress_size_prepended(payload).ok()?;
    let (mut rest, mut heads, mut entry_end) = (plain.as_slice(), Vec::new(), range.start);
    while !rest.is_empty() {
        let offset = entry_end.checked_add(take_number(&mut rest)?)?;
        let head = Head::parse(rest)?;
        rest = &rest[head.head_bytes..];
        entry_end = offset.checked_add(head.entry_bytes.try_into().ok()?)?;
        heads.push((offset, head));
    }
    Some((range, heads))
}
