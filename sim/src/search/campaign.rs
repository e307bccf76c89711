//! Runs many independent seeds in parallel.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use knot_engine::{ExpiryFault, Fault, Faults, PromiseFault, ReturnFault, ValueFault, marks};
use knot_measure::percentile;
use serde::Serialize;

use crate::checker::Account;
use crate::engines::play;
use crate::observation::watch::Sink;
use crate::observation::watch::Watch;
use crate::primitives::jobs;
use crate::results::panics::caught;
use crate::results::report::{Counts, Report};
use crate::scenario::{DocumentKind, Profile, Scenario, Shape, Tuning};
use crate::search::level::{Level, NotRun};

/// Failing seeds after which a campaign stops.
pub const FAILURES_MAX: usize = 10;

/// Runs one seed.
#[must_use]
pub fn run_seed(seed: u64, shape: &Shape, planted: Faults, sink: Option<Sink>) -> Report {
    run_scenario(Scenario::generate(seed, shape), planted, sink)
}

/// Runs a scenario. An engine panic is reported as a violation.
#[must_use]
pub fn run_scenario(scenario: Scenario, planted: Faults, log: Option<Sink>) -> Report {
    run_watched(scenario, planted, Watch { log, ..Watch::default() })
}

/// Runs a scenario with a log or an observer.
#[must_use]
pub fn run_watched(scenario: Scenario, planted: Faults, watch: Watch) -> Report {
    run_tuned(scenario, &Tuning::default(), planted, watch)
}

/// Like [`run_watched`], with knobs and the options of faults.
pub(crate) fn run_tuned(scenario: Scenario, tuning: &Tuning, planted: Faults, watch: Watch) -> Report {
    caught(scenario, |scenario| play(scenario, tuning, planted, watch, None))
}

/// The command that replays a seed.
#[must_use]
pub fn replay_line(seed: u64, shape: &Shape, planted: Faults) -> String {
    format!("knot-sim replay {seed}{}{}", options(shape), plant_option(planted))
}

/// The command-line options for `shape`, each with a leading space.
pub(crate) fn options(shape: &Shape) -> String {
    let mut line = String::new();
    if shape.profile != Profile::Mixed
        && let Some(profile) = shape.profile.to_possible_value()
    {
        line.push_str(&format!(" --profile {}", profile.get_name()));
    }
    if let Some(length) = shape.length.and_then(|length| length.to_possible_value()) {
        line.push_str(&format!(" --length {}", length.get_name()));
    }
    if shape.document != DocumentKind::Model {
        line.push_str(&format!(" --document {}", shape.document.name()));
    }
    if let Some(nodes) = shape.nodes {
        line.push_str(&format!(" --nodes {nodes}"));
    }
    if shape.canary {
        line.push_str(" --canary");
    }
    line
}

/// The `--plant` option for these bugs, with a leading space. It is empty if there are none.
pub(crate) fn plant_option(planted: Faults) -> String {
    let names = planted_names(planted);
    if names.is_empty() { String::new() } else { format!(" --plant {}", names.join(",")) }
}

/// The command-line names of these bugs.
pub(crate) fn planted_names(planted: Faults) -> Vec<&'static str> {
    let is_planted = |bug: Faults| planted.union(bug) == planted;
    named_bugs().filter(|(_, bug)| is_planted(*bug)).map(|(name, _)| name).collect()
}

/// Every bug that `--plant` takes.
pub(crate) fn named_bugs() -> impl Iterator<Item = (&'static str, Faults)> {
    let server_bugs: [(&str, Faults); 7] = [
        ("joiner_trims", ReturnFault::JoinerTrims.into()),
        ("replay_unawaited", ReturnFault::ReplayUnawaited.into()),
        ("replay_unrecorded", ReturnFault::ReplayUnrecorded.into()),
        ("creator_kept", ReturnFault::CreatorKept.into()),
        ("expiry_unchecked", ExpiryFault::ExpiryUnchecked.into()),
        ("own_clock_trusted", ExpiryFault::OwnClockTrusted.into()),
        ("minority_expires", ExpiryFault::MinorityExpires.into()),
    ];
    let value_bugs = ValueFault::ALL.iter().map(|bug| (bug.name(), Faults::from(*bug)));
    let promise_bugs = PromiseFault::NAMED.iter().map(|(name, bug)| (*name, Faults::from(*bug)));
    let engine_bugs = Fault::ALL.iter().map(|bug| (bug.name(), Faults::from(*bug)));
    engine_bugs.chain(value_bugs).chain(server_bugs).chain(promise_bugs)
}

