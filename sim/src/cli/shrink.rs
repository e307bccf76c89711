//! `knot-sim shrink` removes parts of a failing scenario while it still fails.

use std::path::{Path, PathBuf};

use clap::Args;

use super::output::{print, write_file};
use super::selection::{Selection, SelectionArgs};
use super::{CliError, Exit, failure};
use crate::analysis::page::Page;
use crate::search::shrink::{Budget, FailedRun, REPLAYS_MAX, shrink_input};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim shrink 17 > small.toml
  knot-sim shrink mine.toml --page small.html
  knot-sim shrink 0 --plant window_truncated

The exit code is 0 if a failure was minimized and 1 if nothing fails.";

#[derive(Debug, Args)]
pub(super) struct ShrinkArgs {
    #[command(flatten)]
    run: SelectionArgs,
    /// Stop after this many runs
    #[arg(long, default_value_t = REPLAYS_MAX)]
    replays: usize,
    /// Write the minimized run as an HTML page
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
}

pub(super) fn perform(args: &ShrinkArgs) -> Result<Exit, CliError> {
    #[cfg(feature = "l2")]
    if let Some(run) = args.run.pick_part()? {
        if args.page.is_some() {
            return Err(CliError::Usage("a run without a cluster has no page; remove --page".to_owned()));
        }
        return run.shrink(args.replays);
    }

    let selection = args.run.pick()?;
    let budget = Budget { runs: args.replays, deadline: None };
    let Some(shrunk) = shrink_input(selection.input.clone(), selection.planted, budget, &print_progress)? else {
        eprintln!("nothing fails in {}", selection.name);
        return Ok(Exit::Failed);
    };

    let servers = shrunk.input.scenario().nodes.len();
    eprintln!("{} events on {servers} servers after {} runs", shrunk.input.events(), shrunk.runs);
    if let Some(folder) = &shrunk.report.left_behind {
        eprintln!("server data and logs are in {}", folder.display());
    }

    if let Some(path) = &args.page {
        write_page(&selection, &shrunk, path)?;
        eprintln!("wrote {}", path.display());
    }
    print(comment(&shrunk, &selection.options()))?;
    print(shrunk.input.to_toml()?.trim_end())?;
    Ok(Exit::Passed)
}

fn print_progress(replays: usize, events: usize) {
    if replays.is_multiple_of(20) {
        eprintln!("{replays} runs, {events} events left");
    }
}

/// Writes the page of the minimized run.
fn write_page(selection: &Selection, shrunk: &FailedRun, path: &Path) -> Result<(), CliError> {
    let options = selection.options();
    let mut small = selection.clone();
    small.input = shrunk.input.clone();
    let report = failure::recorded(&small, &shrunk.report);
    let page = Page {
        name: &format!("{}, shrunk", selection.name),
        level: selection.level(),
        scenario: shrunk.input.scenario(),
        planted: selection.planted,
        report: &report,
        plan: None,
        replay: &format!("{} > small.toml; knot-sim replay small.toml{options}", selection.command_line("shrink")),
        shrink: None,
    };
    write_file(path, &page.html_with_input(&shrunk.input))
}

/// The comment at the top of the minimized file: the violation, and the `options` that reproduce it.
pub(super) fn comment(shrunk: &FailedRun, options: &str) -> String {
    let violation = shrunk.violation.to_string().replace('\n', "\n# ");
    let condition = if options.is_empty() { String::new() } else { format!("\n# It fails with{options}.") };
    format!("# {violation}{condition}")
}
