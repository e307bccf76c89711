//! Counts the seeds needed to find each planted bug.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Mutex;

use knot_engine::{Fault, Faults};
use knot_measure::percentile;
use serde::Serialize;

use crate::checker::{Invariant, Violation};
use crate::primitives::jobs;
use crate::scenario::{DocumentKind, Length, Profile, Scenario, Shape};
use crate::search::campaign::run_seed;
use crate::search::shrink::shrink;

/// The search result for one bug.
#[derive(Clone, Debug, Serialize)]
pub struct Detection {
    /// The bug's subsystem, as `--area` takes it.
    pub area: &'static str,
    /// The bug, as `--plant` takes it.
    pub name: &'static str,
    /// The bug's description.
    pub says: &'static str,
    /// Seeds tried; `None` if it was not found.
    pub seeds: Option<u64>,
    /// The seed that found it.
    pub seed: Option<u64>,
    /// The first invariant that the seed broke.
    pub invariant: Option<Invariant>,
    /// The text of that violation.
    pub detail: Option<String>,
    /// The size of the minimized failure, if shrinking was requested.
    pub least: Option<Least>,
}

impl Detection {
    /// The preferred name of [`Detection::says`].
    #[must_use]
    pub fn description(&self) -> &'static str {
        self.says
    }
}

/// The size of a minimized failure.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Least {
    /// Faults plus operations.
    pub events: usize,
    /// The servers that remain.
    pub servers: usize,
    /// The runs that shrinking took.
    pub replays: usize,
}

/// The bugs that show only with a short retention.
const TRIMMING_BUGS: [Fault; 6] = [
    Fault::TrimmedEarly,
    Fault::DownMemberForgotten,
    Fault::LateChangeBeforeCut,
    Fault::ListTombstoneDropped,
    Fault::PurgeForgotten,
    Fault::UnplacedDropped,
];

/// The kind of scenario in which the planted bug can show.
fn shape_for(fault: Fault, length: Option<Length>) -> Shape {
    if TRIMMING_BUGS.contains(&fault) {
        return Shape { profile: Profile::Trimming, document: DocumentKind::Automerge, length, ..Shape::default() };
    }
    // Only Automerge derives the first change of a document from more than its name.
    let needs_automerge = fault == Fault::GenesisUnshared;
    let document = if needs_automerge { DocumentKind::Automerge } else { DocumentKind::Model };
    Shape { document, length, ..Shape::default() }
}

/// Searches up to `seeds_max` seeds from `first`. Returns the lowest detecting seed regardless of `jobs`.
#[must_use]
pub fn detect(fault: Fault, length: Option<Length>, first: u64, seeds_max: u64, jobs: usize) -> Detection {
    let shape = shape_for(fault, length);
    let found: Mutex<BTreeMap<u64, Violation>> = Mutex::default();
    jobs::each(first..first.saturating_add(seeds_max), jobs, |seed| {
        let report = run_seed(seed, &shape, fault.into(), None);
        let Some(violation) = report.violations.into_iter().next() else { return ControlFlow::Continue(()) };

        // A seed that also fails without the bug proves nothing.
        if !run_seed(seed, &shape, Faults::default(), None).violations.is_empty() {
            return ControlFlow::Continue(());
        }
        jobs::lock(&found).insert(seed, violation);
        ControlFlow::Break(())
    });

    let (seed, violation) = jobs::into_inner(found).pop_first().unzip();
    Detection {
        area: fault.area().name(),
        name: fault.name(),
        says: fault.description(),
        seeds: seed.map(|seed| seed - first + 1),
        seed,
        invariant: violation.as_ref().map(|violation| violation.invariant),
        detail: violation.map(|violation| violation.detail),
        least: None,
    }
}

/// Minimizes the failure of `seed`.
#[must_use]
pub fn least(fault: Fault, length: Option<Length>, seed: u64, replays_max: usize) -> Option<Least> {
    let scenario = Scenario::generate(seed, &shape_for(fault, length));
    let shrunk = shrink(scenario, fault.into(), replays_max, &|_, _| {})?;
    Some(Least { events: shrunk.events(), servers: shrunk.scenario.nodes.len(), replays: shrunk.replays })
}

/// A summary of the searches for many bugs.
#[derive(Clone, Debug, Serialize)]
pub struct Totals {
    /// The bugs that were searched for.
    pub planted: usize,
    /// The bugs that some seed found.
    pub found: usize,
    /// Median seeds per detected bug.
    pub median: Option<u64>,
    /// The seeds within which 95 % of the detected bugs were found.
    pub p95: Option<u64>,
    /// Failures that shrank to at most [`EVENTS_FEW`] events.
    pub small: usize,
}

/// A failure of this size is easy to follow.
pub const EVENTS_FEW: usize = 10;

impl Totals {
    /// Summarizes the searches. Percentiles count only the bugs that were found.
    #[must_use]
    pub fn of(detections: &[Detection]) -> Self {
        let mut seeds: Vec<u64> = detections.iter().filter_map(|detection| detection.seeds).collect();
        let [median, p95] = [50, 95].map(|percent| percentile(&mut seeds, percent));
        let is_small = |detection: &&Detection| detection.least.is_some_and(|least| least.events <= EVENTS_FEW);
        let small = detections.iter().filter(is_small).count();
        Self { planted: detections.len(), found: seeds.len(), median, p95, small }
    }
}
