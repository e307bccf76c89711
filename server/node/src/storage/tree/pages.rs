//! A read-only parser of untrusted redb files (redb format 3, default page and region sizes).
//!
//! Scrub and salvage must verify page checksums and skip broken pages. redb's reads do neither.
//!
//! The layout is private to redb, so `Cargo.toml` pins its version. Compare the layout before raising that version.
//!
//! The file's header has two *slots*, each of which holds a commit. A commit leads to *catalogs*, which map names to
//! tables. Catalogs and tables are B-trees: their *leaves* hold the records, and their *branches* hold the page number
//! and the checksum of each child.

mod allocator;

use std::collections::BTreeMap;

use bytes::Bytes;
use redb::StorageBackend;
use twox_hash::XxHash3_128;

pub(super) use self::allocator::pages_in_use;
use crate::storage::error::StorageError;

const PAGE_BYTES: usize = 4 << 10;
const REGION_PAGES: u64 = 1 << 20;
/// The largest leaf that is read where no verified reference gives its size.
const UNREFERENCED_BYTES_MAX: usize = 64 << 20;

const MAGIC: &[u8] = b"redb\x1a\x0a\xa9\x0d\x0a";
/// Bits of the byte after the magic.
const PRIMARY_SLOT: u8 = 1;
const TWO_PHASE: u8 = 4;
const SLOT_OFFSETS: [usize; 2] = [64, 192];
/// Bytes of a commit slot before its checksum.
const SLOT_BYTES: usize = 112;

/// The first byte of a page.
const LEAF: u8 = 1;
const BRANCH: u8 = 2;

pub(super) type Entries = Vec<(Bytes, Bytes)>;
pub(super) type Catalog = BTreeMap<String, Tree>;

/// A file that does not change while it is read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pages<'a> {
    file: &'a dyn StorageBackend,
    count: u64,
}

/// The two trees of a commit, each of which maps names to tables.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Commit {
    pub(super) user: Tree,
    pub(super) system: Tree,
}

/// The root of a B-tree, and what is needed to parse its pages.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tree {
    root: Option<Reference>,
    pub(super) records: u64,
    /// Set where all keys, or all values, have one size.
    key_bytes: Option<usize>,
    value_bytes: Option<usize>,
}

/// Consecutive pages, numbered from the start of the file.
pub(super) type PageRange = std::ops::Range<u64>;

/// Points to a page, and says which checksum it must have.
#[derive(Clone, Copy, Debug)]
struct Reference {
    /// redb's page number: order (5 bits), unused (19), region (20), index (20).
    number: u64,
    checksum: u128,
}

/// A leaf, or a page of any kind that does not verify.
#[derive(Debug)]
pub(super) struct Leaf {
    pub(super) extent: PageRange,
    pub(super) is_intact: bool,
    /// If the page is not intact, these may be damaged or stale.
    pub(super) entries: Entries,
}

impl<'a> Pages<'a> {
    pub(super) fn new(file: &'a dyn StorageBackend) -> Result<Self, StorageError> {
        Ok(Self { file, count: file.len().map_err(StorageError::Failed)? / PAGE_BYTES as u64 })
    }

    pub(super) fn count(self) -> u64 {
        self.count
    }

    /// Candidate commits, latest first: two after a possibly torn one-phase commit, none if the header is damaged.
    pub(super) fn commits(self) -> Result<Vec<Commit>, StorageError> {
        let header = self.read(&(0..1))?;
        let flags = header.strip_prefix(MAGIC).and_then(<[u8]>::first).copied().unwrap_or(0);
        let primary = [SLOT_OFFSETS[usize::from(flags & PRIMARY_SLOT)]];
        let offsets = if flags & TWO_PHASE == 0 { &SLOT_OFFSETS[..] } else { &primary };

        let mut slots: Vec<_> = offsets.iter().filter_map(|offset| slot(header.get(*offset..)?)).collect();
        slots.sort_by_key(|(transaction, _)| std::cmp::Reverse(*transaction));
        Ok(slots.into_iter().map(|(_, commit)| commit).collect())
    }

    /// Reads a tree of tables. Returns `None` if it is damaged.
    pub(super) fn catalog(self, tree: Tree) -> Result<Option<Catalog>, StorageError> {
        Ok(self.entries(tree)?.and_then(|entries| catalog(&entries)))
    }

