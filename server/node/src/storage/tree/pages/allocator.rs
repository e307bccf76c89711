//! Reads from a redb file which of its pages are in use.
//!
//! If a branch page of a B-tree is damaged, a salvage must search the file for the leaf pages below it. Freed pages
//! still look like leaves, and only the allocator's state tells them from current ones.
//!
//! redb divides its file into *regions*, each with a buddy allocator. A block of *order* n has 2^n pages. Each order
//! has a bitmap in which a zero means a free block, so a page is in use unless some order has it free.
//!
//! The comments give each layout as `name (bytes) | ...`. All numbers are little-endian.

use std::collections::BTreeSet;

use super::{Commit, Entries, Pages, REGION_PAGES, StorageError, extent, field, length as u32_at};

const ALLOCATOR_TABLE: &str = "allocator_state";
/// Pages that were replaced and are still allocated.
const UNREACHABLE_TABLE: &str = "data_pages_unreachable";
/// The first byte of a key whose value is the allocator of a region.
const REGION_KEY: u8 = 3;

/// The pages in use. Empty if the commit has no intact record of them.
pub(in crate::storage) fn pages_in_use(pages: Pages<'_>, commit: Commit) -> Result<BTreeSet<u64>, StorageError> {
    let tables = pages.catalog(commit.system)?.unwrap_or_default();
    let entries = |name: &str| pages.entries(tables.get(name).copied().unwrap_or_default());
    let allocators = entries(ALLOCATOR_TABLE)?;
    let unreachable = entries(UNREACHABLE_TABLE)?;

    let Some((allocators, unreachable)) = allocators.zip(unreachable) else { return Ok(BTreeSet::new()) };
    Ok(decode(&allocators, &unreachable).unwrap_or_default())
}

/// The allocated pages of all regions, without the unreachable ones.
fn decode(allocators: &Entries, unreachable: &Entries) -> Option<BTreeSet<u64>> {
    let mut used = BTreeSet::new();
    for (key, allocator) in allocators.iter().filter(|(key, _)| key.first() == Some(&REGION_KEY)) {
        // The key is `REGION_KEY (1) | region (4)`. The file's header takes page 0.
        let region = u32_at(key, 1)? as u64;
        let first = 1 + region * REGION_PAGES;
        add_allocated_pages(allocator, first, &mut used)?;
    }

    for (_, list) in unreachable {
        // `count (2) | block numbers (8 each)`
        let count = usize::from(u16::from_le_bytes(field(list, 0)?));
        for at in 0..count {
            let block = u64::from_le_bytes(field(list, 2 + 8 * at)?);
            for page in extent(block) {
                used.remove(&page);
            }
        }
    }
    Some(used)
}

/// Adds the allocated pages of the region that begins with page `first`.
fn add_allocated_pages(allocator: &[u8], first: u64, used: &mut BTreeSet<u64>) -> Option<()> {
    // `highest order (1) | unused (3) | pages (4) | one bitmap tree for each order`
    let orders = usize::from(*allocator.first()?) + 1;
    let mut bitmaps: Vec<&[u8]> = Vec::new();
    for tree in parts(allocator, 8, orders)? {
        // `levels (4) | one bitmap for each level`; the last level has a bit for each block of 2^order pages.
        let mut levels = parts(tree, 4, u32_at(tree, 0)?)?;
        bitmaps.push(levels.pop()?);
    }

    for page in 0..u32_at(allocator, 4)? {
        let is_free = bitmaps.iter().enumerate().any(|(order, bitmap)| is_clear(bitmap, page >> order));
        if !is_free {
            used.insert(first + page as u64);
        }
    }
    Some(())
}

/// Splits `ends (4 each) | parts`, which begins at `offset`.
fn parts(bytes: &[u8], offset: usize, count: usize) -> Option<Vec<&[u8]>> {
    let mut start = offset + 4 * count;
    let mut parts = Vec::new();
    for at in 0..count {
        let end = u32_at(bytes, offset + 4 * at)?;
        parts.push(bytes.get(start..end)?);
        start = end;
    }
    Some(parts)
}

/// Whether a bit of `bits (4) | bitmap` exists and is zero.
fn is_clear(bitmap: &[u8], bit: usize) -> bool {
    let exists = u32_at(bitmap, 0).is_some_and(|bits| bit < bits);
    exists && bitmap.get(4 + bit / 8).is_some_and(|byte| byte & (1 << (bit % 8)) == 0)
}
