//! Minimizes a run while it still fails in the same way.
//!
//! This is delta debugging (Zeller and Hildebrandt, 2002). A run of whole servers takes about a second, so the cuts
//! that can remove most come first: all requests for other documents, then faults, single requests and servers, and at
//! last settings and idle time. The search repeats them until none helps.

mod edits;
mod settings;

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::time::Instant;

use knot_engine::Faults;

use crate::checker::{Invariant, Violation};
use crate::results::report::Report;
use crate::scenario::{Action, Bounds, OPERATOR, Operation, Scenario, Target};
use crate::search::campaign::run_scenario;
use crate::search::input::Input;
use crate::search::level::{Level, NotRun};

/// The default run budget.
pub const REPLAYS_MAX: usize = 200;

/// Cuts of whole documents are skipped at or below this many operations.
const OPERATIONS_FEW: usize = 8;
/// How many of the documents that the violations name are tried alone.
const DOCUMENTS_TRIED: usize = 3;
/// How many other seeds are tried for a document that passes alone.
const SEEDS_TRIED: u64 = 3;
/// A shorter fault is not shortened.
const FAULT_SHORT_MS: u64 = 200;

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
    shrink_with(scenario, &|scenario| run_scenario(scenario, planted, None), replays_max, progress)
}

/// Like [`shrink`], with a custom runner at level 1.
pub(crate) fn shrink_with(
    scenario: Scenario,
    run: &dyn Fn(Scenario) -> Report,
    replays_max: usize,
    progress: &dyn Fn(usize, usize),
) -> Option<Shrunk> {
    let run = |input: &Input| Ok::<_, Infallible>(run(input.scenario().clone()));
    let budget = Budget { runs: replays_max, deadline: None };
    let Ok(shrunk) = minimize(Input::from_scenario(scenario, Level::Engines), &run, budget, progress);

    let FailedRun { input, violation, report, runs } = shrunk?;
    Some(Shrunk { scenario: input.scenario().clone(), violation, report, replays: runs })
}

/// When a search stops. It always makes its first run, which is that of the original input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub(crate) runs: usize,
    /// No run starts after this time.
    pub(crate) deadline: Option<Instant>,
}

/// The smallest input found that fails as the original does.
#[derive(Clone, Debug)]
pub(crate) struct FailedRun {
    pub(crate) input: Input,
    /// The first violation of `report`. The time and details can differ from the original's.
    pub(crate) violation: Violation,
    pub(crate) report: Report,
    /// The runs that the search took, including the first.
    pub(crate) runs: usize,
}

/// Like [`shrink`], for a scenario or a swarm at any level. At level 3, only the result keeps its server data.
pub(crate) fn shrink_input(
    input: Input,
    planted: Faults,
    budget: Budget,
    progress: &dyn Fn(usize, usize),
) -> Result<Option<FailedRun>, NotRun> {
    minimize(input, &|input| input.run(planted), budget, progress)
}

fn minimize<E>(
    mut input: Input,
    run: &dyn Fn(&Input) -> Result<Report, E>,
    budget: Budget,
    progress: &dyn Fn(usize, usize),
) -> Result<Option<FailedRun>, E> {
    *input.scenario_mut() = input.scenario().clone().expanded();
    let report = run(&input)?;
    let Some(violation) = report.violations.first().cloned() else { return Ok(None) };

    let best = FailedRun { input, violation, report, runs: 1 };
    let mut shrinker = Shrinker { best, rejected: BTreeSet::new(), run, error: None, budget, progress };
    shrinker.minimize();
    match shrinker.error {
        Some(error) => Err(error),
        None => Ok(Some(shrinker.best)),
    }
}

/// What two violations must share to count as the same failure: the invariant, and the place of a panic or the name of
/// a swarm's promise, which stands in brackets at the start of the detail.
pub(crate) fn signature(violation: &Violation) -> (Invariant, Option<&str>) {
    let Violation { invariant, detail, .. } = violation;
    if *invariant == Invariant::NoPanic {
        return (*invariant, detail.rsplit_once(", at ").map(|(_, place)| place));
    }
    (*invariant, detail.strip_prefix('[').and_then(|rest| rest.split(']').next()))
}

