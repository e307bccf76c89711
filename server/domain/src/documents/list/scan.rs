//! Reads a range for the lists that cannot respond before they have seen it: those with `order` or `count`.

use std::collections::BTreeMap;

use knot_engine::documents::DocumentId;
use knot_node::handle::Handle;

use super::walk::{Omitted, Visited, Walk};
use super::{Budget, Listing, NAMES_AT_ONCE, write_entry};
use crate::documents::error::DocumentError;
use crate::documents::search::{Leading, SortKey, SortOrder, Subject};

const SCAN_BUDGET: Budget = Budget { documents: 1_000_000, bytes: 1 << 30 };
/// An ordered page is in memory as a whole. Soft limit: the last document may exceed it.
const RANKED_BYTES_MAX: usize = 1 << 20;

/// The first entries in sort order, among all that were offered.
#[derive(Debug)]
pub(super) struct Ranking<'a> {
    order: &'a SortOrder,
    after: Option<SortKey>,
    limit: usize,
    entries: BTreeMap<SortKey, (DocumentId, Vec<u8>)>,
    bytes: usize,
    /// The least key that did not fit. Nothing behind it may enter, or the next page would skip that entry.
    ceiling: Option<SortKey>,
    /// Only these documents are offered. One that has moved behind them must not end the page, for the same reason.
    leading: Option<Leading>,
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

    /// In an order by key, the documents are offered in their order.
    fn is_final(&self) -> bool {
        self.order.by_key().is_some() && self.is_full()
    }

    fn offer(&mut self, id: &DocumentId, key: SortKey, entry: impl FnOnce() -> Vec<u8>) {
        if Some(&key) <= self.after.as_ref() || self.ceiling.as_ref().is_some_and(|ceiling| key >= *ceiling) {
            return;
        }
        let entry = entry();
        self.bytes += entry.len();
        self.entries.insert(key, (id.clone(), entry));
        loop {
            let is_long = self.entries.len() > self.limit;
            let Some(last) = self.entries.last_entry() else { return };
            if !is_long && self.bytes - last.get().1.len() < RANKED_BYTES_MAX {
                return;
            }
            let (key, (_, entry)) = last.remove_entry();
            (self.bytes, self.ceiling) = (self.bytes - entry.len(), Some(key));
        }
    }
}

/// Counts the matches of the range, and offers each to `ranking`. In an order by key, it reads only those of the page.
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
    let by_key = ranking.as_ref().filter(|ranking| ranking.order.by_key().is_some());
    let after = by_key.and_then(|ranking| ranking.order.key_in(ranking.after.as_ref()?));
    let names_max = if by_key.is_some() && !listing.is_selective() { listing.limit + 1 } else { NAMES_AT_ONCE };
    let (mut walk, damaged) = Walk::begin(handle, (range, after), names_max, with_values).await?;
    let (mut scanned, mut budget) = (Scanned { count: 0, damaged }, SCAN_BUDGET);
    while !ranking.as_ref().is_some_and(|ranking| ranking.is_final())
        && let Some((id, visited)) = walk.next().await?
    {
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
                let subject = Subject { key: id.key(), modified: head.modified, value: &value };
                if ranking.leading.as_ref().is_some_and(|leading| !leading.covers(subject)) {
                    continue;
                }
                ranking.offer(&id, ranking.order.key_of(subject), || {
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
