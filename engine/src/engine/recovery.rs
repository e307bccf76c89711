//! What a driver can ask and do about the replica's recovery: late edits, damage and the quarantine.
//!
//! The work is done in `replication/recovery.rs`, whose docs follow one late edit. This module adds the timer of its
//! scrub.

use std::time::Duration;

use super::Engine;
use crate::api::{EditRequest, ReadId, Review};
use crate::documents::{Document, DocumentId, Scope};
use crate::retention::{Damaged, Unplaced};
use crate::time::{Instant, take_due};

/// The time between two steps of the scrub, which paces its own work.
const SCRUB_INTERVAL: Duration = Duration::from_secs(1);

/// When to take the next step of the scrub. By default it never fires, and the driver calls [`Engine::scrub`].
#[derive(Debug, Default)]
pub(super) struct ScrubTimer(Option<Instant>);

impl ScrubTimer {
    pub(super) fn start(&mut self, now: Instant) {
        self.0 = Some(now + SCRUB_INTERVAL);
    }

    pub(super) const fn poll_timeout(&self) -> Option<Instant> {
        self.0
    }
}

impl<D: Document> Engine<D> {
    /// Lists the unplaced edits, and the late edits that are still pending, whose numbers are above `after`.
    #[must_use]
    pub fn unplaced(&self, after: u64, limit: usize) -> Vec<Unplaced> {
        self.replica.unplaced(after, limit)
    }

    /// Whether a late edit has awaited its replay at this time or later.
    #[doc(hidden)]
    #[must_use]
    pub fn has_awaited_replay_since(&self, at: Instant) -> bool {
        self.replica.has_awaited_replay_since(at)
    }

    /// Lists the damaged documents whose numbers are above `after`.
    #[must_use]
    pub fn damaged(&self, after: u64, limit: usize) -> Vec<Damaged> {
        self.replica.damaged(after, limit)
    }

    /// Whether the document is stored, but not served because it is damaged or doubtful.
    #[doc(hidden)]
    #[must_use]
    pub fn is_damaged(&self, document: &DocumentId) -> bool {
        self.heads(document).is_some() && self.summary(document).is_none()
    }

    /// Whether global documents are doubtful, because lost commits may have changed them.
    #[doc(hidden)]
    #[must_use]
    pub fn is_doubting(&self) -> bool {
        self.replica.has_doubts(&Scope::Global)
    }

    /// Whether the request would overwrite a document that has lost changes for good.
    #[doc(hidden)]
    #[must_use]
    pub fn replaces_loss(&self, request: &EditRequest) -> bool {
        self.replica.replaces_loss(&self.replica.index().key(&request.document), &request.edit, &request.precondition)
    }

    /// Removes an entry of [`Engine::unplaced`] or [`Engine::damaged`]; false if there is none. A damaged document then
    /// reads as its last intact version.
    #[inline(never)]
    pub fn dismiss(&mut self, number: u64, now: Instant) -> bool {
        let is_found = self.replica.dismiss(number, now, &mut self.stats);
        self.settle(now);
        is_found
    }

    /// The number of quarantined changes in all documents.
    #[must_use]
    pub fn quarantined_changes(&self) -> u64 {
        self.replica.index().quarantined()
    }

    /// Counts quarantined changes per document.
    #[must_use]
    pub fn quarantined(&self) -> Vec<(DocumentId, u32)> {
        let index = self.replica.index();
        if index.quarantined() == 0 {
            return Vec::new();
        }
        index.with_quarantined().collect()
    }

    /// Releases or drops quarantined changes. Answered by [`Event::Reviewed`](crate::Event::Reviewed) once the result
    /// is durable.
    #[inline(never)]
    pub fn review(&mut self, document: &DocumentId, review: Review, now: Instant) -> ReadId {
        let id = ReadId(self.ids.next_request());
        self.replica.review(id, document, review, now, &mut self.stats);
        self.settle(now);
        id
    }

    /// Takes the next step of comparing documents with their logs, and heals those that differ.
    ///
    /// An engine from [`Engine::builder`] does this by itself. Otherwise call it about once a second; it paces itself.
    #[inline(never)]
    pub fn scrub(&mut self, now: Instant) {
        self.replica.scrub(now, &mut self.stats);
        self.settle(now);
    }

    pub(super) fn scrub_if_due(&mut self, now: Instant) {
        if take_due(&mut self.scrub_timer.0, now) && !self.lifecycle.has_left() {
            self.scrub_timer.start(now);
            self.replica.scrub(now, &mut self.stats);
        }
    }
}
