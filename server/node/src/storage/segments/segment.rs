//! One segment: a data file of frames, and a keys file that repeats the heads of their entries.
//!
//! If damage hid a row's latest version, an older one would come back. The keys file prevents that: it still says which
//! rows the damaged entries held. In turn, the data file can rebuild a damaged keys file. The keys file consists of
//! frames too, each of which lists the next part of the data file:
//!
//! ```text
//! start | end | LZ4((gap to the previous entry | head)*)
//! ```
//!
//! A *frame* is one checksummed write. An *entry* holds the rows of one document that were written together. Its *head*
//! names these rows, without their content.
//!
//! A *listing* is the payload of one frame of the keys file. Commits write only the data file, and
//! [`Segment::extend_keys`] later lists its durable part.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use knot_engine::knob;

use super::entry::{Head, for_each_head};
use super::files::{SegmentFile, SegmentFolder};
use super::frame::{HEADER_BYTES, NewFrame, Window, encode_frame, hash, put_number, seed_at, take_number, to_u32};
use super::index::Extent;
use super::{lock, salt};
use crate::marks::sometimes;
use crate::storage::error::{StorageError, full_or_failed, open_error};

/// A frame of the keys file ends once its heads reach this size.
const HEADS_BYTES: usize = 256 << 10;

/// Heads of entries, each with the offset of its entry in the data file.
pub(super) type Heads = Vec<(u32, Head)>;

