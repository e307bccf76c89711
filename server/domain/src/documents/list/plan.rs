//! Decides whether an index narrows a query.

use std::sync::Arc;

use knot_node::handle::{Handle, ServerEngine, Stopped};

use super::walk::KeyRange;
use crate::documents::Indexes;
use crate::documents::search::Filter;

/// Ranges with no more documents are scanned.
const SMALL_RANGE: usize = 256;
/// A page in key order ends once it is full, so with more matches a scan is faster than sorting their keys.
const PAGED_ENTRIES_MAX: usize = 10_000;
/// For a request that reads all matches. Their keys are in memory.
const ENTRIES_MAX: usize = 100_000;

/// Restricts `ranges`, which belong to one collection, to the keys that may match. Returns the field of the index.
pub(super) async fn narrow(
    handle: &Handle,
    indexes: &Indexes,
    ranges: &mut [Arc<KeyRange>],
    filter: &Filter,
    reads_all: bool,
) -> Result<Option<String>, Stopped> {
    let Some(first) = ranges.first().filter(|first| first.keys.is_empty()) else { return Ok(None) };
    let place = (first.scope.clone(), first.collection.as_str().into());
    if !indexes.serves(&place, filter) || !first.prefix.is_empty() && are_small(handle, ranges).await? {
        return Ok(None);
    }
    let is_wanted = |key: &str| ranges.iter().any(|range| key.starts_with(&range.prefix));
    let entries_max = if reads_all { ENTRIES_MAX } else { PAGED_ENTRIES_MAX };
    let Some(mut found) = indexes.candidates(&place, filter, is_wanted, entries_max).await else { return Ok(None) };
    for range in ranges.iter_mut().rev() {
        let candidates = found.keys.split_off(&range.prefix);
        Arc::make_mut(range).candidates = Some(candidates);
    }
    Ok(Some(found.field))
}

async fn are_small(handle: &Handle, ranges: &[Arc<KeyRange>]) -> Result<bool, Stopped> {
    let ranges = ranges.to_vec();
    let fits = move |engine: &ServerEngine, _| {
        let room = |room: usize, range: &Arc<KeyRange>| room.checked_sub(range.names(engine, None, room + 1).len());
        ranges.iter().try_fold(SMALL_RANGE, room).is_some()
    };
    handle.query(fits).await
}
