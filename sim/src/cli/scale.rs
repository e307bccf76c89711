//! `knot-sim scale`.

use std::time::Duration;

use clap::Args;
use knot_engine::Instant;
use knot_engine::membership::MEMBERS_MAX;
use knot_measure::Counters;

use super::arguments::Moment;
use super::output::{number, print, print_json, render_table, table};
use super::{CliError, Exit};
use crate::analysis::scale::replication::{self, ReplicationRow};
use crate::analysis::scale::{JOIN_MAX, Meter, Row, measure};

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim scale
  knot-sim scale --nodes 3000,10000 --json                 # the larger takes 8 GB and some minutes
  knot-sim scale --nodes 100,1000 --writes 10              # writes and stability rounds
  knot-sim scale --nodes 64 --history 4s";

#[derive(Debug, Args)]
pub(super) struct ScaleArgs {
    /// Cluster sizes to measure
    #[arg(long, value_delimiter = ',', default_value = "10,30,100,300,1000")]
    nodes: Vec<usize>,
    /// Number of zones (default: 3 to 19, by cluster size)
    #[arg(long)]
    zones: Option<usize>,
    /// Measure replication instead of membership, under this many writes a second [default with --history: 10]
    #[arg(long, value_name = "RATE", value_parser = clap::value_parser!(u32).range(0..=1_000))]
    writes: Option<u32>,
    /// Measure replication, with this retention; a round is due after a sixteenth of it [default with --writes: 80s]
    #[arg(long, value_name = "DURATION")]
    history: Option<Moment>,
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
    if let Some(zones) = args.zones
        && (zones == 0 || args.nodes.iter().any(|nodes| zones > *nodes))
    {
        return Err(CliError::Usage(format!("{zones} zones: expected at least one zone and one server per zone")));
    }

    if args.writes.is_some() || args.history.is_some() { measure_replication(args) } else { measure_membership(args) }
}

fn measure_membership(args: &ScaleArgs) -> Result<Exit, CliError> {
    let rows = each_size(args, |nodes, zones| measure(nodes, zones, args.seed, &ProcessMeter));
    if args.json {
        print_json(&rows)?;
    } else {
        print_membership(&rows)?;
    }
    Ok(Exit::passed_if(rows.iter().all(|row| row.broken.is_none())))
}

fn measure_replication(args: &ScaleArgs) -> Result<Exit, CliError> {
    let history = args.history.map_or(HISTORY, |Moment(after)| after.since(Instant::ZERO));
    let writes = args.writes.unwrap_or(WRITES_PER_SECOND);
    let rows = each_size(args, |nodes, zones| replication::measure(nodes, zones, args.seed, history, writes));
    if args.json {
        print_json(&rows)?;
    } else {
        print_replication(&rows)?;
    }
    Ok(Exit::passed_if(rows.iter().all(|row| row.broken.is_none())))
}

const NODES_MIN: usize = 4;
/// The default of `--history`. A round then costs as much as with the default retention of a server, and takes less
/// simulated time.
const HISTORY: Duration = Duration::from_secs(80);
const WRITES_PER_SECOND: u32 = 10;

/// Calls `measure` with the number of servers and of zones, for each cluster size.
fn each_size<R>(args: &ScaleArgs, measure: impl Fn(usize, usize) -> R) -> Vec<R> {
    let mut rows = Vec::new();
    for &nodes in &args.nodes {
        rows.push(measure(nodes, args.zones.unwrap_or_else(|| default_zones(nodes))));
        eprintln!("measured {nodes} servers");
    }
    rows
}

fn default_zones(nodes: usize) -> usize {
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

const MEMBERSHIP_HEADER: [&str; 14] = [
    "nodes", "zones", "join all", "join one", "crash", "record", "push", "false", "B/s", "most", "frames", "streams",
    "kB/node", "CPU/s",
];

fn print_membership(rows: &[Row]) -> Result<(), CliError> {
    let mut lines = table(&MEMBERSHIP_HEADER);
    for row in rows {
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
    print(render_table(lines))?;

    for row in rows {
        print_broken(row.nodes, row.broken.as_deref())?;
    }
    print(MEMBERSHIP_NOTES)
}

fn print_replication(rows: &[ReplicationRow]) -> Result<(), CliError> {
    let mut lines =
        table(&["nodes", "zones", "interval", "round", "loaded", "frames", "bytes", "writes", "within", "between"]);
    for row in rows {
        let cells = [
            row.nodes.to_string(),
            row.zones.to_string(),
            time(Some(row.interval_ms)),
            time(row.round_ms),
            time(row.loaded_round_ms),
            row.round_frames.to_string(),
            row.round_bytes.to_string(),
            row.writes.to_string(),
            row.write_bytes_within.to_string(),
            row.write_bytes_between.to_string(),
        ];
        lines.add_row(cells.map(number));
    }
    print(render_table(lines))?;

    for row in rows {
        print_broken(row.nodes, row.broken.as_deref())?;
    }
    print(REPLICATION_NOTES)
}

fn print_broken(nodes: usize, broken: Option<&str>) -> Result<(), CliError> {
    let Some(broken) = broken else { return Ok(()) };
    print(format!("{nodes} servers violated an invariant: {broken}"))
}

fn time(ms: Option<u64>) -> String {
    ms.map_or_else(|| "-".to_owned(), |ms| format!("{}.{:02} s", ms / 1_000, ms % 1_000 / 10))
}

const REPLICATION_NOTES: &str = "\
Times are simulated, with a resolution of 10 ms. Bytes are those of frames, before compression and encryption.
  interval  the least time between two stability rounds
  round     the mean duration of a round without writes (loaded: under the write load)
  frames    what one server sends in a round without writes (bytes: their size)
  within    bytes that all servers send for one write within their zones (between: to other zones)";

const MEMBERSHIP_NOTES: &str = "\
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
struct ProcessMeter;

impl Meter for ProcessMeter {
    fn cpu(&self) -> Duration {
        Duration::from_millis(Counters::OWN.cpu_ms().unwrap_or(0))
    }

    fn memory(&self) -> u64 {
        Counters::OWN.resident_bytes().unwrap_or(0)
    }
}
