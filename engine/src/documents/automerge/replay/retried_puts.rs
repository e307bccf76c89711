//! Finds the late PUTs and merge patches whose retries may have inserted the elements of earlier late changes too.
//!
//! For example, a client appends `x` on a partitioned server, and then PUTs `[x, y]` there. It retries that PUT in the
//! cluster, which inserts both elements. The replay of the append must not insert `x` again.

use std::collections::{BTreeMap, BTreeSet};

use super::old_log::{LateChange, OldLog};
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Serial, TreeRef};

/// The indexes of those late changes.
#[derive(Debug, Default)]
pub(super) struct RetriedPuts {
    last: Option<usize>,
    /// By the path of each array into which they have inserted. Their bodies certainly had those arrays.
    by_array: BTreeMap<Vec<String>, BTreeSet<usize>>,
}

impl RetriedPuts {
    pub(super) fn new(old: &OldLog, present: &DocumentState) -> Self {
        let tree = old.tree();
        let mut puts = Self::default();
        for change in old.changes().iter().filter(|change| change.inserts_by_diff && change.is_retried_in(present)) {
            let positions = change.added.iter().filter(|added| tree.is_position(**added));
            for list in positions.map(|position| tree.container(*position)).collect::<BTreeSet<_>>() {
                puts.by_array.entry(path(tree, list)).or_default().insert(change.index);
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
            self.by_array.get(&path(old.tree(), old.tree().container(value)))?.range(after.index + 1..).next()?;
        Some(&old.changes()[*index])
    }
}

/// The names of the fields around a list. Indexes do not matter, because a body has all of an array or none of it.
fn path(tree: TreeRef<'_>, list: Serial) -> Vec<String> {
    tree.names_around(list).map(str::to_owned).collect()
}
