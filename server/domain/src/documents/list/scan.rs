//! The lists that must see their whole range before they respond: those with `order` or `count`.

use std::collections::BTreeMap;

use knot_node::handle::Handle;

use super::walk::{Omitted, Visited, Walk};
use super::{Budget, Listing, NAMES_AT_ONCE, write_entry};
use crate::documents::error::DocumentError;
use crate::documents::search::{Leading, SortKey, SortOrder};

const SCAN_BUDGET: Budget = Budget { documents: 1_000_000, bytes: 1 << 30 };
/// An ordered page is in memory as a whole. Soft limit: the last document may exceed it.
const RANKED_BYTES_MAX: usize = 1 << 20;

/// The first entries in sort order, among all that were offered.
#[derive(Debug)]
pub(super) struct Ranking<'a> {
    order: &'a SortOrder,
    after: Option<SortKey>,
    limit: usize,
    entries: BTreeMap<SortKey, Vec<u8>>,
    bytes: usize,
    /// The least key that did not fit. Nothing behind it may enter, or the next page would skip that entry.
    ceiling: Option<SortKey>,
    /// Only these documents are offered. One that has moved behind them must not end the page, for the same reason.
    leading: Option<&'a Leading>,
}

#[derive(Debug, Default)]
pub(super) struct Scanned {
    pub(super) count: usize,
    pub(super) damaged: Omitted,
}

impl<'a> Ranking<'a> {
    pub(super) const fn new(order: &'a SortOrder, after: Option<SortKey>, limit: usize) -> Self {
        Self { order, after, limit, entries: BTreeMap::new(), bytes: 0, ceiling: None, leading: None }
    }

    pub(super) const fn within(mut self, leading: &'a Leading) -> Self {
        self.leading = Some(leading);
        self
    }

    /// Whether an entry did not fit.
    pub(super) const fn is_full(&self) -> bool {
        self.ceiling.is_some()
    }

    /// The entries, and the cursor if more follow.
    pub(super) fn finish(self) -> (Vec<Vec<u8>>, Option<String>) {
        let next = self.ceiling.and(self.entries.last_key_value()).map(|(last, _)| last.cursor());
        (self.entries.into_values().collect(), next)
    }

    fn offer(&mut self, key: SortKey, entry: impl FnOnce() -> Vec<u8>) {
        if Some(&key) <= self.after.as_ref() || self.ceiling.as_ref().is_some_and(|ceiling| key >= *ceiling) {
            return;
        }
        let entry = entry();
        self.bytes += entry.len();
        self.entries.insert(key, entry);
        loop {
            let is_long = self.entries.len() > self.limit;
            let Some(last) = self.entries.last_entry() else { return };
            if !is_long && self.bytes - last.get().len() < RANKED_BYTES_MAX {
                return;
            }
            let (key, entry) = last.remove_entry();
            (self.bytes, self.ceiling) = (self.bytes - entry.len(), Some(key));
        }
    }
}

/// Counts the matches of the whole range, and offers each to `ranking`.
pub(super) async fn scan(
    handle: &Handle,
    listing: &Listing,
    mut ranking: Option<&mut Ranking<'_>>,
) -> Result<Scanned, DocumentError> {
    let (range, with_values) = (listing.range.clone(), listing.is_selective() || ranking.is_some());
    if !with_values && range.prefix.is_empty() && range.keys.is_empty() {
        let of = range.clone();
        let count = handle.query(move |engine, _| {
            let found = engine.collections(&of.scope).into_iter().find(|(name, _)| **name == of.collection);
            // The engine's count includes damaged documents.
            engine.damaged(0, 1).is_empty().then(|| found.map_or(0, |(_, count)| count))
        });
        if let Some(count) = count.await? {
            return Ok(Scanned { count, ..Scanned::default() });
        }
    }
    let (mut walk, damaged) = Walk::begin(handle, (range, None), NAMES_AT_ONCE, with_values).await?;
    let (mut scanned, mut budget) = (Scanned { count: 0, damaged }, SCAN_BUDGET);
    while let Some((id, visited)) = walk.next().await? {
        if budget.is_spent() {
            let Budget { documents, bytes } = SCAN_BUDGET;
            return Err(DocumentError::ScanTooLarge { documents, bytes });
        }
        budget.spend(&visited);
        match visited {
            Visited::Live(_, None) => scanned.count += 1,
            Visited::Live(head, Some(json)) => {
                let Some(value) = listing.parse_if_matching(&json)? else { continue };
                scanned.count += 1;
                let Some(ranking) = &mut ranking else { continue };
                if ranking.leading.is_some_and(|leading| !leading.covers(&value)) {
                    continue;
                }
                ranking.offer(ranking.order.key_of(id.key(), &value), || {
                    let mut entry = Vec::new();
                    write_entry(&mut entry, id.key(), &head, listing.shown(json, value).as_deref());
                    entry
                });
            }
            Visited::Damaged => drop(scanned.damaged.keys.insert(id.key().to_owned())),
            Visited::Skipped => {}
        }
    }
    Ok(scanned)
}
