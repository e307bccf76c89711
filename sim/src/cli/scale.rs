//! `knot-sim scale`.

use std::time::Duration;

use clap::Args;
use knot_engine::membership::MEMBERS_MAX;
use knot_measure::Counters;

use super::output::{number, print, print_json, table, text_of};
use super::{CliError, Exit};
use crate::analysis::scale::{JOIN_MAX, Meter, Row, measure};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim scale
  knot-sim scale --nodes 3000,10000 --json                 # the larger takes 8 GB and some minutes";

#[derive(Debug, Args)]
pub(super) struct ScaleArgs {
    /// Cluster sizes to measure
    #[arg(long, value_delimiter = ',', default_value = "10,30,100,300,1000")]
    nodes: Vec<usize>,
    /// Number of zones (default: 3 to 19, by cluster size)
    #[arg(long)]
    zones: Option<usize>,
    /// Random seed
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn perform(args: &ScaleArgs) -> Result<Exit, CliError> {
    if let Some(nodes) = args.nodes.iter().find(|nodes| !(NODES_MIN..=MEMBERS_MAX).contains(*nodes)) {
        let message = format!("a cluster must have {NODES_MIN} to {MEMBERS_MAX} servers, not {nodes}");
        return Err(CliError::Usage(message));
    }
    if let Some(zones) = args.zones.filter(|zones| *zones == 0 || args.nodes.iter().any(|nodes| zones > nodes)) {
        return Err(CliError::Usage(format!("{zones} zones: expected at least one zone and one server per zone")));
    }
    let mut rows = Vec::new();
    for &nodes in &args.nodes {
        let zones = args.zones.unwrap_or_else(|| zones_of(nodes));
        rows.push(measure(nodes, zones, args.seed, &Process));
        eprintln!("measured {nodes} servers");
    }
    if args.json {
        print_json(&rows)?;
    } else {
        print_table(&rows)?;
    }
    Ok(Exit::held(rows.iter().all(|row| row.broken.is_none())))
}

const NODES_MIN: usize = 4;

fn zones_of(nodes: usize) -> usize {
    match nodes {
        0..=10 => 3,
        11..=30 => 4,
        31..=100 => 5,
        101..=300 => 7,
        301..=1_000 => 10,
        1_001..=3_000 => 14,
        _ => 19,
    }
}

const HEADS: [&str; 14] = [
    "nodes", "zones", "join all", "join one", "crash", "record", "push", "false", "B/s", "most", "frames", "streams",
    "kB/node", "CPU/s",
];

fn print_table(rows: &[Row]) -> Result<(), CliError> {
    let mut lines = table(&HEADS);
    for row in rows {
        let time = |ms: Option<u64>| match ms {
            Some(ms) => format!("{}.{:02} s", ms / 1_000, ms % 1_000 / 10),
            None => "-".to_owned(),
        };
        let join = if row.nodes > JOIN_MAX { "met".to_owned() } else { time(row.join_all_ms) };
        let cells = [
            row.nodes.to_string(),
            row.zones.to_string(),
            join,
            time(row.join_one_ms),
            time(row.crash_ms),
            time(row.record_ms),
            time(row.push_ms),
            row.false_failures.to_string(),
            row.idle_bytes.0.to_string(),
            row.idle_bytes.1.to_string(),
            row.idle_frame_bytes.to_string(),
            row.streams.to_string(),
            (row.memory_bytes / 1_000).to_string(),
            format!("{} ms", row.cpu_ms),
        ];
        lines.add_row(cells.map(number));
    }
    print(text_of(lines))?;
    for (nodes, broken) in rows.iter().filter_map(|row| Some((row.nodes, row.broken.as_ref()?))) {
        print(format!("{nodes} servers violated an invariant: {broken}"))?;
    }
    print(NOTES)
}

const NOTES: &str = "\
Times are simulated, with a resolution of 10 ms.
  join all  from a simultaneous start to complete views (met: the servers started with complete views)
  join one  until one more server has joined
  crash     until all servers detect a crash
  record    until all know the restarted server's new address
  push      until a write is on every disk
  false     failure declarations about healthy servers
  B/s       mean idle datagram traffic per server (most: the maximum; frames: the mean on streams)
  kB/node   resident memory per server, including the simulator and its disks
  CPU/s     CPU time per idle simulated second";

/// Measures this process through Linux's `/proc`.
struct Process;

impl Meter for Process {
    fn cpu(&self) -> Duration {
        Duration::from_millis(Counters::OWN.cpu_ms().unwrap_or(0))
    }

    fn memory(&self) -> u64 {
        Counters::OWN.resident_bytes().unwrap_or(0)
    }
}
