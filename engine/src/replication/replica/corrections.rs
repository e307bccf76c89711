//! Writes a document's [corrections](Correction) before a request sees it.
//!
//! Two servers can each apply one request, because its client has retried it or because both have replayed it. An
//! appended element can then show twice after the merge. A correction is a change that removes such a duplicate, or
//! repeats a delete that such a change has undone.
//!
//! Any node that finds a correction due writes it, so several may write the same one. A leaf corrects only its own
//! requests. The node looks before each read or edit that uses the content. If a delete was undone, it looks at once,
//! because lists and feeds would show the document meanwhile.

use super::Replica;
use super::changes::EditInput;
use super::values::ValueSource;
use crate::documents::{Actor, Correction, Document, Ttl};
use crate::faults::planted;
use crate::replication::open::edit::Attribution;
use crate::replication::open::renewal::Renewal;
use crate::replication::store::records::DocKey;
use crate::stats::Stats;
use crate::time::Instant;

impl<D: Document> Replica<D> {
    /// Writes all corrections that are due, and returns whether there were any. The content must be ready.
    pub(super) fn correct(&mut self, key: DocKey, now: Instant, stats: &mut Stats) -> bool {
        planted!(self.store.faults(), RepeatsKept, return false);
        let mut is_due = false;
        while let Some(Correction { edit, plan, key: idempotency_key, editor, wall }) = self.next_correction(&key) {
            let Some(id) = self.open.get(&key).map(|open| open.id().clone()) else { break };
            is_due = true;

            // A correction must not move the document back in a list by `modified`.
            let wall = wall.max(self.modified(&key));
            let renewal = Renewal::Requested(Ttl::Keep, None);
            let by = Attribution {
                wall,
                editor: editor.as_ref(),
                key: idempotency_key,
                replays: None,
                renewal,
                plan: plan.as_ref(),
                horizon: None,
                base: None,
            };
            let input = EditInput { key, document: &id, edit: &edit, by, source: ValueSource::Nowhere };
            if self.make_edit(input, now, stats).is_err() {
                stats.dropped("correction refused");
            }
        }
        is_due
    }

    fn next_correction(&mut self, key: &DocKey) -> Option<Correction> {
        if self.is_closed || self.store.is_full() || self.index().is_hidden(key) {
            return None;
        }

        let node = self.store.author().node();
        let is_leaf = self.store.author().is_leaf();
        let (id, document) = self.open.live_content(key)?;
        // A correction names the editor of the corrected change, and a leaf may name only its own user.
        document.correction(&|actor: &Actor| !is_leaf || actor.is_of_leaf(node, id))
    }
}
