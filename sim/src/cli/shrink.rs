//! `knot-sim shrink` removes parts of a failing scenario while it still fails.

use std::path::{Path, PathBuf};

use clap::Args;

use super::output::{print, print_scenario, write_file};
use super::selection::{Selection, SelectionArgs};
use super::{CliError, Exit, failure};
use crate::analysis::page::Page;
use crate::search::shrink::{REPLAYS_MAX, Shrunk, shrink_with};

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
    let selection = args.run.pick()?;
    let run = |scenario| selection.run(scenario);
    let Some(shrunk) = shrink_with(selection.scenario.clone(), &run, args.replays, &print_progress)? else {
        eprintln!("nothing fails in {}", selection.name);
        return Ok(Exit::Failed);
    };

    eprintln!("{} events on {} servers after {} runs", shrunk.events(), shrunk.scenario.nodes.len(), shrunk.replays);
    if let Some(folder) = &shrunk.report.left_behind {
        eprintln!("server data and logs are in {}", folder.display());
    }

    if let Some(path) = &args.page {
        write_page(&selection, &shrunk, path)?;
        eprintln!("wrote {}", path.display());
    }
    print(comment(&shrunk, &selection.options()))?;
    print_scenario(&selection, &shrunk.scenario)?;
    Ok(Exit::Passed)
}

fn print_progress(replays: usize, events: usize) {
    if replays.is_multiple_of(20) {
        eprintln!("{replays} runs, {events} events left");
    }
}

/// Writes the page of the minimized run.
fn write_page(selection: &Selection, shrunk: &Shrunk, path: &Path) -> Result<(), CliError> {
    let options = selection.options();
    let report = failure::recorded(selection, &shrunk.scenario, &shrunk.report);
    let page = Page {
        name: &format!("{}, shrunk", selection.name),
        level: selection.level,
        scenario: &shrunk.scenario,
        planted: selection.planted,
        report: &report,
        plan: None,
        replay: &format!("{} > small.toml; knot-sim replay small.toml{options}", selection.command_line("shrink")),
        shrink: None,
    };
    write_file(path, &page.html())
}

/// The comment at the top of the minimized file: the violation, and the `options` that reproduce it.
fn comment(shrunk: &Shrunk, options: &str) -> String {
    let violation = shrunk.violation.to_string().replace('\n', "\n# ");
    let condition = if options.is_empty() { String::new() } else { format!("\n# It fails with{options}.") };
    format!("# {violation}{condition}")
}
