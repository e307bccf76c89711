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
use crate::scenario::{Action, Bounds, DiskSpec, NetworkSpec, NodeSpec, OPERATOR, Scenario, Target};
use crate::search::campaign::run_scenario;

/// The default run budget.
pub const REPLAYS_MAX: usize = 200;

/// Coarse cuts are skipped at or below this many operations.
const FOCUSED: usize = 16;
/// How many documents are tried in isolation.
const TARGETS_TRIED: usize = 4;
/// Windows before the violation that may contain its cause.
const RECENT: [Duration; 3] = [Duration::from_millis(500), Duration::from_secs(3), Duration::from_secs(20)];

/// Limits that can safely be lowered.
const TIGHTENED: [fn(&mut Bounds) -> &mut usize; 8] = [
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
    let mut shrinker = Shrinker { best, run, not_run: None, replays_max, progress };
    loop {
        let before = shrinker.best.scenario.clone();
        shrinker.truncate_at_violation();
        shrinker.focus();
        shrinker.drop_servers();
        shrinker.tighten();
        shrinker.drop_entries(|scenario| &mut scenario.faults);
        shrinker.drop_entries(|scenario| &mut scenario.operations);
        shrinker.simplify();
        if shrinker.best.scenario == before || shrinker.is_spent() {
            return shrinker.not_run.map_or(Ok(Some(shrinker.best)), Err);
        }
    }
}

/// The invariant, and the promise that a swarm's violation begins with.
fn kind(violation: &Violation) -> (Invariant, Option<&str>) {
    (violation.invariant, violation.detail.strip_prefix('[').and_then(|rest| rest.split(']').next()))
}

struct Shrinker<'a, E> {
    best: Shrunk,
    run: &'a dyn Fn(Scenario) -> Result<Report, E>,
    /// An error that ends the search.
    not_run: Option<E>,
    replays_max: usize,
    progress: &'a dyn Fn(usize, usize),
}

