//! Minimizes a scenario while it still violates the same invariant.
//!
//! Applies delta debugging (Zeller and Hildebrandt, 2002) to servers, faults, operations and parameters until nothing
//! changes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use knot_engine::Faults;

use crate::checker::{Invariant, Violation};
use crate::results::report::Report;
use crate::scenario::{Action, Bounds, DiskSpec, NetworkSpec, NodeSpec, OPERATOR, Operation, Scenario, Target};
use crate::search::campaign::run_scenario;

/// The default run budget.
pub const REPLAYS_MAX: usize = 200;

/// Coarse cuts are skipped at or below this many operations.
const OPERATIONS_FEW: usize = 16;
/// How many documents are tried in isolation.
const TARGETS_TRIED: usize = 4;
/// Windows before the violation that may contain its cause.
const RECENT: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(3), Duration::from_secs(20)];

/// Limits that can safely be lowered.
const LOWERED_LIMITS: [fn(&mut Bounds) -> &mut usize; 8] = [
    |bounds| &mut bounds.window_bytes,
    |bounds| &mut bounds.document_cache_bytes,
    |bounds| &mut bounds.log_cache_bytes,
    |bounds| &mut bounds.orphans,
    |bounds| &mut bounds.orphan_bytes,
    |bounds| &mut bounds.persist_bytes,
    |bounds| &mut bounds.waiters,
    |bounds| &mut bounds.incoming_bytes,
];

/// A minimized failure.
#[derive(Clone, Debug)]
pub struct Shrunk {
    /// The smallest scenario found that breaks the same invariant.
    pub scenario: Scenario,
    /// How that scenario fails. The time and details can differ from the original's.
    pub violation: Violation,
    /// The result of running it.
    pub report: Report,
    /// The runs that the search took, including the first.
    pub replays: usize,
}

impl Shrunk {
    /// Faults plus operations.
    #[must_use]
    pub fn events(&self) -> usize {
        self.scenario.faults.len() + self.scenario.operations.len()
    }
}

/// Returns `None` if `scenario` passes. After each run, `progress` receives the run count and the remaining events.
#[must_use]
pub fn shrink(
    scenario: Scenario,
    planted: Faults,
    replays_max: usize,
    progress: &dyn Fn(usize, usize),
) -> Option<Shrunk> {
    let run = |scenario| Ok::<_, Infallible>(run_scenario(scenario, planted, None));
    let Ok(shrunk) = shrink_with(scenario, &run, replays_max, progress);
    shrunk
}

/// Like [`shrink`] with a custom runner. Keeps server data only from the last matching failure.
pub(crate) fn shrink_with<E>(
    scenario: Scenario,
    run: &dyn Fn(Scenario) -> Result<Report, E>,
    replays_max: usize,
    progress: &dyn Fn(usize, usize),
) -> Result<Option<Shrunk>, E> {
    let scenario = scenario.expanded();
    let report = run(scenario.clone())?;
    let Some(violation) = report.violations.first().cloned() else { return Ok(None) };

    let best = Shrunk { scenario, violation, report, replays: 1 };
    let mut shrinker = Shrinker { best, run, error: None, replays_max, progress };
    shrinker.minimize();
    match shrinker.error {
        Some(error) => Err(error),
        None => Ok(Some(shrinker.best)),
    }
}

/// What two violations must share to count as the same failure: the invariant, and in a run of the `swarm` module the
/// name of the guarantee, which stands in brackets at the start of the detail.
fn signature(violation: &Violation) -> (Invariant, Option<&str>) {
    let promise = violation.detail.strip_prefix('[').and_then(|rest| rest.split(']').next());
    (violation.invariant, promise)
}

/// The state of one search.
struct Shrinker<'a, E> {
    /// The smallest failure so far.
    best: Shrunk,
    run: &'a dyn Fn(Scenario) -> Result<Report, E>,
    /// An error that ends the search.
    error: Option<E>,
    replays_max: usize,
    progress: &'a dyn Fn(usize, usize),
}

