//! `knot-sim netcheck`.

use clap::Args;
use comfy_table::Cell;

use super::arguments::{jobs, parse_jobs};
use super::output::{number, print, render_table, table};
use super::{CliError, Exit};
use crate::search::netcheck::campaign;

/// The command fails if fewer diagnoses name the right cause first.
const RIGHT_PERCENT_MIN: u64 = 95;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot-sim netcheck --runs 10000";

#[derive(Debug, Args)]
pub(super) struct NetcheckArgs {
    /// Number of seeds, from 0
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    runs: u64,
    /// Probe without --thorough
    #[arg(long)]
    quick: bool,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = parse_jobs)]
    jobs: Option<usize>,
}

pub(super) fn perform(args: &NetcheckArgs) -> Result<Exit, CliError> {
    let tallies = campaign(0..args.runs, !args.quick, jobs(args.jobs));
    let mut rows = table(&["FAULT", "RUNS", "RIGHT", "FIRST CAUSE NAMED"]);
    for (fault, tally) in &tallies {
        let causes: Vec<_> = tally.first_causes.iter().map(|(cause, count)| format!("{cause} {count}")).collect();
        rows.add_row([Cell::new(fault), number(tally.runs), number(tally.right), Cell::new(causes.join(", "))]);
    }

    let right: u64 = tallies.values().map(|tally| tally.right).sum();
    let falsely_healthy: u64 = tallies.values().map(|tally| tally.falsely_healthy).sum();
    let wrong_side: u64 = tallies.values().map(|tally| tally.wrong_side).sum();
    print(render_table(rows))?;
    print(format!("\n{right} of {} right, {falsely_healthy} falsely well, {wrong_side} on the wrong side", args.runs))?;

    let is_accurate = right * 100 >= args.runs * RIGHT_PERCENT_MIN;
    Ok(Exit::passed_if(is_accurate && falsely_healthy == 0 && wrong_side == 0))
}
