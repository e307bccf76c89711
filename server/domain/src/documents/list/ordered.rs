//! A page in the order of fields.
//!
//! If the first field is indexed, the page reads the documents that come first by the index. A condition may reject
//! some of them, so it reads more until the page is full. Otherwise it reads all documents that can match.

use std::sync::Arc;

use knot_node::handle::Handle;

use super::plan::{self, ENTRIES_MAX, SELECTIVE_ENTRIES_MAX};
use super::scan::{Ranking, Scanned};
use super::walk::KeyRange;
use super::{Listed, Listing, PAGE_START, PageJson, end_page, scan_all};
use crate::documents::Indexes;
use crate::documents::error::DocumentError;
use crate::documents::search::SortOrder;

/// Each attempt reads this many times the documents of the last.
const GROWTH: usize = 4;

pub(super) async fn page(
    (handle, indexes): (&Handle, &Indexes),
    (mut listing, mut ranges): (Listing, Vec<Arc<KeyRange>>),
    order: &SortOrder,
    after: Option<String>,
) -> Result<Listed, DocumentError> {
    let foreign = || DocumentError::InvalidQuery("`after` is not the `next` of a list with this order".to_owned());
    let after = after.filter(|after| !after.is_empty()).map(|after| order.resume(&after).ok_or_else(foreign));
    let (after, filter, mut index) = (after.transpose()?, listing.filter.clone(), None);
    // A count needs all matches.
    if !listing.with_count && plan::is_sorted(indexes, &listing.range, order) {
        if let Some(filter) = &filter {
            index = plan::narrow(handle, indexes, &mut ranges, filter, SELECTIVE_ENTRIES_MAX).await?;
        }
        let mut wanted = listing.limit + 1;
        while index.is_none() {
            let (mut first, position) = (ranges.clone(), (order, after.as_ref()));
            let leading = plan::lead((handle, indexes), &mut first, position, filter.as_ref(), wanted).await?;
            let Some(leading) = leading else { break };
            let mut ranking = Ranking::new(order, after.clone(), listing.limit).within(&leading);
            let scanned = scan_all(handle, &mut listing, &first, Some(&mut ranking)).await?;
            if ranking.is_full() || leading.is_all() {
                return finish(&listing, ranking, &scanned, Some(leading.field.clone()));
            }
            wanted *= GROWTH;
        }
    }
    if let (Some(filter), None) = (&filter, &index) {
        index = plan::narrow(handle, indexes, &mut ranges, filter, ENTRIES_MAX).await?;
    }
    let mut ranking = Ranking::new(order, after, listing.limit);
    let scanned = scan_all(handle, &mut listing, &ranges, Some(&mut ranking)).await?;
    finish(&listing, ranking, &scanned, index)
}

fn finish(
    listing: &Listing,
    ranking: Ranking<'_>,
    scanned: &Scanned,
    index: Option<String>,
) -> Result<Listed, DocumentError> {
    let (entries, next) = ranking.finish();
    let mut json = [PAGE_START, &entries.join(&b',')].concat();
    end_page(&mut json, next.as_deref(), listing.with_count.then_some(scanned.count), &scanned.damaged)?;
    Ok(Listed { json: PageJson::Whole(json), index })
}
