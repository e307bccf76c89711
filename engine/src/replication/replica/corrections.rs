//! Writes a document's [corrections](Correction) before a request sees it.

use super::Replica;
use super::values::ValueSource;
use crate::documents::{Actor, Correction, Document, Ttl};
use crate::faults::planted;
use crate::replication::open::edit::{Attribution, Renewal};
use crate::replication::store::records::DocKey;
use crate::stats::Stats;
use crate::time::Instant;

impl<D: Document> Replica<D> {
    /// The content must be ready. Returns whether any was due.
    pub(super) fn correct(&mut self, key: DocKey, now: Instant, stats: &mut Stats) -> bool {
        planted!(self.store.faults(), RepeatsKept, return false);
        let mut is_due = false;
        while let Some(Correction { edit, key: once, editor, wall }) = self.next_correction(&key) {
            let Some(id) = self.open.get(&key).map(|open| open.id().clone()) else { break };
            is_due = true;
            let (editor, renewal) = (editor.as_ref(), Renewal::Requested(Ttl::Keep, None));
            let by = Attribution { wall, editor, key: once, replays: None, renewal, plan: None };
            if self.make_edit((key, &id), &edit, by, ValueSource::Nowhere, now, stats).is_err() {
                stats.dropped("correction refused");
            }
        }
        is_due
    }

    fn next_correction(&mut self, key: &DocKey) -> Option<Correction> {
        let may_write = !self.is_closed && !self.store.is_full() && !self.index().is_hidden(key);
        let (node, is_leaf) = (self.store.author().node(), self.store.author().is_leaf());
        let (id, document) = self.open.live_content(key).filter(|_| may_write)?;
        // A correction names the editor of the corrected change, and a leaf may name only its own user.
        document.correction(&|actor: &Actor| !is_leaf || actor.is_of_leaf(node, id))
    }
}
