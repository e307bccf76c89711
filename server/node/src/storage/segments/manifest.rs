//! The manifest says which segments make up the store, so that a lost file is noticed and a leftover is ignored.
//!
//! It has two copies, which are overwritten in place, one after the other. One of them survives any power cut, and a
//! change is relied on only once both have it, so damage to either costs nothing.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::files::SegmentFolder;
use super::frame::{Window, encode_frame, put_bytes, put_number, take_bytes, take_number};
use super::segment::SegmentId;
use crate::marks::sometimes;
use crate::storage::error::{StorageError, full_or_failed, open_error};
use crate::storage::names::FORMAT_VERSION;

pub(in crate::storage) const COPY_NAMES: [&str; 2] = ["manifest-a", "manifest-b"];

/// The keys of `reached` and `doubted_until`. Both are encoded like entries of `spares`, so that release 51b150e7,
/// which lacks these fields, can still read the manifest.
const REACHED_KEY: &[u8] = b"manifest/reached";
const DOUBTED_KEY: &[u8] = b"manifest/doubted";

/// The seed of the manifest's own checksums. It cannot be the salt, which is known only once the manifest is read.
const SEED: u64 = 0;

/// What a manifest records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    /// Seeds every checksum outside the manifest.
    pub(super) salt: u64,
    /// The highest generation that any segment has had. Each segment that takes commits begins a new one.
    pub(super) generation: u32,
    /// The store's segments, each with its end, or with `None` while it takes commits.
    pub(super) segments: BTreeMap<SegmentId, Option<u32>>,
    /// Copies of the rows that no peer can supply.
    pub(super) spares: BTreeMap<Bytes, Bytes>,
    /// Recovery has discarded damaged commits. The flag stays set until a durable row tells the engine of that loss.
    pub(super) has_lost_commits: bool,
    /// With `has_lost_commits`: the lost commits may have changed any document up to this index position.
    pub(super) doubted_until: Option<u64>,
    /// The segment and offset that the commits had reached at the last checkpoint, when the spares were copied. Without
    /// it, a segment that still takes commits could lose its end unnoticed.
    pub(super) reached: Option<(SegmentId, u32)>,
}

/// The manifest of an open store, and what is known about its two files.
#[derive(Debug)]
pub(super) struct Manifest {
    folder: Arc<dyn SegmentFolder>,
    /// What the next save writes. Never undo a change after a failed save, because one copy may already have it.
    pub(super) contents: Contents,
    /// What both copies are known to hold durably.
    saved: Option<Contents>,
    /// Counts the saves. Of two intact copies, the one with the higher count is current.
    saves: u64,
    /// The copy that may be outdated or torn, and is therefore overwritten first.
    next_copy: usize,
    /// The other copy may be only in the page cache, because the last process may have died before its sync.
    is_other_unsynced: bool,
}

/// One intact copy, as it was read from its file.
struct ManifestCopy {
    saves: u64,
    contents: Contents,
}

impl Manifest {
    pub(super) fn create(folder: Arc<dyn SegmentFolder>, salt: u64) -> Result<(), StorageError> {
        Self::unsaved(folder, Contents { salt, ..Contents::default() }).save()
    }

    pub(super) const fn unsaved(folder: Arc<dyn SegmentFolder>, contents: Contents) -> Self {
        Self { folder, contents, saved: None, saves: 0, next_copy: 0, is_other_unsynced: false }
    }

    /// Reads the newer intact copy. Returns `None` if neither copy verifies.
    pub(super) fn read(folder: Arc<dyn SegmentFolder>) -> Result<Option<Self>, StorageError> {
        let copies = [read_copy(&*folder, COPY_NAMES[0])?, read_copy(&*folder, COPY_NAMES[1])?];
        let damaged = COPY_NAMES.into_iter().zip(&copies).find(|(_, copy)| copy.is_none()).map(|(name, _)| name);
        let intact = copies.into_iter().enumerate().filter_map(|(number, copy)| Some((number, copy?)));
        let Some((number, newest)) = intact.max_by_key(|(_, copy)| copy.saves) else { return Ok(None) };
        if let Some(name) = damaged {
            tracing::warn!("{name} is missing or does not verify: using the other copy");
            sometimes!("store manifest copy lost");
        }

        // A save tears a copy only once the other is durable.
        let is_other_unsynced = damaged.is_none();

        // After a failed sync, what was just read may exist only in the page cache. So it counts as unsaved.
        let ManifestCopy { saves, contents } = newest;
        Ok(Some(Self { folder, contents, saved: None, saves, next_copy: 1 - number, is_other_unsynced }))
    }

    /// Writes both copies durably, unless they are current.
    pub(super) fn save(&mut self) -> Result<(), StorageError> {
        if self.saved.as_ref() == Some(&self.contents) {
            return Ok(());
        }

        // Otherwise one power cut could tear both copies.
        if self.is_other_unsynced {
            rewrite_copy(&*self.folder, COPY_NAMES[1 - self.next_copy])?;
            self.is_other_unsynced = false;
        }

        self.saved = None;
        self.saves += 1;
        sometimes!("store manifest due");
        let frame = encode_frame(SEED, 0, &encode(self.saves, &self.contents));
        for _ in COPY_NAMES {
            write_copy(&*self.folder, COPY_NAMES[self.next_copy], &frame)?;
            self.next_copy = 1 - self.next_copy;
            sometimes!("store manifest synced");
        }

        self.saved = Some(self.contents.clone());
        Ok(())
    }