/// Orders the segments. Recovery replays them in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::storage) struct SegmentId {
    /// Grows by one with each segment that commits start.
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
    pub(in crate::storage) fn from_file_name(name: &str) -> Option<Self> {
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
pub(super) struct KeysProgress {
    /// The keys file lists the data file up to this offset.
    pub(super) data_end: u32,
    /// The end of the last frame in the keys file.
    pub(super) keys_end: u32,
}

/// The payload of a frame of the keys file.
#[derive(Clone, Debug)]
pub(super) struct Listing {
    /// It lists the data file up to this offset.
    pub(super) data_end: u32,
    payload: Vec<u8>,
}

/// Listings by the offset in the data file at which each begins.
pub(super) type Listings = BTreeMap<u32, Listing>;

impl Listing {
    fn new(range: &Range<u32>, heads: &[u8]) -> Self {
        let mut payload = Vec::new();
        put_number(&mut payload, range.start.into());
        put_number(&mut payload, range.end.into());
        payload.extend(lz4_flex::block::compress_prepend_size(heads));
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

/// An open segment. Only its data file stays open.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) id: SegmentId,
    /// Names the segment in the index, until the store closes.
    pub(super) number: u32,
    pub(super) data: Arc<dyn SegmentFile>,
    /// The store's random number, from which all checksum seeds derive.
    salt: u64,
    /// Seeds the checksums of the data file.
    seed: u64,
    /// The end of the last frame.
    end: AtomicU32,
    keys_progress: Mutex<KeysProgress>,
    /// Recovery has replayed these in place of the data file's frames, which may be damaged.
    substitutes: OnceLock<Listings>,
}

impl Segment {
    pub(super) fn new(id: SegmentId, number: u32, salt: u64, data: Arc<dyn SegmentFile>) -> Arc<Self> {
        let seed = hash(salt, [id.generation, id.part].map(u32::to_le_bytes).as_flattened());
        Arc::new(Self {
            id,
            number,
            data,
            salt,
            seed,
            end: AtomicU32::new(0),
            keys_progress: Mutex::default(),
            substitutes: OnceLock::new(),
        })
    }

    pub(super) fn end(&self) -> u32 {
        self.end.load(Ordering::Acquire)
    }

    pub(super) fn set_end(&self, end: u32) {
        self.end.store(end, Ordering::Release);
    }

    pub(super) fn keys_progress(&self) -> KeysProgress {
        *lock(&self.keys_progress)
    }

    pub(super) fn set_keys_progress(&self, progress: KeysProgress) {
        *lock(&self.keys_progress) = progress;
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
        let Some(keys) = self.open_keys(folder)? else { return Ok(false) };
        Ok(self.keys_window(&*keys)?.frame(0)?.is_some())
    }

    pub(super) const fn entry_seed(&self, offset: u32) -> u64 {
        seed_at(self.seed, offset)
    }

    /// Seeds the checksums of the keys file.
    const fn keys_seed(&self) -> u64 {
        !self.seed
    }

    /// Returns `None` if the segment has no keys file.
    fn open_keys(&self, folder: &dyn SegmentFolder) -> Result<Option<Arc<dyn SegmentFile>>, StorageError> {
        folder.open(&self.id.keys_name()).map_err(open_error)
    }

    /// A buffered reader of the whole keys file.
    fn keys_window<'a>(&self, keys: &'a dyn SegmentFile) -> Result<Window<'a>, StorageError> {
        Window::new(keys, self.keys_seed(), u32::MAX)
    }

    /// Begins the frame that will follow the last one of the data file.
    pub(super) fn next_frame(&self, capacity_bytes: usize) -> NewFrame {
        let mut frame = NewFrame::new(self.seed, self.end(), capacity_bytes);
        // A data file begins with a copy of the salt, so that it stays readable without the store's manifest.
        if self.end() == 0 {
            salt::put_copy(&mut frame, self.salt);
        }
        frame
    }

    /// A buffered reader of the data file up to `limit`.
    pub(super) fn window(&self, limit: u32) -> Result<Window<'_>, StorageError> {
        Window::new(&*self.data, self.seed, limit)
    }

    /// Reads one entry, or several neighbours. Returns no bytes if the file was cut short.
    pub(super) fn read(&self, extent: Extent) -> Result<Vec<u8>, StorageError> {
        let mut bytes = vec![0; extent.bytes as usize];
        match self.data.read(extent.offset.into(), &mut bytes) {
            Ok(()) => Ok(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(Vec::new()),
            Err(error) => Err(StorageError::Failed(error)),
        }
    }

    /// Like [`Segment::read`], from the page cache. Returns `None` if that needs the disk or fails.
    pub(super) fn read_cached(&self, extent: Extent) -> Option<Vec<u8>> {
        let mut bytes = vec![0; extent.bytes as usize];
        self.data.read_cached(extent.offset.into(), &mut bytes).then_some(bytes)
    }

    /// Visits the entries that the keys file lists below `limit`, each with its offset, until a frame does not verify.
    pub(super) fn read_keys(
        &self,
        folder: &dyn SegmentFolder,
        limit: u32,
        mut visit: impl FnMut(Heads) -> Result<(), StorageError>,
    ) -> Result<KeysProgress, StorageError> {
        let mut progress = KeysProgress::default();
        let Some(keys) = self.open_keys(folder)? else { return Ok(progress) };

        let mut window = self.keys_window(&*keys)?;
        while let Some((payload, keys_end)) = window.frame(progress.keys_end)?
            && let Some((range, heads)) = decode_heads(payload)
            && range.start == progress.data_end
            && range.end <= limit
        {
            visit(heads)?;
            progress = KeysProgress { data_end: range.end, keys_end };
        }
        Ok(progress)
    }

    /// The intact frames of the keys file behind `offset`, where [`Segment::read_keys`] has stopped.
    pub(super) fn listings_after(
        &self,
        folder: &dyn SegmentFolder,
        mut offset: u32,
        limit: u32,
    ) -> Result<Listings, StorageError> {
        let mut listings = Listings::new();
        let Some(keys) = self.open_keys(folder)? else { return Ok(listings) };

        let mut window = self.keys_window(&*keys)?;
        while let Some(start) = window.frame_after(offset)?
            && let Some((payload, end)) = window.frame(start)?
        {
            if let Some((range, _)) = decode_heads(payload)
                && range.end <= limit
            {
                listings.insert(range.start, Listing { data_end: range.end, payload: payload.to_vec() });
            }

            // The search starts one byte after this offset, so it finds a frame that follows directly.
            offset = end - 1;
        }
        Ok(listings)
    }

    /// Extends the keys file up to `end`, which must be durable.
    pub(super) fn extend_keys(&self, folder: &dyn SegmentFolder, end: u32) -> Result<(), StorageError> {
        let progress = self.keys_progress();
        if progress.data_end >= end {
            return Ok(());
        }

        let (keys, mut progress) = self.open_or_create_keys(folder, progress)?;
        let mut window = self.window(end)?;
        while progress.data_end < end {
            let listing = self.next_listing(&mut window, progress.data_end..end)?;
            let frame = encode_frame(self.keys_seed(), progress.keys_end, &listing.payload);
            keys.write(progress.keys_end.into(), &frame).map_err(full_or_failed)?;
            progress = KeysProgress { data_end: listing.data_end, keys_end: progress.keys_end + to_u32(frame.len()) };
        }

        sometimes!("store keys written");
        keys.sync().map_err(StorageError::Failed)?;
        sometimes!("store keys synced");
        self.set_keys_progress(progress);
        Ok(())
    }

    /// Returns the keys file and where to continue it: at `progress`, or at its start if it had to be created.
    fn open_or_create_keys(
        &self,
        folder: &dyn SegmentFolder,
        progress: KeysProgress,
    ) -> Result<(Arc<dyn SegmentFile>, KeysProgress), StorageError> {
        if progress.keys_end > 0
            && let Some(keys) = self.open_keys(folder)?
        {
            return Ok((keys, progress));
        }

        let keys = folder.create(&self.id.keys_name()).map_err(open_error)?;
        self.set_keys_progress(KeysProgress::default());
        sometimes!("store keys created");
        folder.sync().map_err(StorageError::Failed)?;
        Ok((keys, KeysProgress::default()))
    }

    /// The listing that starts `range`. A substitute takes precedence over the data file, so that the keys file says
    /// what recovery has replayed.
    fn next_listing(&self, window: &mut Window<'_>, range: Range<u32>) -> Result<Cow<'_, Listing>, StorageError> {
        let next_substitute = self.substitutes.get().and_then(|substitutes| substitutes.range(range.start..).next());
        let end = match next_substitute {
            Some((start, substitute)) if *start == range.start => return Ok(Cow::Borrowed(substitute)),
            Some((start, _)) => *start,
            None => range.end,
        };
        Ok(Cow::Owned(self.encode_heads(window, range.start..end)?))
    }

    /// Lists the first frames of `range`.
    fn encode_heads(&self, window: &mut Window<'_>, range: Range<u32>) -> Result<Listing, StorageError> {
        let mut heads = Vec::new();
        let mut offset = range.start;
        let mut previous_entry_end = range.start;

        while offset < range.end && heads.len() < knob!("store_listing_bytes", HEADS_BYTES) {
            let Some((payload, next)) = window.frame(offset)? else { return Err(self.damaged_commit()) };
            let is_parsed = for_each_head(payload, |at, head, head_bytes| {
                // The copy of the salt holds no row.
                if salt::is_copy(&head.group) {
                    return;
                }

                let entry_start = offset + to_u32(HEADER_BYTES) + at;
                put_number(&mut heads, (entry_start - previous_entry_end).into());
                heads.extend_from_slice(head_bytes);
                previous_entry_end = entry_start + to_u32(head.entry_bytes);
            });
            if !is_parsed {
                return Err(self.damaged_commit());
            }
            offset = next;
        }

        Ok(Listing::new(&(range.start..offset), &heads))
    }

    fn damaged_commit(&self) -> StorageError {
        StorageError::Corrupt(format!("a commit in {} does not verify", self.id.data_name()))
    }
}

/// Decodes a frame of the keys file into the part of the data file that it lists, and the heads in that part.
fn decode_heads(mut payload: &[u8]) -> Option<(Range<u32>, Heads)> {
    let range: Range<u32> = take_number(&mut payload)?..take_number(&mut payload)?;
    let plain = lz4_flex::block::decompress_size_prepended(payload).ok()?;

    let mut rest = plain.as_slice();
    let mut heads = Vec::new();
    let mut entry_end = range.start;
    while !rest.is_empty() {
        let offset = entry_end.checked_add(take_number(&mut rest)?)?;
        let head = Head::parse(rest)?;
        rest = &rest[head.head_bytes..];
        entry_end = offset.checked_add(head.entry_bytes.try_into().ok()?)?;
        heads.push((offset, head));
    }
    Some((range, heads))
}
