//! `knot-sim trace`.

use clap::Args;

use super::output::{print, print_json};
use super::selection::SelectionArgs;
use super::{CliError, Exit};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim trace 17
  knot-sim trace region-lost --seed 5";

#[derive(Debug, Args)]
pub(super) struct TraceArgs {
    #[command(flatten)]
    run: SelectionArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &TraceArgs) -> Result<Exit, CliError> {
    let selection = args.run.pick()?;
    let report = selection.run()?;
    if args.json {
        print_json(&serde_json::json!({ "trace": report.trace, "events": report.counts.events }))?;
    } else {
        print(&report.trace)?;
    }
    Ok(Exit::passed_if(report.violations.is_empty()))
}
