//! Finds the late PUTs and merge patches whose retries may have inserted the elements of earlier late changes too.
//!
//! For example, a client appends `x` on a partitioned server, and then PUTs `[x, y]` there. It retries that PUT in the
//! cluster, which inserts both elements. The replay of the append must not insert `x` again.

use std::collections::{BTreeMap, BTreeSet};

use super::old_log::{LateChange, OldLog, path_of};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::Serial;

/// The indexes of those late changes.
#[derive(Debug, Default)]
pub(super) struct RetriedPuts {
    last: Option<usize>,
    /// By the path of each array into which they have inserted. Their bodies certainly had those arrays.
    by_array: BTreeMap<Vec<String>, BTreeSet<usize>>,
}

impl RetriedPuts {
    pub(super) fn new(old: &OldLog, present: &DocumentState) -> Self {
        let mut puts = Self::default();
        for change in old.changes().iter().filter(|change| change.inserts_by_diff && change.is_retried_in(present)) {
            for path in &change.extended_arrays {
                puts.by_array.entry(path.clone()).or_default().insert(change.index);
            }
            puts.last = Some(change.index);
        }
        puts
    }

    pub(super) fn has_any_after(&self, change: &LateChange) -> bool {
        Some(change.index) < self.last
    }

    /// The first one after a change that has inserted into the array of this old value.
    pub(super) fn next_into<'a>(&self, old: &'a OldLog, value: Serial, after: &LateChange) -> Option<&'a LateChange> {
        let index =
            self.by_array.get(&path_of(old.tree(), old.tree().container(value)))?.range(after.index + 1..).next()?;
        Some(&old.changes()[*index])
    }
}
