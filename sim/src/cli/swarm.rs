//! `knot-sim swarm`.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Mutex;

use clap::Args;
use comfy_table::Cell;
use knot_engine::Faults;
use serde_json::json;

use super::arguments::{LevelArgs, RunOptions, Seeds, Selection, jobs, jobs_by_number, planted_by_name};
use super::junit::{Case, JunitFile};
use super::output::{number, print, print_json, table, text_of};
use super::{CliError, Exit, failure};
use crate::analysis::page;
use crate::primitives::jobs::{each, gathered, lock};
use crate::search::campaign::FAILURES_MAX;
use crate::search::level::{Level, NotRun};
use crate::swarm::checkers::{Cases, Promise};
use crate::swarm::draw::Preset;
use crate::swarm::features::Pair;
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::{Swarm, Verb};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim swarm --seeds 0..100
  knot-sim swarm --seeds 0..100 --pairs           also show which features have met how often
  knot-sim swarm --seeds 0..20 --plant held_on_send
  knot-sim swarm --seeds 0..4 --level 3           on real processes; KNOT_EARLIER_BINARY adds an earlier release
  knot-sim replay 17 --swarm --log                the requests, faults and server logs of one seed
  knot-sim shrink 17 --swarm > small.toml

The campaign stops after ten failures.";

/// A few seeds can excuse a promise more often than they check it by chance.
const EXCUSES_JUDGED_FROM: u64 = 50;
const VIOLATIONS_SHOWN_MAX: usize = 4;

#[derive(Debug, Args)]
pub(super) struct SwarmArgs {
    /// Seed range, excluding B
    #[arg(long, value_name = "A..B", default_value = "0..20")]
    seeds: Seeds,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = jobs_by_number)]
    jobs: Option<usize>,
    /// Plant the named bug, or several that commas separate
    #[arg(long, value_name = "BUG", value_parser = planted_by_name)]
    plant: Option<Faults>,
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

#[derive(Default)]
struct Totals {
    runs: u64,
    /// Why a seed could not run.
    error: Option<CliError>,
    failures: BTreeMap<u64, Case>,
    cases: BTreeMap<Promise, Cases>,
    pairs: BTreeMap<Pair, u64>,
}

