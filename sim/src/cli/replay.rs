//! `knot-sim replay` runs one seed or scenario, and prints its result.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use comfy_table::Cell;
use serde::Serialize;

use super::arguments::Moment;
use super::output::{number, print, print_json, print_report, printing_log, render_table, table};
use super::selection::{Selection, SelectionArgs};
use super::{CliError, Exit, failure};
use crate::observation::state::{Disagreement, MemberState, NodeState, ProcessState, disagreements};
use crate::observation::watch::Watch;
use crate::results::report::Report;
use crate::search::level::Level;

pub(super) const EXAMPLES: &str = "\
EXAMPLES:
  knot-sim replay 17                            print the result
  knot-sim replay 17 --log                      print the event log
  knot-sim replay 17 --trace | less             include every hashed event
  knot-sim replay 17 --until 12.5s              show the state at that time
  knot-sim replay region-lost --seed 5 --page out.html
  knot-sim replay 17 --level 2 --page out.html  whole servers; seeds differ from level 1
  knot-sim replay 17 --swarm --log              a seed of `knot-sim swarm`
  knot-sim replay 3 --plant scope_ignored --page broken.html";

#[derive(Debug, Args)]
pub(super) struct ReplayArgs {
    #[command(flatten)]
    run: SelectionArgs,
    /// Stop at this time, such as 12.5s or 350ms, and show each server's state
    #[arg(long, value_name = "T")]
    until: Option<Moment>,
    /// Print the event log
    #[arg(long)]
    log: bool,
    /// Print the log and every hashed event, prefixed with a bar
    #[arg(long)]
    trace: bool,
    /// Write the run as an HTML page
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
    /// Print JSON
    #[arg(long, conflicts_with_all = ["log", "trace"])]
    json: bool,
}

/// The output of `--json`.
#[derive(Serialize)]
struct ReplayJson<'a> {
    #[serde(flatten)]
    report: &'a Report,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<ClusterState<'a>>,
}

/// The state of the cluster at the time of `--until`.
#[derive(Serialize)]
struct ClusterState<'a> {
    nodes: &'a [NodeState],
    /// Documents that servers show in different states.
    different: std::collections::BTreeMap<String, Disagreement>,
}

pub(super) fn perform(args: &ReplayArgs) -> Result<Exit, CliError> {
    #[cfg(feature = "l2")]
    if let Some(run) = args.run.pick_part()? {
        if args.until.is_some() || args.trace || args.page.is_some() || args.json {
            return Err(CliError::Usage("a run without a cluster has only a log; use --log".to_owned()));
        }
        return run.replay(args.log);
    }

    let selection = args.run.pick()?;
    let report = match selection.level() {
        Level::Engines => replay_engines(args, &selection)?,
        Level::Servers | Level::Processes => replay_servers(args, &selection)?,
    };

    if let Some(path) = &args.page {
        failure::render_page(&selection, &report, None, path)?;
        eprintln!("wrote {}", path.display());
    }
    Ok(Exit::passed_if(report.violations.is_empty()))
}

/// Replays at level 1, and prints the result.
fn replay_engines(args: &ReplayArgs, selection: &Selection) -> Result<Report, CliError> {
    let until = args.until.map(|moment| moment.0);
    let log = (args.log || args.trace).then(printing_log);
    let report = selection.record(Watch { log, every_event: args.trace, observer: None, until });
    // The run may have ended earlier.
    let stopped = until.is_some_and(|until| report.simulated_us >= until.as_micros());

    if args.json {
        let nodes = report.recording.state();
        let state = args.until.map(|_| ClusterState { nodes, different: disagreements(nodes) });
        print_json(&ReplayJson { report: &report, state })?;
    } else {
        if args.until.is_some() {
            print(state_text(&report, report.recording.state()))?;
        }
        print_report(selection, &report, stopped)?;
    }
    Ok(report)
}

/// Replays at level 2 or 3, and prints the result.
fn replay_servers(args: &ReplayArgs, selection: &Selection) -> Result<Report, CliError> {
    let needs_level_1 = args.until.is_some() || args.trace || (args.log && !selection.input.is_swarm());
    if needs_level_1 {
        let why = "--until, --log and --trace need level 1; remove them or remove --level";
        return Err(CliError::Usage(why.to_owned()));
    }

    let report = selection.run()?;
    if args.log {
        for line in &report.recording.lines {
            print(line)?;
        }
    }
    if args.json {
        print_json(&ReplayJson { report: &report, state: None })?;
    } else {
        print_report(selection, &report, false)?;
    }
    Ok(report)
}