    /// Reads all records of a tree. Returns `None` if it is damaged.
    pub(super) fn entries(self, tree: Tree) -> Result<Option<Entries>, StorageError> {
        let leaves: Vec<Leaf> = self.leaves(tree, None).collect::<Result<_, _>>()?;
        let is_intact = leaves.iter().all(|leaf| leaf.is_intact);
        Ok(is_intact.then(|| leaves.into_iter().flat_map(|leaf| leaf.entries).collect()))
    }

    /// The leaves of a tree in key order, from the first that may have a key above `after`.
    pub(super) fn leaves(self, tree: Tree, after: Option<Bytes>) -> impl Iterator<Item = Result<Leaf, StorageError>> {
        let mut pending = Vec::from_iter(tree.root);
        std::iter::from_fn(move || {
            // Checksums rule out a cycle.
            loop {
                let Reference { number, checksum } = pending.pop()?;
                let extent = extent(number);
                let page = match self.read(&extent) {
                    Ok(page) => page,
                    Err(error) => return Some(Err(error)),
                };

                let verifies = |end: usize| page.get(..end).is_some_and(|used| XxHash3_128::oneshot(used) == checksum);
                if let Some((children, end)) = tree.branch(&page, after.as_deref())
                    && verifies(end)
                {
                    pending.extend(children.into_iter().rev());
                    continue;
                }

                let bounds = tree.leaf_bounds(&page).unwrap_or_default();
                let is_intact = bounds.last().is_some_and(|end| verifies(*end));
                return Some(Ok(Leaf { extent, is_intact, entries: entries(&page, &bounds) }));
            }
        })
    }

    /// Parses the pages from `first` on as a leaf. It never counts as intact, because only a reference has its
    /// checksum.
    pub(super) fn unreferenced_leaf(self, first: u64) -> Result<Leaf, StorageError> {
        let mut extent = first..first + 1;
        let mut page = self.read(&extent)?;
        let bounds = Tree::default().leaf_bounds(&page).unwrap_or_default();

        // A large leaf continues on the following pages.
        if let Some(end) = bounds.last()
            && (PAGE_BYTES + 1..=UNREFERENCED_BYTES_MAX).contains(end)
        {
            extent.end = first + end.div_ceil(PAGE_BYTES) as u64;
            page = self.read(&extent)?;
        }
        Ok(Leaf { extent, is_intact: false, entries: entries(&page, &bounds) })
    }

    /// Reads whole pages. Returns no bytes if the file ends too early.
    fn read(self, extent: &PageRange) -> Result<Bytes, StorageError> {
        if extent.end > self.count {
            return Ok(Bytes::new());
        }
        let Ok(pages) = usize::try_from(extent.end - extent.start) else { return Ok(Bytes::new()) };

        let mut bytes = vec![0; pages * PAGE_BYTES];
        self.file.read(extent.start * PAGE_BYTES as u64, &mut bytes).map_err(StorageError::Failed)?;
        Ok(bytes.into())
    }
}

impl Tree {
    /// `page number (8) | checksum (16) | records (8)` at `offset`, if the byte at `flag` says that there is a root.
    fn read(bytes: &[u8], flag: usize, offset: usize) -> Option<Self> {
        let root = Reference::read(bytes, offset, offset + 8)?;
        let records = u64::from_le_bytes(field(bytes, offset + 24)?);
        Some(Self { root: (*bytes.get(flag)? != 0).then_some(root), records, ..Self::default() })
    }

    /// The children of a branch that may have keys above `after`, and the branch's size.
    ///
    /// `kind (2) | keys (2) | unused (4) | checksums (16 each) | page numbers (8 each) | ends of keys (4 each) | keys`
    fn branch(&self, page: &[u8], after: Option<&[u8]>) -> Option<(Vec<Reference>, usize)> {
        let keys = entry_count(page, BRANCH)?;
        let numbers_offset = 8 + 16 * (keys + 1);
        let ends_offset = numbers_offset + 8 * (keys + 1);
        let mut bounds = vec![ends_offset + ends_bytes(keys, self.key_bytes)];
        push_ends(page, ends_offset, keys, self.key_bytes, &mut bounds)?;

        // A child has no key above the key that follows it.
        let passed = bounds.windows(2).take_while(|key| after.is_some() && page.get(key[0]..key[1]) <= after).count();
        let children = (passed..=keys).map(|child| Reference::read(page, numbers_offset + 8 * child, 8 + 16 * child));
        Some((children.collect::<Option<_>>()?, *bounds.last()?))
    }

