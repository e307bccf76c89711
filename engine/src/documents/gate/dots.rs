//! Finds changes by their actor and sequence number, which is a dot as in dotted version vectors. Unlike a hash, a dot
//! can still be checked after a [`Cut`](super::Cut) has dropped its change from the log.

use super::Log;
use crate::documents::Actor;
use crate::identity::ChangeHash;

impl Log {
    /// The actor and sequence number of a change.
    pub(crate) fn author_of(&self, hash: &ChangeHash) -> Option<(&Actor, u64)> {
        let entry = self.entry_of(hash)?;
        Some((&self.authors.get(entry.author as usize)?.actor, entry.seq))
    }

    /// Whether the change `seq` of `actor` is among the first `prefix_len` changes of the log. Changes that a cut has
    /// dropped count towards that length, and belong to every prefix.
    pub(crate) fn has_before(&self, actor: &Actor, seq: u64, prefix_len: usize) -> bool {
        // An actor numbers its changes consecutively, so its greatest number tells whether this one has arrived.
        if self.greatest_seq(actor) < seq {
            return false;
        }

        // The change may have no entry any more, so search the rest of the log instead of the prefix. If the change or
        // an earlier one of its actor is there, the prefix ends too soon.
        let author = self.author_index(actor);
        let mut after_prefix = self.entries.iter().skip(prefix_len.saturating_sub(self.dropped));
        !after_prefix.any(|entry| Some(entry.author) == author && entry.seq <= seq)
    }
}