pub(super) fn perform(args: &SwarmArgs) -> Result<Exit, CliError> {
    let junit = args.junit.as_deref().map(|path| JunitFile::create(path, "swarm")).transpose()?;
    let (planted, out) = (args.plant.unwrap_or_default(), args.out.clone().unwrap_or_else(page::default_folder));
    let (how, totals) = (RunOptions { planted, level: args.level.playable(planted)? }, Mutex::new(Totals::default()));
    // Real processes run in real time, so they should not compete for processors.
    let jobs = jobs(args.jobs.or((how.level == Level::Processes).then_some(1)));
    each(args.seeds.0.clone(), jobs, |seed| {
        let ran = Selection::of_swarm_seed(seed, how).and_then(|picked| {
            let outcome = picked.run_swarm(picked.scenario.clone()).expect("a swarm was picked")?;
            Ok((picked, outcome))
        });
        let (picked, Outcome { mut report, cases, pairs, .. }) = match ran {
            Ok(ran) => ran,
            Err(error) => {
                lock(&totals).error = Some(error);
                return ControlFlow::Break(());
            }
        };
        let failure = (!report.violations.is_empty()).then(|| {
            let page = failure::write_page(&picked, &report, &out);
            report.violations.truncate(VIOLATIONS_SHOWN_MAX);
            let lines = failure::lines(&picked, &report, page);
            // The exit code reports the failure even if stdout is closed.
            if args.json {
                eprintln!("{lines}")
            } else {
                drop(print(&lines))
            }
            (seed, Case::failed_seed(&report, lines))
        });
        let totals = &mut *lock(&totals);
        totals.runs += 1;
        totals.failures.extend(failure);
        cases.iter().for_each(|(promise, cases)| totals.cases.entry(*promise).or_default().add(cases));
        pairs.into_iter().for_each(|pair| *totals.pairs.entry(pair).or_default() += 1);
        if totals.failures.len() >= FAILURES_MAX { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    let mut totals = gathered(totals);
    totals.error.take().map_or(Ok(()), Err)?;
    let problems = totals.problems();
    if args.json {
        let pairs: Vec<_> = totals.pairs.iter().map(|((one, other), runs)| json!([one, other, runs])).collect();
        let failed: Vec<_> = totals.failures.keys().collect();
        print_json(
            &json!({ "runs": totals.runs, "failed": failed, "promises": totals.cases, "pairs": pairs, "problems": problems }),
        )?;
    } else {
        print(totals.promises())?;
        if args.pairs {
            print(format!("\n{}\n", totals.pairs()))?;
        }
        print(match problems.as_slice() {
            [] => format!("PASSED  {} runs, and none broke a promise", totals.runs),
            _ => format!("FAILED  {} runs; {}", totals.runs, problems.join("; ")),
        })?;
    }
    if let Some(junit) = junit {
        let (passed, excused) = (totals.runs - totals.failures.len() as u64, totals.excused_too_often());
        let excused = excused.into_iter().map(|problem| Case::failed("excuses", &problem, problem.clone()));
        junit.write(
            &totals.failures.into_values().chain(excused).chain(Case::passing_seeds(passed)).collect::<Vec<_>>(),
        )?;
    }
    Ok(Exit::held(problems.is_empty()))
}

pub(super) fn draw(seed: u64, level: Level) -> Result<Swarm, NotRun> {
    let swarm = Preset::Mixed.draw(seed);
    #[cfg(all(feature = "l3", target_os = "linux"))]
    if level == Level::Processes {
        return Ok(swarm.fitted_to_processes(crate::processes::swarm::earlier_release()?));
    }
    if level.is_built() { Ok(swarm) } else { Err(NotRun::NotBuilt(level.number())) }
}

/// What the level does not support.
pub(super) fn cannot_play(swarm: &Swarm, level: Level) -> Vec<&'static str> {
    let (mut stage, is_real) = (swarm.stage.clone(), level == Level::Processes);
    (stage.bounds.history_ms, stage.bounds.force_leave_after_ms) = (None, None);
    let settings = [
        ("earlier", !is_real && !swarm.settings.earlier.is_empty()),
        ("nodes_max", is_real && swarm.settings.nodes_max.is_some()),
        ("slice_increments", is_real && swarm.settings.slice_increments.is_some()),
        ("mixed_forms", is_real && swarm.settings.mixed_forms),
        ("mixed_versions", is_real && swarm.settings.mixed_versions),
        ("capped", is_real && swarm.settings.capped),
        ("retires", is_real && swarm.settings.retires),
        ("all_prepared", is_real && swarm.settings.all_prepared),
        ("sign_on", is_real && swarm.has_step(|verb| verb == Verb::SignOn)),
        ("mistake", is_real && swarm.settings.mistake.is_some()),
    ];
    let settings = settings.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name);
    level.cannot_play(&stage).into_iter().chain(settings).collect()
}

pub(super) fn run(swarm: &Swarm, level: Level, planted: Faults) -> Result<Outcome, NotRun> {
    match level {
        Level::Engines | Level::Servers => Ok(crate::servers::swarm::run(swarm, planted)),
        #[cfg(all(feature = "l3", target_os = "linux"))]
        Level::Processes => Ok(crate::processes::swarm::run(swarm, &crate::processes::ready()?)?),
        #[cfg(not(all(feature = "l3", target_os = "linux")))]
        Level::Processes => Err(NotRun::NotBuilt(level.number())),
    }
}

impl Totals {
    fn problems(&self) -> Vec<String> {
        let seeds: Vec<String> = self.failures.keys().map(u64::to_string).collect();
        let failed = (!seeds.is_empty()).then(|| format!("these seeds broke a promise: {}", seeds.join(", ")));
        failed.into_iter().chain(self.excused_too_often()).collect()
    }

    fn excused_too_often(&self) -> Vec<String> {
        let cases =
            self.cases.iter().filter(|(_, it)| self.runs >= EXCUSES_JUDGED_FROM && it.excuses() > it.held + it.broken);
        cases
            .map(|(promise, _)| format!("\"{}\" was excused more often than checked", <&str>::from(*promise)))
            .collect()
    }

    fn promises(&self) -> String {
        let mut table = table(&["PROMISE", "HELD", "BROKEN", "EXCUSED", "BECAUSE"]);
        for (promise, cases) in &self.cases {
            let reasons: Vec<String> = cases.excused.iter().map(|(why, count)| format!("{why} ({count})")).collect();
            let counts = [cases.held, cases.broken, cases.excuses()].map(number);
            table.add_row(
                [Cell::new(<&str>::from(*promise))].into_iter().chain(counts).chain([Cell::new(reasons.join(", "))]),
            );
        }
        text_of(table)
    }

    /// A triangle. Rows are numbered, and each column has the number of a row.
    fn pairs(&self) -> String {
        let features: BTreeSet<&str> = self.pairs.keys().map(|(one, _)| *one).collect();
        let mut table = table(&[]);
        table.add_row([Cell::new("RUNS")].into_iter().chain((1..=features.len()).map(number)));
        for (row, feature) in (1..).zip(&features) {
            let met = |other: &&'static str| number(self.pairs.get(&(*other, *feature)).copied().unwrap_or_default());
            table.add_row(
                [Cell::new(format!("{row:>2} {feature}"))].into_iter().chain(features.iter().take(row).map(met)),
            );
        }
        text_of(table)
    }
}
