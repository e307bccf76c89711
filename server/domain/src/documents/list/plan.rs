//! Decides whether an index narrows a query, by its conditions or by its order, or counts its matches.
//!
//! A [`KeyRange`] is the documents of a collection under one key prefix. A request has one for each prefix that its
//! caller may read. An index *narrows* a range to its *candidates*, the keys that may match.

use std::collections::BTreeSet;
use std::sync::Arc;

use knot_node::handle::{Handle, ServerEngine, Stopped};

use super::walk::KeyRange;
use crate::accounts::KeySet;
use crate::documents::Indexes;
use crate::documents::indexes::{ENTRIES_MAX, ScopedCollection};
use crate::documents::search::{Filter, Index, Leading, LeadingQuery, SortOrder};

/// Ranges with at most this many documents are scanned without asking an index.
const SMALL_RANGE: usize = 256;
/// A page in key order ends once it is full, so with more matches a scan is faster than sorting their keys.
pub(super) const PAGED_ENTRIES_MAX: usize = 10_000;
/// With an indexed order, a condition is the better guide only if it selects no more than this.
pub(super) const SELECTIVE_ENTRIES_MAX: usize = 256;

/// Restricts `ranges`, which belong to one collection, to the keys that may match. Returns the field of the index.
pub(super) async fn narrow(
    handle: &Handle,
    indexes: &Indexes,
    ranges: &mut [Arc<KeyRange>],
    filter: &Filter,
    entries_max: usize,
) -> Result<Option<String>, Stopped> {
    let Some(collection) = useful_index(handle, indexes, ranges, |index| index.serves(filter)).await? else {
        return Ok(None);
    };
    let search = |index: &Index| index.candidates(filter, &keys_of(ranges), entries_max);
    let Some(found) = indexes.search(&collection, search).await else { return Ok(None) };
    restrict(ranges, found.keys);
    Ok(Some(found.field))
}

/// Returns the number of matches that index entries prove, and the indexed field. Restricts `ranges` to the remaining
/// candidates, which the caller must read and test.
pub(super) async fn count(
    handle: &Handle,
    indexes: &Indexes,
    ranges: &mut [Arc<KeyRange>],
    filter: &Filter,
) -> Result<Option<(usize, String)>, Stopped> {
    let Some(collection) = useful_index(handle, indexes, ranges, |index| index.serves(filter)).await? else {
        return Ok(None);
    };
    // An index keeps a document that has been damaged since, and knows nothing of conflicts.
    if ranges[0].has_conflicts || !handle.damaged(0, 1).await?.is_empty() {
        return Ok(None);
    }

    let Some(counted) = indexes.count(&collection, filter, &keys_of(ranges)).await else { return Ok(None) };
    restrict(ranges, counted.unproven.keys);
    Ok(Some((counted.proven, counted.unproven.field)))
}

/// Whether an index is ready that has the first field of the order.
pub(super) fn has_index_for_order(indexes: &Indexes, range: &KeyRange, order: &SortOrder) -> bool {
    indexes.is_ready(&collection_of(range), |index| index.sorts(order))
}

/// Restricts `ranges` to the keys that come first in the query's order. Returns `None` if no index tells them.
pub(super) async fn narrow_by_order(
    handle: &Handle,
    indexes: &Indexes,
    ranges: &mut [Arc<KeyRange>],
    query: LeadingQuery<'_>,
) -> Result<Option<Leading>, Stopped> {
    let Some(collection) = useful_index(handle, indexes, ranges, |index| index.sorts(query.order)).await? else {
        return Ok(None);
    };
    let search = |index: &Index| index.leading(query, &keys_of(ranges), ENTRIES_MAX);
    let Some(mut leading) = indexes.search(&collection, search).await else { return Ok(None) };
    restrict(ranges, std::mem::take(&mut leading.keys));
    Ok(Some(leading))
}

/// The collection of `ranges`, if it has an index that `serves` accepts and that is worth asking.
async fn useful_index(
    handle: &Handle,
    indexes: &Indexes,
    ranges: &[Arc<KeyRange>],
    serves: impl FnOnce(&Index) -> bool,
) -> Result<Option<ScopedCollection>, Stopped> {
    let Some(first) = ranges.first() else { return Ok(None) };
    // A request that names its keys reads only those anyway.
    if !first.keys.is_empty() {
        return Ok(None);
    }

    let collection = collection_of(first);
    if !indexes.is_ready(&collection, serves) {
        return Ok(None);
    }

    // The index covers the whole collection, so a few documents under a prefix are cheaper to scan.
    if !first.prefix.is_empty() && are_small(handle, ranges).await? {
        return Ok(None);
    }
    Ok(Some(collection))
}

fn collection_of(range: &KeyRange) -> ScopedCollection {
    (range.scope.clone(), range.collection.as_str().into())
}

fn keys_of(ranges: &[Arc<KeyRange>]) -> KeySet {
    ranges.iter().map(|range| range.prefix.clone()).collect::<Vec<_>>().into()
}

/// Gives each range its share of `keys` as candidates. The ranges must be in key order.
fn restrict(ranges: &mut [Arc<KeyRange>], mut keys: BTreeSet<String>) {
    for range in ranges.iter_mut().rev() {
        let candidates = keys.split_off(&range.prefix);
        Arc::make_mut(range).candidates = Some(candidates);
    }
}

/// Whether the ranges together have at most [`SMALL_RANGE`] documents.
async fn are_small(handle: &Handle, ranges: &[Arc<KeyRange>]) -> Result<bool, Stopped> {
    let ranges = ranges.to_vec();
    let fits = move |engine: &ServerEngine, _| {
        let mut room = SMALL_RANGE;
        for range in &ranges {
            let documents = range.names(engine, None, room + 1).len();
            if documents > room {
                return false;
            }
            room -= documents;
        }
        true
    };
    handle.query(fits).await
}
