//! The change feed lists every document once, in its latest state.

use std::collections::BTreeSet;

use knot_engine::Summary;

use super::{Context, Invariant};
use crate::models::hostile::is_name;

/// `documents` includes tombstones.
pub(crate) fn check_feed(cx: &mut Context<'_>, node: usize, documents: u64, feed: &[Summary]) {
    if let Some(odd) = feed.iter().find(|summary| !is_name(&summary.id)) {
        cx.report(Invariant::ForgedJudged, node, || format!("accepted the invalid document id {:?}", odd.id));
    }
    let named: BTreeSet<_> = feed.iter().map(|summary| &summary.id).collect();
    let rises = feed.is_sorted_by(|one, next| one.sequence < next.sequence);
    if named.len() as u64 != documents || feed.len() != named.len() || !rises {
        let (named, entries) = (named.len(), feed.len());
        cx.report(Invariant::FeedComplete, node, || {
            format!(
                "{documents} documents are held; the feed has {entries} entries for {named} of them, in order: {rises}"
            )
        });
    }
}
