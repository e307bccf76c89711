//! A campaign over all deterministic levels and presets, which aims its faults and varies what it finds.
//!
//! ```text
//! source --draw--> small sizes, faults at marks --run--> something new? --keep--> kept runs
//!                                 ^                                                  |
//!                                 +----------- vary at a rarely struck mark ---------+
//! ```
//!
//! | Module | Job |
//! |---|---|
//! | [`source`] | the generators, and their shares of the time |
//! | [`lane`] | one sequence of runs: what to run next, and what to keep |
//! | [`sizes`], [`requests`], [`vary`] | change a scenario |
//! | [`cases`] | scenarios for the promises that a campaign has not tested yet |
//! | [`folder`] | the kept runs between two campaigns |
//!
//! Every run is an ordinary scenario, so its file repeats it. `docs/decisions/search.md` gives the reasons.

mod cases;
pub(crate) mod folder;
mod lane;
mod requests;
mod sizes;
pub(crate) mod source;
mod vary;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use knot_engine::marks;
use serde::Serialize;

use self::lane::{Lane, Lesson, Origin};
use self::source::{Sample, Source};
use crate::checker::{Invariant, Violation};
use crate::draw::Draw;
use crate::observation::coverage::{self, Feature};
use crate::primitives::jobs::{into_inner, lock};
use crate::references::ReferenceCheck;
use crate::results::report::Report;
use crate::scenario::bugs::Bugs;
use crate::search::campaign::CpuClock;
use crate::search::input::Input;
use crate::search::shrink::signature;
use crate::store::StoreScenario;
use crate::swarm::checkers::{Cases, Promise};

/// A campaign also stops after this many failed runs, however few kinds of failure they show.
const FAILED_RUNS_MAX: u64 = 100;
/// How many runs a campaign may add at its end to have a case of every promise.
const RUNS_FOR_PROMISES_MAX: u64 = 120;
/// How often a lane hands over its kept runs, so that an interrupted campaign loses little.
const SAVE_INTERVAL: Duration = Duration::from_secs(20);

/// What to search, and for how long.
#[derive(Debug)]
pub(crate) struct Chaos {
    /// The sources, with the runs that an earlier campaign has kept of each.
    pub(crate) sources: BTreeMap<Source, Vec<Input>>,
    /// No run starts after this time, unless a promise still lacks a case and `needs_every_promise` is set.
    pub(crate) lasting: Duration,
    pub(crate) needs_every_promise: bool,
    pub(crate) seed: u64,
    pub(crate) jobs: usize,
    pub(crate) planted: Bugs,
    /// The campaign stops at this many kinds of failure.
    pub(crate) failures_max: usize,
}

/// A run that has broken an invariant or promise.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) source: Source,
    pub(crate) sample: Sample,
    /// The first of the run.
    pub(crate) violation: Violation,
    /// The processor time that the campaign had used by the end of this run.
    pub(crate) after: Duration,
    /// How many runs have failed in the same way before.
    pub(crate) earlier: usize,
}

/// The failures and counts that a chaos search has collected so far.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) tallies: BTreeMap<Source, Tally>,
    /// The first failure of each kind.
    pub(crate) failures: Vec<Failure>,
    /// Later failures of a kind that `failures` has. They are saved too, because the cause may differ.
    repeats: Vec<Failure>,
    pub(crate) cases: BTreeMap<Promise, Cases>,
    pub(crate) marks: BTreeSet<&'static str>,
    /// Filled at the end.
    pub(crate) kept: BTreeMap<Source, Vec<Input>>,
}

/// The runs of one source.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Tally {
    pub(crate) runs: u64,
    /// The runs that were variations of kept ones.
    pub(crate) varied: u64,
    /// The runs that an earlier campaign had kept.
    pub(crate) resumed: u64,
    pub(crate) failed: u64,
    pub(crate) cpu_s: f64,
}

/// Receives news, on any worker thread.
pub(crate) trait Listener: Sync {
    fn on_progress(&self, findings: &Findings, elapsed: Duration);
    fn on_failure(&self, failure: &Failure);
    /// Called now and then during the campaign, with all that the source has kept.
    fn on_kept(&self, source: Source, inputs: &[Input]);
}

/// What the worker threads share.
struct State {
    /// The lanes that no worker holds.
    idle: Vec<ScheduledLane>,
    /// For each lane of each source, the kept runs that it has last handed over.
    saved: BTreeMap<Source, Vec<Vec<Input>>>,
    findings: Findings,
}

