//! Finds the writes inside a present value that a late removal has not seen.
//!
//! In a merge, such a write keeps the removed value as a conflict. A replay has seen the whole present document, so its
//! removal alone would discard the write.

use std::collections::BTreeMap;

use super::counterparts::Counterparts;
use crate::documents::automerge::format::Id;
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::trees::{Flag, Serial, Serials};

/// A comparison of present values with the old ones that a late change has removed.
pub(super) struct UnseenWrites<'s, 'a> {
    found: &'s mut Counterparts<'a>,
    /// The old value of each present one that has another id.
    originals: BTreeMap<Serial, Serial>,
}

impl<'s, 'a> UnseenWrites<'s, 'a> {
    /// `removed` are values or top-level maps of the old log.
    pub(super) fn new(found: &'s mut Counterparts<'a>, removed: &[Serial]) -> Self {
        let old = found.old.tree();
        let mut originals = BTreeMap::new();
        let mut next = removed.to_vec();
        while let Some(value) = next.pop() {
            if old.is_value(value) && (found.old.change_of(value).is_some() || found.has_seen_attempts()) {
                originals.extend(found.values(value).into_iter().map(|counterpart| (counterpart, value)));
            }
            next.extend(old.children(value));
        }
        Self { found, originals }
    }

    /// Whether a present value is or holds a write that the removal has not seen, and that reads still show.
    pub(super) fn finds_at(&mut self, value: Serial) -> bool {
        let tree = self.found.tree();
        if !tree.is_live(value) && !tree.is_stranded(value) {
            return false;
        }

        let is_shown = (tree.is_live(value) || tree.is_written_as_rival(value)) && !tree.has(value, Flag::Covered);
        (is_shown && !self.has_seen(value))
            || self.has_unseen_increments(value)
            || tree.children(value).any(|child| self.finds_at(child))
    }

    fn has_seen(&self, value: Serial) -> bool {
        let log = self.found.old;
        let old = log.state().trees.merged();
        let id = self.original(value);
        let Some(original) = old.find(id) else {
            // If the old log has had the value, it has dropped it as overwritten.
            return log.state().history.applied_prefix(&id.author).last_op >= id.counter;
        };

        // A removal marks what it has seen as covered. A recreation does not.
        !old.is_live(original) || old.has(original, Flag::Covered) || log.is_seen_by_recreation(id)
    }

    /// A base snapshot keeps only the sum of a counter's increments, so this compares totals.
    fn has_unseen_increments(&mut self, counter: Serial) -> bool {
        let log = self.found.old;
        let tree = self.found.tree();
        if tree.tally(counter).is_none_or(|tally| tally.uncovered.is_empty()) {
            return false;
        }
        let id = self.original(counter);
        let Some(original) = log.tree().find(id) else { return true };

        let mut counterparts = self.found.values(original);
        if counterparts.is_empty() {
            counterparts = Serials::from([counter]);
        }

        // A concurrent increment can follow in a later window.
        let (old, original) =
            log.at_end(original).map_or((log.tree(), original), |at| (log.state().trees.merged(), at));
        let mut uncovered = old.tree.tally(original).into_iter().flat_map(|tally| tally.uncovered.values());
        Shown::new(tree, &counterparts).value() != Shown::new(old, &[original]).value()
            || uncovered.any(|increment| !log.is_seen_by_recreation(increment.id))
    }

    /// The id that a present value has in the old log, if it is there.
    fn original(&self, value: Serial) -> Id {
        self.originals.get(&value).map_or_else(|| self.found.tree().id(value), |old| self.found.old.tree().id(*old))
    }
}
