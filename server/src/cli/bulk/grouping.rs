//! Gathers the records of a dry run by document.
//!
//! A dry run stores nothing, so the server sees the effect of an earlier record only within one request.

use std::collections::BTreeMap;
use std::mem;

use knot_engine::documents::Scope;

use super::collection::Collection;

pub(super) const HELD_BYTES_MAX: usize = 256 << 20;
/// The cost of a held record, beside its key and text.
const RECORD_BYTES: usize = 256;

/// A record as the server receives it.
pub(super) struct Encoded {
    pub(super) line: u64,
    /// The collection that the record names itself.
    pub(super) source: Option<(Scope, String)>,
    pub(super) collection: Collection,
    /// One line, without its end.
    pub(super) text: Vec<u8>,
}

/// The records that a dry run holds back, in one group for each document.
#[derive(Default)]
pub(super) struct Grouping {
    /// The groups are in the order in which their documents first appeared.
    groups: Vec<Vec<Encoded>>,
    /// Indexes of `groups`, by collection and key.
    positions: BTreeMap<(String, String), usize>,
    bytes: usize,
}

impl Grouping {
    pub(super) fn push(&mut self, key: String, record: Encoded) {
        self.bytes += RECORD_BYTES + key.len() + record.text.len();
        let position = *self.positions.entry((record.collection.to_string(), key)).or_insert(self.groups.len());
        match self.groups.get_mut(position) {
            Some(group) => group.push(record),
            None => self.groups.push(vec![record]),
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes > HELD_BYTES_MAX
    }

    pub(super) fn take(&mut self) -> Vec<Vec<Encoded>> {
        mem::take(self).groups
    }
}
