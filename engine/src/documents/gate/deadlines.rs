//! What the changes of a log say about the document's deadline, where their lifetimes do not.

use super::{Log, position_of};
use crate::documents::ChangeKind;
use crate::identity::ChangeHash;

/// What a change does to the deadline. It is unknown, and counts as the default, for changes before a cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
#[non_exhaustive]
pub enum DeadlineEffect {
    /// It replaces the deadline with its lifetime, or removes it if it has none.
    #[default]
    Sets,
    /// It says nothing about the deadline, and its author knew of none.
    Keeps,
    /// It marks the delete that follows it as an expiry.
    Expires,
}

impl Log {
    /// Describes the change that was pushed last.
    pub(crate) fn note_effect(&mut self, effect: DeadlineEffect) {
        if let Some(entry) = self.entries.last_mut() {
            entry.effect = effect;
        }
    }

    /// Whether the change is the delete of an expiry.
    pub(crate) fn is_expiry(&self, hash: &ChangeHash) -> bool {
        self.position(hash).is_some_and(|position| self.is_expiry_at(position))
    }

    /// Whether every live head is the delete of an expiry.
    pub(crate) fn is_expired(&self) -> bool {
        self.live_heads.iter().all(|head| self.is_expiry_at(*head))
    }

    /// Whether the `others`, or ancestors that `timed` have not seen, remove the deadline. Both are heads.
    pub(crate) fn removes_deadline(&self, timed: &[ChangeHash], others: &[ChangeHash]) -> bool {
        let (seen, mut next) = (self.ancestors(&self.positions(timed)), self.positions(others));
        let mut is_visited = vec![false; position_of(self.entries.len()) as usize];
        while let Some(position) = next.pop() {
            let Some(entry) = self.entry(position).filter(|_| !seen.has(position)) else { continue };
            if entry.kind == ChangeKind::Delete || std::mem::replace(&mut is_visited[position as usize], true) {
                continue;
            }
            if entry.effect != DeadlineEffect::Keeps {
                return true;
            }
            next.extend(self.deps_at(position));
        }
        false
    }

    fn is_expiry_at(&self, position: u32) -> bool {
        let Some(delete) = self.entry(position).filter(|entry| entry.kind == ChangeKind::Delete) else { return false };
        let mut parents = self.deps_at(position).iter().filter_map(|dep| self.entry(*dep));
        parents.any(|parent| parent.effect == DeadlineEffect::Expires && parent.author == delete.author)
    }
}
