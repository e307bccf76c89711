//! Reads redb's allocator state. Below a lost branch, only this distinguishes current leaves from stale ones.

use std::collections::BTreeSet;

use super::{Commit, Entries, Pages, REGION_PAGES, StorageError, extent, field, length};

const ALLOCATOR_TABLE: &str = "allocator_state";
/// Pages that were replaced and are still allocated.
const UNREACHABLE_TABLE: &str = "data_pages_unreachable";
/// The first byte of a key whose value is the allocator of a region.
const REGION_KEY: u8 = 3;

/// The pages in use. Empty if the commit has no intact record of them.
pub(in crate::storage) fn pages_in_use(pages: Pages<'_>, commit: Commit) -> Result<BTreeSet<u64>, StorageError> {
    let tables = pages.catalog(commit.system)?.unwrap_or_default();
    let entries = |name: &str| pages.entries(tables.get(name).copied().unwrap_or_default());
    let both = entries(ALLOCATOR_TABLE)?.zip(entries(UNREACHABLE_TABLE)?);
    Ok(both.and_then(|(allocators, unreachable)| decode(&allocators, &unreachable)).unwrap_or_default())
}

fn decode(allocators: &Entries, unreachable: &Entries) -> Option<BTreeSet<u64>> {
    let mut used = BTreeSet::new();
    for (key, allocator) in allocators.iter().filter(|(key, _)| key.first() == Some(&REGION_KEY)) {
        let first = 1 + length(key, 1)? as u64 * REGION_PAGES;
        // `highest order (1) | unused (3) | pages (4) | one bitmap tree for each order`
        let trees = parts(allocator, 8, usize::from(*allocator.first()?) + 1)?;
        // `levels (4) | one bitmap for each level`; the last level has a bit for each block of 2^order pages.
        let bitmaps: Vec<&[u8]> =
            trees.into_iter().map(|tree| parts(tree, 4, length(tree, 0)?)?.pop()).collect::<Option<_>>()?;
        let is_free = |page: usize| bitmaps.iter().enumerate().any(|(order, bitmap)| is_clear(bitmap, page >> order));
        used.extend((0..length(allocator, 4)?).filter(|page| !is_free(*page)).map(|page| first + page as u64));
    }
    for (_, list) in unreachable {
        // `count (2) | page numbers (8 each)`
        for at in 0..usize::from(u16::from_le_bytes(field(list, 0)?)) {
            for page in extent(u64::from_le_bytes(field(list, 2 + 8 * at)?)) {
                used.remove(&page);
            }
        }
    }
    Some(used)
}

/// Splits `ends (4 each) | parts`, which begins at `offset`.
fn parts(bytes: &[u8], offset: usize, count: usize) -> Option<Vec<&[u8]>> {
    let mut start = offset + 4 * count;
    let part = |at: usize| {
        let end = length(bytes, offset + 4 * at)?;
        bytes.get(std::mem::replace(&mut start, end)..end)
    };
    (0..count).map(part).collect()
}

/// Reads `bits (4) | bitmap`.
fn is_clear(bitmap: &[u8], bit: usize) -> bool {
    Some(bit) < length(bitmap, 0) && bitmap.get(4 + bit / 8).is_some_and(|byte| byte & (1 << (bit % 8)) == 0)
}