/// A range of seeds and how to run them.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// One run for each, unless the time limit or [`FAILURES_MAX`] ends the campaign first.
    pub seeds: Range<u64>,
    /// No new seed starts after this time.
    pub lasting: Option<Duration>,
    /// Where each seed's scenario comes from.
    pub runs: Runs,
    /// How much of the server is real.
    pub level: Level,
    /// The bugs to plant in every run.
    pub planted: Faults,
    /// Number of parallel runs.
    pub jobs: usize,
}

/// How a seed becomes a scenario.
#[derive(Clone, Debug)]
pub enum Runs {
    /// Generated from the seed.
    Drawn(Shape),
    /// A fixed scenario with its seed replaced.
    Of(Box<Scenario>),
}

impl Campaign {
    /// A level 1 campaign over generated scenarios.
    #[must_use]
    pub fn new(seeds: Range<u64>, shape: Shape) -> Self {
        Self {
            seeds,
            lasting: None,
            runs: Runs::Drawn(shape),
            level: Level::Engines,
            planted: Faults::default(),
            jobs: 2,
        }
    }

    /// The scenario that the campaign runs for `seed`.
    #[must_use]
    pub fn scenario(&self, seed: u64) -> Scenario {
        match &self.runs {
            Runs::Drawn(shape) => self.level.generate(seed, shape),
            Runs::Of(scenario) => Scenario { seed, ..(**scenario).clone() },
        }
    }
}

/// Receives progress, on any worker thread.
pub trait Listener: Sync {
    /// Called after each run.
    fn on_progress(&self, _progress: &Progress) {}

    /// Called as soon as a run has a violation, before its progress is reported.
    fn on_failure(&self, _report: &Report) {}
}

impl Listener for () {}

/// The state of a running campaign.
#[derive(Clone, Debug)]
pub struct Progress {
    /// Finished runs.
    pub runs: u64,
    /// Total runs; `None` with a time limit.
    pub of: Option<u64>,
    /// Real time since the campaign began.
    pub elapsed: Duration,
    /// The time limit.
    pub lasting: Option<Duration>,
    /// The sum over the finished runs.
    pub simulated: Duration,
    /// Faults injected in the finished runs.
    pub faults: u64,
    /// Distinct [`marks`] reached.
    pub marks: usize,
    /// Runs with a violation.
    pub failures: usize,
}

/// The result of a campaign.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Summary {
    /// Finished runs, including failed ones.
    pub runs: u64,
    /// The reports of the failed runs, sorted by seed.
    pub failures: Vec<Report>,
    /// The sum over all runs.
    pub simulated_s: f64,
    /// Processor time of the worker threads, or real time where that is unavailable.
    pub cpu_s: f64,
    /// Median and maximum time to settle.
    pub settled_s: [f64; 2],
    /// Sums over all runs.
    pub counts: Counts,
    /// The fate of the acknowledged writes of all runs.
    pub account: Account,
    /// How many runs reached each mark.
    pub marks: BTreeMap<&'static str, u64>,
}

impl Summary {
    /// Simulated seconds per CPU second.
    #[must_use]
    pub fn speed(&self) -> f64 {
        self.simulated_s / self.cpu_s.max(f64::MIN_POSITIVE)
    }

    /// The coverage marks that no run reached.
    #[must_use]
    pub fn marks_missed(&self) -> Vec<&'static str> {
        self.marks.iter().filter(|(_, runs)| **runs == 0).map(|(mark, _)| *mark).collect()
    }
}

/// The results so far, which the worker threads share.
#[derive(Default)]
struct Totals {
    summary: Summary,
    /// The seconds that each run took to settle.
    settled: Vec<f64>,
}

