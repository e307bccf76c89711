//! The swarm's presets `leaves`, `away`, `grants`, `expiry` and `retries`. They print one line for each seed.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Mutex;

use clap::{Args, ValueEnum};
use knot_engine::{Faults, PromiseFault};
use serde_json::{Value, json};

use super::arguments::{RunOptions, Seeds, Selection, jobs, jobs_by_number};
use super::junit::{Case, JunitFile};
use super::output::{print, print_to_reader};
use super::{CliError, Exit, failure};
use crate::analysis::page;
use crate::primitives::jobs::{each, gathered, lock};
use crate::results::report::Report;
use crate::search::campaign::FAILURES_MAX;
use crate::search::level::Level;
use crate::servers::swarm::report_of_preset;
use crate::servers::{away, expiry, grants, leaves};
use crate::swarm::draw::Preset;
use crate::swarm::scenario::Mistake;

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
    #[arg(long, value_name = "J", value_parser = jobs_by_number)]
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
    perform(("leaves", Preset::Leaves), args, leaves::Sabotage::planted, |seed| json!(leaves::scenario(seed).faults))
}

pub(super) fn away(args: &PresetArgs<away::Sabotage>) -> Result<Exit, CliError> {
    perform(("away", Preset::Away), args, away::Sabotage::planted, |seed| json!(away::absences(seed)))
}

pub(super) fn grants(args: &PresetArgs<grants::Sabotage>) -> Result<Exit, CliError> {
    perform(("grants", Preset::Grants), args, grants::Sabotage::planted, |seed| json!(grants::scenario(seed).faults))
}

pub(super) fn expiry(args: &PresetArgs<expiry::Sabotage>) -> Result<Exit, CliError> {
    perform(("expiry", Preset::Expiry), args, expiry::Sabotage::planted, |seed| json!(expiry::scenario(seed).faults))
}

pub(super) fn retries(args: &PresetArgs<RetryBug>) -> Result<Exit, CliError> {
    let planted = |bug| match bug {
        RetryBug::RepeatsKept => (PromiseFault::RepeatsKept.into(), None),
        RetryBug::ReplayUnkeyed => (PromiseFault::ReplayUnkeyed.into(), None),
    };
    perform(("retries", Preset::Retries), args, planted, |seed| json!(Preset::Retries.draw(seed).played().faults))
}

fn perform<S: ValueEnum + Copy + Send + Sync>(
    (command, preset): (&str, Preset),
    args: &PresetArgs<S>,
    planted: fn(S) -> (Faults, Option<Mistake>),
    faults: fn(u64) -> Value,
) -> Result<Exit, CliError> {
    let junit = args.junit.as_deref().map(|path| JunitFile::create(path, command)).transpose()?;
    let ((planted, mistake), out) =
        (args.plant.map(planted).unwrap_or_default(), args.out.clone().unwrap_or_else(page::default_folder));
    let totals = Mutex::new((0, BTreeMap::new(), Ok(())));
    each(args.seeds.0.clone(), jobs(args.jobs), |seed| {
        let mut swarm = preset.draw(seed);
        swarm.settings.mistake = mistake;
        let report = report_of_preset(swarm.clone(), (planted, mistake));
        let mut lines = text(&report);
        if !report.violations.is_empty() {
            match Selection::saved(
                swarm,
                (&format!("{command} seed {seed}"), &out),
                RunOptions { planted, level: Level::Servers },
            ) {
                Ok(picked) => {
                    lines +=
                        &format!("\n{}", failure::hints(&picked, &report, failure::write_page(&picked, &report, &out)))
                }
                Err(error) => lines += &format!("\n  {error}"),
            }
        }
        let json = || json!({ "report": report, "faults": faults(seed) }).to_string();
        let (runs, failures, printed) = &mut *lock(&totals);
        *runs += 1;
        if !report.violations.is_empty() {
            failures.insert(seed, Case::failed_seed(&report, lines.clone()));
        }
        *printed = print_to_reader(if args.json { json() } else { lines });
        if failures.len() >= FAILURES_MAX || printed.is_err() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    let (runs, failures, printed) = gathered(totals);
    let failed = failures.len() as u64;
    if failed == 0 {
        printed?;
    }
    if !args.json {
        print(format!("{runs} runs, {failed} failed"))?;
    }
    if let Some(junit) = junit {
        junit.write(&failures.into_values().chain(Case::passing_seeds(runs - failed)).collect::<Vec<_>>())?;
    }
    Ok(Exit::held(failed == 0))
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
