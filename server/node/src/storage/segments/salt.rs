//! Keeps a copy of the salt in each data file, so that segments stay readable without a manifest.
//!
//! The *salt* is a random number of the store that seeds the checksums of all its segments.
//!
//! The copy is the file's first entry. It removes a row of [`Table::Meta`] that never exists, and the row's key holds the
//! salt. A release that does not know the entry therefore replays it without any effect.

use std::collections::BTreeSet;

use knot_engine::storage::Table;

use super::entry::{Cell, put_entries};
use super::files::{SegmentFile, SegmentFolder};
use super::frame::{HEADER_BYTES, NewFrame};
use super::manifest::COPY_NAMES;
use super::rows::{Group, RECORD};
use super::segment::{Segment, SegmentId};
use crate::storage::error::{StorageError, open_error};

const PREFIX: &[u8] = b"salt/";
/// In a data file, the entry's kind and the length of its key come first.
const OFFSET_IN_DATA: usize = HEADER_BYTES + 2 + PREFIX.len();
/// In a manifest, the format's number comes first.
const OFFSET_IN_MANIFEST: usize = HEADER_BYTES + 1;
/// Files of other stores, or noise, must not make the search quadratic.
const CANDIDATES_MAX: usize = 16;

/// Appends the entry that holds the salt. `frame` must be the empty first frame of a data file.
pub(super) fn put_copy(frame: &mut NewFrame, salt: u64) {
    let group = Group::Single(Table::Meta, [PREFIX, &salt.to_le_bytes()].concat().into());
    put_entries(frame, &group, &[Cell::Removed(RECORD..RECORD + 1)]);
}

pub(super) fn is_copy(group: &Group) -> bool {
    matches!(group, Group::Single(Table::Meta, key) if key.starts_with(PREFIX))
}

/// Finds the salt of a store without an intact manifest. A candidate is right if a segment's first frame verifies with
/// it. If segments disagree, the newest wins.
pub(super) fn find(folder: &dyn SegmentFolder, segments: &BTreeSet<SegmentId>) -> Result<Option<u64>, StorageError> {
    let candidates = read_candidates(folder, segments)?;
    for id in segments.iter().rev() {
        let Some(data) = folder.open(&id.data_name()).map_err(open_error)? else { continue };
        for salt in &candidates {
            if Segment::new(*id, 0, *salt, data.clone()).begins_to_verify(folder)? {
                return Ok(Some(*salt));
            }
        }
    }
    Ok(None)
}

/// The distinct, unverified salts in the damaged manifests and in the data files.
fn read_candidates(folder: &dyn SegmentFolder, segments: &BTreeSet<SegmentId>) -> Result<Vec<u64>, StorageError> {
    let manifests = COPY_NAMES.map(|name| (name.to_owned(), OFFSET_IN_MANIFEST));
    let data_files = segments.iter().rev().map(|id| (id.data_name(), OFFSET_IN_DATA));

    let mut candidates = Vec::new();
    for (name, offset) in manifests.into_iter().chain(data_files) {
        let Some(file) = folder.open(&name).map_err(open_error)? else { continue };
        let Some(salt) = read_at(&*file, offset) else { continue };
        if candidates.len() < CANDIDATES_MAX && !candidates.contains(&salt) {
            candidates.push(salt);
        }
    }
    Ok(candidates)
}

/// Reads the salt at `offset`. In a data file it must follow [`PREFIX`], because release 0.1.1 wrote no copy.
fn read_at(file: &dyn SegmentFile, offset: usize) -> Option<u64> {
    let mut start = vec![0; offset + size_of::<u64>()];
    file.read(0, &mut start).ok()?;
    let (before, salt) = start.split_last_chunk()?;
    (offset == OFFSET_IN_MANIFEST || before.ends_with(PREFIX)).then(|| u64::from_le_bytes(*salt))
}
