//! Keeps requests for a document waiting until this server has replayed its own late edits.
//!
//! A write that came first would be overridden by the older edit, or would turn it into a conflict. A read would miss
//! writes that this server has acknowledged.
//!
//! The replay normally follows a full sync. That can take long, or never end in a partition. So after [`WAIT_MAX`] a
//! request makes the server replay on what it holds. The result merges with the rest like any concurrent write.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::documents::{Document, DocumentId};
use crate::faults::planted;
use crate::replication::open::Waiter;
use crate::replication::records::DocKey;
use crate::replication::replica::Replica;
use crate::stats::Stats;
use crate::time::Instant;

/// From the moment at which the late changes are dropped. The rest of the document arrives well within it.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// The documents with pending unplaced edits of this server.
#[derive(Debug, Default)]
pub(in crate::replication) struct Holds {
    documents: BTreeMap<DocumentId, Hold>,
    /// The ends of the holds that requests wait for.
    awaited: BTreeSet<(Instant, DocKey)>,
}

#[derive(Debug)]
struct Hold {
    until: Instant,
    entries: BTreeSet<u64>,
}

impl Holds {
    pub(in crate::replication) fn add(&mut self, document: &DocumentId, entry: u64, now: Instant) {
        let new = Hold { until: now + WAIT_MAX, entries: BTreeSet::new() };
        self.documents.entry(document.clone()).or_insert(new).entries.insert(entry);
    }

    pub(in crate::replication) fn remove(&mut self, document: &DocumentId, entry: u64) {
        let Some(hold) = self.documents.get_mut(document) else { return };
        hold.entries.remove(&entry);
        if hold.entries.is_empty() {
            self.documents.remove(document);
        }
    }

    /// Lets the next request start the replay at once.
    pub(in crate::replication) fn expire(&mut self, document: &DocumentId) {
        if let Some(hold) = self.documents.get_mut(document) {
            hold.until = Instant::ZERO;
        }
    }

    pub(in crate::replication) fn contains(&self, document: &DocumentId) -> bool {
        self.documents.contains_key(document)
    }
}

impl<D: Document> Replica<D> {
    pub(crate) fn poll_hold_timeout(&self) -> Option<Instant> {
        self.retained.holds.awaited.first().map(|(until, _)| *until)
    }

    pub(crate) fn end_holds(&mut self, now: Instant, stats: &mut Stats) {
        while self.poll_hold_timeout().is_some_and(|until| until <= now)
            && let Some((_, key)) = self.retained.holds.awaited.pop_first()
        {
            self.advance(key, now, stats);
        }
    }

    /// Returns whether the first waiter of the document must go on waiting. Once the hold is over, the replay takes its
    /// place.
    pub(in crate::replication) fn holds_back(&mut self, key: DocKey, now: Instant) -> bool {
        planted!(self.faults, ReplayUnawaited, return false);
        let holds = &mut self.retained.holds;
        let Some(open) = self.open.get_mut(&key) else { return false };
        let Some(hold) = holds.documents.get(&open.id).filter(|_| !self.failed && !self.index.is_hidden(&key)) else {
            return false;
        };
        match open.waiters.front() {
            // A full disk refuses the replay, and must not refuse reads.
            Some(Waiter::Read { .. }) if self.full_until.is_some() => return false,
            Some(Waiter::Edit { .. } | Waiter::Read { .. }) => {}
            Some(Waiter::Review { .. } | Waiter::Place(_) | Waiter::Scrub) | None => return false,
        }
        if now < hold.until {
            holds.awaited.insert((hold.until, key));
            return true;
        }
        hold.entries.iter().rev().for_each(|entry| open.waiters.push_front(Waiter::Place(*entry)));
        self.waiting += hold.entries.len();
        holds.documents.remove(&open.id);
        false
    }
}
