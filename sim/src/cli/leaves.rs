//! `knot-sim leaves`.

use std::ops::ControlFlow;
use std::sync::Mutex;

use clap::Args;

use super::arguments::{Seeds, jobs, jobs_by_number};
use super::output::{print, print_to_reader};
use super::{CliError, Exit};
use crate::campaign::FAILURES_MAX;
use crate::jobs::{each, gathered, lock};
use crate::l2::leaves::{Sabotage, run, scenario};
use crate::report::Report;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim leaves --seeds 0..100
  knot-sim leaves --seeds 0..5 --plant rights_kept";

const VIOLATIONS_SHOWN_MAX: usize = 8;

#[derive(Debug, Args)]
pub(super) struct LeavesArgs {
    /// Seed range, excluding B
    #[arg(long, value_name = "A..B", default_value = "0..20")]
    seeds: Seeds,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = jobs_by_number)]
    jobs: Option<usize>,
    /// Plant the named mistake
    #[arg(long, value_name = "BUG", value_enum)]
    plant: Option<Sabotage>,
    /// Print one line of JSON per seed, with its faults
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &LeavesArgs) -> Result<Exit, CliError> {
    let totals = Mutex::new((0, 0, Ok(())));
    each(args.seeds.0.clone(), jobs(args.jobs), |seed| {
        let report = run(seed, args.plant);
        let json = || serde_json::json!({ "report": report, "faults": scenario(seed).faults }).to_string();
        let (runs, failures, printed) = &mut *lock(&totals);
        *runs += 1;
        *failures += usize::from(!report.violations.is_empty());
        *printed = print_to_reader(if args.json { json() } else { text(&report) });
        if *failures >= FAILURES_MAX || printed.is_err() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    });
    let (runs, failures, printed) = gathered(totals);
    if failures == 0 {
        printed?;
    }
    if !args.json {
        print(format!("{runs} runs, {failures} failed"))?;
    }
    Ok(Exit::held(failures == 0))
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
