//! The event queue, ordered by time and then by insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use knot_engine::documents::Document;
use knot_engine::{Instant, LoadId, Query, SessionEvent, SessionId, Verdict};
use slab::Slab;

use super::spread::Spreading;
use crate::models::network::{Delivery, Process};
use crate::models::node::Carried;
use crate::models::tap::ChangeNo;
use crate::scenario::Target;

/// Everything that can happen at level 1. Servers, operations and faults are indices in the scenario.
#[derive(Debug)]
pub(super) enum SimEvent<D: Document> {
    Network(Delivery),
    /// An event on a relayed stream.
    Circuit(Process, SessionId, SessionEvent),
    /// The engine's timer that was scheduled for this time is due.
    Wake(Process, Instant),
    /// The disk finishes a commit.
    CommitDone(Process),
    /// The disk answers a query.
    Load(Process, LoadId, Query),
    /// A background job has verified changes.
    Verdict(Process, Box<Verdict<D>>),
    Operation(usize),
    /// A client reads a document of the hostile member on this server.
    ForgedRead(usize, Target),
    /// A client arrives from another server.
    Arrives(usize, Box<Carried>),
    FaultBegins(usize),
    FaultEnds(usize),
    Start(usize),
    /// A process exits by itself.
    Exit(Process),
    /// A busy process takes its next event.
    Turn(usize),
    /// A write's push deadline.
    Spread(Spreading),
    /// A write's repair deadline.
    Overdue(ChangeNo),
    PeriodicCheck,
    MembershipCheck,
}

impl<D: Document> SimEvent<D> {
    /// Whether it also occurs in an idle cluster.
    pub(super) fn is_routine(&self) -> bool {
        let is_check = matches!(self, Self::PeriodicCheck | Self::MembershipCheck | Self::Spread(_) | Self::Overdue(_));
        is_check || matches!(self, Self::Network(Delivery::Datagram { .. }) | Self::Wake(..))
    }
}

pub(super) struct Queue<D: Document> {
    /// Time, insertion number and slab key. Events are large, so they stay out of the heap.
    order: BinaryHeap<Reverse<(Instant, u64, usize)>>,
    waiting: Slab<SimEvent<D>>,
    inserted: u64,
}

impl<D: Document> Default for Queue<D> {
    fn default() -> Self {
        Self { order: BinaryHeap::new(), waiting: Slab::new(), inserted: 0 }
    }
}

impl<D: Document> Queue<D> {
    pub(super) fn insert(&mut self, at: Instant, event: SimEvent<D>) {
        // Simultaneous events must run in insertion order.
        self.inserted += 1;
        self.order.push(Reverse((at, self.inserted, self.waiting.insert(event))));
    }

    /// Takes the next event, if it is due before `end`.
    pub(super) fn pop_before(&mut self, end: Instant) -> Option<(Instant, SimEvent<D>)> {
        if self.order.peek().is_none_or(|Reverse((at, ..))| *at >= end) {
            return None;
        }
        self.order.pop().map(|Reverse((at, _, key))| (at, self.waiting.remove(key)))
    }
}