struct ScheduledLane {
    lane: Lane,
    /// Its index among the lanes of its source.
    number: usize,
    /// The processor time that it has had.
    spent: Duration,
    /// When it has last handed over its kept runs, counted from the start of the campaign.
    saved_at: Duration,
}

impl State {
    /// Takes over the kept runs of a lane, and returns those of its whole source.
    fn save(&mut self, scheduled: &ScheduledLane) -> Vec<Input> {
        let lanes = self.saved.get_mut(&scheduled.lane.source).expect("each source has its lanes");
        lanes[scheduled.number] = scheduled.lane.kept();
        lanes.concat()
    }
}

impl Chaos {
    /// Runs the campaign on `jobs` threads.
    pub(crate) fn run(&self, listener: &dyn Listener) -> Findings {
        let begun = Instant::now();
        let state = Mutex::new(self.initial_state());
        std::thread::scope(|scope| {
            for _ in 0..self.jobs {
                scope.spawn(|| self.work(&state, begun, listener));
            }
        });

        let State { idle, mut findings, .. } = into_inner(state);
        if self.needs_every_promise {
            self.add_missing_cases(&mut findings, listener);
        }
        for ScheduledLane { lane, .. } in idle {
            findings.kept.entry(lane.source).or_default().extend(lane.kept());
        }
        findings
    }

    /// Gives each source enough lanes for its share of the threads.
    fn initial_state(&self) -> State {
        let total_weight: usize = self.sources.keys().map(|source| source.weight() as usize).sum();
        let mut state = State { idle: Vec::new(), saved: BTreeMap::new(), findings: Findings::default() };
        for (source, resumed) in &self.sources {
            let count = (self.jobs * source.weight() as usize).div_ceil(total_weight);
            for number in 0..count {
                let own = resumed.iter().skip(number).step_by(count).cloned().collect();
                let lane = Lane::new(*source, self.seed, number, own);
                state.saved.entry(*source).or_default().push(lane.kept());
                state.idle.push(ScheduledLane { lane, number, spent: Duration::ZERO, saved_at: Duration::ZERO });
            }
            state.findings.tallies.insert(*source, Tally::default());
        }
        state
    }

    fn work(&self, state: &Mutex<State>, begun: Instant, listener: &dyn Listener) {
        loop {
            let Some(mut scheduled) = self.take_lane(&mut lock(state), begun.elapsed()) else { return };
            let source = scheduled.lane.source;
            let clock = CpuClock::start();
            let run = self.run_next(&mut scheduled.lane);
            let cpu = clock.elapsed();
            scheduled.spent += cpu;

            let mut state = lock(state);
            if let Some(failure) = state.findings.add(source, run, cpu) {
                listener.on_failure(failure);
            }
            if begun.elapsed() >= scheduled.saved_at + SAVE_INTERVAL {
                scheduled.saved_at = begun.elapsed();
                listener.on_kept(source, &state.save(&scheduled));
            }
            state.idle.push(scheduled);
            listener.on_progress(&state.findings, begun.elapsed());
        }
    }

    /// Takes the idle lane that is furthest behind its share, or `None` if this worker is done.
    fn take_lane(&self, state: &mut State, elapsed: Duration) -> Option<ScheduledLane> {
        let findings = &state.findings;
        if findings.failures.len() >= self.failures_max || findings.failed_runs() >= FAILED_RUNS_MAX {
            return None;
        }

        let is_wanted = |source: Source| elapsed < self.lasting || findings.tallies[&source].runs == 0;
        let wanted = state.idle.iter().enumerate().filter(|(_, scheduled)| is_wanted(scheduled.lane.source));
        let lag = |source: Source, spent: Duration| {
            spent.as_nanos() * state.saved[&source].len() as u128 / u128::from(source.weight())
        };
        let (index, _) = wanted.min_by_key(|(_, scheduled)| lag(scheduled.lane.source, scheduled.spent))?;
        Some(state.idle.remove(index))
    }

    /// Runs scenarios that are made for the promises without a case, until there is none or a run fails.
    fn add_missing_cases(&self, findings: &mut Findings, listener: &dyn Listener) {
        let mut draw = Draw::new(self.seed, "chaos cases");
        for _ in 0..RUNS_FOR_PROMISES_MAX {
            let missing = findings.unchecked();
            if missing.is_empty() || !findings.failures.is_empty() {
                return;
            }

            let clock = CpuClock::start();
            let (source, input) = cases::scenario_for(&missing, &mut draw);
            let (run, _) = self.run_cluster(&input, Origin::Drawn);
            if let Some(failure) = findings.add(source, run, clock.elapsed()) {
                listener.on_failure(failure);
            }
        }
    }