    /// Where the first key of a leaf begins, then where each key and each value ends.
    ///
    /// `kind (2) | entries (2) | ends of keys (4 each) | ends of values (4 each) | keys | values`
    fn leaf_bounds(&self, page: &[u8]) -> Option<Vec<usize>> {
        let count = entry_count(page, LEAF)?;
        let value_ends = 4 + ends_bytes(count, self.key_bytes);
        let mut bounds = vec![value_ends + ends_bytes(count, self.value_bytes)];
        push_ends(page, 4, count, self.key_bytes, &mut bounds)?;
        push_ends(page, value_ends, count, self.value_bytes, &mut bounds)?;
        Some(bounds)
    }
}

impl Reference {
    fn read(bytes: &[u8], number_offset: usize, checksum_offset: usize) -> Option<Self> {
        let number = u64::from_le_bytes(field(bytes, number_offset)?);
        let checksum = u128::from_le_bytes(field(bytes, checksum_offset)?);
        Some(Self { number, checksum })
    }
}

/// Decodes table definitions: `kind (1) | records (8) | flag (1) | root (32) | flag (1) | key size (4) | flag (1) |
/// value size (4) | ...`.
pub(super) fn catalog(entries: &Entries) -> Option<Catalog> {
    let mut tables = Catalog::new();
    for (name, definition) in entries {
        let tree = Tree {
            key_bytes: optional_length(definition, 42),
            value_bytes: optional_length(definition, 47),
            ..Tree::read(definition, 9, 10)?
        };
        tables.insert(str::from_utf8(name).ok()?.to_owned(), tree);
    }
    Some(tables)
}

/// Reads `flag (1) | length (4)` at `offset`. Returns `None` unless the flag is set.
fn optional_length(bytes: &[u8], offset: usize) -> Option<usize> {
    if *bytes.get(offset)? == 0 { None } else { length(bytes, offset + 1) }
}

/// A commit slot that verifies, with its transaction number: `version (1) | two flags (2) | unused (5) | user root (32) |
/// system root (32) | unused (32) | transaction (8) | checksum (16)`.
fn slot(bytes: &[u8]) -> Option<(u64, Commit)> {
    let checksum = u128::from_le_bytes(field(bytes, SLOT_BYTES)?);
    if checksum != XxHash3_128::oneshot(bytes.get(..SLOT_BYTES)?) {
        return None;
    }

    let commit = Commit { user: Tree::read(bytes, 1, 8)?, system: Tree::read(bytes, 2, 40)? };
    Some((u64::from_le_bytes(field(bytes, 104)?), commit))
}

/// The pages that one of redb's page numbers stands for: a block of 2^order pages within a region.
fn extent(number: u64) -> PageRange {
    let order = number >> 59;
    let region = number / REGION_PAGES % REGION_PAGES;
    let page_in_region = ((number % REGION_PAGES) << order) % REGION_PAGES;

    // The file's header takes page 0.
    let first = 1 + region * REGION_PAGES + page_in_region;
    first..first + (1 << order)
}

/// The entries of a leaf. A key or value whose bounds are impossible is empty.
fn entries(page: &Bytes, bounds: &[usize]) -> Entries {
    let part = |at: usize| page.get(bounds[at]..bounds[at + 1]).map(|part| page.slice_ref(part)).unwrap_or_default();
    let count = bounds.len() / 2;
    (0..count).map(|at| (part(at), part(count + at))).collect()
}

/// The number of keys in a page, or `None` if the page is not of this kind.
fn entry_count(page: &[u8], kind: u8) -> Option<usize> {
    let [found, _, count @ ..] = field::<4>(page, 0)?;
    (found == kind).then_some(u16::from_le_bytes(count).into())
}

/// The size of the list that says where `count` items end. Items of a fixed size have no list.
fn ends_bytes(count: usize, fixed: Option<usize>) -> usize {
    if fixed.is_some() { 0 } else { 4 * count }
}

/// Appends where each of `count` items ends, from their fixed size or from the list at offset `list`.
fn push_ends(page: &[u8], list: usize, count: usize, fixed: Option<usize>, bounds: &mut Vec<usize>) -> Option<()> {
    for at in 0..count {
        bounds.push(match fixed {
            Some(size) => bounds.last()? + size,
            None => length(page, list + 4 * at)?,
        });
    }
    Some(())
}

/// Reads a little-endian number of four bytes.
fn length(bytes: &[u8], offset: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(field(bytes, offset)?)).ok()
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
