//! Judges a finished run: passes the clients' [`History`] to the checkers, and adds their verdicts to the report.
//!
//! A [`Swarm`] is the input of the run. It is *plain* if it only wraps an ordinary scenario, whose operations have
//! their own checker. A [`Promise`] is one guarantee. Each *case* in which it applies has held, is broken, or is
//! *excused*, for example by a lost disk.
//!
//! The documents called *notes* hold secrets that rights protect. An edit is *listed* if a server reports it as
//! unplaced, or a leaf as refused.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;

use super::checkers::{self, Cases, Promise};
use super::features::{self, Pair};
use super::history::History;
use super::scenario::Swarm;
use super::timeline::{self, Line};
use crate::results::report::Report;

/// The result of one run of the swarm.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) report: Report,
    pub(crate) cases: BTreeMap<Promise, Cases>,
    /// The pairs of features that have applied to one document, which measure the coverage of a campaign.
    pub(crate) pairs: BTreeSet<Pair>,
    /// The number of unplaced and refused edits at the end.
    pub(crate) listed: usize,
    /// The number of notes that the cluster holds at the end.
    pub(crate) notes: usize,
}

impl Outcome {
    /// Runs the checkers. `report` has what the level has found by itself, and `lines` what the servers have logged.
    pub(crate) fn new(swarm: &Swarm, history: &History, mut report: Report, lines: Vec<Line>) -> Self {
        let ended = Instant::from_micros(report.simulated_us);
        let mut faults = history.faults.clone().unwrap_or_else(|| swarm.scenario.faults.clone());
        faults.extend(swarm.late_starts());
        faults.extend(history.rotation.as_faults(swarm, ended));
        let happened = swarm.with_faults(Some(&faults));
        let verdicts = checkers::check(&happened, history, ended);
        report.violations.extend(verdicts.violations);
        timeline::add_operations(&swarm.scenario, history, ended, &mut report.recording);
        if swarm.is_plain {
            checkers::operations::check(&happened.scenario, history, &mut report);
            return Self { report, cases: verdicts.cases, pairs: BTreeSet::new(), listed: 0, notes: 0 };
        }

        // There is a final state only if the cluster has converged after the faults.
        let final_state = history.settled();
        report.settled_us =
            final_state.map(|end| end.at.as_micros().saturating_sub(swarm.scenario.quiet_at().as_micros()));
        count_steps(&mut report, history);
        timeline::add(&mut report.recording, swarm, history, lines);
        report.recording.suspect = report.violations.first().and_then(|first| timeline::suspect(history, first));

        // The cases of `Promise::Kept` are the acknowledged edits.
        let kept = verdicts.cases.get(&Promise::Kept).cloned().unwrap_or_default();
        let account = &mut report.account;
        account.kept = kept.held;
        account.excused = kept.excuses();
        account.lost = kept.broken;
        account.acknowledged = account.kept + account.excused + account.lost;

        Self {
            report,
            cases: verdicts.cases,
            pairs: features::pairs(swarm, history),
            listed: final_state.map_or(0, |end| end.listed.len()),
            notes: final_state.map_or(0, |end| end.notes.len()),
        }
    }
}

/// Counts the writes by their results, and the operator's actions as faults.
fn count_steps(report: &mut Report, history: &History) {
    let counts = &mut report.counts;
    for write in &history.writes {
        match write.acknowledged() {
            Some(_) => counts.acknowledged += 1,
            None if write.is_refused() => counts.refused += 1,
            None => counts.unknown += 1,
        }
    }
    counts.faults += history.operator_actions.len() as u64;
}
