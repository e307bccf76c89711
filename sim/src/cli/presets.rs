//! The swarm's presets `leaves`, `away`, `grants`, `expiry` and `retries`. They print one line for each seed.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use clap::{Args, ValueEnum};
use knot_engine::{Faults, PromiseFault};
use serde_json::{Value, json};

use super::arguments::{Seeds, jobs, parse_jobs};
use super::junit::{Case, JunitFile};
use super::output::{print, print_or_fail};
use super::selection::Selection;
use super::{CliError, Exit, failure};
use crate::analysis::page;
use crate::primitives::jobs::{each, into_inner, lock};
use crate::results::report::Report;
use crate::scenario::bugs::Bugs;
use crate::search::campaign::FAILURES_MAX;
use crate::search::input::Input;
use crate::search::level::Level;
use crate::servers::swarm::run_preset;
use crate::servers::{away, expiry, grants, leaves};
use crate::swarm::draw::Preset;
use crate::swarm::scenario::Swarm;

pub(super) const LEAVES_EXAMPLES: &str = "\
EXAMPLES:
  knot-sim leaves --seeds 0..100
  knot-sim leaves --seeds 0..5 --plant rights_kept";
pub(super) const AWAY_EXAMPLES: &str = "\
EXAMPLES:
  knot-sim away --seeds 0..100
  knot-sim away --seeds 0..5 --plant joiner_trims";
pub(super) const GRANTS_EXAMPLES: &str = "\
EXAMPLES:
  knot-sim grants --seeds 0..100
  knot-sim grants --seeds 0..5 --plant all_announced";
pub(super) const EXPIRY_EXAMPLES: &str = "\
EXAMPLES:
  knot-sim expiry --seeds 0..100
  knot-sim expiry --seeds 0..5 --plant minority_expires";
pub(super) const RETRIES_EXAMPLES: &str = "\
EXAMPLES:
  knot-sim retries --seeds 0..100
  knot-sim retries --seeds 0..5 --plant repeats_kept";

const VIOLATIONS_SHOWN_MAX: usize = 8;

#[derive(Debug, Args)]
pub(super) struct PresetArgs<S: ValueEnum + Send + Sync + 'static> {
    /// Seed range, excluding B
    #[arg(long, value_name = "A..B", default_value = "0..20")]
    seeds: Seeds,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = parse_jobs)]
    jobs: Option<usize>,
    /// Plant the named mistake
    #[arg(long, value_name = "BUG", value_enum)]
    plant: Option<S>,
    /// Folder for the pages and scenario files of failures [default: knot-sim-failures in the temporary directory]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Print one line of JSON per seed, with its faults
    #[arg(long)]
    json: bool,
    /// Also write the result as JUnit XML
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(super) enum RetryBug {
    /// A server keeps the array elements that a retry has repeated.
    RepeatsKept,
    /// A replay forgets the idempotency keys of increments.
    ReplayUnkeyed,
}

pub(super) fn leaves(args: &PresetArgs<leaves::Sabotage>) -> Result<Exit, CliError> {
    perform("leaves", Preset::Leaves, args, leaves::Sabotage::planted, |seed| json!(leaves::scenario(seed).faults))
}

pub(super) fn away(args: &PresetArgs<away::Sabotage>) -> Result<Exit, CliError> {
    perform("away", Preset::Away, args, away::Sabotage::planted, |seed| json!(away::absences(seed)))
}

pub(super) fn grants(args: &PresetArgs<grants::Sabotage>) -> Result<Exit, CliError> {
    perform("grants", Preset::Grants, args, grants::Sabotage::planted, |seed| json!(grants::scenario(seed).faults))
}

pub(super) fn expiry(args: &PresetArgs<expiry::Sabotage>) -> Result<Exit, CliError> {
    perform("expiry", Preset::Expiry, args, expiry::Sabotage::planted, |seed| json!(expiry::scenario(seed).faults))
}

