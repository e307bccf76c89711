//! Keeps a copy of the salt in each data file, so that segments stay readable without a manifest.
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
use crate::storage::error::{StorageError, unopened};

const PREFIX: &[u8] = b"salt/";
/// In a data file, the entry's kind and the length of its key come first.
const OFFSET_IN_DATA: usize = HEADER_BYTES + 2 + PREFIX.len();
/// In a manifest, the format's number comes first.
const OFFSET_IN_MANIFEST: usize = HEADER_BYTES + 1;
/// Files of other stores, or noise, must not make the search quadratic.
const CANDIDATES_MAX: usize = 16;

pub(super) fn put_copy(frame: &mut NewFrame, salt: u64) {
    let group = Group::Single(Table::Meta, [PREFIX, &salt.to_le_bytes()].concat().into());
    put_entries(frame, &group, &[Cell::Removed(RECORD..RECORD + 1)]);
}

pub(super) fn is_copy(group: &Group) -> bool {
    matches!(group, Group::Single(Table::Meta, key) if key.starts_with(PREFIX))
}

/// The salt with which the newest possible segment begins to verify. A damaged manifest may still have it too.
pub(super) fn find(folder: &dyn SegmentFolder, segments: &BTreeSet<SegmentId>) -> Result<Option<u64>, StorageError> {
    let mut candidates = Vec::new();
    let manifests = COPY_NAMES.map(|name| (name.to_owned(), OFFSET_IN_MANIFEST));
    for (name, offset) in manifests.into_iter().chain(segments.iter().rev().map(|id| (id.data_name(), OFFSET_IN_DATA)))
    {
        let salt = folder.open(&name).map_err(unopened)?.and_then(|file| read_at(&*file, offset));
        candidates.extend(salt.filter(|salt| candidates.len() < CANDIDATES_MAX && !candidates.contains(salt)));
    }
    for id in segments.iter().rev() {
        let Some(data) = folder.open(&id.data_name()).map_err(unopened)? else { continue };
        for salt in &candidates {
            if Segment::new(*id, 0, *salt, data.clone()).begins_to_verify(folder)? {
                return Ok(Some(*salt));
            }
        }
    }
    Ok(None)
}

fn read_at(file: &dyn SegmentFile, offset: usize) -> Option<u64> {
    let mut start = vec![0; offset + size_of::<u64>()];
    file.read(0, &mut start).ok()?;
    let (before, salt) = start.split_last_chunk()?;
    (offset == OFFSET_IN_MANIFEST || before.ends_with(PREFIX)).then(|| u64::from_le_bytes(*salt))
}
