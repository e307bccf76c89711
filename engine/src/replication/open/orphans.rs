//! Changes that arrived before their dependencies.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::faults::{Faults, planted};
use crate::identity::ChangeHash;
use crate::replication::store::outbox::Ticket;
use crate::replication::store::records::DocKey;

/// Evicts the oldest when full; repair refetches them.
#[derive(Debug)]
pub(super) struct Orphans {
    waiting: BTreeMap<DocKey, BTreeMap<ChangeHash, Orphan>>,
    by_age: BTreeMap<u64, (DocKey, ChangeHash)>,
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

/// Enough for the author and a few forwarders.
const TICKETS_MAX: usize = 4;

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

    pub(super) fn keep(&mut self, key: DocKey, hash: ChangeHash, chunk: Bytes, ticket: Option<Ticket>) -> Evicted {
        let mut gone = Evicted::default();
        if let Some(orphan) = self.waiting.get_mut(&key).and_then(|orphans| orphans.get_mut(&hash)) {
            let room = orphan.tickets.len() < TICKETS_MAX;
            if room { &mut orphan.tickets } else { &mut gone.tickets }.extend(ticket);
            return gone;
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
            gone.changes += 1;
            gone.tickets.extend(self.forget(&key, &hash));
        }
        gone
    }

    /// Yields each orphan once per ticket, and at least once.
    pub(super) fn take(&mut self, key: &DocKey) -> Vec<(Bytes, Option<Ticket>)> {
        let orphans = self.waiting.remove(key).unwrap_or_default();
        orphans
            .into_values()
            .flat_map(|orphan| {
                self.by_age.remove(&orphan.arrival);
                self.bytes -= orphan.chunk.len();
                let mut tickets = orphan.tickets.into_iter();
                let first = (orphan.chunk.clone(), tickets.next());
                std::iter::once(first).chain(tickets.map(move |ticket| (orphan.chunk.clone(), Some(ticket))))
            })
            .collect()
    }

    /// Drops the orphans that arrived before the previous call, and returns their tickets.
    pub(super) fn expire(&mut self) -> Vec<Ticket> {
        let young = self.by_age.split_off(&(std::mem::replace(&mut self.aged, self.arrivals) + 1));
        let old = std::mem::replace(&mut self.by_age, young);
        old.into_values().flat_map(|(key, hash)| self.forget(&key, &hash)).collect()
    }

    fn forget(&mut self, key: &DocKey, hash: &ChangeHash) -> Vec<Ticket> {
        let Some(orphans) = self.waiting.get_mut(key) else { return Vec::new() };
        let orphan = orphans.remove(hash);
        if orphans.is_empty() {
            self.waiting.remove(key);
        }
        let Some(Orphan { chunk, tickets, .. }) = orphan else { return Vec::new() };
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
