//! What the monitors and the level record during a run.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::Instant;
use knot_engine::documents::DocumentId;

use super::archive::Archive;
use super::fencing::Fenced;
use crate::checker::{Invariant, Violation};
use crate::results::recording::Recording;
use crate::results::report::{Counts, Report};
use crate::scenario::{Scenario, Target};

/// The observations that belong to no workload.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(super) violations: Vec<Violation>,
    pub(super) losses: Vec<Loss>,
    /// The servers that were fenced at their last poll, and have not restarted since.
    pub(crate) fenced_now: BTreeSet<usize>,
    /// The past intervals in which a server was fenced.
    pub(crate) fenced: Vec<Fenced>,
    /// The containers that servers have started. Only level 2 has containers.
    pub(crate) starts: Vec<ContainerEvent>,
    /// All committed changes. Only level 2 collects them, and only if the run has a retention.
    pub(crate) archive: Option<Archive>,
    pub(crate) force_leaves: u64,
    /// Ends the run early.
    pub(crate) is_over: bool,
}

/// A fault may have lost the writes that `node` acknowledged in this interval.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Loss {
    pub(crate) node: usize,
    pub(crate) since: Instant,
    pub(crate) until: Instant,
    /// The documents that damage has hit. `None` if the machine has lost all of them.
    pub(crate) documents: Option<BTreeSet<DocumentId>>,
}

impl Loss {
    /// A loss of all documents.
    pub(crate) const fn new(node: usize, since: Instant, until: Instant) -> Self {
        Self { node, since, until, documents: None }
    }

    /// Whether the loss can include writes to this document.
    pub(crate) fn concerns(&self, target: &Target) -> bool {
        self.documents.as_ref().is_none_or(|documents| documents.iter().any(|id| is_named(id, target)))
    }

    /// Whether the loss can include a write that `node` has stored at some time between `sent` and `answered`.
    pub(crate) fn overlaps(&self, node: usize, sent: Instant, answered: Instant) -> bool {
        self.node == node && self.since <= answered && sent <= self.until
    }

    /// Whether the loss includes what `node` has stored at this time.
    pub(crate) fn covers(&self, node: usize, at: Instant) -> bool {
        self.overlaps(node, at, at)
    }
}

fn is_named(id: &DocumentId, target: &Target) -> bool {
    id.collection() == target.collection && id.key() == target.key && *id.scope() == target.scope()
}

/// The start or the removal of a container.
#[derive(Clone, Debug)]
pub(crate) struct ContainerEvent {
    pub(crate) at: Instant,
    pub(crate) node: usize,
    pub(crate) space_id: String,
    /// Each start of a space has a new generation.
    pub(crate) generation: u64,
}

impl Findings {
    /// The report of a run that has taken `elapsed`, before the checkers of its workloads add to it.
    pub(crate) fn report(&self, scenario: &Scenario, elapsed: Duration, recording: Recording) -> Report {
        let at_us = (Instant::ZERO + elapsed).as_micros();
        let mut violations = self.violations.clone();
        // A canary is a run that fails on purpose, to test the reporting of failures.
        if scenario.canary {
            let detail = "this run was to fail".to_owned();
            violations.push(Violation { invariant: Invariant::Canary, at_us, node: 0, detail });
        }

        // A fault whose mark has not come does not count.
        let faults = recording.faults.len() as u64;
        Report {
            seed: scenario.seed,
            nodes: scenario.nodes.len(),
            trace: String::new(),
            simulated_us: at_us,
            settled_us: None,
            counts: Counts { faults: faults + self.force_leaves, ..Counts::default() },
            account: Default::default(),
            violations,
            marks: Vec::new(),
            left_behind: None,
            recording,
        }
    }

    pub(crate) fn violations(&self) -> &[Violation] {
        &self.violations
    }

    pub(crate) fn losses(&self) -> &[Loss] {
        &self.losses
    }

    pub(crate) fn lose(&mut self, loss: Loss) {
        self.losses.push(loss);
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

/// Adds the violation that a server has sent this text unencrypted.
pub(crate) fn report_leak(report: &mut Report, node: usize, plaintext: &str) {
    let detail = format!("sent {plaintext:?} in plaintext");
    let at_us = report.simulated_us;
    report.violations.push(Violation { invariant: Invariant::NoPlaintext, at_us, node, detail });
}
