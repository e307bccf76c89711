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

#[derive(Debug)]
pub(super) enum SimEvent<D: Document> {
    Network(Delivery),
    /// An event on a relayed stream.
    Circuit(Process, SessionId, SessionEvent),
    Wake(Process, Instant),
    CommitDone(Process),
    Load(Process, LoadId, Query),
    Verdict(Process, Box<Verdict<D>>),
    Operation(usize),
    ForgedRead(usize, Target),
    /// A client arrives from another server.
    Arrives(usize, Box<Carried>),
    FaultBegins(usize),
    FaultEnds(usize),
    Start(usize),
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
        let is_look = matches!(self, Self::PeriodicCheck | Self::MembershipCheck | Self::Spread(_) | Self::Overdue(_));
        is_look || matches!(self, Self::Network(Delivery::Datagram { .. }) | Self::Wake(..))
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
    pub(super) fn insert(&mut self, at: Instant, what: SimEvent<D>) {
        // Simultaneous events must run in insertion order.
        self.inserted += 1;
        self.order.push(Reverse((at, self.inserted, self.waiting.insert(what))));
    }

    pub(super) fn pop_before(&mut self, end: Instant) -> Option<(Instant, SimEvent<D>)> {
        if self.order.peek().is_none_or(|Reverse((at, ..))| *at >= end) {
            return None;
        }
        self.order.pop().map(|Reverse((at, _, place))| (at, self.waiting.remove(place)))
    }
}
