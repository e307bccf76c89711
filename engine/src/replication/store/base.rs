//! A *base snapshot* replaces a document's trimmed changes.
//!
//! Two nodes may trim a document differently. Each [`Base`] therefore has a *rank*, by which all nodes order them
//! alike. The one that replaces more changes ranks higher, and a checksum breaks ties. A log that was never trimmed
//! ranks lowest.
//!
//! A base snapshot is encoded and split into parts. They occupy the rows just before the first retained change, so
//! loads and repairs handle them like changes. Each part has this form:
//!
//! ```text
//! "knot-base" | rank | index of the part | payload
//! ```

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::records::{DocKey, Snapshot, StoredChange, change_write};
use crate::documents::{ChangeHeader, Log};
use crate::identity::ChangeHash;
use crate::knob;
use crate::retention::TrimFailure;
use crate::storage::Write;
use crate::wire::append_encoded;

/// Distinguishes parts from changes.
const MAGIC: &[u8] = b"knot-base";
/// With 255 parts, a base snapshot holds up to 32 MiB.
const PART_BYTES: usize = 128 << 10;
/// The lengths and counts that an encoded base snapshot adds to its snapshot.
const FRAMING_BYTES_MAX: usize = 32;

/// Orders a document's base snapshots. If replicas cannot exchange changes, the higher rank wins. The default means no
/// base snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Rank {
    /// The number of replaced changes.
    pub(crate) changes: u32,
    checksum: [u8; 7],
    parts: u8,
}

impl Rank {
    pub(crate) fn parts(&self) -> usize {
        self.parts.into()
    }

    /// No load of the parts' rows returns more bytes than this.
    pub(crate) fn row_bytes_max(&self) -> usize {
        const KEY_AND_HEADER_BYTES_MAX: usize = 128;
        self.parts() * (PART_BYTES + KEY_AND_HEADER_BYTES_MAX)
    }

    /// The log indexes at which the parts are stored.
    pub(crate) fn rows(&self) -> Range<u32> {
        self.changes.saturating_sub(self.parts.into())..self.changes
    }
}

/// A document's state after its trimmed changes, both decoded and as stored.
#[derive(Clone, Debug)]
pub(crate) struct Base {
    pub(crate) rank: Rank,
    pub(crate) snapshot: Snapshot,
    /// Retained changes concurrent with trimmed ones. The snapshot keeps the values that they refer to.
    concurrent: BTreeSet<ChangeHash>,
    parts: Vec<Bytes>,
}

/// How a change relates to a base snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fit {
    /// The change is one of those that the base snapshot replaces.
    Trimmed,
    /// The change can be applied after the base snapshot.
    Follows,
    /// A dependency is trimmed, or has not arrived.
    Orphan,
    /// The change's author had not seen all trimmed changes.
    Late,
}

impl Base {
    /// Encodes a base snapshot. `log` must begin at the snapshot's cut.
    pub(crate) fn new(snapshot: Snapshot, log: &Log) -> Result<Self, TrimFailure> {
        let concurrent: BTreeSet<ChangeHash> = log.concurrent_with_cut().collect();
        let bytes = postcard::to_vec(&(&snapshot, &concurrent)).map_err(|_| TrimFailure::Internal)?;
        let count = bytes.len().div_ceil(knob!("base_part_bytes", PART_BYTES));
        let count = u8::try_from(count).map_err(|_| TrimFailure::TooLarge)?;
        // Each part takes the row of a replaced change.
        if u32::from(count) > snapshot.cut.changes() {
            return Err(TrimFailure::TooFewChanges);
        }
        let rank = Rank { changes: snapshot.cut.changes(), checksum: checksum(log.genesis(), &bytes), parts: count };

        let mut parts = Vec::new();
        for (index, payload) in (0..count).zip(bytes.chunks(knob!("base_part_bytes", PART_BYTES))) {
            let header = append_encoded(MAGIC.to_vec(), &(rank, index));
            parts.push(Bytes::from([&header[..], payload].concat()));
        }

        // A cut of this node's own log is invalid only if it exceeds the limits that peers check.
        let base = Self { rank, snapshot, concurrent, parts };
        if base.is_valid(log.genesis()) { Ok(base) } else { Err(TrimFailure::TooLarge) }
    }

