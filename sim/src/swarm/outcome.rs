//! Judges a run at any level.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::Instant;

use super::checkers::{self, Cases, Promise};
use super::features::{self, Pair};
use super::history::History;
use super::scenario::Swarm;
use super::timeline::{self, Line};
use crate::results::report::Report;

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) report: Report,
    pub(crate) cases: BTreeMap<Promise, Cases>,
    pub(crate) pairs: BTreeSet<Pair>,
    /// The unplaced and refused edits at the end.
    pub(crate) listed: usize,
    /// The notes that the cluster holds then.
    pub(crate) notes: usize,
}

impl Outcome {
    /// `report` has what the level has found by itself, and `lines` what the servers have logged.
    pub(crate) fn of(swarm: &Swarm, history: &History, mut report: Report, lines: Vec<Line>) -> Self {
        let verdicts = checkers::check(swarm, history, Instant::from_micros(report.simulated_us));
        report.violations.extend(verdicts.violations);
        let end = history.settled();
        report.settled_us = end.map(|end| end.at.as_micros().saturating_sub(swarm.stage.quiet_at().as_micros()));
        for write in &history.writes {
            *match write.acknowledged() {
                Some(_) => &mut report.counts.acknowledged,
                None if write.is_refused() => &mut report.counts.refused,
                None => &mut report.counts.unknown,
            } += 1;
        }
        report.counts.faults += history.operations.len() as u64;
        let (kept, account) = (verdicts.cases.get(&Promise::Kept).cloned().unwrap_or_default(), &mut report.account);
        (account.kept, account.excused, account.lost) = (kept.held, kept.excuses(), kept.broken);
        account.acknowledged = account.kept + account.excused + account.lost;
        timeline::add(&mut report.recording, swarm, history, lines);
        let (listed, notes) = end.map_or((0, 0), |end| (end.listed.len(), end.notes.len()));
        Self { report, cases: verdicts.cases, pairs: features::pairs(swarm, history), listed, notes }
    }
}
