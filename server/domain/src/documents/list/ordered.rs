//! A page in the order of fields.
//!
//! If the first field is indexed, the page reads the documents that come first by the index. A condition may reject
//! some of them, so it reads more until the page is full. An order by key needs no index for that. Any other page reads
//! all documents that can match.
//!
//! A [`KeyRange`] is the documents of a collection under one key prefix. A request has one for each prefix that its
//! caller may read. A [`Ranking`] keeps the first matches that a scan of the ranges finds.

use std::sync::Arc;

use knot_node::handle::Handle;

use super::count::count;
use super::plan::{self, PAGED_ENTRIES_MAX, SELECTIVE_ENTRIES_MAX};
use super::scan::{Ranking, Scanned};
use super::walk::KeyRange;
use super::{Listed, Listing, PAGE_START, PageJson, end_page, scan_all};
use crate::documents::Indexes;
use crate::documents::error::DocumentError;
use crate::documents::indexes::ENTRIES_MAX;
use crate::documents::search::{LeadingQuery, SortKey, SortOrder};

/// Each attempt reads this many times the documents of the last.
const GROWTH: usize = 4;

/// The first matches in an order, and how they were found.
pub(super) struct Ranked<'a> {
    pub(super) ranking: Ranking<'a>,
    scanned: Scanned,
    /// Whether `scanned` has counted all matches.
    has_read_all: bool,
    /// The field of the index that was used.
    index: Option<String>,
}

/// The page that follows the cursor `after`.
pub(super) async fn page(
    handle: &Handle,
    indexes: &Indexes,
    mut listing: Listing,
    ranges: Vec<Arc<KeyRange>>,
    order: &SortOrder,
    after: Option<String>,
) -> Result<Listed, DocumentError> {
    let after = parse_cursor(order, after.as_deref())?;
    let Ranked { ranking, mut scanned, has_read_all, index } =
        rank(handle, indexes, &mut listing, ranges.clone(), order, after).await?;
    if listing.with_count && !has_read_all {
        let (counted, _) = count(handle, indexes, &mut listing, ranges).await?;
        scanned.count = counted.count;
        scanned.damaged.extend(counted.damaged);
    }

    let (entries, last) = ranking.finish();
    let entries: Vec<Vec<u8>> = entries.into_iter().map(|(_, entry)| entry).collect();
    let mut json = [PAGE_START, &entries.join(&b',')].concat();
    let next = last.map(|last| last.cursor());
    let total = listing.with_count.then_some(scanned.count);
    end_page(&mut json, next.as_deref(), total, &scanned.damaged, &listing.caveats)?;
    Ok(Listed { json: PageJson::Whole(json), index })
}

/// Finds the first matches after a position in the order.
pub(super) async fn rank<'a>(
    handle: &Handle,
    indexes: &Indexes,
    listing: &mut Listing,
    mut ranges: Vec<Arc<KeyRange>>,
    order: &'a SortOrder,
    after: Option<SortKey>,
) -> Result<Ranked<'a>, DocumentError> {
    let filter = listing.filter.clone();
    let mut index = None;

    // Follow the index of the order, unless a condition leaves so few documents that reading them all is cheaper.
    if plan::has_index_for_order(indexes, &listing.range, order) {
        if let Some(filter) = &filter {
            index = plan::narrow(handle, indexes, &mut ranges, filter, SELECTIVE_ENTRIES_MAX).await?;
        }
        if index.is_none()
            && let Some(ranked) = rank_by_index(handle, indexes, listing, &ranges, order, after.as_ref()).await?
        {
            return Ok(ranked);
        }
    }

    if index.is_none()
        && let Some(filter) = &filter
    {
        let entries_max = if order.is_by_key() { PAGED_ENTRIES_MAX } else { ENTRIES_MAX };
        index = plan::narrow(handle, indexes, &mut ranges, filter, entries_max).await?;
    }
    if order.is_by_descending_key() {
        ranges.reverse();
        for range in &mut ranges {
            Arc::make_mut(range).is_descending = true;
        }
    }

    let mut ranking = Ranking::new(order, after, listing.limit);
    let scanned = scan_all(handle, listing, &ranges, Some(&mut ranking)).await?;
    Ok(Ranked { ranking, scanned, has_read_all: !order.is_by_key(), index })
}

/// Reads ever more of the documents that come first in the order's index, until they fill the page or none is left.
/// Returns `None` if the index cannot answer.
async fn rank_by_index<'a>(
    handle: &Handle,
    indexes: &Indexes,
    listing: &mut Listing,
    ranges: &[Arc<KeyRange>],
    order: &'a SortOrder,
    after: Option<&SortKey>,
) -> Result<Option<Ranked<'a>>, DocumentError> {
    // One extra document shows that another page follows.
    let mut wanted = listing.limit + 1;
    loop {
        let mut first = ranges.to_vec();
        let query = LeadingQuery { order, after, filter: listing.filter.as_deref(), wanted };
        let Some(leading) = plan::narrow_by_order(handle, indexes, &mut first, query).await? else { return Ok(None) };
        let field = leading.field.clone();
        let is_all = leading.is_all();

        let mut ranking = Ranking::new(order, after.cloned(), listing.limit).within(leading);
        let scanned = scan_all(handle, listing, &first, Some(&mut ranking)).await?;
        if ranking.is_full() || is_all {
            return Ok(Some(Ranked { ranking, scanned, has_read_all: false, index: Some(field) }));
        }
        wanted *= GROWTH;
    }
}

/// Parses `after`. An empty cursor asks for the first page.
fn parse_cursor(order: &SortOrder, after: Option<&str>) -> Result<Option<SortKey>, DocumentError> {
    let Some(cursor) = after.filter(|cursor| !cursor.is_empty()) else { return Ok(None) };
    match order.resume(cursor) {
        Some(position) => Ok(Some(position)),
        None => Err(DocumentError::InvalidQuery("`after` is not the `next` of a list with this order".to_owned())),
    }
}
