//! `knot-sim shrink`.

use std::path::PathBuf;

use clap::Args;

use super::arguments::RunOf;
use super::output::{print, print_scenario, write_file};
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
    run: RunOf,
    /// Stop after this many runs
    #[arg(long, default_value_t = REPLAYS_MAX)]
    replays: usize,
    /// Write the minimized run as an HTML page
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
}

pub(super) fn perform(args: &ShrinkArgs) -> Result<Exit, CliError> {
    let picked = args.run.pick()?;
    let progress = |replays: usize, events: usize| {
        if replays.is_multiple_of(20) {
            eprintln!("{replays} runs, {events} events left");
        }
    };
    let run = |scenario| picked.run(scenario);
    let Some(shrunk) = shrink_with(picked.scenario.clone(), &run, args.replays, &progress)? else {
        eprintln!("nothing fails in {}", picked.name);
        return Ok(Exit::Broke);
    };
    eprintln!("{} events on {} servers after {} runs", shrunk.events(), shrunk.scenario.nodes.len(), shrunk.replays);
    if let Some(folder) = &shrunk.report.left_behind {
        eprintln!("server data and logs are in {}", folder.display());
    }
    let how = picked.options();
    if let Some(path) = &args.page {
        let report = failure::recorded(picked.level, &shrunk.scenario, picked.planted, &shrunk.report);
        let page = Page {
            name: &format!("{}, shrunk", picked.name),
            level: picked.level,
            scenario: &shrunk.scenario,
            planted: picked.planted,
            report: &report,
            plan: None,
            replay: &format!("{} > small.toml; knot-sim replay small.toml{how}", picked.line("shrink")),
            shrink: None,
        };
        write_file(path, &page.html())?;
        eprintln!("wrote {}", path.display());
    }
    print(comment(&shrunk, &how))?;
    print_scenario(&picked, &shrunk.scenario)?;
    Ok(Exit::Held)
}

fn comment(shrunk: &Shrunk, how: &str) -> String {
    let why = shrunk.violation.to_string().replace('\n', "\n# ");
    let only = if how.is_empty() { String::new() } else { format!("\n# It fails with{how}.") };
    format!("# {why}{only}")
}
