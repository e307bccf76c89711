//! Counts the matches of a list. It reads only the documents that neither the engine nor an index can count.
//!
//! A [`KeyRange`] is the documents of a collection under one key prefix. A request has one for each prefix that its
//! caller may read. A match is *proven* if its index entry alone shows that it meets the filter.

use std::sync::Arc;

use knot_node::handle::Handle;

use super::scan::Scanned;
use super::walk::KeyRange;
use super::{Listing, plan, scan_all};
use crate::documents::Indexes;
use crate::documents::error::DocumentError;
use crate::documents::indexes::ENTRIES_MAX;

/// Counts the matches in `ranges`. Also returns the field of the index that it has used.
pub(super) async fn count(
    handle: &Handle,
    indexes: &Indexes,
    listing: &mut Listing,
    mut ranges: Vec<Arc<KeyRange>>,
) -> Result<(Scanned, Option<String>), DocumentError> {
    let (proven, index) = match &listing.filter {
        Some(filter) => match plan::count(handle, indexes, &mut ranges, filter).await? {
            Some((proven, field)) => (proven, Some(field)),
            None => (0, plan::narrow(handle, indexes, &mut ranges, filter, ENTRIES_MAX).await?),
        },
        None => (0, None),
    };

    // The ranges now hold only the documents that no index has counted or ruled out.
    let mut scanned = scan_all(handle, listing, &ranges, None).await?;
    scanned.count += proven;
    Ok((scanned, index))
}