impl<E> Shrinker<'_, E> {
    fn is_spent(&self) -> bool {
        self.best.replays >= self.replays_max || self.not_run.is_some()
    }

    /// Keeps `change` if the result violates the same invariant.
    fn attempt(&mut self, change: impl FnOnce(&mut Scenario)) -> bool {
        let mut scenario = self.best.scenario.clone();
        change(&mut scenario);
        if self.is_spent() || scenario == self.best.scenario || scenario.check().is_err() {
            return false;
        }
        self.best.replays += 1;
        let mut report = match (self.run)(scenario.clone()) {
            Ok(report) => report,
            Err(why) => {
                self.not_run = Some(why);
                return false;
            }
        };
        let found =
            report.violations.first().cloned().filter(|violation| kind(violation) == kind(&self.best.violation));
        let fails = found.is_some();
        if let Some(violation) = found {
            self.best.violation = violation;
            self.best.scenario = scenario;
            std::mem::swap(&mut self.best.report, &mut report);
        }
        if let Some(folder) = report.left_behind {
            // Cleanup is best effort.
            let _ = std::fs::remove_dir_all(folder);
        }
        (self.progress)(self.best.replays, self.best.events());
        fails
    }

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
    fn focus(&mut self) {
        if self.best.scenario.operations.len() <= FOCUSED {
            return;
        }
        self.attempt(|scenario| scenario.operations.retain(|operation| operation.action != Action::Read));
        let mut counts: BTreeMap<Target, usize> = BTreeMap::new();
        for operation in &self.best.scenario.operations {
            *counts.entry(operation.target.clone()).or_default() += 1;
        }
        let is_general = |target: &Target| target.collection == OPERATOR;
        let mut targets: Vec<(Target, usize)> = counts.into_iter().filter(|(it, _)| !is_general(it)).collect();
        let detail = self.best.violation.detail.clone();
        let is_named = |target: &Target| detail.contains(&target.id().to_string());
        targets.sort_by_key(|(target, count)| Reverse((is_named(target), *count)));
        for (target, _) in targets.into_iter().take(TARGETS_TRIED) {
            if self.attempt(|scenario| scenario.operations.retain(|it| it.target == target || is_general(&it.target))) {
                break;
            }
        }
        let end = self.best.violation.at_us;
        for window in RECENT {
            let begins = end.saturating_sub(u64::try_from(window.as_micros()).unwrap_or(u64::MAX));
            if self.attempt(|scenario| scenario.operations.retain(|operation| operation.at_us >= begins)) {
                break;
            }
        }
    }

    /// Lowers small limits further, so that fewer events reach them.
    fn tighten(&mut self) {
        for bound in TIGHTENED {
            let is_small = *bound(&mut self.best.scenario.bounds) < *bound(&mut Bounds::default());
            if is_small
                && self.attempt(|scenario| *bound(&mut scenario.bounds) = (*bound(&mut scenario.bounds) / 4).max(1))
            {
                self.truncate_at_violation();
            }
        }
    }

    /// Removes chunks of decreasing size.
    fn drop_entries<T>(&mut self, list: impl Fn(&mut Scenario) -> &mut Vec<T>) {
        let mut piece = list(&mut self.best.scenario).len();
        while piece > 0 && !self.is_spent() {
            let mut start = 0;
            while start < list(&mut self.best.scenario).len() {
                let end = (start + piece).min(list(&mut self.best.scenario).len());
                let fails = self.attempt(|scenario| drop(list(scenario).drain(start..end)));
                start = if fails { start } else { end };
            }
            piece = if piece == 1 { 0 } else { piece.div_ceil(2) };
        }
    }

    fn drop_servers(&mut self) {
        for node in (0..self.best.scenario.nodes.len()).rev() {
            if self.best.scenario.nodes.len() > 2 {
                self.attempt(|scenario| without_server(scenario, node));
            }
        }
    }

    /// Resets settings to their defaults and shortens faults.
    fn simplify(&mut self) {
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
            let start = |node: &mut NodeSpec| *node = NodeSpec::new(&node.name, &node.zone);
            scenario.nodes.iter_mut().for_each(start);
        });
        self.attempt(|scenario| scenario.operations.iter_mut().for_each(|operation| operation.replicas = 0));
        for index in 0..self.best.scenario.faults.len() {
            let halve = |scenario: &mut Scenario| {
                let fault = &mut scenario.faults[index];
                fault.for_ms = fault.for_ms.map(|lasting| lasting / 2);
            };
            while self.best.scenario.faults[index].for_ms.is_some_and(|lasting| lasting > 1) && self.attempt(halve) {}
        }
    }
}

fn without_server(scenario: &mut Scenario, gone: usize) {
    let zones: Vec<String> = scenario.zones().into_iter().map(str::to_owned).collect();
    // Logs and violations call a server by its index. Generated names do too, and must follow it.
    let by_index = |index: usize| format!("n{index}");
    let is_generated = scenario.nodes.iter().enumerate().all(|(index, node)| node.name == by_index(index));
    scenario.nodes.remove(gone);
    if is_generated {
        scenario.nodes.iter_mut().enumerate().for_each(|(index, node)| node.name = by_index(index));
    }
    scenario.operations.retain(|operation| operation.node != gone);
    let renumber = |node: &mut usize| *node -= usize::from(*node > gone);
    scenario.operations.iter_mut().for_each(|operation| renumber(&mut operation.node));
    scenario.faults.retain_mut(|fault| fault.kind.without(gone));
    scenario.core.retain(|node| *node != gone);
    scenario.core.iter_mut().for_each(renumber);
    for zone in zones {
        if !scenario.nodes.iter().any(|node| node.zone == zone) {
            scenario.network.links.retain(|link| !link.between.contains(&zone));
            scenario.operations.retain(|operation| operation.target.zone.as_ref() != Some(&zone));
        }
    }
}
