//! Says which changes a pruned state can still apply.
//!
//! A change names only values that were live in the version that its author saw. That version is the merge of the
//! versions after its parents. So a state can drop every value that is live in none of a few versions, its *frontiers*,
//! and still apply each change that builds on those or on later changes.
//!
//! ```text
//!   base -- a1 -- a2 -- a3        The state has applied all but b3 and c1, which are waiting. Its frontiers are the
//!     |---- b1 -- b2 .. b3        heads a3 and b2, and base, on which c1 builds. It keeps these three versions. What
//!     '.... c1                    a1, a2 and b1 have written and a later change has overwritten, nothing can name.
//! ```
//!
//! The memory for a merge thus depends on the number of branches, and not on their length.
//!
//! A change that was unknown at the pruning may build on another version, and a [repeat](super::repeats) needs the
//! version after the change that it repeats. The state then *lacks* that version, and is built again with one more
//! frontier.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::documents::automerge::trees::History;
use crate::identity::ChangeHash;

/// The versions that have survived the pruning of a state. Each is named by its last change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Frontiers {
    /// How many changes the state held when it was last pruned, or `None` if it never was. It has all later versions.
    pruned_at: Option<u32>,
    kept: BTreeSet<ChangeHash>,
}

impl Frontiers {
    pub(super) const fn is_pruned(&self) -> bool {
        self.pruned_at.is_some()
    }

    pub(super) const fn kept(&self) -> &BTreeSet<ChangeHash> {
        &self.kept
    }

    /// Whether the state has applied this change, and has since dropped values that were live after it.
    pub(super) fn lacks(&self, history: &History, change: &ChangeHash) -> bool {
        let Some(pruned_at) = self.pruned_at else { return false };
        history.stamp(change).is_some_and(|stamp| stamp.clock.is_among_first(pruned_at)) && !self.kept.contains(change)
    }

    /// The versions that the state lacks for a change with these dependencies.
    pub(super) fn lacking_for(&self, history: &History, deps: &[ChangeHash]) -> BTreeSet<ChangeHash> {
        let mut lacking: BTreeSet<ChangeHash> = deps.iter().copied().filter(|dep| self.lacks(history, dep)).collect();
        if lacking.is_empty() {
            return lacking;
        }

        // A change also depends on its author's previous one. That adds nothing if another dependency has seen it.
        let parents = history.parents(deps).unwrap_or_default();
        lacking.retain(|dep| history.stamp(dep).is_some_and(|stamp| parents.iter().any(|it| Arc::ptr_eq(it, stamp))));
        lacking
    }

    /// Records a pruning that keeps the heads, and those of the `wanted` versions that the state has.
    pub(super) fn advance(&mut self, history: &History, wanted: impl Iterator<Item = ChangeHash>) {
        let has_version = |change: &ChangeHash| history.stamp(change).is_some() && !self.lacks(history, change);
        self.kept = history.heads().iter().copied().chain(wanted).filter(has_version).collect();
        self.pruned_at = Some(history.applied());
    }
}