impl<E> Shrinker<'_, E> {
    /// Repeats all reductions until none of them helps, or the search must stop.
    fn minimize(&mut self) {
        loop {
            let before = self.best.scenario.clone();
            self.truncate_at_violation();
            self.cut_coarsely();
            self.drop_servers();
            self.lower_limits();
            self.drop_entries(|scenario| &mut scenario.faults);
            self.drop_entries(|scenario| &mut scenario.operations);
            self.reset_settings();
            self.shorten_faults();

            if self.best.scenario == before || self.must_stop() {
                return;
            }
        }
    }

    fn must_stop(&self) -> bool {
        self.best.replays >= self.replays_max || self.error.is_some()
    }

    /// Applies `change` to the best scenario and runs the result. Keeps it and returns true if it fails in the same
    /// way.
    fn attempt(&mut self, change: impl FnOnce(&mut Scenario)) -> bool {
        let mut scenario = self.best.scenario.clone();
        change(&mut scenario);
        if self.must_stop() || scenario == self.best.scenario || scenario.check().is_err() {
            return false;
        }

        self.best.replays += 1;
        let mut report = match (self.run)(scenario.clone()) {
            Ok(report) => report,
            Err(why) => {
                self.error = Some(why);
                return false;
            }
        };

        let found = report
            .violations
            .first()
            .cloned()
            .filter(|violation| signature(violation) == signature(&self.best.violation));
        let still_fails = found.is_some();
        if let Some(violation) = found {
            self.best.violation = violation;
            self.best.scenario = scenario;
            std::mem::swap(&mut self.best.report, &mut report);
        }

        // `report` is now the run that was rejected or superseded, so its server data is no longer needed. Cleanup is
        // best effort.
        if let Some(folder) = report.left_behind {
            let _ = std::fs::remove_dir_all(folder);
        }
        (self.progress)(self.best.replays, self.best.events());
        still_fails
    }

    /// Removes the events that follow the violation.
    fn truncate_at_violation(&mut self) {
        let at_us = self.best.violation.at_us;
        self.attempt(|scenario| {
            scenario.operations.retain(|operation| operation.at_us <= at_us);
            scenario.faults.retain(|fault| fault.at_ms * 1_000 <= at_us);
        });

        // End the fault phase at the last event.
        self.attempt(|scenario| {
            let operations = scenario.operations.iter().map(|operation| operation.at_us / 1_000 + 1);
            let faults = scenario.faults.iter().map(|fault| fault.ends_at_ms().unwrap_or(fault.at_ms) + 1);
            let starts = scenario.nodes.iter().map(|node| node.start_at_ms);
            scenario.quiet_at_ms = operations.chain(faults).chain(starts).max().unwrap_or_default();
        });
    }

    /// Tries coarse cuts: no reads, one document, only recent operations.
    fn cut_coarsely(&mut self) {
        if self.best.scenario.operations.len() <= OPERATIONS_FEW {
            return;
        }
        self.attempt(|scenario| scenario.operations.retain(|operation| operation.action != Action::Read));
        self.keep_one_document();
        self.keep_recent_operations();
    }

    fn keep_one_document(&mut self) {
        for target in self.suspect_documents() {
            // An operator's actions name no document, so they stay.
            let is_kept = |operation: &Operation| operation.target == target || operation.target.collection == OPERATOR;
            if self.attempt(|scenario| scenario.operations.retain(is_kept)) {
                break;
            }
        }
    }

    /// The documents that most likely cause the violation: those that it names, and then the busiest.
    fn suspect_documents(&self) -> Vec<Target> {
        let mut counts: BTreeMap<Target, usize> = BTreeMap::new();
        for operation in &self.best.scenario.operations {
            if operation.target.collection != OPERATOR {
                *counts.entry(operation.target.clone()).or_default() += 1;
            }
        }

        let mut targets: Vec<(Target, usize)> = counts.into_iter().collect();
        targets.sort_by_key(|(target, count)| {
            let is_named = self.best.violation.detail.contains(&target.id().to_string());
            Reverse((is_named, *count))
        });
        targets.into_iter().take(TARGETS_TRIED).map(|(target, _)| target).collect()
    }

    fn keep_recent_operations(&mut self) {
        let end_us = self.best.violation.at_us;
        for window in RECENT {
            let begin_us = end_us.saturating_sub(u64::try_from(window.as_micros()).unwrap_or(u64::MAX));
            if self.attempt(|scenario| scenario.operations.retain(|operation| operation.at_us >= begin_us)) {
                break;
            }
        }
    }

    /// Lowers small limits further, so that fewer events reach them.
    fn lower_limits(&mut self) {
        for bound in LOWERED_LIMITS {
            let current = *bound(&mut self.best.scenario.bounds);
            let is_small = current < *bound(&mut Bounds::default());
            let lowered = (current / 4).max(1);
            if is_small && self.attempt(|scenario| *bound(&mut scenario.bounds) = lowered) {
                self.truncate_at_violation();
            }
        }
    }

    /// Removes chunks of decreasing size from the scenario's `list`. With eight entries, it tries without all of them,
    /// then without each four, each two and each one. It keeps every removal after which the run still fails.
    fn drop_entries<T>(&mut self, list: impl Fn(&mut Scenario) -> &mut Vec<T>) {
        let mut chunk_len = list(&mut self.best.scenario).len();
        while chunk_len > 0 && !self.must_stop() {
            let mut start = 0;
            while start < list(&mut self.best.scenario).len() {
                let end = (start + chunk_len).min(list(&mut self.best.scenario).len());
                let still_fails = self.attempt(|scenario| drop(list(scenario).drain(start..end)));
                // After a removal, the next chunk has moved to `start`.
                if !still_fails {
                    start = end;
                }
            }
            chunk_len = if chunk_len == 1 { 0 } else { chunk_len.div_ceil(2) };
        }
    }

    fn drop_servers(&mut self) {
        for node in (0..self.best.scenario.nodes.len()).rev() {
            if self.best.scenario.nodes.len() > 2 {
                self.attempt(|scenario| remove_server(scenario, node));
            }
        }
    }

    /// Resets settings to their defaults, one group at a time.
    fn reset_settings(&mut self) {
        self.attempt(|scenario| {
            scenario.network.loss_per_mille = 0;
            scenario.network.duplicate_per_mille = 0;
            scenario.network.reorder_per_mille = 0;
        });
        self.attempt(|scenario| scenario.network = NetworkSpec::default());
        self.attempt(|scenario| scenario.sealed = false);
        self.attempt(|scenario| scenario.core.clear());
        self.attempt(|scenario| scenario.bounds = Bounds::default());
        self.attempt(|scenario| scenario.disk = DiskSpec::default());
        self.attempt(|scenario| {
            for node in &mut scenario.nodes {
                *node = NodeSpec::new(&node.name, &node.zone);
            }
        });
        self.attempt(|scenario| {
            for operation in &mut scenario.operations {
                operation.replicas = 0;
            }
        });
    }

    /// Halves the duration of each fault for as long as the failure remains.
    fn shorten_faults(&mut self) {
        for index in 0..self.best.scenario.faults.len() {
            while let Some(lasting_ms) = self.best.scenario.faults[index].for_ms
                && lasting_ms > 1
            {
                if !self.attempt(|scenario| scenario.faults[index].for_ms = Some(lasting_ms / 2)) {
                    break;
                }
            }
        }
    }
}

/// Removes server `gone` with its operations and faults, and renumbers the servers after it.
fn remove_server(scenario: &mut Scenario, gone: usize) {
    // Logs and violations call a server by its index. Generated names do too, and must follow it.
    let has_generated_names = scenario.nodes.iter().enumerate().all(|(index, node)| node.name == format!("n{index}"));
    let zone = scenario.nodes.remove(gone).zone;
    if has_generated_names {
        for (index, node) in scenario.nodes.iter_mut().enumerate() {
            node.name = format!("n{index}");
        }
    }

    scenario.faults.retain_mut(|fault| fault.kind.remove_server(gone));
    scenario.operations.retain(|operation| operation.node != gone);
    scenario.core.retain(|node| *node != gone);
    let asked_nodes = scenario.operations.iter_mut().map(|operation| &mut operation.node);
    for node in asked_nodes.chain(&mut scenario.core) {
        if *node > gone {
            *node -= 1;
        }
    }

    // A zone disappears with its last server.
    if !scenario.nodes.iter().any(|node| node.zone == zone) {
        scenario.network.links.retain(|link| !link.between.contains(&zone));
        scenario.operations.retain(|operation| operation.target.zone.as_ref() != Some(&zone));
    }
}