    /// Reads both copies back, and saves them again if one is damaged.
    pub(super) fn scrub(&mut self) -> Result<(), StorageError> {
        for (number, name) in COPY_NAMES.into_iter().enumerate() {
            if self.saved.is_some() && read_copy(&*self.folder, name)?.map(|copy| copy.contents) != self.saved {
                tracing::warn!("the scrub found damage in {name}, and restores it");
                self.saved = None;
                self.next_copy = number;
                sometimes!("store manifest restored");
            }
        }
        self.save()
    }
}

/// Returns `None` if the copy is missing or damaged.
fn read_copy(folder: &dyn SegmentFolder, name: &str) -> Result<Option<ManifestCopy>, StorageError> {
    let Some(file) = folder.open(name).map_err(open_error)? else { return Ok(None) };
    let mut window = Window::new(&*file, SEED, u32::MAX)?;
    let Some((mut payload, _)) = window.frame(0)? else { return Ok(None) };
    match take_number(&mut payload) {
        Some(found) if found != FORMAT_VERSION => Err(StorageError::Version { found, known: FORMAT_VERSION }),
        _ => Ok(decode(payload)),
    }
}

/// Makes a copy durable as it is. A sync alone would not do, because a failed one leaves the pages marked clean.
fn rewrite_copy(folder: &dyn SegmentFolder, name: &str) -> Result<(), StorageError> {
    let Some(file) = folder.open(name).map_err(open_error)? else { return Ok(()) };
    let mut window = Window::new(&*file, SEED, u32::MAX)?;
    let Some((payload, _)) = window.frame(0)? else { return Ok(()) };
    write_copy(folder, name, &encode_frame(SEED, 0, payload))
}

fn write_copy(folder: &dyn SegmentFolder, name: &str, frame: &[u8]) -> Result<(), StorageError> {
    let file = match folder.open(name).map_err(open_error)? {
        Some(file) => file,
        None => {
            let file = folder.create(name).map_err(open_error)?;
            sometimes!("store manifest created");
            folder.sync().map_err(StorageError::Failed)?;
            file
        }
    };

    file.write(0, frame).map_err(full_or_failed)?;
    sometimes!("store manifest written");
    // Cut off the rest of a longer, older manifest. Its spares can name documents that a leaf must erase.
    if file.size_bytes().map_err(StorageError::Failed)? > frame.len() as u64 {
        file.truncate(frame.len() as u64).map_err(full_or_failed)?;
    }
    file.sync().map_err(StorageError::Failed)
}

/// Encodes the payload of a manifest. `docs/protocol.md` has the layout.
fn encode(saves: u64, contents: &Contents) -> Vec<u8> {
    let Contents { salt, generation, segments, spares, has_lost_commits, doubted_until, reached } = contents;
    let mut out = Vec::new();
    put_number(&mut out, FORMAT_VERSION.into());
    out.extend(salt.to_le_bytes());
    for number in [saves, (*generation).into(), (*has_lost_commits).into(), segments.len() as u64] {
        put_number(&mut out, number);
    }

    for (id, end) in segments {
        // An end is stored plus one, so that 0 can stand for a segment that still takes commits.
        for number in [id.generation, id.part, end.map_or(0, |end| end + 1)] {
            put_number(&mut out, number.into());
        }
    }

    for (key, value) in spares {
        put_bytes(&mut out, key);
        put_bytes(&mut out, value);
    }
    if let Some((id, end)) = *reached {
        put_bytes(&mut out, REACHED_KEY);
        put_bytes(&mut out, [id.generation, end].map(u32::to_le_bytes).as_flattened());
    }
    if let Some(sequence) = *doubted_until {
        put_bytes(&mut out, DOUBTED_KEY);
        put_bytes(&mut out, &sequence.to_le_bytes());
    }
    out
}

/// Decodes what follows the format's number.
fn decode(mut rest: &[u8]) -> Option<ManifestCopy> {
    let salt = u64::from_le_bytes(rest.split_off(..8)?.try_into().ok()?);
    let saves = take_number(&mut rest)?;
    let generation = take_number(&mut rest)?;
    let has_lost_commits = take_number::<u8>(&mut rest)? != 0;
    let mut contents = Contents { salt, generation, has_lost_commits, ..Contents::default() };

    for _ in 0..take_number::<u32>(&mut rest)? {
        let id = SegmentId { generation: take_number(&mut rest)?, part: take_number(&mut rest)? };
        contents.segments.insert(id, take_number::<u32>(&mut rest)?.checked_sub(1));
    }

    while !rest.is_empty() {
        let key = take_bytes(&mut rest)?;
        let value = take_bytes(&mut rest)?;
        if key == REACHED_KEY {
            let [generation, end] = <[[u8; 4]; 2]>::try_from(value.as_chunks::<4>().0).ok()?.map(u32::from_le_bytes);
            contents.reached = Some((SegmentId { generation, part: 0 }, end));
        } else if key == DOUBTED_KEY {
            let sequence = u64::from_le_bytes(value.try_into().ok()?);
            if has_lost_commits {
                contents.doubted_until = Some(sequence);
            }
        } else {
            contents.spares.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        }
    }
    Some(ManifestCopy { saves, contents })
}
