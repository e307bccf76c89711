//! `knot-sim swarm` runs whole servers under a random mix of workloads and faults for each seed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use clap::Args;
use comfy_table::Cell;
use serde_json::{Value, json};

use super::arguments::{LevelArgs, Seeds, bugs_by_name, jobs, parse_jobs};
use super::junit::{Case, JunitFile};
use super::output::{number, print, print_json, render_table, table};
use super::selection::{RunOptions, Selection};
use super::{CliError, Exit, failure};
use crate::analysis::page;
use crate::primitives::jobs::{each, into_inner, lock};
use crate::results::report::Report;
use crate::scenario::bugs::Bugs;
use crate::search::campaign::FAILURES_MAX;
use crate::search::input::{Input, run_swarm};
use crate::search::level::{Level, NotRun};
use crate::swarm::checkers::{Cases, Promise};
use crate::swarm::draw::Preset;
use crate::swarm::features::Pair;
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::Swarm;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim swarm --seeds 0..100
  knot-sim swarm --seeds 0..100 --pairs           also show which features have met how often
  knot-sim swarm --seeds 0..20 --plant held_on_send
  knot-sim swarm --seeds 0..4 --level 3           on real processes; KNOT_EARLIER_BINARY adds an earlier release
  knot-sim replay 17 --swarm --log                the requests, faults and server logs of one seed
  knot-sim shrink 17 --swarm > small.toml

The campaign stops after ten failures.";

/// Excuses fail only a campaign of at least this many runs. In a shorter one, they can outnumber the checks by chance.
const EXCUSES_JUDGED_FROM: u64 = 50;
const VIOLATIONS_SHOWN_MAX: usize = 4;

#[derive(Debug, Args)]
pub(super) struct SwarmArgs {
    /// Seed range, excluding B
    #[arg(long, value_name = "A..B", default_value = "0..20")]
    seeds: Seeds,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = parse_jobs)]
    jobs: Option<usize>,
    /// Plant the named bug, or several that commas separate
    #[arg(long, value_name = "BUG", value_parser = bugs_by_name)]
    plant: Option<Bugs>,
    /// Folder for failure pages [default: knot-sim-failures in the temporary directory]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Also print in how many runs each pair of features has met; --json always does
    #[arg(long)]
    pairs: bool,
    #[command(flatten)]
    level: LevelArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Also write the result as JUnit XML
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
}

/// The results so far, which the worker threads share.
#[derive(Default)]
struct SwarmTotals {
    runs: u64,
    /// Why a seed could not run.
    error: Option<CliError>,
    /// The test case of each failed seed.
    failures: BTreeMap<u64, Case>,
    /// How often each promise held, broke or was excused.
    cases: BTreeMap<Promise, Cases>,
    /// In how many runs each pair of features occurred together.
    pairs: BTreeMap<Pair, u64>,
}

/// What one seed adds to the [`SwarmTotals`].
struct SeedResult {
    failure: Option<Case>,
    cases: BTreeMap<Promise, Cases>,
    pairs: BTreeSet<Pair>,
}

pub(super) fn perform(args: &SwarmArgs) -> Result<Exit, CliError> {
    let junit = args.junit.as_deref().map(|path| JunitFile::create(path, "swarm")).transpose()?;
    let totals = run_campaign(args)?;

    let problems = totals.problems();
    if args.json {
        print_json(&totals.to_json(&problems))?;
    } else {
        print(promises_table(&totals.cases))?;
        if args.pairs {
            print(format!("\n{}\n", totals.pairs_table()))?;
        }
        print(match problems.as_slice() {
            [] => format!("PASSED  {} runs, and none broke a promise", totals.runs),
            _ => format!("FAILED  {} runs; {}", totals.runs, problems.join("; ")),
        })?;
    }

    if let Some(junit) = junit {
        junit.write(&totals.into_junit_cases())?;
    }
    Ok(Exit::passed_if(problems.is_empty()))
}

/// Runs the seeds in parallel. It stops early if a seed cannot run, or after [`FAILURES_MAX`] failures.
fn run_campaign(args: &SwarmArgs) -> Result<SwarmTotals, CliError> {
    let planted = args.plant.map(|bugs| bugs.in_engine).unwrap_or_default();
    let run_options = RunOptions { planted, level: args.level.playable(planted)? };
    // Real processes run in real time, so they should not compete for processors.
    let jobs = if run_options.level == Level::Processes { args.jobs.unwrap_or(1) } else { jobs(args.jobs) };

    let totals = Mutex::new(SwarmTotals::default());
    each(args.seeds.0.clone(), jobs, |seed| {
        let result = run_seed(args, seed, run_options);
        let mut totals = lock(&totals);
        match result {
            Ok(result) => totals.add(seed, result),
            Err(error) => {
                totals.error = Some(error);
                return ControlFlow::Break(());
            }
        }
        if totals.failures.len() >= FAILURES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });

    let mut totals = into_inner(totals);
    match totals.error.take() {
        Some(error) => Err(error),
        None => Ok(totals),
    }
}

