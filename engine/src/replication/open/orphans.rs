//! Keeps *orphans*: changes that arrived before their dependencies.
//!
//! The push that has brought an orphan is acknowledged only once the orphan is stored.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::replication::store::outbox::Ticket;
use crate::replication::store::records::DocKey;

/// The orphans of all documents. At a limit the oldest are evicted, and repair fetches them again.
#[derive(Debug)]
pub(super) struct Orphans {
    waiting: BTreeMap<DocKey, BTreeMap<ChangeHash, Orphan>>,
    by_age: BTreeMap<u64, (DocKey, ChangeHash)>,
    /// Numbers the orphans in the order of their arrival.
    arrivals: u64,
    /// `arrivals` at the last call of [`Orphans::expire`].
    aged: u64,
    bytes: usize,
    count_max: usize,
    bytes_max: usize,
    faults: Faults,
}

#[derive(Debug)]
struct Orphan {
    arrival: u64,
    chunk: Bytes,
    /// Pushes awaiting acknowledgement.
    tickets: Vec<Ticket>,
}

/// The most deliveries that may wait for one orphan. It is enough for the author and a few forwarders.
const TICKETS_MAX: usize = 4;

/// What [`Orphans::keep`] had no room for.
#[derive(Debug, Default)]
pub(super) struct Evicted {
    pub(super) changes: usize,
    /// Deliveries that can no longer complete.
    pub(super) tickets: Vec<Ticket>,
}

impl Orphans {
    pub(super) fn new(count_max: usize, bytes_max: usize, faults: Faults) -> Self {
        Self {
            waiting: BTreeMap::new(),
            by_age: BTreeMap::new(),
            arrivals: 0,
            aged: 0,
            bytes: 0,
            count_max,
            bytes_max,
            faults,
        }
    }

    /// Adds an orphan, or only the ticket if the orphan is known.
    pub(super) fn keep(&mut self, key: DocKey, hash: ChangeHash, chunk: Bytes, ticket: Option<Ticket>) -> Evicted {
        let mut evicted = Evicted::default();
        if let Some(orphan) = self.waiting.get_mut(&key).and_then(|orphans| orphans.get_mut(&hash)) {
            if orphan.tickets.len() < TICKETS_MAX {
                orphan.tickets.extend(ticket);
            } else {
                evicted.tickets.extend(ticket);
            }
            return evicted;
        }

        self.arrivals += 1;
        let arrival = self.arrivals;
        self.bytes += chunk.len();
        self.by_age.insert(arrival, (key, hash));
        self.waiting
            .entry(key)
            .or_default()
            .insert(hash, Orphan { arrival, chunk, tickets: ticket.into_iter().collect() });

        while self.by_age.len() > self.count_max || self.bytes > self.bytes_max {
            planted!(self.faults, OrphansUnbounded, break);
            let Some((_, (key, hash))) = self.by_age.pop_first() else { break };
            evicted.changes += 1;
            evicted.tickets.extend(self.forget(&key, &hash));
        }
        evicted
    }

    pub(super) fn has_any(&self, key: &DocKey) -> bool {
        self.waiting.contains_key(key)
    }

    /// Removes a document's orphans. Returns each once per ticket, and at least once.
    pub(super) fn take(&mut self, key: &DocKey) -> Vec<(Bytes, Option<Ticket>)> {
        let mut taken = Vec::new();
        for Orphan { arrival, chunk, tickets } in self.waiting.remove(key).unwrap_or_default().into_values() {
            self.by_age.remove(&arrival).expect("each waiting orphan is listed by age");
            self.bytes -= chunk.len();
            if tickets.is_empty() {
                taken.push((chunk, None));
            } else {
                taken.extend(tickets.into_iter().map(|ticket| (chunk.clone(), Some(ticket))));
            }
        }
        taken
    }

    /// Drops the orphans that arrived before the previous call, and returns their tickets.
    pub(super) fn expire(&mut self) -> Vec<Ticket> {
        let young = self.by_age.split_off(&(self.aged + 1));
        let old = std::mem::replace(&mut self.by_age, young);
        self.aged = self.arrivals;

        let mut tickets = Vec::new();
        for (key, hash) in old.into_values() {
            tickets.extend(self.forget(&key, &hash));
        }
        assert!(self.waiting.is_empty() == self.by_age.is_empty(), "both maps hold the same orphans");
        tickets
    }

    /// Removes an orphan that has left `by_age`, and returns its tickets.
    fn forget(&mut self, key: &DocKey, hash: &ChangeHash) -> Vec<Ticket> {
        let orphans = self.waiting.get_mut(key).expect("`by_age` lists only documents with orphans");
        let Orphan { chunk, tickets, .. } = orphans.remove(hash).expect("`by_age` lists only waiting orphans");
        if orphans.is_empty() {
            self.waiting.remove(key);
        }

        planted!(self.faults, OrphanBytesKept, return tickets);
        self.bytes -= chunk.len();
        tickets
    }

    pub(super) fn len(&self) -> usize {
        self.by_age.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }
}
