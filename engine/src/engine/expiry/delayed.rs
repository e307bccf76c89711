//! Delays the edits of documents that are about to expire.
//!
//! Expiry deletes a document only if it stays unchanged while the peers are asked for renewals, so frequent edits could
//! keep it alive for ever. An edit that keeps a deadline which has passed therefore waits here, until the document is
//! deleted or renewed.

use std::time::Duration;

use crate::documents::Document;
use crate::engine::context::Context;
use crate::replication::QueuedEdit;
use crate::time::{Instant, take_due};

/// The longest time that an edit waits. Without a limit, a stalled expiry would block writes.
pub(super) const DELAY_MAX: Duration = Duration::from_secs(2);
/// On a leaf, its last edit must first reach the cluster, and the delete must come back.
pub(super) const LEAF_DELAY_MAX: Duration = Duration::from_secs(5);
const EDITS_MAX: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Default)]
pub(super) struct DelayedEdits {
    /// The edits in the order of their arrival, each with the end of its delay.
    edits: Vec<(Instant, QueuedEdit)>,
    poll_at: Option<Instant>,
}

impl DelayedEdits {
    pub(super) fn has_room(&self) -> bool {
        self.edits.len() < EDITS_MAX
    }

    pub(super) fn push(&mut self, edit: QueuedEdit, delay: Duration, now: Instant) {
        assert!(self.has_room(), "an edit without room is applied at once");
        self.edits.push((now + delay, edit));
        self.poll_at.get_or_insert(now + POLL_INTERVAL);
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.poll_at
    }

    /// Applies each delayed edit once its document has been deleted or renewed, or once its delay has ended.
    pub(super) fn handle_timeout(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        if !take_due(&mut self.poll_at, now) {
            return;
        }

        for (until, edit) in std::mem::take(&mut self.edits) {
            if now < until && cx.replica.is_overdue(&edit.request.document, now) {
                self.edits.push((until, edit));
            } else {
                cx.replica.edit(edit, now, cx.stats);
            }
        }
        self.poll_at = (!self.edits.is_empty()).then_some(now + POLL_INTERVAL);
    }
}
