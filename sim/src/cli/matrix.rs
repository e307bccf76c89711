//! `knot-sim matrix`.

use clap::Args;
use knot_engine::{Area, Fault};

use super::arguments::{fault_by_name, jobs, parse_jobs};
use super::output::{print, print_json, print_or_fail};
use super::{CliError, Exit};
use crate::scenario::Length;
use crate::search::matrix::{Detection, EVENTS_FEW, Least, Totals, detect, least};
use crate::search::shrink::REPLAYS_MAX;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim matrix
  knot-sim matrix --area deletes --shrink
  knot-sim matrix --only scope_ignored --json";

#[derive(Debug, Args)]
pub(super) struct MatrixArgs {
    /// Give up on a bug after this many seeds
    #[arg(long, default_value_t = 1_000)]
    seeds_max: u64,
    /// The first seed
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Only this bug
    #[arg(long, value_parser = fault_by_name)]
    only: Option<Fault>,
    /// Only bugs in this area of the engine
    #[arg(long, value_parser = area_by_name)]
    area: Option<Area>,
    /// Duration of the fault phase (default: by seed)
    #[arg(long, value_enum)]
    length: Option<Length>,
    /// Also minimize each failure, in at most 200 runs
    #[arg(long)]
    shrink: bool,
    /// Parallel runs (default: number of CPUs)
    #[arg(long, value_parser = parse_jobs)]
    jobs: Option<usize>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl MatrixArgs {
    /// Whether the bug passes both `--only` and `--area`.
    fn selects(&self, fault: Fault) -> bool {
        self.only.is_none_or(|only| only == fault) && self.area.is_none_or(|area| area == fault.area())
    }
}

/// The output of `--json`.
#[derive(Debug, serde::Serialize)]
struct Matrix {
    bugs: Vec<Detection>,
    totals: Totals,
}

fn area_by_name(name: &str) -> Result<Area, String> {
    Area::ALL.into_iter().find(|area| area.name() == name).ok_or_else(|| {
        let names = Area::ALL.map(Area::name);
        format!("unknown area; expected one of {}", names.join(", "))
    })
}

pub(super) fn perform(args: &MatrixArgs) -> Result<Exit, CliError> {
    // Panics count as detections and appear in the report.
    std::panic::set_hook(Box::new(|_| {}));

    let selected: Vec<Fault> = Fault::ALL.iter().copied().filter(|fault| args.selects(*fault)).collect();
    if selected.is_empty() {
        return Err(CliError::Usage("the --only bug is not in --area; remove one of the options".to_owned()));
    }

    let mut bugs: Vec<Detection> = Vec::new();
    for fault in selected {
        let mut detection = detect(fault, args.length, args.first, args.seeds_max, jobs(args.jobs));
        if args.shrink
            && let Some(seed) = detection.seed
        {
            detection.least = least(fault, args.length, seed, REPLAYS_MAX);
        }
        if !args.json {
            print_or_fail(detection_text(&detection))?;
        }
        bugs.push(detection);
    }

    let totals = Totals::of(&bugs);
    let all_found = totals.found == totals.planted;
    if args.json {
        print_json(&Matrix { bugs, totals })?;
    } else {
        print(totals_text(&totals, args))?;
    }
    Ok(Exit::passed_if(all_found))
}

fn detection_text(detection: &Detection) -> String {
    let Detection { area, name, .. } = detection;
    let least = detection.least.map_or(String::new(), |Least { events, servers, replays }| {
        format!("; {events} events on {servers} servers after {replays} runs")
    });
    match (detection.seeds, &detection.invariant) {
        (Some(seeds), Some(invariant)) => format!("{area:<13} {name:<24} {seeds:>6}  {invariant}{least}"),
        _ => format!("{area:<13} {name:<24}      -  not found"),
    }
}

fn totals_text(totals: &Totals, args: &MatrixArgs) -> String {
    let Totals { planted, found, median, p95, small } = totals;
    let seeds = |seeds: &Option<u64>| seeds.map_or("-".to_owned(), |seeds| seeds.to_string());
    let median = seeds(median);
    let p95 = seeds(p95);

    let mut text = format!("{found} of {planted} found within {} seeds: median {median}, p95 {p95}", args.seeds_max);
    if args.shrink {
        text.push_str(&format!("\n{small} of {found} shrink to {EVENTS_FEW} events or fewer"));
    }
    text
}