/// Runs a campaign, stopping after [`FAILURES_MAX`] failures.
///
/// # Errors
/// If a seed cannot be run. `listener` has already received any earlier failures.
pub fn run(campaign: &Campaign, listener: &dyn Listener) -> Result<Summary, NotRun> {
    run_with_tuning(campaign, &Tuning::default(), listener)
}

/// Like [`run`], with the knobs and the fault options of the campaign's scenario.
pub(crate) fn run_with_tuning(
    campaign: &Campaign,
    tuning: &Tuning,
    listener: &dyn Listener,
) -> Result<Summary, NotRun> {
    let begun = Instant::now();
    let totals = Mutex::new(Totals::default());
    let not_run = Mutex::new(None);

    jobs::each(campaign.seeds.clone(), campaign.jobs, |seed| {
        if campaign.lasting.is_some_and(|lasting| begun.elapsed() >= lasting) {
            return ControlFlow::Break(());
        }

        let clock = CpuClock::start();
        let scenario = campaign.scenario(seed);
        let tuning = match campaign.runs {
            Runs::Drawn(_) => &campaign.level.generate_tuning(&scenario),
            Runs::Of(_) => tuning,
        };
        let report = match campaign.level.run_tuned(scenario, tuning, campaign.planted) {
            Ok(report) => report,
            Err(why) => {
                jobs::lock(&not_run).get_or_insert(why);
                return ControlFlow::Break(());
            }
        };
        let cpu = clock.elapsed();

        if !report.violations.is_empty() {
            listener.on_failure(&report);
        }
        let progress = jobs::lock(&totals).add(report, cpu).progress(campaign, begun.elapsed());
        listener.on_progress(&progress);
        if progress.failures >= FAILURES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });

    match jobs::into_inner(not_run) {
        Some(why) => Err(why),
        None => Ok(jobs::into_inner(totals).finish()),
    }
}

impl Totals {
    fn add(&mut self, report: Report, cpu: Duration) -> &Self {
        let summary = &mut self.summary;
        summary.runs += 1;
        summary.cpu_s += cpu.as_secs_f64();
        summary.simulated_s += Duration::from_micros(report.simulated_us).as_secs_f64();
        summary.counts.add(&report.counts);
        summary.account.add(&report.account);
        for mark in &report.marks {
            *summary.marks.entry(mark).or_default() += 1;
        }

        if let Some(settled) = report.settled_us {
            self.settled.push(Duration::from_micros(settled).as_secs_f64());
        }
        if !report.violations.is_empty() {
            summary.failures.push(report);
        }
        self
    }

    fn progress(&self, campaign: &Campaign, elapsed: Duration) -> Progress {
        let Range { start, end } = campaign.seeds;
        Progress {
            runs: self.summary.runs,
            of: campaign.lasting.is_none().then_some(end - start),
            elapsed,
            lasting: campaign.lasting,
            simulated: Duration::try_from_secs_f64(self.summary.simulated_s).unwrap_or_default(),
            faults: self.summary.counts.faults,
            marks: self.summary.marks.len(),
            failures: self.summary.failures.len(),
        }
    }

    fn finish(mut self) -> Summary {
        self.summary.settled_s = [50, 100].map(|percent| percentile(&mut self.settled, percent).unwrap_or_default());
        // List the marks that no run reached too, with a count of zero.
        for mark in marks::MARKS.iter().filter(|mark| !marks::RECOVERY.contains(mark)) {
            self.summary.marks.entry(mark.name).or_default();
        }
        self.summary.failures.sort_by_key(|report| report.seed);
        self.summary
    }
}

/// Thread CPU time if available, otherwise wall time.
pub(crate) struct CpuClock {
    cpu: Option<Duration>,
    wall: Instant,
}

impl CpuClock {
    pub(crate) fn start() -> Self {
        Self { cpu: thread_cpu(), wall: Instant::now() }
    }

    pub(crate) fn elapsed(&self) -> Duration {
        match (self.cpu, thread_cpu()) {
            (Some(before), Some(now)) => now.saturating_sub(before),
            _ => self.wall.elapsed(),
        }
    }
}

/// The processor time that this thread has used. Only Linux reports it.
fn thread_cpu() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    let nanos = text.split_whitespace().next()?.parse().ok()?;
    Some(Duration::from_nanos(nanos))
}
