//! The storage interface: an ordered store of opaque keys and values, with atomic, durable batches.

use bytes::Bytes;

/// In [`Table::Meta`], a document's stored value has this prefix, followed by its key in [`Table::Documents`].
pub const VALUE_PREFIX: &[u8] = b"value/";

/// A store sets this row of [`Table::Meta`] if it has lost commits, and does not know what they wrote. The value is the
/// greatest sequence number among the records that they may have replaced, as eight big-endian bytes.
#[doc(hidden)]
pub const LOST_COMMITS_KEY: &[u8] = b"lost";

/// One of three separate key spaces, each ordered by bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// Cluster id, start count and members.
    Meta,
    /// Each document's name, heads and counts. Read fully at startup.
    Documents,
    /// Raw changes by document, in causal order.
    Changes,
}

impl Table {
    /// All tables, in the order in which a start reads them.
    pub const ALL: [Self; 3] = [Self::Meta, Self::Documents, Self::Changes];
}

/// One put or delete within a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key space of `key`.
    pub table: Table,
    /// At most 64 bytes.
    pub key: Bytes,
    /// None removes the key.
    pub value: Option<Bytes>,
}

/// A range of keys to read, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// The key space to read.
    pub table: Table,
    /// The first key of the range.
    pub start: Bytes,
    /// The first key after the range. If it is empty, the range reaches to the end of the table.
    pub end: Bytes,
    /// Stop once keys and values reach this size, after at least one entry.
    pub bytes_max: usize,
}

/// The changes of several documents, to read in the order of `places`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct DocumentsQuery {
    /// The keys of the documents in [`Table::Documents`].
    pub places: Vec<[u8; 24]>,
    /// The number of changes to skip in the first document.
    pub skipped_changes: u32,
    /// Stop once keys and values reach this size, after at least one row.
    pub bytes_max: usize,
}