/// Runs one seed, and reports its failure at once.
fn run_seed(args: &SwarmArgs, seed: u64, run_options: RunOptions) -> Result<SeedResult, CliError> {
    let swarm_bug = args.plant.and_then(|bugs| bugs.in_swarm);
    let selection = Selection::from_swarm_seed(seed, run_options)?.with_swarm_bug(swarm_bug)?;
    let Input::Swarm { swarm, level } = &selection.input else { unreachable!("a swarm was picked") };
    let Outcome { report, cases, pairs, .. } = run_swarm(swarm, *level, selection.planted)?;
    if report.violations.is_empty() {
        return Ok(SeedResult { failure: None, cases, pairs });
    }

    let out = args.out.clone().unwrap_or_else(page::default_folder);
    Ok(SeedResult { failure: Some(report_failure(args, &selection, report, &out)), cases, pairs })
}

/// Writes the page of a failed run, prints its first violations, and returns its test case.
fn report_failure(args: &SwarmArgs, selection: &Selection, mut report: Report, out: &Path) -> Case {
    let page = failure::write_page(selection, &report, out);

    report.violations.truncate(VIOLATIONS_SHOWN_MAX);
    let lines = failure::lines(selection, &report, page);
    if args.json {
        eprintln!("{lines}");
    } else {
        // The exit code reports the failure even if stdout is closed.
        let _ = print(&lines);
    }
    Case::failed_seed(&report, lines)
}

/// Draws the swarm of a seed, and adapts it to the level.
pub(super) fn draw(seed: u64, level: Level) -> Result<Swarm, NotRun> {
    let swarm = Preset::Mixed.draw(seed);
    #[cfg(all(feature = "l3", target_os = "linux"))]
    if level == Level::Processes {
        return Ok(swarm.fitted_to_processes(crate::processes::swarm::earlier_release()?));
    }
    if level.is_built() { Ok(swarm) } else { Err(NotRun::NotBuilt(level.number())) }
}

impl SwarmTotals {
    fn add(&mut self, seed: u64, result: SeedResult) {
        self.runs += 1;
        if let Some(failure) = result.failure {
            self.failures.insert(seed, failure);
        }
        for (promise, cases) in &result.cases {
            self.cases.entry(*promise).or_default().add(cases);
        }
        for pair in result.pairs {
            *self.pairs.entry(pair).or_default() += 1;
        }
    }

    /// Why the campaign fails. Empty if it passes.
    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if !self.failures.is_empty() {
            let seeds: Vec<String> = self.failures.keys().map(u64::to_string).collect();
            problems.push(format!("these seeds broke a promise: {}", seeds.join(", ")));
        }
        problems.extend(excused_too_often(&self.cases, self.runs));
        problems
    }

    fn to_json(&self, problems: &[String]) -> Value {
        let pairs: Vec<_> = self.pairs.iter().map(|((one, other), runs)| json!([one, other, runs])).collect();
        let failed: Vec<_> = self.failures.keys().collect();
        json!({ "runs": self.runs, "failed": failed, "promises": self.cases, "pairs": pairs, "problems": problems })
    }

    fn into_junit_cases(self) -> Vec<Case> {
        let passed = self.runs - self.failures.len() as u64;
        let excused = excused_too_often(&self.cases, self.runs);

        let mut cases: Vec<Case> = self.failures.into_values().collect();
        for problem in excused {
            cases.push(Case::failed("excuses", &problem, problem.clone()));
        }
        cases.extend(Case::passing_seeds(passed));
        cases
    }

    /// A triangular table of the runs in which two features occurred together. Each row has a number and a feature, and
    /// the columns refer to features by those numbers.
    fn pairs_table(&self) -> String {
        let features: BTreeSet<&str> = self.pairs.keys().map(|(one, _)| *one).collect();
        let mut table = table(&[]);
        table.add_row([Cell::new("RUNS")].into_iter().chain((1..=features.len()).map(number)));

        for (row, feature) in (1..).zip(&features) {
            let mut cells = vec![Cell::new(format!("{row:>2} {feature}"))];
            for other in features.iter().take(row) {
                let runs = self.pairs.get(&(*other, *feature)).copied().unwrap_or_default();
                cells.push(number(runs));
            }
            table.add_row(cells);
        }
        render_table(table)
    }
}

/// One problem for each promise that the campaign has hardly tested, because most of its cases were excused.
pub(super) fn excused_too_often(promises: &BTreeMap<Promise, Cases>, runs: u64) -> Vec<String> {
    if runs < EXCUSES_JUDGED_FROM {
        return Vec::new();
    }

    let mut problems = Vec::new();
    for (promise, cases) in promises {
        if cases.excuses() > cases.held + cases.broken {
            problems.push(format!("\"{}\" was excused more often than checked", <&str>::from(*promise)));
        }
    }
    problems
}

pub(super) fn promises_table(promises: &BTreeMap<Promise, Cases>) -> String {
    let mut table = table(&["PROMISE", "HELD", "BROKEN", "EXCUSED", "BECAUSE"]);
    for (promise, cases) in promises {
        let reasons: Vec<String> = cases.excused.iter().map(|(why, count)| format!("{why} ({count})")).collect();
        table.add_row([
            Cell::new(<&str>::from(*promise)),
            number(cases.held),
            number(cases.broken),
            number(cases.excuses()),
            Cell::new(reasons.join(", ")),
        ]);
    }
    render_table(table)
}
