//! A query returns only documents that match. It sees what a GET on the same machine sees, with or without an index.

use super::{Promise, Verdicts};
use crate::harness::rows;
use crate::swarm::history::marks::LIST;
use crate::swarm::history::{History, Query};

pub(super) fn check(history: &History, verdicts: &mut Verdicts) {
    for query in &history.queries {
        check_query(query, verdicts);
    }
}

fn check_query(query: &Query, verdicts: &mut Verdicts) {
    let Query { step, at, element, etag_before, etag_after, rows: found } = query;
    let mismatch = found.iter().find(|row| rows(&row["value"][LIST]).all(|held| held != element));
    if let Some(row) = mismatch {
        return verdicts.breach(Promise::Queries, *at, step.node, &format!("a query for {element} returns {row}"));
    }

    // If the document has changed between the two reads, the query may return any version of it.
    let has_changed = etag_before != etag_after;
    if found.iter().any(|row| row["key"] == *step.key && (row["etag"] == **etag_before || has_changed)) {
        verdicts.hold(Promise::Queries);
    } else if has_changed {
        verdicts.excuse(Promise::Queries, "the document changed meanwhile");
    } else {
        let what = format!("a query for {element} lacks {} with the etag {etag_before}", step.target().id());
        verdicts.breach(Promise::Queries, *at, step.node, &what);
    }
}