/// Describes the state of all servers at the moment when the run stopped.
fn state_text(report: &Report, nodes: &[NodeState]) -> String {
    let at = knot_engine::Instant::from_micros(report.simulated_us);
    let mut parts = vec![format!("at {at}"), scopes(nodes), views(nodes)];
    let different = disagreements(nodes);
    if !different.is_empty() {
        parts.push(documents(&different));
    }
    parts.push(queues(nodes));
    parts.join("\n\n")
}

/// Lists each server with the document counts and the root digest of its scopes.
fn scopes(nodes: &[NodeState]) -> String {
    let mut table = table(&["SERVER", "ZONE", "PROCESS", "SCOPE", "DOCUMENTS", "DELETED", "ROOT"]);
    for node in nodes {
        let process = match node.process {
            ProcessState::Running => "running",
            ProcessState::Paused => "paused",
            ProcessState::Down => "down",
        };
        let server = [node.name.as_str(), node.zone.as_str(), process];
        if node.scopes.is_empty() {
            table.add_row(server);
        }

        for (index, scope) in node.scopes.iter().enumerate() {
            // Only a server's first row names it.
            let labels = if index == 0 { server } else { [""; 3] };
            let mut row: Vec<Cell> = labels.into_iter().map(Cell::new).collect();
            row.push(Cell::new(&scope.scope));
            row.extend([number(scope.documents), number(scope.deleted)]);
            row.push(Cell::new(format!("{:.12}", scope.root)));
            table.add_row(row);
        }
    }
    render_table(table)
}

/// Lists the members that each server does not see as alive.
fn views(nodes: &[NodeState]) -> String {
    if nodes.iter().all(|node| node.process == ProcessState::Down) {
        return "no server runs".to_owned();
    }

    let mut table = table(&["SERVER", "SEES", "AS", "INCARNATION", "FOR"]);
    let mut is_empty = true;
    for node in nodes.iter().filter(|node| node.process != ProcessState::Down) {
        for member in node.members.iter().filter(|member| member.status != "alive") {
            table.add_row(member_row(node, member));
            is_empty = false;
        }
        for other in nodes {
            let is_known = node.members.iter().any(|member| member.name == other.name);
            if !is_known {
                table.add_row([node.name.as_str(), other.name.as_str(), "unknown", "", ""]);
                is_empty = false;
            }
        }
    }
    if is_empty { "every server sees every other alive".to_owned() } else { render_table(table) }
}

/// The row for a member that `observer` does not see as alive.
fn member_row(observer: &NodeState, member: &MemberState) -> [Cell; 5] {
    // A replacement machine reuses the name with a new id.
    let is_replaced = member.name == observer.name
        || observer.members.iter().any(|other| other.name == member.name && other.status == "alive");
    let name = if is_replaced { format!("{} (replaced)", member.name) } else { member.name.clone() };
    let seconds = Duration::from_millis(member.for_ms).as_secs_f64();
    [
        Cell::new(&observer.name),
        Cell::new(name),
        Cell::new(member.status),
        Cell::new(&member.incarnation),
        number(format!("{seconds:.1} s")),
    ]
}

const DOCUMENTS_MAX: usize = 20;

/// Lists the documents on which servers disagree, and which servers have each state.
fn documents(different: &std::collections::BTreeMap<String, Disagreement>) -> String {
    let mut table = table(&["DIFFERENT DOCUMENT", "STATE", "ON"]);
    for (document, states) in different.iter().take(DOCUMENTS_MAX) {
        for (index, (etag, servers)) in states.iter().enumerate() {
            let document = if index == 0 { document.as_str() } else { "" };
            let etag: String = etag.chars().take(12).collect();
            table.add_row([document, &etag, &servers.join(" ")]);
        }
    }

    let more = different.len().saturating_sub(DOCUMENTS_MAX);
    let rest = if more > 0 { format!("\nand {more} more documents") } else { String::new() };
    render_table(table) + &rest
}

fn queues(nodes: &[NodeState]) -> String {
    if nodes.iter().all(|node| node.queues.is_empty()) {
        return "all queues are empty".to_owned();
    }

    let mut table = table(&["SERVER", "QUEUE", "DEPTH", "LIMIT"]);
    for node in nodes {
        for queue in &node.queues {
            table.add_row([Cell::new(&node.name), Cell::new(queue.name), number(queue.depth), number(queue.limit)]);
        }
    }
    render_table(table)
}
