//! Finds changes by their *dot*: the actor and sequence number. Unlike a hash, a dot can still be checked after a
//! [`Cut`](super::Cut) has dropped its change from the log.

use super::Log;
use crate::documents::Actor;
use crate::identity::ChangeHash;

impl Log {
    /// The actor and sequence number of a change.
    pub(crate) fn author_of(&self, hash: &ChangeHash) -> Option<(&Actor, u64)> {
        let entry = self.entry_of(hash)?;
        Some((&self.authors.get(entry.author as usize)?.actor, entry.seq))
    }

    /// Whether the change `seq` of `actor` is among the first `changes` of the log.
    pub(crate) fn has_before(&self, actor: &Actor, seq: u64, changes: usize) -> bool {
        let author = self.author_index(actor);
        let mut later = self.entries.iter().skip(changes.saturating_sub(self.dropped));
        self.greatest_seq(actor) >= seq && !later.any(|entry| Some(entry.author) == author && entry.seq <= seq)
    }
}
