//! Keeps requests for a document waiting until this server has replayed its own late edits.
//!
//! A write that came first would be overridden by the older edit, or would turn it into a conflict. A read would miss
//! writes that this server has acknowledged.
//!
//! The replay normally follows a full sync. That can take long, or never end in a partition. So after [`WAIT_MAX`] a
//! request makes the server replay on what it holds. The changes that it still lacks later merge with the replay, as
//! with any concurrent write. Once a replay has begun, requests wait until its last [slice](super::unplaced).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::RecoveryContext;
use crate::documents::{Document, DocumentId};
use crate::faults::planted;
use crate::replication::open::queue::Waiter;
use crate::replication::store::records::DocKey;
use crate::time::Instant;

/// It counts from the rebuild. The rest of the document usually arrives well within it.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The documents with pending late edits of this server.
#[derive(Debug, Default)]
pub(super) struct ReplayWaits {
    documents: BTreeMap<DocumentId, ReplayWait>,
    /// The ends of the waits that delay a request now.
    awaited: BTreeSet<(Instant, DocKey)>,
}

#[derive(Debug)]
struct ReplayWait {
    until: Instant,
    entries: BTreeSet<u64>,
    /// One of the `entries`, if its replay waits for its old log, or for a slice to be stored.
    paused: Option<u64>,
}

impl ReplayWaits {
    pub(super) fn add(&mut self, document: &DocumentId, entry: u64, now: Instant) {
        let new = ReplayWait { until: now + WAIT_MAX, entries: BTreeSet::new(), paused: None };
        self.documents.entry(document.clone()).or_insert(new).entries.insert(entry);
    }

    pub(super) fn remove(&mut self, document: &DocumentId, entry: u64) {
        let Some(wait) = self.documents.get_mut(document) else { return };
        wait.entries.remove(&entry);
        wait.paused.take_if(|paused| *paused == entry);
        if wait.entries.is_empty() {
            self.documents.remove(document);
        }
    }

    /// Lets the next request start the replay at once.
    pub(super) fn expire(&mut self, document: &DocumentId) {
        if let Some(wait) = self.documents.get_mut(document) {
            wait.until = Instant::ZERO;
        }
    }

    /// Delays everything that waits for the document, other replays included, until [`ReplayWaits::resume`].
    pub(super) fn pause(&mut self, document: &DocumentId, entry: u64) {
        self.add(document, entry, Instant::ZERO);
        if let Some(wait) = self.documents.get_mut(document) {
            wait.until = Instant::ZERO;
            wait.paused = Some(entry);
        }
    }

    pub(super) fn resume(&mut self, document: &DocumentId) {
        if let Some(wait) = self.documents.get_mut(document) {
            wait.paused = None;
        }
    }

    pub(super) fn contains(&self, document: &DocumentId) -> bool {
        self.documents.contains_key(document)
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.awaited.first().map(|(until, _)| *until)
    }

    /// A document whose wait has ended while it has queued requests.
    pub(super) fn pop_ended(&mut self, now: Instant) -> Option<DocKey> {
        if self.poll_timeout()? > now {
            return None;
        }
        self.awaited.pop_first().map(|(_, key)| key)
    }

    /// Returns whether the first waiter of the document must go on waiting. Once the wait is over, the replay takes its
    /// place.
    pub(super) fn must_wait(&mut self, cx: &mut RecoveryContext<'_, impl Document>, key: DocKey, now: Instant) -> bool {
        planted!(cx.store.faults(), ReplayUnawaited, return false);
        let Some(open) = cx.open.get(&key) else { return false };
        let Some(wait) = self.documents.get(open.id()) else { return false };
        if cx.store.is_failed() || cx.store.index().is_hidden(&key) {
            return false;
        }

        match open.first_waiter() {
            Some(_) if wait.paused.is_some() => return true,
            // A full disk refuses the replay, and must not refuse reads.
            Some(Waiter::Read { .. }) if cx.store.is_full() => return false,
            Some(Waiter::Edit(_) | Waiter::Read { .. }) => {}
            Some(
                Waiter::Review { .. }
                | Waiter::Unplaced(_)
                | Waiter::NoteReplays
                | Waiter::Correct
                | Waiter::Purge(_)
                | Waiter::Scrub,
            )
            | None => return false,
        }

        if now < wait.until {
            self.awaited.insert((wait.until, key));
            return true;
        }
        for entry in self.documents.remove(open.id()).into_iter().flat_map(|wait| wait.entries).rev() {
            cx.open.push_first_waiter(&key, Waiter::Unplaced(entry));
        }
        false
    }
}
