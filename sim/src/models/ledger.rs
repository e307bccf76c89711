//! Every write that reached a server, and its outcome.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;

use crate::scenario::{Operation, Target};

/// What a client has learned about its write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Pending,
    Acknowledged {
        at: Instant,
        /// False for a no-op.
        changed: bool,
    },
    Refused(String),
    /// The server crashed or its storage failed; the write may have been applied.
    Unknown,
}

/// A client's write.
#[derive(Clone, Debug)]
pub(crate) struct Write {
    pub operation: Operation,
    /// When it reached its server.
    pub asked: Instant,
    pub outcome: Outcome,
    /// The write is allowed to be missing.
    pub excused: bool,
    /// Its only disk was lost or restored from a backup.
    pub only_disk_lost: bool,
}

impl Write {
    /// Whether reads of `target` may show this write. Only a refusal proves that it was not applied.
    pub(crate) fn may_show_in(&self, target: &Target) -> bool {
        self.operation.target == *target && !matches!(self.outcome, Outcome::Refused(_))
    }
}

/// The writes of a run, by operation id.
#[derive(Clone, Debug, Default)]
pub(crate) struct Ledger {
    /// Whether a write may be lost with the only disk that holds it.
    pub(crate) loss_allowed: bool,
    writes: BTreeMap<u32, Write>,
    by_target: BTreeMap<Target, BTreeSet<u32>>,
}

impl Ledger {
    /// Records a write as pending.
    pub(crate) fn ask(&mut self, operation: &Operation, now: Instant) {
        self.by_target.entry(operation.target.clone()).or_default().insert(operation.id);
        let operation = operation.clone();
        let write = Write { operation, asked: now, outcome: Outcome::Pending, excused: false, only_disk_lost: false };
        self.writes.insert(write.operation.id, write);
    }

    /// Records the outcome of a write.
    pub(crate) fn settle(&mut self, id: u32, outcome: Outcome) {
        if let Some(write) = self.writes.get_mut(&id) {
            write.outcome = outcome;
        }
    }

    /// Records that a write's only copy is gone. That excuses the write only if the scenario allows such a loss.
    pub(crate) fn lose_disk_of(&mut self, id: u32) {
        if let Some(write) = self.writes.get_mut(&id) {
            write.only_disk_lost = true;
            write.excused = self.loss_allowed;
        }
    }

    /// The cluster need not show this write: a server lists it as unplaced, or it belongs to another cluster.
    pub(crate) fn excuse(&mut self, id: u32) {
        if let Some(write) = self.writes.get_mut(&id) {
            write.excused = true;
        }
    }

    #[must_use]
    pub(crate) fn get(&self, id: u32) -> Option<&Write> {
        self.writes.get(&id)
    }

    pub(crate) fn writes(&self) -> impl Iterator<Item = &Write> {
        self.writes.values()
    }

    /// Each written document, with the ids of its writes.
    pub(crate) fn targets(&self) -> impl Iterator<Item = (&Target, &BTreeSet<u32>)> {
        self.by_target.iter()
    }

    pub(crate) fn writes_to(&self, target: &Target) -> impl Iterator<Item = &Write> {
        let ids = self.by_target.get(target);
        ids.into_iter().flatten().filter_map(|id| self.writes.get(id))
    }
}
