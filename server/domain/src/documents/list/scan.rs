//! Reads a range for the lists that cannot respond before they have seen it: those with `order` or `count`.
//!
//! A [`KeyRange`] is the documents of a collection under one key prefix. A request has one for each prefix that its
//! caller may read. The scan *offers* each match to a [`Ranking`], which keeps the first ones as *entries*: their JSON
//! in the page.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::knob;
use knot_node::handle::{Handle, ServerEngine, Stopped};
use serde_json::Value;

use super::walk::{KeyRange, Metadata, Omitted, Visited, Walk};
use super::{Budget, Listing, NAMES_AT_ONCE, write_entry};
use crate::documents::error::DocumentError;
use crate::documents::search::{Leading, SortKey, SortOrder, Subject};

/// A scan that would read more than this fails.
const SCAN_BUDGET: Budget = Budget { documents: 1_000_000, bytes: 1 << 30 };
/// An ordered page is in memory as a whole. Soft limit: the last document may exceed it.
const RANKED_BYTES_MAX: usize = 1 << 20;

/// The first entries in sort order, among all that were offered.
#[derive(Debug)]
pub(super) struct Ranking<'a> {
    order: &'a SortOrder,
    after: Option<SortKey>,
    limit: usize,
    /// Each document with the JSON text of its entry.
    entries: BTreeMap<SortKey, (DocumentId, Vec<u8>)>,
    bytes: usize,
    /// The least key that did not fit. Nothing behind it may enter, or the next page would skip that entry.
    ceiling: Option<SortKey>,
    /// Set if the scan reads only the documents that come first in an index. A document that has since moved behind
    /// that part may not enter: the next page would skip the unread documents before it.
    leading: Option<Leading>,
}

/// The number of matches that a scan has read, and the documents that it could not read.
#[derive(Debug, Default)]
pub(super) struct Scanned {
    pub(super) count: usize,
    pub(super) damaged: Omitted,
}

impl<'a> Ranking<'a> {
    pub(super) const fn new(order: &'a SortOrder, after: Option<SortKey>, limit: usize) -> Self {
        Self { order, after, limit, entries: BTreeMap::new(), bytes: 0, ceiling: None, leading: None }
    }

    pub(super) fn within(mut self, leading: Leading) -> Self {
        self.leading = Some(leading);
        self
    }

    /// Whether an entry did not fit.
    pub(super) const fn is_full(&self) -> bool {
        self.ceiling.is_some()
    }

    /// The documents with their entries, and the position of the last one if more follow.
    pub(super) fn finish(self) -> (Vec<(DocumentId, Vec<u8>)>, Option<SortKey>) {
        let last = self.ceiling.and(self.entries.last_key_value()).map(|(last, _)| last.clone());
        (self.entries.into_values().collect(), last)
    }

    /// Whether no later document can enter. That is known only in an order by key, where a walk offers them in order.
    fn is_final(&self) -> bool {
        self.order.is_by_key() && self.is_full()
    }

    /// Adds a matching document, if it belongs on the page. `value` is `json`, parsed.
    fn offer(&mut self, listing: &Listing, id: &DocumentId, metadata: &Metadata, json: Bytes, value: Value) {
        let subject = Subject { key: id.key(), modified: metadata.modified, value: &value };
        if self.leading.as_ref().is_some_and(|leading| !leading.covers(subject)) {
            return;
        }

        let key = self.order.key_of(subject);
        let is_on_earlier_page = self.after.as_ref().is_some_and(|after| key <= *after);
        if is_on_earlier_page || self.ceiling.as_ref().is_some_and(|ceiling| key >= *ceiling) {
            return;
        }

        let mut entry = Vec::new();
        write_entry(&mut entry, id.key(), metadata, listing.shown(json, value).as_deref());
        self.bytes += entry.len();
        self.entries.insert(key, (id.clone(), entry));
        self.evict_excess();
    }

    /// Leaves the last entries to the next page, until the others are within the limits.
    fn evict_excess(&mut self) {
        loop {
            let is_long = self.entries.len() > self.limit;
            let Some(last) = self.entries.last_entry() else { return };
            let (_, last_entry) = last.get();
            if !is_long && self.bytes - last_entry.len() < RANKED_BYTES_MAX {
                return;
            }

            let (key, (_, entry)) = last.remove_entry();
            self.bytes -= entry.len();
            self.ceiling = Some(key);
        }
    }
}

/// Counts the matches of the range, and offers each to `ranking`. In an order by key, it reads only those of the page.
pub(super) async fn scan(
    handle: &Handle,
    listing: &Listing,
    mut ranking: Option<&mut Ranking<'_>>,
) -> Result<Scanned, DocumentError> {
    let range = listing.range.clone();
    let with_values = listing.is_selective() || ranking.is_some();
    let counts_whole_collection = !with_values && range.prefix.is_empty() && range.keys.is_empty();
    if counts_whole_collection && let Some(count) = count_in_engine(handle, range.clone()).await? {
        return Ok(Scanned { count, ..Scanned::default() });
    }

    // In an order by key, the walk can begin at the cursor.
    let by_key = ranking.as_ref().filter(|ranking| ranking.order.is_by_key());
    let after = by_key.and_then(|ranking| ranking.order.key_in(ranking.after.as_ref()?));
    let names_max = if by_key.is_some() && !listing.is_selective() {
        listing.limit + 1
    } else {
        knob!("page_documents", NAMES_AT_ONCE)
    };
    let mut scanned = Scanned::default();
    let mut walk = Walk::begin(handle, range, after, names_max, with_values, &mut scanned.damaged).await?;

    let mut budget = SCAN_BUDGET;
    while !ranking.as_ref().is_some_and(|ranking| ranking.is_final())
        && let Some((id, visited)) = walk.next(&mut scanned.damaged).await?
    {
        if budget.is_spent() {
            let Budget { documents, bytes } = SCAN_BUDGET;
            return Err(DocumentError::ScanTooLarge { documents, bytes });
        }
        budget.spend(&visited);

        match visited {
            Visited::Live(_, None) => scanned.count += 1,
            Visited::Live(metadata, Some(json)) => {
                let Some(value) = listing.parse_if_matching(&json)? else { continue };
                scanned.count += 1;
                if let Some(ranking) = &mut ranking {
                    ranking.offer(listing, &id, &metadata, json, value);
                }
            }
            Visited::Damaged => drop(scanned.damaged.keys.insert(id.key().to_owned())),
            Visited::Skipped => {}
        }
    }
    Ok(scanned)
}

/// The engine's count of the range's collection. That includes damaged documents, so it is `None` if there are any.
async fn count_in_engine(handle: &Handle, range: Arc<KeyRange>) -> Result<Option<usize>, Stopped> {
    let count = move |engine: &ServerEngine, _| {
        if !engine.damaged(0, 1).is_empty() {
            return None;
        }
        let found = engine.collections(&range.scope).into_iter().find(|(name, _)| **name == range.collection);
        Some(found.map_or(0, |(_, count)| count))
    };
    handle.query(count).await
}
