//! `knot-sim plan` measures a topology's convergence, traffic and failure detection.

use std::path::PathBuf;

use clap::Args;
use comfy_table::Cell;

use super::arguments::{ShapeArgs, jobs, parse_jobs};
use super::output::{number, print, print_json, render_table, table};
use super::selection::{RunOptions, Selection, pick};
use super::{CliError, Exit, failure};
use crate::analysis::plan::{Plan, Row, plan};
use crate::results::recording::record;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim plan --scenario region-lost
  knot-sim plan --scenario mine.toml --seeds 100 --json
  knot-sim plan --scenario mine.toml --page mine.html      also write an HTML page

Latencies, losses and faults come from the scenario; seeds vary its random choices. Bytes are those of frames and
datagrams before compression, without headers of TCP, UDP and IP.";

#[derive(Debug, Args)]
pub(super) struct PlanArgs {
    /// A built-in scenario, a scenario file or a seed
    #[arg(long, value_name = "SCENARIO|FILE")]
    scenario: String,
    /// Number of seeds, starting at the scenario's own
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seeds: u64,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_name = "J", value_parser = parse_jobs)]
    jobs: Option<usize>,
    /// Also write an HTML page with the results and the first run
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    shape: ShapeArgs,
}

pub(super) fn perform(args: &PlanArgs) -> Result<Exit, CliError> {
    let selection = pick(Some(&args.scenario), None, &args.shape.shape(), RunOptions::default())?;
    let plan = plan(selection.input.scenario(), args.seeds, jobs(args.jobs));

    if let Some(path) = &args.page {
        let report = record(selection.input.scenario().clone(), selection.planted, None, None, false);
        failure::render_page(&selection, &report, Some(&plan), path)?;
        eprintln!("wrote {}", path.display());
    }
    if args.json {
        print_json(&plan)?;
    } else {
        print(text(&selection, &plan))?;
    }
    Ok(Exit::passed_if(plan.broken.is_empty()))
}

fn text(selection: &Selection, plan: &Plan) -> String {
    let title = format!(
        "{}: {} servers, {} runs, {:.0} s simulated",
        selection.name,
        selection.input.scenario().nodes.len(),
        plan.runs,
        plan.simulated_s
    );
    let mut parts = vec![
        title,
        rows(&["TIMES, MS", "COUNT", "P50", "P95", "P99", "MAX", ""], plan.times()),
        rows(&["TRAFFIC", "KB/RUN", "B/S", "PEAK B/S", "DOCUMENTS"], plan.traffic()),
    ];

    let broken: Vec<String> =
        plan.broken.iter().map(|(seed, violation)| format!("seed {seed} FAILED\n  {violation}")).collect();
    if !broken.is_empty() {
        parts.push(broken.join("\n"));
    }
    parts.join("\n\n")
}

fn rows(header: &[&str], rows: Vec<Row>) -> String {
    let mut table = table(header);
    for Row { name, numbers, note } in rows {
        let mut cells = vec![Cell::new(name)];
        cells.extend(numbers.into_iter().map(number));
        cells.push(Cell::new(note));
        table.add_row(cells);
    }
    render_table(table)
}
