//! Gathers the records of a dry run by document.
//!
//! A dry run stores nothing, so the server sees the effect of an earlier record only within one request.

use std::collections::BTreeMap;
use std::mem;

use super::collection::Collection;

pub(super) const HELD_BYTES_MAX: usize = 256 << 20;
/// The cost of a held record, beside its key and text.
const RECORD_BYTES: usize = 256;

/// A record as the server receives it.
pub(super) struct Encoded {
    pub(super) line: u64,
    pub(super) collection: Collection,
    pub(super) text: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Grouping {
    /// In order of first appearance.
    groups: Vec<Vec<Encoded>>,
    /// Indexes of `groups`, by collection and key.
    places: BTreeMap<(String, String), usize>,
    bytes: usize,
}

impl Grouping {
    pub(super) fn push(&mut self, key: String, record: Encoded) {
        self.bytes += RECORD_BYTES + key.len() + record.text.len();
        let place = *self.places.entry((record.collection.to_string(), key)).or_insert(self.groups.len());
        match self.groups.get_mut(place) {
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
