//! The engine's interface for expiry.

use std::time::Duration;

use crate::api::ExpiryStatus;
use crate::documents::{Document, DocumentId};
use crate::engine::context::context;
use crate::engine::{Engine, expiry};
use crate::time::Instant;

impl<D: Document> Engine<D> {
    /// Lets this node delete the documents whose [`Ttl`](crate::documents::Ttl) has ended. The deletes show as
    /// [`Event::Changed`](crate::Event::Changed). A leaf deletes nothing.
    ///
    /// [`Engine::builder`] does this. Otherwise call it once, after [`Engine::retain`], which starts the clock that
    /// deadlines go by.
    #[inline(never)]
    pub fn expire_documents(&mut self, now: Instant) {
        self.abilities.refresh(&mut context!(self), now);
        self.run_expiry(expiry::InEvent::Enable, now);
    }

    /// The time until a document's deadline, which is zero once that has passed. `None` unless the document expires.
    #[must_use]
    pub fn expires_in(&self, id: &DocumentId, now: Instant) -> Option<Duration> {
        if self.replica.expiring() == 0 {
            return None;
        }
        self.replica.expires_in(id, self.expirer.clock(&self.membership, now), now)
    }

    /// Whether a delete is an expiry. The summary must be current, or come from a recent
    /// [`Event::Changed`](crate::Event::Changed).
    #[must_use]
    pub fn has_expired(&self, summary: &crate::Summary) -> bool {
        self.replica.has_expired(summary)
    }

    /// Counts the documents that expire, and tells whether their deletion is late.
    #[must_use]
    pub fn expiry_status(&self, now: Instant) -> ExpiryStatus {
        self.expirer.status(&self.replica, &self.membership, &self.local.scopes, now)
    }
}