    /// Encodes a base snapshot that no change is concurrent with, and that only a leaf stores.
    ///
    /// Each part needs the row of a replaced change, and a large document may have too few changes. The cut then claims
    /// more. That shifts only the indexes in the leaf's own log.
    pub(crate) fn for_leaf(Snapshot { cut, kept }: Snapshot, genesis: &ChangeHash) -> Option<Self> {
        let cut_bytes = postcard::to_vec(&cut).ok()?.len();
        let parts_max = (cut_bytes + kept.len() + FRAMING_BYTES_MAX).div_ceil(knob!("base_part_bytes", PART_BYTES));
        let cut = cut.with_changes_min(u32::try_from(parts_max).ok()?);

        let log = Log::from_cut(genesis, &cut);
        Self::new(Snapshot { cut, kept }, &log).ok()
    }

    pub(crate) fn into_parts(self) -> Vec<Bytes> {
        self.parts
    }

    /// Joins the parts of a base snapshot. Returns `None` if they are damaged, incomplete, or belong to another
    /// document.
    pub(crate) fn decode(parts: Vec<Bytes>, genesis: &ChangeHash) -> Option<Self> {
        let (rank, ..) = read_part(parts.first()?)?;
        let mut bytes = Vec::new();
        for (index, part) in parts.iter().enumerate() {
            let (part_rank, part_index, payload) = read_part(part)?;
            if part_rank != rank || part_index != index {
                return None;
            }
            bytes.extend_from_slice(payload);
        }
        if checksum(genesis, &bytes) != rank.checksum {
            return None;
        }

        let (snapshot, concurrent) = postcard::from_bytes(&bytes).ok()?;
        let base = Self { rank, snapshot, concurrent, parts };
        base.is_valid(genesis).then_some(base)
    }

    fn is_valid(&self, genesis: &ChangeHash) -> bool {
        let cut = &self.snapshot.cut;
        let has_rows = self.rank.rows().len() == self.parts.len() && self.parts.len() == usize::from(self.rank.parts);
        cut.is_valid(genesis) && cut.changes() == self.rank.changes && has_rows
    }

    /// Separates base snapshot and changes. Omits a damaged base snapshot.
    pub(crate) fn split<'a>(rows: &'a [(Bytes, Bytes)], genesis: &ChangeHash) -> (Option<Self>, &'a [(Bytes, Bytes)]) {
        let chunks = rows.iter().map_while(|(key, value)| StoredChange::read(key, value)).map(|row| row.chunk);
        let parts: Vec<Bytes> = chunks.take_while(|chunk| is_part(chunk)).collect();
        let changes = rows.get(parts.len()..).unwrap_or_default();
        (Self::decode(parts, genesis), changes)
    }

    pub(crate) fn writes(&self, key: &DocKey) -> impl Iterator<Item = Write> {
        self.rank.rows().zip(&self.parts).map(move |(order, part)| change_write(key, order, None, part))
    }

    /// Classifies a change. `log` must begin at this base snapshot.
    pub(crate) fn fit(&self, log: &Log, header: &ChangeHeader) -> Fit {
        if header.seq <= log.greatest_seq(&header.actor) && self.snapshot.cut.replaces(&header.actor, header.seq) {
            Fit::Trimmed
        } else if !log.knows_all(&header.deps) {
            Fit::Orphan
        } else if self.concurrent.contains(&header.hash) || log.descend_from_cut(&header.deps) {
            Fit::Follows
        } else {
            Fit::Late
        }
    }

    /// The approximate bytes in memory: those of the parts, and as many again for the decoded snapshot.
    pub(crate) fn weight(&self) -> usize {
        2 * self.parts.iter().map(Bytes::len).sum::<usize>()
    }
}

pub(crate) fn is_part(chunk: &[u8]) -> bool {
    chunk.starts_with(MAGIC)
}

/// The rank of the base snapshot, the index of the part, and its payload.
pub(crate) fn read_part(part: &[u8]) -> Option<(Rank, usize, &[u8])> {
    let ((rank, index), payload) = postcard::take_from_bytes::<(Rank, u8)>(part.strip_prefix(MAGIC)?).ok()?;
    (payload.len() <= PART_BYTES).then_some((rank, index.into(), payload))
}

fn checksum(genesis: &ChangeHash, bytes: &[u8]) -> [u8; 7] {
    blake3::keyed_hash(&genesis.0, bytes).as_bytes().first_chunk().copied().unwrap_or_default()
}
