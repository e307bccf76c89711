//! What the campaigns `leaves`, `away`, `grants` and `expiry` share: their options, and one line of output for each seed.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Mutex;

use clap::{Args, ValueEnum};
use serde_json::Value;

use super::arguments::{Seeds, jobs, jobs_by_number};
use super::junit::{Case, JunitFile};
use super::output::{print, print_to_reader};
use super::{CliError, Exit};
use crate::campaign::FAILURES_MAX;
use crate::jobs::{each, gathered, lock};
use crate::report::Report;

const VIOLATIONS_SHOWN_MAX: usize = 8;

#[derive(Debug, Args)]
pub(super) struct SeedsArgs<S: ValueEnum + Send + Sync + 'static> {
    /// Seed range, excluding B
    #[arg(long, value_name = "A..B", default_value = "0..20")]
    seeds: Seeds,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = jobs_by_number)]
    jobs: Option<usize>,
    /// Plant the named mistake
    #[arg(long, value_name = "BUG", value_enum)]
    plant: Option<S>,
    /// Print one line of JSON per seed, with its faults
    #[arg(long)]
    json: bool,
    /// Also write the result as JUnit XML
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
}

pub(super) fn perform<S: ValueEnum + Copy + Send + Sync>(
    command: &str,
    args: &SeedsArgs<S>,
    run: fn(u64, Option<S>) -> Report,
    faults: fn(u64) -> Value,
) -> Result<Exit, CliError> {
    let junit = args.junit.as_deref().map(|path| JunitFile::create(path, command)).transpose()?;
    let totals = Mutex::new((0, BTreeMap::new(), Ok(())));
    each(args.seeds.0.clone(), jobs(args.jobs), |seed| {
        let report = run(seed, args.plant);
        let json = || serde_json::json!({ "report": report, "faults": faults(seed) }).to_string();
        let (runs, failures, printed) = &mut *lock(&totals);
        *runs += 1;
        if !report.violations.is_empty() {
            let replay = replay_line(command, seed, args.plant);
            failures.insert(seed, Case::failed_seed(&report, format!("{}\n  replay: {replay}", text(&report))));
        }
        *printed = print_to_reader(if args.json { json() } else { text(&report) });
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

fn replay_line(command: &str, seed: u64, plant: Option<impl ValueEnum>) -> String {
    let plant = plant.and_then(|bug| bug.to_possible_value()).map(|bug| format!(" --plant {}", bug.get_name()));
    format!("knot-sim {command} --seeds {seed}..{}{}", seed + 1, plant.unwrap_or_default())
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
