//! The fixed-size part of every index record, in consecutively numbered slots.
//!
//! The index keeps all records in memory, so their layout is compact.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::{Index, IndexMut};

use crate::identity::ChangeHash;
use crate::replication::store::records::DocKey;
use crate::time::Wall;

/// Growth never copies more than a page. A page has 56 KiB, which is a size class of mimalloc.
const PAGE_ENTRIES: usize = 512;
/// With its length and tag, an inline name is as large as a boxed one.
const INLINE_BYTES_MAX: usize = 22;

/// The number of a slot of [`Entries`].
pub(super) type EntryNumber = u32;

/// The fields that every record has. [`DocumentRecords`](super::records::DocumentRecords) keeps the rare ones.
#[derive(Debug)]
pub(super) struct IndexEntry {
    /// The hash of the document's id, under which its rows are stored.
    pub(super) key: DocKey,
    /// The number that the index has given to the collection.
    pub(super) collection: u32,
    pub(super) name: Name,
    /// The document's only head. It is meaningless unless `has_one_head` is set.
    pub(super) head: ChangeHash,
    /// The sequence number of the document's latest update on this node.
    pub(super) sequence: u64,
    pub(super) modified: Wall,
    /// The length of the log, including trimmed changes.
    pub(super) changes: u32,
    /// How many leading changes are known to apply.
    pub(super) verified: u32,
    pub(super) deleted: bool,
    /// For a live document, whether an edit has won against a concurrent delete. For a deleted one, whether it has
    /// expired. Sharing one flag keeps the entry small.
    pub(super) is_revived_or_expired: bool,
    pub(super) has_one_head: bool,
    /// Whether a snapshot has replaced trimmed changes.
    pub(super) has_base: bool,
}

impl IndexEntry {
    pub(super) const fn is_revived(&self) -> bool {
        self.is_revived_or_expired && !self.deleted
    }

    pub(super) const fn is_expired(&self) -> bool {
        self.is_revived_or_expired && self.deleted
    }
}

const _: () = assert!(size_of::<IndexEntry>() <= 112, "every document pays for each byte");

/// A document's key within its collection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Name {
    Inline { len: u8, bytes: [u8; INLINE_BYTES_MAX] },
    Boxed(Box<[u8]>),
}

impl Name {
    pub(super) fn new(name: &str) -> Self {
        let mut bytes = [0; INLINE_BYTES_MAX];
        match (bytes.get_mut(..name.len()), u8::try_from(name.len())) {
            (Some(start), Ok(len)) => {
                start.copy_from_slice(name.as_bytes());
                Self::Inline { len, bytes }
            }
            _ => Self::Boxed(name.as_bytes().into()),
        }
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Self::Boxed(bytes) => bytes,
        }
    }

    pub(super) fn as_str(&self) -> &str {
        std::str::from_utf8(self.as_bytes()).expect("a name is a copy of a string")
    }
}

impl Borrow<[u8]> for Name {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl Ord for Name {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_bytes().cmp(other.as_bytes())
    }
}

impl PartialOrd for Name {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// A vector in pages. No page is empty, and only the last one has room.
#[derive(Debug, Default)]
pub(super) struct Entries {
    pages: Vec<Vec<IndexEntry>>,
    len: EntryNumber,
}

impl Entries {
    pub(super) const fn len(&self) -> EntryNumber {
        self.len
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &IndexEntry> {
        self.pages.iter().flatten()
    }

    pub(super) fn push(&mut self, entry: IndexEntry) -> EntryNumber {
        let number = self.len;
        self.len = number.checked_add(1).expect("that many entries would take 448 GiB");
        match self.pages.last_mut() {
            Some(page) if page.len() < PAGE_ENTRIES => page.push(entry),
            last => {
                // The first page grows on demand, because most stores of tests and leaves are small.
                let mut page = Vec::with_capacity(if last.is_some() { PAGE_ENTRIES } else { 0 });
                page.push(entry);
                self.pages.push(page);
            }
        }
        number
    }

    /// Removes an entry. The last entry takes over its number.
    pub(super) fn swap_remove(&mut self, number: EntryNumber) -> IndexEntry {
        let last = self.pages.last_mut().and_then(Vec::pop).expect("the number is in use");
        self.pages.pop_if(|page| page.is_empty());
        self.len -= 1;
        if number == self.len { last } else { std::mem::replace(&mut self[number], last) }
    }
}

impl Index<EntryNumber> for Entries {
    type Output = IndexEntry;

    fn index(&self, number: EntryNumber) -> &IndexEntry {
        &self.pages[number as usize / PAGE_ENTRIES][number as usize % PAGE_ENTRIES]
    }
}

impl IndexMut<EntryNumber> for Entries {
    fn index_mut(&mut self, number: EntryNumber) -> &mut IndexEntry {
        &mut self.pages[number as usize / PAGE_ENTRIES][number as usize % PAGE_ENTRIES]
    }
}
