//! Monotonic counters.

use std::collections::BTreeMap;

use serde::Serialize;

/// The totals of one kind of message in one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Traffic {
    /// The number of datagrams or frames.
    pub messages: u64,
    /// Their size before encryption and compression.
    pub bytes: u64,
}

/// Totals since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Stats {
    /// The traffic sent, by kind of message.
    pub sent: BTreeMap<&'static str, Traffic>,
    /// The traffic received, by kind of message.
    pub received: BTreeMap<&'static str, Traffic>,
    /// How often something was dropped, by reason. Repair or a retry recovers valid data.
    pub drops: BTreeMap<&'static str, u64>,
    /// Edit requests.
    pub edits: u64,
    /// Requests for a document, its history or an earlier version.
    pub reads: u64,
    /// This node's own changes that have become durable.
    pub changes_authored: u64,
    /// The changes of peers that have become durable here.
    pub changes_received: u64,
    /// The batches that have become durable.
    pub batches: u64,
    /// Repairs that this node started.
    pub repairs: u64,
    /// Changes that this node put into quarantine. A release does not lower it.
    pub quarantined: u64,
    /// Suspicions that this node raised.
    pub suspicions: u64,
    /// Accusations that this node refuted.
    pub refutations: u64,
}

impl Stats {
    pub(crate) fn sent(&mut self, kind: &'static str, bytes: usize) {
        self.sent.entry(kind).or_default().add(bytes);
    }

    pub(crate) fn received(&mut self, kind: &'static str, bytes: usize) {
        self.received.entry(kind).or_default().add(bytes);
    }

    pub(crate) fn dropped(&mut self, reason: &'static str) {
        *self.drops.entry(reason).or_default() += 1;
    }

    /// Copies a total of drops that another part keeps.
    pub(crate) fn dropped_so_far(&mut self, reason: &'static str, count: u64) {
        if count > 0 {
            self.drops.insert(reason, count);
        }
    }
}

impl Traffic {
    fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes as u64;
    }
}

/// A queue or cache and its bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Queue {
    /// The metrics label. A name that ends with `_bytes` counts bytes; others count entries.
    pub name: &'static str,
    /// The present use, in the unit of `limit`.
    pub depth: usize,
    /// The capacity.
    pub limit: usize,
}
