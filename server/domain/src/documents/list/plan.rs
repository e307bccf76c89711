//! Decides whether an index narrows a query, by its conditions or by its order, or counts its matches.

use std::collections::BTreeSet;
use std::sync::Arc;

use knot_node::handle::{Handle, ServerEngine, Stopped};

use super::walk::KeyRange;
use crate::accounts::KeySet;
use crate::documents::Indexes;
use crate::documents::indexes::{ENTRIES_MAX, Place};
use crate::documents::search::{Filter, Index, Leading, SortKey, SortOrder};

/// Ranges with no more documents are scanned.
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
    let Some(place) = place(handle, indexes, ranges, |index| index.serves(filter)).await? else { return Ok(None) };
    let search = |index: &Index| index.candidates(filter, &keys_of(ranges), entries_max);
    let Some(found) = indexes.search(&place, search).await else { return Ok(None) };
    restrict(ranges, found.keys);
    Ok(Some(found.field))
}

/// Returns the number of matches that index entries prove, and the indexed field. Restricts `ranges` to the remaining
/// candidates, which the caller must read and test.
pub(super) async fn count(
    (handle, indexes): (&Handle, &Indexes),
    ranges: &mut [Arc<KeyRange>],
    filter: &Filter,
) -> Result<Option<(usize, String)>, Stopped> {
    let Some(place) = place(handle, indexes, ranges, |index| index.serves(filter)).await? else { return Ok(None) };
    // An index keeps a document that has been damaged since, and knows nothing of conflicts.
    if ranges[0].has_conflicts || !handle.damaged(0, 1).await?.is_empty() {
        return Ok(None);
    }
    let Some(counted) = indexes.count(&place, filter, &keys_of(ranges)).await else { return Ok(None) };
    restrict(ranges, counted.doubtful.keys);
    Ok(Some((counted.proven, counted.doubtful.field)))
}

/// Whether an index is ready that has the first field of the order.
pub(super) fn is_sorted(indexes: &Indexes, range: &KeyRange, order: &SortOrder) -> bool {
    indexes.is_ready(&place_of(range), |index| index.sorts(order))
}

/// Restricts `ranges` to at least `wanted` keys that follow a position in the order.
pub(super) async fn lead(
    (handle, indexes): (&Handle, &Indexes),
    ranges: &mut [Arc<KeyRange>],
    position: (&SortOrder, Option<&SortKey>),
    filter: Option<&Filter>,
    wanted: usize,
) -> Result<Option<Leading>, Stopped> {
    let Some(place) = place(handle, indexes, ranges, |index| index.sorts(position.0)).await? else { return Ok(None) };
    let search = |index: &Index| index.leading(position, filter, &keys_of(ranges), (wanted, ENTRIES_MAX));
    let Some(mut leading) = indexes.search(&place, search).await else { return Ok(None) };
    restrict(ranges, std::mem::take(&mut leading.keys));
    Ok(Some(leading))
}

/// `None` unless an index that `serves` is worth asking.
async fn place(
    handle: &Handle,
    indexes: &Indexes,
    ranges: &[Arc<KeyRange>],
    serves: impl FnOnce(&Index) -> bool,
) -> Result<Option<Place>, Stopped> {
    let Some(first) = ranges.first().filter(|first| first.keys.is_empty()) else { return Ok(None) };
    let place = place_of(first);
    let is_useless = !indexes.is_ready(&place, serves) || !first.prefix.is_empty() && are_small(handle, ranges).await?;
    Ok((!is_useless).then_some(place))
}

fn place_of(range: &KeyRange) -> Place {
    (range.scope.clone(), range.collection.as_str().into())
}

fn keys_of(ranges: &[Arc<KeyRange>]) -> KeySet {
    ranges.iter().map(|range| range.prefix.clone()).collect::<Vec<_>>().into()
}

fn restrict(ranges: &mut [Arc<KeyRange>], mut keys: BTreeSet<String>) {
    for range in ranges.iter_mut().rev() {
        let candidates = keys.split_off(&range.prefix);
        Arc::make_mut(range).candidates = Some(candidates);
    }
}

async fn are_small(handle: &Handle, ranges: &[Arc<KeyRange>]) -> Result<bool, Stopped> {
    let ranges = ranges.to_vec();
    let fits = move |engine: &ServerEngine, _| {
        let room = |room: usize, range: &Arc<KeyRange>| room.checked_sub(range.names(engine, None, room + 1).len());
        ranges.iter().try_fold(SMALL_RANGE, room).is_some()
    };
    handle.query(fits).await
}
