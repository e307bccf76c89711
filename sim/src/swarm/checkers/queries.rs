//! A query returns only documents that match. It sees what a GET on the same machine sees, with or without an index.

use super::{Promise, Verdicts};
use crate::blackbox::rows;
use crate::swarm::history::marks::LIST;
use crate::swarm::history::{History, Query};
use crate::swarm::scenario::Swarm;

pub(super) fn check(_: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for Query { step, at, element, etags: [before, after], rows: found } in &history.queries {
        let mut breach = |what: String| {
            verdicts.breach(Promise::Queries, *at, step.node, &format!("a query for {element} {what}"));
        };
        if let Some(row) = found.iter().find(|row| rows(&row["value"][LIST]).all(|held| held != element)) {
            breach(format!("returns {row}"));
        } else if found.iter().any(|row| row["key"] == *step.key && (row["etag"] == **before || before != after)) {
            verdicts.hold(Promise::Queries);
        } else if before != after {
            verdicts.excuse(Promise::Queries, "the document changed meanwhile");
        } else {
            breach(format!("lacks {} with the etag {before}", step.target().id()));
        }
    }
}
