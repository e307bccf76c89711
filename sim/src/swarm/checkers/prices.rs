//! Checks that an import's last line for a key wins, also if the document has had that value before.
//!
//! The answer to each line names a version. If a read after the import shows one of those, no other write has followed
//! it, so it must have the value of the last line. Any other version says nothing.

use super::{LOST_DISK, Promise, Verdicts};
use crate::swarm::history::History;
use crate::swarm::history::prices::PriceImport;

pub(super) fn check(history: &History, verdicts: &mut Verdicts) {
    for PriceImport { node, at, key, lines, after } in &history.price_imports {
        let Some(last) = lines.last() else { continue };
        if !lines.iter().any(|line| line.etag == after.etag) {
            continue;
        }

        // An old disk can bring the version of an earlier line back.
        let excuse = history.losses.iter().any(|loss| loss.node == *node && loss.since <= *at).then_some(LOST_DISK);
        let what = format!("the price {key} is {} after an import of {lines:?}", after.value);
        verdicts.judge(Promise::OwnWrites, after.value == last.value, excuse, *at, *node, &what);
    }
}
