//! What the clients, the monitors and the level record during a run, for the checks after it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::Instant;

use super::archive::Archive;
use super::fencing::Fenced;
use super::patches::{ChangeGraph, Observation, Patch};
use super::request::Answer;
use super::retention::Expired;
use crate::checker::convergence::Seen;
use crate::checker::{Invariant, Violation};
use crate::scenario::Target;

/// Everything observed during a run.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The requests that were sent, by the index of their operation.
    pub(super) exchanges: BTreeMap<usize, Exchange>,
    /// The time to converge, or the remaining difference.
    pub(super) settled: Option<Result<Duration, String>>,
    /// The final state of each replica.
    pub(super) seen: BTreeMap<Target, Vec<(usize, Seen)>>,
    /// What each `patch` operation has read and sent, by its index.
    pub(super) patches: BTreeMap<usize, Patch>,
    pub(super) observations: Vec<Observation>,
    /// The final history of each patched document on each replica.
    pub(super) histories: BTreeMap<Target, Vec<(usize, ChangeGraph)>>,
    pub(super) violations: Vec<Violation>,
    pub(super) losses: Vec<Loss>,
    /// The servers that were fenced at their last poll, and have not restarted since.
    pub(crate) fenced_now: BTreeSet<usize>,
    /// The past intervals in which a server was fenced.
    pub(super) fenced: Vec<Fenced>,
    /// What the servers have trimmed and purged, if the run has a retention.
    pub(super) expired: Option<Expired>,
    /// All committed changes. Only level 2 collects them, and only if the run has a retention.
    pub(crate) archive: Option<Archive>,
    pub(super) force_leaves: u64,
    /// Ends the run early.
    pub(crate) is_over: bool,
}

/// One request and its response.
#[derive(Debug)]
pub(super) struct Exchange {
    pub(super) asked: Instant,
    /// The response with its time, if one has arrived.
    pub(super) reply: Option<(Instant, Answer)>,
}

/// A fault may have lost the writes that `node` acknowledged in this interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) node: usize,
    pub(crate) since: Instant,
    pub(crate) until: Instant,
}

impl Loss {
    /// Whether the loss includes what `node` has stored at this time.
    pub(crate) fn covers(&self, node: usize, at: Instant) -> bool {
        self.node == node && (self.since..=self.until).contains(&at)
    }
}

/// Which server has acknowledged a write, and when.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ack {
    pub(super) node: usize,
    pub(super) at: Instant,
}

impl Ack {
    /// Whether a fault may have lost the write.
    pub(super) fn is_excused(self, losses: &[Loss]) -> bool {
        losses.iter().any(|loss| loss.covers(self.node, self.at))
    }
}

impl Findings {
    pub(crate) fn losses(&self) -> &[Loss] {
        &self.losses
    }

    pub(crate) fn lose(&mut self, loss: Loss) {
        self.losses.push(loss);
    }

    pub(super) fn record_request(&mut self, index: usize, asked: Instant) {
        self.exchanges.insert(index, Exchange { asked, reply: None });
    }

    pub(super) fn record_reply(&mut self, index: usize, at: Instant, answer: Answer) {
        if let Some(exchange) = self.exchanges.get_mut(&index) {
            exchange.reply = Some((at, answer));
        }
    }

    pub(crate) fn violation(&mut self, invariant: Invariant, at: Instant, node: usize, detail: String) {
        self.violations.push(Violation { invariant, at_us: at.as_micros(), node, detail });
    }

    /// Reports a violation and ends the run.
    pub(crate) fn end_with(&mut self, invariant: Invariant, at: Instant, node: usize, detail: String) {
        self.violation(invariant, at, node, detail);
        self.is_over = true;
    }
}
