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
    /// How many answers had arrived before this write's. It is `None` while the write is pending.
    pub answer_number: Option<usize>,
    /// The write is allowed to be missing.
    pub excused: bool,
    /// Its only disk was lost or restored from a backup.
    pub only_disk_lost: bool,
}

/// When a read has started. Several events can share a time, so only their order tells which answers came first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReadStart {
    pub at: Instant,
    /// How many answers had arrived by then.
    pub answers: usize,
}

impl Write {
    pub(crate) fn is_answered_before(&self, read: ReadStart) -> bool {
        self.answer_number.is_some_and(|number| number < read.answers)
    }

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
    /// Counts the calls of [`Ledger::settle`].
    answers: usize,
}

impl Ledger {
    /// Records a write as pending.
    pub(crate) fn ask(&mut self, operation: &Operation, now: Instant) {
        self.by_target.entry(operation.target.clone()).or_default().insert(operation.id);
        let operation = operation.clone();
        let write = Write {
            operation,
            asked: now,
            outcome: Outcome::Pending,
            answer_number: None,
            excused: false,
            only_disk_lost: false,
        };
        self.writes.insert(write.operation.id, write);
    }

    /// Records the outcome of a write, at the moment when it becomes known.
    pub(crate) fn settle(&mut self, id: u32, outcome: Outcome) {
        self.settle_as(id, outcome, self.answers);
        self.answers += 1;
    }

    /// Like [`Ledger::settle`], for a caller that has numbered the answers itself.
    pub(crate) fn settle_as(&mut self, id: u32, outcome: Outcome, answer_number: usize) {
        if let Some(write) = self.writes.get_mut(&id) {
            write.outcome = outcome;
            write.answer_number = Some(answer_number);
        }
    }

    /// The start of a read that follows all outcomes so far.
    pub(crate) const fn read_start(&self, now: Instant) -> ReadStart {
        ReadStart { at: now, answers: self.answers }
    }

    /// Records that a write's only copy is gone. That excuses the write only if the scenario allows such a loss.
    pub(crate) fn lose_disk_of(&mut self, id: u32) {
        if let Some(write) = self.writes.get_mut(&id) {
            write.only_disk_lost = true;
            write.excused |= self.loss_allowed;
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
