//! The change feed lists every document once, in its latest state.

use std::collections::BTreeSet;

use knot_engine::Summary;

use super::{Context, Invariant};
use crate::models::hostile::is_valid_id;

/// Checks a server's whole feed. `documents` is the number that it holds, including tombstones.
pub(crate) fn check_feed(cx: &mut Context<'_>, node: usize, documents: u64, feed: &[Summary]) {
    if let Some(invalid) = feed.iter().find(|summary| !is_valid_id(&summary.id)) {
        cx.report(Invariant::ForgedJudged, node, || format!("accepted the invalid document id {:?}", invalid.id));
    }

    let entries = feed.len();
    let ids = feed.iter().map(|summary| &summary.id).collect::<BTreeSet<_>>().len();
    let sorted = feed.is_sorted_by(|one, next| one.sequence < next.sequence);
    if ids as u64 != documents || entries != ids || !sorted {
        cx.report(Invariant::FeedComplete, node, || {
            format!(
                "{documents} documents are held; the feed has {entries} entries for {ids} of them, in order: {sorted}"
            )
        });
    }
}
