//! Finds out from a document's change graph which of its concurrent heads decides its deadline.
//!
//! A *decision* is a change whose author has set or removed the deadline. Other edits only repeat what they knew. For
//! example, a document has an hour left. Server A sets its TTL to a minute, while server B edits a field and repeats
//! the hour. Only A has decided, so its change overrules B's, although B's deadline is later.
//!
//! Each entry of the log has in `decision` the ordinal of the latest decision among itself and its ancestors, or 0 if
//! none is known. An expiry is two changes of one author: a marker with the effect `Expires`, and then a delete.

use super::{Log, LogEntry, ordinal_of};
use crate::documents::ChangeKind;
use crate::identity::ChangeHash;

/// What a change does to the deadline. It is unknown, and counts as the default, for changes before a cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum DeadlineEffect {
    /// It removes the deadline.
    #[default]
    Removes,
    /// It replaces the deadline with this time to live, rounded up to seconds.
    Sets(u32),
    /// It repeats the deadline that its author knew, with the time that was left, rounded up to seconds.
    Continues(u32),
    /// It says nothing about the deadline, and its author knew of none.
    Keeps,
    /// It marks the delete that follows it as an expiry.
    Expires,
}

/// The `decision` of an entry for which none is known. It sorts before all others.
const NO_DECISION: u32 = 0;

impl LogEntry {
    /// Whether its author has chosen a deadline, or chosen to have none.
    fn decides(&self) -> bool {
        self.kind == ChangeKind::Edit && matches!(self.effect, DeadlineEffect::Removes | DeadlineEffect::Sets(_))
    }
}

impl Log {
    /// Records what the change that was pushed last does to the deadline.
    pub(crate) fn record_effect(&mut self, effect: DeadlineEffect) {
        let Some(ordinal) = self.entries.len().checked_sub(1).map(ordinal_of) else { return };

        // A delete ends the deadline, but counts as a decision only for the changes after it, which may have created
        // the document again.
        let decision_of = |dep: &u32| {
            self.entry(*dep)
                .map_or(NO_DECISION, |entry| if entry.kind == ChangeKind::Delete { *dep } else { entry.decision })
        };
        let inherited = self.deps_at(ordinal).iter().map(decision_of).max().unwrap_or(NO_DECISION);

        if let Some(entry) = self.entries.last_mut() {
            entry.effect = effect;
            entry.decision = if entry.decides() { ordinal } else { inherited };
        }
    }

    /// The effect of the decision with which the head `other` overrules the head `head`, if it does. That requires that
    /// `head` has not seen the decision, and only repeats an older one.
    ///
    /// In doubt the answer is `None`. The later of the two deadlines then counts, so the document never expires early.
    pub(crate) fn overruling(&self, head: &ChangeHash, other: &ChangeHash) -> Option<DeadlineEffect> {
        let own = self.entry_of(head)?;
        let theirs = self.entry_of(other)?;
        // `own.decision` is the latest decision that `head` has seen. Only a later one is certainly unknown to it.
        if own.decides() || own.decision >= theirs.decision {
            return None;
        }
        let decision = self.entry(theirs.decision)?;

        // If the side of `head` has a decision or a delete of its own, neither side overrules the other.
        let alters_deadline = |entry: &LogEntry| entry.decides() || entry.kind == ChangeKind::Delete;
        if self.has_unseen(&[*head], &[*other], alters_deadline, |_| true) {
            return None;
        }
        Some(decision.effect)
    }

    /// The seconds that were left of the deadline which the change has repeated.
    pub(crate) fn continued_s(&self, hash: &ChangeHash) -> Option<u32> {
        let DeadlineEffect::Continues(left_s) = self.entry_of(hash)?.effect else { return None };
        Some(left_s)
    }

    /// Whether a change since the cut has given the document a deadline.
    pub(crate) fn has_had_deadline(&self) -> bool {
        self.entries.iter().any(|entry| !matches!(entry.effect, DeadlineEffect::Removes | DeadlineEffect::Keeps))
    }

    /// Whether the change is the delete of an expiry.
    pub(crate) fn is_expiry(&self, hash: &ChangeHash) -> bool {
        self.ordinal(hash).is_some_and(|ordinal| self.is_expiry_at(ordinal))
    }

    /// Whether every live head is the delete of an expiry.
    pub(crate) fn is_expired(&self) -> bool {
        self.live_heads.iter().all(|head| self.is_expiry_at(*head))
    }

    /// Whether an edit has removed the deadline concurrently with the `timed` heads, which have one. The search starts
    /// at the `untimed` heads, which have none.
    pub(crate) fn removes_deadline(&self, timed: &[ChangeHash], untimed: &[ChangeHash]) -> bool {
        let is_edit = |entry: &LogEntry| entry.kind == ChangeKind::Edit;

        // These branches end without a deadline. Unless all their edits are `Keeps`, one has removed it or has had one
        // that is now gone. The search follows only edits, so it stops at a delete.
        let mentions_deadline = |entry: &LogEntry| is_edit(entry) && entry.effect != DeadlineEffect::Keeps;
        self.has_unseen(untimed, timed, mentions_deadline, is_edit)
    }

    /// Searches backwards from `heads` for a wanted entry that `seen_by` have not seen. The search continues only
    /// behind the entries that `may_search_behind` accepts.
    fn has_unseen(
        &self,
        heads: &[ChangeHash],
        seen_by: &[ChangeHash],
        is_wanted: impl Fn(&LogEntry) -> bool,
        may_search_behind: impl Fn(&LogEntry) -> bool,
    ) -> bool {
        let seen = self.ancestors(&self.ordinals(seen_by));
        let mut next = self.ordinals(heads);
        let mut is_visited = vec![false; ordinal_of(self.entries.len()) as usize];

        while let Some(ordinal) = next.pop() {
            if seen.has(ordinal) {
                continue;
            }
            let Some(entry) = self.entry(ordinal) else { continue };
            if is_wanted(entry) {
                return true;
            }
            if may_search_behind(entry) && !is_visited[ordinal as usize] {
                is_visited[ordinal as usize] = true;
                next.extend(self.deps_at(ordinal));
            }
        }
        false
    }

    fn is_expiry_at(&self, ordinal: u32) -> bool {
        let Some(delete) = self.entry(ordinal).filter(|entry| entry.kind == ChangeKind::Delete) else { return false };
        let mut parents = self.deps_at(ordinal).iter().filter_map(|dep| self.entry(*dep));
        parents.any(|parent| parent.effect == DeadlineEffect::Expires && parent.author == delete.author)
    }
}
