//! One segment: a data file of frames, and a keys file that repeats the heads of their entries.
//!
//! If damage hid a row's latest version, an older one would come back. The keys file prevents that: it still says which
//! rows the damaged entries held. In turn, the data file can rebuild a damaged keys file. The keys file consists of
//! frames too, each of which lists the next part of the data file:
//!
//! ```text
//! start | end | LZ4((gap to the previous entry | head)*)
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use super::entry::{Head, for_each_head};
use super::files::{SegmentFile, SegmentFolder};
use super::frame::{HEADER_BYTES, NewFrame, Window, frame_of, hash, narrow, put_number, seed_at, take_number};
use super::index::Extent;
use super::{lock, salt};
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
    pub(in crate::storage) fn of_file(name: &str) -> Option<Self> {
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

/// The payload of a frame of the keys file.
#[derive(Debug)]
pub(super) struct Listing {
    /// It lists the data file up to this offset.
    pub(super) data_end: u32,
    payload: Vec<u8>,
}

/// By the offset at which each begins in the data file.
pub(super) type Listings = BTreeMap<u32, Listing>;

impl Listing {
    fn new(range: &Range<u32>, heads: &[u8]) -> Self {
        let mut payload = Vec::new();
        put_number(&mut payload, range.start.into());
        put_number(&mut payload, range.end.into());
        payload.extend(lz4_flex::compress_prepend_size(heads));
        Self { data_end: range.end, payload }
    }

    /// Says that a part of the data file holds nothing.
    pub(super) fn empty(range: &Range<u32>) -> Self {
        Self::new(range, &[])
    }

    pub(super) fn heads(&self) -> Heads {
        decode_heads(&self.payload).map(|(_, heads)| heads).unwrap_or_default()
    }
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) id: SegmentId,
    /// Names the segment in the index, until the store closes.
    pub(super) number: u32,
    pub(super) data: Arc<dyn SegmentFile>,
    salt: u64,
    seed: u64,
    /// The end of the last frame.
    end: AtomicU32,
    listed: Mutex<Listed>,
    /// Recovery has replayed these in place of the data file's frames, which may be damaged.
    substitutes: OnceLock<Listings>,
}

impl Segment {
    pub(super) fn new(id: SegmentId, number: u32, salt: u64, data: Arc<dyn SegmentFile>) -> Arc<Self> {
        let seed = hash(salt, [id.generation, id.part].map(u32::to_le_bytes).as_flattened());
        let (end, listed) = (AtomicU32::new(0), Mutex::default());
        Arc::new(Self { id, number, data, salt, seed, end, listed, substitutes: OnceLock::new() })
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

    /// Call at most once, before the keys file is extended.
    pub(super) fn set_substitutes(&self, listings: Listings) {
        self.substitutes.get_or_init(|| listings);
    }

    /// Whether the first frame of either file verifies.
    pub(super) fn begins_to_verify(&self, folder: &dyn SegmentFolder) -> Result<bool, StorageError> {
        if self.window(u32::MAX)?.frame(0)?.is_some() {
            return Ok(true);
        }
        let Some(keys) = folder.open(&self.id.keys_name()).map_err(unopened)? else { return Ok(false) };
        Ok(Window::new(&*keys, !self.seed, u32::MAX)?.frame(0)?.is_some())
    }

    pub(super) const fn entry_seed(&self, offset: u32) -> u64 {
        seed_at(self.seed, offset)
    }

    /// The frame that follows the last one.
    pub(super) fn next_frame(&self, capacity_bytes: usize) -> NewFrame {
        let mut frame = NewFrame::at(self.seed, self.end(), capacity_bytes);
        if self.end() == 0 {
            salt::put_copy(&mut frame, self.salt);
        }
        frame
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

    /// The intact frames of the keys file behind `offset`, where [`Segment::read_keys`] has stopped.
    pub(super) fn listings_after(
        &self,
        folder: &dyn SegmentFolder,
        mut offset: u32,
        limit: u32,
    ) -> Result<Listings, StorageError> {
        let mut listings = Listings::new();
        let Some(keys) = folder.open(&self.id.keys_name()).map_err(unopened)? else { return Ok(listings) };
        let mut window = Window::new(&*keys, !self.seed, u32::MAX)?;
        while let Some(start) = window.frame_after(offset)?
            && let Some((payload, end)) = window.frame(start)?
        {
            if let Some((range, _)) = decode_heads(payload).filter(|(range, _)| range.end <= limit) {
                listings.insert(range.start, Listing { data_end: range.end, payload: payload.to_vec() });
            }
            offset = end - 1;
        }
        Ok(listings)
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
            let (start, encoded) = (listed.data_end, &mut None);
            let Listing { data_end, ref payload } =
                *match self.substitutes.get().and_then(|all| all.range(start..).next()) {
                    Some((at, substitute)) if *at == start => substitute,
                    next => &*encoded.insert(self.encode_heads(&mut window, start..next.map_or(end, |(at, _)| *at))?),
                };
            let frame = frame_of(!self.seed, listed.keys_end, payload);
            keys.write(listed.keys_end.into(), &frame).map_err(full_or_failed)?;
            listed = Listed { data_end, keys_end: listed.keys_end + narrow(frame.len()) };
        }
        keys.sync().map_err(StorageError::Failed)?;
        self.set_listed(listed);
        Ok(())
    }

    /// Lists the first frames of `range`.
    fn encode_heads(&self, window: &mut Window<'_>, range: Range<u32>) -> Result<Listing, StorageError> {
        let (mut heads, mut offset, mut entry_end) = (Vec::new(), range.start, range.start);
        while offset < range.end && heads.len() < HEADS_BYTES {
            let damaged = || StorageError::Corrupt(format!("a commit in {} does not verify", self.id.data_name()));
            let (payload, next) = window.frame(offset)?.ok_or_else(damaged)?;
            let list = |at: u32, head: Head, bytes: &[u8]| {
                if salt::is_copy(&head.group) {
                    return;
                }
                let start = offset + narrow(HEADER_BYTES) + at;
                put_number(&mut heads, (start - entry_end).into());
                heads.extend_from_slice(bytes);
                entry_end = start + narrow(head.entry_bytes);
            };
            for_each_head(payload, list).then_some(()).ok_or_else(damaged)?;
            offset = next;
        }
        Ok(Listing::new(&(range.start..offset), &heads))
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