pub(super) fn retries(args: &PresetArgs<RetryBug>) -> Result<Exit, CliError> {
    let planted = |bug| match bug {
        RetryBug::RepeatsKept => Bugs::from_engine(PromiseFault::RepeatsKept),
        RetryBug::ReplayUnkeyed => Bugs::from_engine(PromiseFault::ReplayUnkeyed),
    };
    perform("retries", Preset::Retries, args, planted, |seed| {
        json!(Preset::Retries.draw(seed).scenario_to_run().faults)
    })
}

/// The results so far, which the worker threads share.
#[derive(Default)]
struct PresetTotals {
    runs: u64,
    /// The test case of each failed seed.
    failures: BTreeMap<u64, Case>,
    /// Why the latest result could not be printed.
    print_error: Option<CliError>,
}

/// Runs a preset under many seeds.
///
/// `resolve_bug` translates the value of `--plant`, and `faults_json` describes a seed's faults for `--json`.
fn perform<S: ValueEnum + Copy + Send + Sync>(
    command: &str,
    preset: Preset,
    args: &PresetArgs<S>,
    resolve_bug: fn(S) -> Bugs,
    faults_json: fn(u64) -> Value,
) -> Result<Exit, CliError> {
    let junit = args.junit.as_deref().map(|path| JunitFile::create(path, command)).transpose()?;
    let bugs = args.plant.map(resolve_bug).unwrap_or_default();
    let out = args.out.clone().unwrap_or_else(page::default_folder);

    let totals = Mutex::new(PresetTotals::default());
    each(args.seeds.0.clone(), jobs(args.jobs), |seed| {
        let mut swarm = preset.draw(seed);
        swarm.settings.planted_bug = bugs.in_swarm;
        let report = run_preset(swarm.clone(), bugs);

        let has_failed = !report.violations.is_empty();
        let mut lines = text(&report);
        if has_failed {
            lines.push('\n');
            lines.push_str(&save_failure(&format!("{command} seed {seed}"), swarm, bugs.in_engine, &report, &out));
        }

        let mut totals = lock(&totals);
        totals.runs += 1;
        if has_failed {
            totals.failures.insert(seed, Case::failed_seed(&report, lines.clone()));
        }
        let output =
            if args.json { json!({ "report": report, "faults": faults_json(seed) }).to_string() } else { lines };
        totals.print_error = print_or_fail(output).err();

        let must_stop = totals.failures.len() >= FAILURES_MAX || totals.print_error.is_some();
        if must_stop { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });

    let PresetTotals { runs, failures, print_error } = into_inner(totals);
    let failed = failures.len() as u64;
    // The error of a closed stdout ends the process with exit code 0, so it must not hide a failure.
    if failed == 0
        && let Some(error) = print_error
    {
        return Err(error);
    }

    if !args.json {
        print(format!("{runs} runs, {failed} failed"))?;
    }
    if let Some(junit) = junit {
        let mut cases: Vec<Case> = failures.into_values().collect();
        cases.extend(Case::passing_seeds(runs - failed));
        junit.write(&cases)?;
    }
    Ok(Exit::passed_if(failed == 0))
}

/// Writes the scenario file and the page of a failed seed into `out`. Returns the hints for the user, or else the text
/// of the error.
fn save_failure(name: &str, swarm: Swarm, planted: Faults, report: &Report, out: &Path) -> String {
    match Selection::save(Input::from_swarm(swarm, Level::Servers), name, out, planted) {
        Ok(selection) => {
            let page = failure::write_page(&selection, report, out);
            failure::hints(&selection, report, page)
        }
        Err(error) => format!("  {error}"),
    }
}

fn text(Report { seed, violations, counts, trace, .. }: &Report) -> String {
    let verdict = if violations.is_empty() { "ok" } else { "FAILED" };
    let mut lines = vec![format!(
        "seed {seed}: {verdict}, {} faults, {} writes, {} listed as refused, trace {trace:.16}",
        counts.faults, counts.acknowledged, counts.refused
    )];
    lines.extend(violations.iter().take(VIOLATIONS_SHOWN_MAX).map(|violation| format!("  {violation}")));
    lines.join("\n")
}
