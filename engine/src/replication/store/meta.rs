//! The keys under which retention, recovery and leaves store their state in [`Table::Meta`].
//!
//! A key that ends in `/` is a prefix of many rows. The rest of each row's key names its subject, such as a document.

use serde::Serialize;

use super::records::{DocKey, encode};
use crate::storage::{Table, Write};

/// What decides how far history may be trimmed: samples of the index position over time, and the stability rounds.
pub(crate) const HISTORY: &[u8] = b"history";
/// The greatest index position that a purge has removed from the change feed, or zero. Exists after the first trim or
/// purge.
pub(crate) const TRIMMED: &[u8] = b"trimmed";
/// Exists until this node has first synced with its cluster. Until then, it must drop no history.
pub(crate) const NEWCOMER: &[u8] = b"newcomer";
/// Exists while that first sync fetches what a peer holds.
pub(crate) const FETCHING: &[u8] = b"fetching";
/// For each scope, the servers whose data this node has fetched at some time.
pub(crate) const SOURCES: &[u8] = b"sources";
/// The runs of the members, with the writes that this node has heard of and those that it holds.
pub(crate) const RUNS: &[u8] = b"runs";
/// The counts of this node's own writes, and of the changes that it has received.
pub(crate) const CHANGE_COUNTS: &[u8] = b"own";
/// Release 0.1.3 has this row and the next in place of [`RUNS`].
pub(crate) const LAST_WRITES: &[u8] = b"last-writes";
pub(crate) const MOVES: &[u8] = b"moves";
/// An uptime of this node. Deadlines that it stored earlier ignore the wall clock, because a clock has jumped since.
/// Exists after the first jump.
pub(crate) const JUMPED: &[u8] = b"jumped";
/// One row for each range of purged actors.
pub(crate) const PURGED: &[u8] = b"purged/";
/// For each document that is long enough to trim, its number of changes at earlier index positions. This turns a
/// stable position into a number of changes to trim.
pub(crate) const PAST_LENGTHS: &[u8] = b"marks/";
/// One row for each entry of late edits, pending or listed as unplaced.
pub(crate) const UNPLACED: &[u8] = b"unplaced/";
/// The rows of the old log of each such entry. The prefix sorts after all that a start reads.
pub(crate) const KEPT: &[u8] = b"was/";
/// One row for each old log that is being copied there, and has no entry yet.
pub(crate) const COPYING: &[u8] = b"copying/";
/// Where release 0.1.2 would continue a replay. This release only removes such rows.
pub(crate) const PAUSED: &[u8] = b"paused/";
/// One row for each document that was found damaged on this disk.
pub(crate) const DAMAGED: &[u8] = b"damaged/";
/// On a leaf, one row for each document with changes that the cluster has not confirmed.
pub(crate) const UNSENT: &[u8] = b"unsent/";

/// Writes `value` under `prefix` followed by `name`. `None` removes the row.
pub(crate) fn meta_write<T: Serialize>(prefix: &[u8], name: &[u8], value: Option<&T>) -> Write {
    Write { table: Table::Meta, key: [prefix, name].concat().into(), value: value.map(encode) }
}

pub(crate) fn meta_removal(prefix: &[u8], name: &[u8]) -> Write {
    meta_write::<()>(prefix, name, None)
}

/// The document that `key` names after `prefix`.
pub(crate) fn document_in(key: &[u8], prefix: &[u8]) -> Option<DocKey> {
    key.strip_prefix(prefix).and_then(DocKey::from_slice)
}