    fn run_next(&self, lane: &mut Lane) -> Run {
        match lane.next() {
            (Sample::Cluster(input), origin) => {
                let (run, lesson) = self.run_cluster(&input, origin);
                if run.violation.is_none() {
                    lane.learn(*input, lesson);
                }
                run
            }
            (Sample::Store(scenario), origin) => run_store(scenario, origin),
            (Sample::Reference(check), origin) => run_reference(check, lane.source, origin),
        }
    }

    fn run_cluster(&self, input: &Input, origin: Origin) -> (Run, Lesson) {
        let mut planted = Box::new(input.clone());
        if let (Some(swarm), Some(bug)) = (planted.swarm_mut(), self.planted.in_swarm) {
            swarm.settings.planted_bug = Some(bug);
        }
        let ((report, cases), coverage) = coverage::record(vary::fault_period_ms(input), || self.judge(&planted));

        let marks = coverage.features.iter().filter_map(Feature::mark).collect();
        let violation = report.violations.into_iter().next();
        let cost = report.counts.events + report.counts.frames + report.counts.datagrams;
        (Run { sample: Sample::Cluster(planted), origin, violation, cases, marks }, Lesson { coverage, cost })
    }

    /// Runs a scenario. Only a swarm has cases of promises.
    fn judge(&self, input: &Input) -> (Report, BTreeMap<Promise, Cases>) {
        let Some(swarm) = input.swarm() else {
            return (input.run(self.planted.in_engine).expect("its level supports it"), BTreeMap::new());
        };
        let outcome = crate::servers::swarm::run(swarm, self.planted.in_engine);
        (outcome.report, outcome.cases)
    }
}

fn run_store(scenario: StoreScenario, origin: Origin) -> Run {
    let outcome = scenario.run();
    let violation = outcome.violations.first().map(|what| Violation {
        invariant: Invariant::AcknowledgedKept,
        at_us: 0,
        node: 0,
        detail: format!("[store] {what}"),
    });
    Run { sample: Sample::Store(scenario), origin, violation, cases: BTreeMap::new(), marks: outcome.marks }
}

fn run_reference(check: ReferenceCheck, source: Source, origin: Origin) -> Run {
    let violation = check.run().err().map(|what| Violation {
        invariant: Invariant::ReplayEqual,
        at_us: 0,
        node: 0,
        detail: format!("[{}] {what}", source.name()),
    });
    let marks = marks::take().iter().map(|(mark, _)| mark).collect();
    Run { sample: Sample::Reference(check), origin, violation, cases: BTreeMap::new(), marks }
}

/// One finished run.
struct Run {
    sample: Sample,
    origin: Origin,
    violation: Option<Violation>,
    cases: BTreeMap<Promise, Cases>,
    marks: BTreeSet<&'static str>,
}

impl Findings {
    pub(crate) fn runs(&self) -> u64 {
        self.tallies.values().map(|tally| tally.runs).sum()
    }

    pub(crate) fn failed_runs(&self) -> u64 {
        self.tallies.values().map(|tally| tally.failed).sum()
    }

    pub(crate) fn cpu(&self) -> Duration {
        Duration::from_secs_f64(self.tallies.values().map(|tally| tally.cpu_s).sum())
    }

    /// The promises of the swarm that no case has tested.
    pub(crate) fn unchecked(&self) -> Vec<Promise> {
        let is_checked = |promise: &Promise| self.cases.get(promise).is_some_and(|cases| cases.held + cases.broken > 0);
        Promise::built_in().filter(|promise| !is_checked(promise)).collect()
    }

    /// Counts a run. Returns its failure.
    fn add(&mut self, source: Source, run: Run, cpu: Duration) -> Option<&Failure> {
        let Run { sample, origin, violation, cases, marks } = run;
        let tally = self.tallies.entry(source).or_default();
        tally.runs += 1;
        tally.varied += u64::from(origin == Origin::Varied);
        tally.resumed += u64::from(origin == Origin::Resumed);
        tally.failed += u64::from(violation.is_some());
        tally.cpu_s += cpu.as_secs_f64();

        self.marks.extend(marks);
        for (promise, cases) in &cases {
            self.cases.entry(*promise).or_default().add(cases);
        }

        let violation = violation?;
        let all = self.failures.iter().chain(&self.repeats);
        let earlier = all.filter(|failure| signature(&failure.violation) == signature(&violation)).count();
        let failure = Failure { source, sample, violation, after: self.cpu(), earlier };

        let list = if earlier == 0 { &mut self.failures } else { &mut self.repeats };
        list.push(failure);
        list.last()
    }
}