/// The state of one search.
struct Shrinker<'a, E> {
    /// The smallest failure so far.
    best: FailedRun,
    /// The hashes of the inputs that have passed or failed in another way, so that none runs twice.
    rejected: BTreeSet<[u8; 32]>,
    run: &'a dyn Fn(&Input) -> Result<Report, E>,
    /// An error that ends the search.
    error: Option<E>,
    budget: Budget,
    progress: &'a dyn Fn(usize, usize),
}

impl<E> Shrinker<'_, E> {
    /// Repeats all reductions until none of them helps, or the search must stop.
    fn minimize(&mut self) {
        loop {
            let before = self.best.input.clone();
            self.truncate();
            self.drop_other_documents();
            self.lower_limits();
            self.drop_faults();
            self.drop_operations();
            self.truncate();
            self.drop_servers();
            self.reset_settings();
            self.close_gaps();
            self.shorten_faults();

            if self.best.input == before || self.must_stop() {
                return;
            }
        }
    }

    fn must_stop(&self) -> bool {
        let is_late = self.budget.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        self.best.runs >= self.budget.runs || is_late || self.error.is_some()
    }

    /// Runs `input`. Keeps it and returns true if it fails in the same way as the best one.
    fn attempt(&mut self, input: Input) -> bool {
        if input == self.best.input {
            return true;
        }
        let hash = *blake3::hash(format!("{input:?}").as_bytes()).as_bytes();
        if self.must_stop() || self.rejected.contains(&hash) || input.check().is_err() {
            return false;
        }

        self.best.runs += 1;
        let mut report = match (self.run)(&input) {
            Ok(report) => report,
            Err(why) => {
                self.error = Some(why);
                return false;
            }
        };

        let found = report.violations.first().filter(|found| signature(found) == signature(&self.best.violation));
        let still_fails = found.is_some();
        if let Some(violation) = found {
            self.best.violation = violation.clone();
            self.best.input = input;
            std::mem::swap(&mut self.best.report, &mut report);
        } else {
            self.rejected.insert(hash);
        }

        // `report` is now the run that was rejected or superseded, so its server data is no longer needed. Cleanup is
        // best effort.
        if let Some(folder) = report.left_behind {
            let _ = std::fs::remove_dir_all(folder);
        }
        (self.progress)(self.best.runs, self.best.input.events());
        still_fails
    }

    /// Attempts the best input with an edit of its [flattened](Input::flattened) scenario.
    fn attempt_edit(&mut self, edit: impl FnOnce(&mut Scenario)) -> bool {
        let mut input = self.best.input.clone();
        input.edit_flattened(edit);
        self.attempt(input)
    }

    /// Makes as many of the `cuts` as the failure allows. It attempts all at once, then each half, then each half of
    /// the halves that it could not cut, and so on.
    ///
    /// `apply` always gets the input as it was before the first cut, so a cut can be an index.
    fn bisect<T>(&mut self, cuts: &[T], apply: impl Fn(&mut Input, &[&T])) {
        let original = self.best.input.clone();
        let mut made: Vec<&T> = Vec::new();
        let mut groups = VecDeque::from([cuts]);

        while let Some(group) = groups.pop_front()
            && !self.must_stop()
        {
            let with_group: Vec<&T> = made.iter().copied().chain(group).collect();
            let mut input = original.clone();
            apply(&mut input, &with_group);

            if self.attempt(input) {
                made = with_group;
            } else if group.len() > 1 {
                let (first, second) = group.split_at(group.len() / 2);
                groups.extend([first, second]);
            }
        }
    }

    /// Removes the events that follow the violation, and ends the faults with the last event.
    fn truncate(&mut self) {
        let at_us = self.best.violation.at_us;
        self.attempt_edit(|scenario| edits::drop_events_after(scenario, at_us));

        let begin_ms = edits::begin_ms(&self.best.input);
        self.attempt_edit(|scenario| edits::end_at_last_event(scenario, begin_ms));
    }

    /// Most failures concern one document. If the one that the violation names is not enough, this drops whole
    /// collections and documents.
    fn drop_other_documents(&mut self) {
        if self.best.input.flattened().operations.len() <= OPERATIONS_FEW {
            return;
        }

        if !self.keep_named_document() {
            self.drop_operations_by(|operation| operation.target.collection.clone());
            self.drop_operations_by(|operation| operation.target.clone());
        }
        self.attempt_edit(|scenario| scenario.operations.retain(|operation| operation.action != Action::Read));
    }

    /// Returns whether the failure remains with only one document.
    fn keep_named_document(&mut self) -> bool {
        let named = self.named_documents();
        let seed = self.best.input.scenario().seed;

        // Other requests shift the latencies and the ids that a run draws. A failure may need only such a chance, which
        // another seed can give too.
        for other in 0..=SEEDS_TRIED {
            for target in &named {
                let still_fails = self.attempt_edit(|scenario| {
                    scenario.seed = seed ^ other;
                    // An operator's actions name no document, so they stay.
                    scenario.operations.retain(|kept| kept.target == *target || kept.target.collection == OPERATOR);
                });
                if still_fails {
                    return true;
                }
            }
        }
        false
    }

    /// The first documents that the violations of this kind name.
    fn named_documents(&self) -> Vec<Target> {
        let operations = self.best.input.flattened().operations;
        let targets: BTreeSet<&Target> = operations.iter().map(|operation| &operation.target).collect();
        let violations = self.best.report.violations.iter();

        let mut named = Vec::new();
        for violation in violations.filter(|violation| signature(violation) == signature(&self.best.violation)) {
            for target in &targets {
                if target.is_named_in(&violation.detail) && !named.contains(*target) {
                    named.push((*target).clone());
                }
            }
            if named.len() >= DOCUMENTS_TRIED {
                break;
            }
        }
        named.truncate(DOCUMENTS_TRIED);
        named
    }

    fn drop_operations(&mut self) {
        self.drop_operations_by(|operation| (operation.at_us, operation.id));
    }

    /// Drops groups of operations that have the same `key`.
    fn drop_operations_by<K: Ord>(&mut self, key: impl Fn(&Operation) -> K) {
        let keys: BTreeSet<K> = self.best.input.flattened().operations.iter().map(&key).collect();
        self.bisect(&Vec::from_iter(keys), |input, dropped| {
            let dropped: BTreeSet<&K> = dropped.iter().copied().collect();
            input.edit_flattened(|scenario| scenario.operations.retain(|operation| !dropped.contains(&key(operation))));
        });
    }

    fn drop_faults(&mut self) {
        let faults = self.best.input.scenario().faults.clone();
        self.bisect(&faults, |input, dropped| input.scenario_mut().faults.retain(|fault| !dropped.contains(&fault)));
    }

    /// Drops servers, first those that get no request.
    fn drop_servers(&mut self) {
        let Scenario { nodes, operations, .. } = self.best.input.flattened();
        let mut servers: Vec<usize> = (0..nodes.len()).rev().collect();
        servers.sort_by_key(|node| operations.iter().any(|operation| operation.node == *node));

        self.bisect(&servers, |input, dropped| {
            let dropped: BTreeSet<usize> = dropped.iter().map(|node| **node).collect();
            input.edit_flattened(|scenario| {
                for node in dropped.into_iter().rev() {
                    edits::remove_server(scenario, node);
                }
            });
        });
    }

    /// Lowers small limits further, so that fewer operations reach them.
    fn lower_limits(&mut self) {
        for bound in LOWERED_LIMITS {
            let Scenario { mut bounds, operations, .. } = self.best.input.flattened();
            let current = *bound(&mut bounds);
            let is_small = (2..*bound(&mut Bounds::default())).contains(&current);
            if !is_small || operations.len() <= OPERATIONS_FEW || self.best.input.is_swarm() {
                continue;
            }

            if self.attempt_edit(|scenario| *bound(&mut scenario.bounds) = current.div_ceil(4)) {
                self.truncate();
            }
        }
    }

    fn reset_settings(&mut self) {
        self.bisect(&settings::changed_in(&self.best.input), |input, settings| {
            for setting in settings {
                setting.reset(input);
            }
        });
    }

    fn close_gaps(&mut self) {
        self.bisect(&edits::gaps(&self.best.input), edits::close_gaps);
    }

    /// Cuts the duration of each fault to a quarter, for as long as the failure remains.
    fn shorten_faults(&mut self) {
        let mut indices: Vec<usize> = (0..self.best.input.scenario().faults.len()).collect();
        while !indices.is_empty() {
            let before = self.best.input.scenario().faults.clone();
            indices.retain(|index| before[*index].for_ms.is_some_and(|for_ms| for_ms >= FAULT_SHORT_MS));
            self.bisect(&indices, |input, shortened| {
                for index in shortened {
                    input.scenario_mut().faults[**index].for_ms = before[**index].for_ms.map(|for_ms| for_ms / 4);
                }
            });
            indices.retain(|index| self.best.input.scenario().faults[*index] != before[*index]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scenario::Tuning;

    /// Twelve writes to each of twelve documents, three faults and several settings.
    fn large_input() -> Input {
        let (mut scenario, tuning) = Tuning::parse(
            "quiet_at_ms = 90000
            sealed = true
            knobs = { push_bytes = 300, listed_child = 1 }
            bounds = { orphans = 2, full_mesh = 4 }
            nodes = [{ name = 'n', zone = 'gb', count = 5 }]
            faults = [
              { at_ms = 9000, for_ms = 5000, kind = 'crash', node = 3, power = true },
              { at_ms = 30000, for_ms = 8000, kind = 'crash', node = 1, power = true, at_mark = 'repair started', hit = 2 },
              { at_ms = 70000, for_ms = 5000, kind = 'partition', left = [0], right = [4] },
            ]",
        )
        .unwrap();

        for id in 0..144 {
            let target = Target { zone: None, collection: "c".to_owned(), key: format!("k{}", id % 12) };
            let at_us = 500_000 * u64::from(id);
            scenario.operations.push(Operation { id, at_us, node: 0, action: Action::Put, replicas: 1, target });
        }
        Input::Plain { scenario, tuning, level: Level::Engines }
    }

    /// Stands in for a run that fails with one write to `k1`, one knob, and a fault that waits for a mark.
    fn run(input: &Input) -> Result<Report, Infallible> {
        let Scenario { operations, faults, quiet_at_ms, .. } = input.scenario();
        let fails = operations.iter().any(|operation| operation.id == 97)
            && input.tuning().knobs.contains_key("push_bytes")
            && faults.iter().any(|fault| input.tuning().options(fault).at_mark.is_some());

        let detail = "global/c/k1 differs".to_owned();
        let violation = Violation { invariant: Invariant::Convergence, at_us: quiet_at_ms * 1_000, node: 0, detail };
        let violations = if fails { vec![violation] } else { Vec::new() };
        Ok(Report { violations, ..Report::panicked(0, 0, &"") })
    }

    fn shrunk(budget: Budget) -> FailedRun {
        minimize(large_input(), &run, budget, &|_, _| {}).unwrap().unwrap()
    }

    #[test]
    fn other_documents_go_first() {
        assert_eq!(shrunk(Budget { runs: 3, deadline: None }).input.events(), 12 + 3);
    }

    #[test]
    fn only_what_the_failure_needs_remains() {
        let FailedRun { input, runs, .. } = shrunk(Budget { runs: REPLAYS_MAX, deadline: None });
        let file = input.to_toml().unwrap();
        assert!(runs < 60, "{runs} runs");
        assert_eq!((input.events(), input.scenario().nodes.len()), (2, 2), "{file}");
        assert!(input.scenario().quiet_at_ms < 4_000, "{file}");
        for unneeded in ["sealed", "listed_child", "bounds", "hit", "replicas"] {
            assert!(!file.contains(unneeded), "{unneeded} is in {file}");
        }
    }

    #[test]
    fn no_run_starts_after_the_deadline() {
        assert_eq!(shrunk(Budget { runs: REPLAYS_MAX, deadline: Some(Instant::now()) }).runs, 1);
    }
}
