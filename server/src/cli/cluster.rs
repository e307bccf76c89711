//! `knot cluster` and `knot ping`.

mod keys;
mod quarantine;
pub(super) mod recovery;

use std::time::{Duration, Instant};

use clap::Subcommand;
use hyper::{Method, StatusCode};
use serde_json::{Map, Value, json};

use self::keys::KeysCommand;
use self::quarantine::QuarantineCommand;
use self::recovery::{DamagedCommand, UnplacedCommand};
use super::client::{Ask, Client, ClientArgs, ClientError, with_query};
use super::error::CliError;
use super::output::{number, print, print_table, printable, table, text};

#[derive(Debug, Subcommand)]
pub(super) enum ClusterCommand {
    /// List members, unhealthy first
    #[command(after_help = MEMBERS_EXAMPLES)]
    Members {
        /// Filter by status
        #[arg(long, value_parser = ["alive", "suspect", "failed", "left", "evicted"])]
        status: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show member status changes since this server started, newest first
    #[command(after_help = TIMELINE_EXAMPLES)]
    Timeline {
        /// Filter by member name
        #[arg(conflicts_with = "id")]
        name: Option<String>,
        /// Filter by member id
        #[arg(long)]
        id: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a server's documents, roots, members and queues
    #[command(after_help = STATUS_EXAMPLES)]
    Status {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Retire a server permanently
    #[command(after_help = LEAVE_EXAMPLES)]
    Leave {
        /// Retry the handover for this long, then wait until the server stops answering
        #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "10m", value_parser = crate::config::parse_duration)]
        wait: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a permanently lost member
    #[command(after_help = FORCE_LEAVE_EXAMPLES)]
    ForceLeave {
        #[command(flatten)]
        member: MemberArgs,
        /// Even if it is alive
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Block a server, even if it has the cluster key
    #[command(after_help = EVICT_EXAMPLES)]
    Evict {
        #[command(flatten)]
        member: MemberArgs,
        /// Reason to record
        #[arg(long)]
        reason: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Rotate cluster keys
    #[command(subcommand, after_help = keys::EXAMPLES)]
    Keys(KeysCommand),
    /// Inspect, release and drop quarantined changes
    #[command(subcommand, after_help = quarantine::EXAMPLES)]
    Quarantine(QuarantineCommand),
    /// List, show, apply and dismiss edits that a returning server could not merge
    #[command(subcommand, after_help = recovery::UNPLACED_EXAMPLES)]
    Unplaced(UnplacedCommand),
    /// List and dismiss documents that are damaged on a server
    #[command(subcommand, after_help = recovery::DAMAGED_EXAMPLES)]
    Damaged(DamagedCommand),
    /// Readmit an evicted server
    #[command(after_help = READMIT_EXAMPLES)]
    Readmit {
        #[command(flatten)]
        member: MemberArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Selects a member.
#[derive(Debug, clap::Args)]
pub(super) struct MemberArgs {
    /// Member name
    #[arg(required_unless_present = "id", conflicts_with = "id")]
    name: Option<String>,
    /// Member id, if the name is ambiguous
    #[arg(long)]
    id: Option<String>,
}

impl MemberArgs {
    fn body(&self) -> Map<String, Value> {
        let given = [("name", &self.name), ("id", &self.id)];
        given.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value.clone()?.into()))).collect()
    }
}

/// The server itself tries for 30 s.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(45);
/// Only the last member and a server with unplaced edits refuse sooner, and retries cannot help them.
const HANDOVER_MIN: Duration = Duration::from_secs(10);
const RETIREMENT_POLL: Duration = Duration::from_millis(250);

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot cluster members
  knot cluster status --server http://127.0.0.1:3001
  knot cluster force-leave knot3";
const MEMBERS_EXAMPLES: &str = "EXAMPLES:
  knot cluster members
  knot cluster members --status failed --json
  knot cluster members --status evicted";
const TIMELINE_EXAMPLES: &str = "EXAMPLES:
  knot cluster timeline
  knot cluster timeline knot3
  knot cluster timeline knot3 --json --server http://127.0.0.1:3001
At most 64 changes are kept per member, and 1,024 in total.";
const STATUS_EXAMPLES: &str = "EXAMPLES:
  knot cluster status
  knot cluster status --server http://127.0.0.1:3001
Equal roots of a scope on two servers mean equal data.";
const LEAVE_EXAMPLES: &str = "EXAMPLES:
  knot cluster leave
  knot cluster leave --wait --server https://knot3.internal:3000
A stop by SIGTERM does not retire a server; this does. It first waits until another server has all its data, for 30 s
at most, or 10 minutes with --wait. Apply or dismiss its unplaced edits first. A retired server refuses to start
until you delete the file `retired` in its data folder.
Exit code 0: it has left. 6: it could not hand over its data, and stays. 3: it does not answer.";
const FORCE_LEAVE_EXAMPLES: &str = "EXAMPLES:
  knot cluster force-leave knot3
  knot cluster force-leave --id 0c8b5d2e9f1a4b6c8d7e6f5a4b3c2d1e --force
If a live and a failed server share the name, the failed one is removed.";

const EVICT_EXAMPLES: &str = "EXAMPLES:
  knot cluster evict knot3 --reason 'stolen laptop'
  knot cluster evict --id 0c8b5d2e9f1a4b6c8d7e6f5a4b3c2d1e
A server with the cluster key can rejoin under a new id. If it is compromised, rotate the key too.";
const READMIT_EXAMPLES: &str = "EXAMPLES:
  knot cluster readmit knot3
  knot cluster readmit --id 0c8b5d2e9f1a4b6c8d7e6f5a4b3c2d1e";

pub(super) async fn run(command: ClusterCommand) -> Result<(), CliError> {
    match command {
        ClusterCommand::Members { status, client } => members(status, &client).await,
        ClusterCommand::Timeline { name, id, client } => timeline(name, id, &client).await,
        ClusterCommand::Status { client } => status(&client).await,
        ClusterCommand::Leave { wait, client } => leave(wait, &client).await,
        ClusterCommand::ForceLeave { member, force, client } => {
            let mut body = member.body();
            if force {
                body.insert("force".to_owned(), true.into());
            }
            update_member(Method::DELETE, "/api/cluster", body, &client).await
        }
        ClusterCommand::Evict { member, reason, client } => {
            let mut body = member.body();
            body.extend(reason.map(|reason| ("reason".to_owned(), reason.into())));
            update_member(Method::POST, "/api/cluster/evict", body, &client).await
        }
        ClusterCommand::Keys(command) => keys::run(command).await,
        ClusterCommand::Quarantine(command) => quarantine::run(command).await,
        ClusterCommand::Unplaced(command) => recovery::unplaced(command).await,
        ClusterCommand::Damaged(command) => recovery::damaged(command).await,
        ClusterCommand::Readmit { member, client } => {
            update_member(Method::POST, "/api/cluster/readmit", member.body(), &client).await
        }
    }
}

async fn leave(wait: Option<Duration>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::for_one_server(args)?;
    let ask = Ask::new(Method::POST, "/api/cluster/leave".to_owned());
    let ask = ask.body("application/json", json!({"wait": true}).to_string()).waiting(RETIREMENT_TIMEOUT);
    let started = Instant::now();
    let mut answer = loop {
        let asked = Instant::now();
        match client.ask(ask.clone()).await {
            Err(error @ ClientError::Refused { status: StatusCode::CONFLICT, .. })
                if asked.elapsed() > HANDOVER_MIN && wait.is_some_and(|wait| started.elapsed() < wait) =>
            {
                eprintln!("{error}; retrying");
            }
            outcome => break outcome?.body,
        }
    };
    if text(&answer, "status") == "leaving" {
        // Earlier releases do not wait.
        wait_until_stopped(&client).await?;
        answer = json!({"status": "left"});
    } else if wait.is_some() {
        wait_until_stopped(&client).await?;
    }
    if args.json {
        return print(answer);
    }
    print(format_args!("{} has left the cluster and is stopping", client.url()))
}

async fn wait_until_stopped(client: &Client) -> Result<(), CliError> {
    let asked = Instant::now();
    while asked.elapsed() < RETIREMENT_TIMEOUT {
        match client.ask(Ask::new(Method::GET, "/livez".to_owned())).await {
            Err(ClientError::Unreachable { .. }) => return Ok(()),
            Ok(_) | Err(_) => tokio::time::sleep(RETIREMENT_POLL).await,
        }
    }
    Err(CliError::NotSo(format!(
        "{} still runs after {} s: it stays in the cluster while no other server holds all of its data; see its log",
        client.url(),
        RETIREMENT_TIMEOUT.as_secs()
    )))
}

async fn update_member(
    method: Method,
    path: &str,
    body: Map<String, Value>,
    client: &ClientArgs,
) -> Result<(), CliError> {
    let ask = Ask::new(method, path.to_owned()).body("application/json", Value::from(body).to_string());
    let answer = Client::from_args(client)?.ask(ask).await?.body;
    if client.json {
        return print(answer);
    }
    print(format_args!("{} ({}) is {}", text(&answer, "name"), text(&answer, "id"), text(&answer, "status")))
}

pub(super) async fn ping(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let asked = Instant::now();
    let mut answer = client.ask(Ask::new(Method::GET, "/api/ping".to_owned())).await?.body;
    let took_ms = asked.elapsed().as_secs_f64() * 1000.0;
    if !args.json {
        let (status, version, zone) = (text(&answer, "status"), text(&answer, "version"), text(&answer, "zone"));
        return print(format_args!("{}: {status}, version {version}, zone {zone}, {took_ms:.1} ms", client.url()));
    }
    if let Some(answer) = answer.as_object_mut() {
        answer.insert("url".to_owned(), client.url().into());
        answer.insert("rtt_ms".to_owned(), ((took_ms * 1000.0).round() / 1000.0).into());
    }
    print(answer)
}

async fn members(status: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let ask = Ask::new(Method::GET, with_query("/api/cluster", &[("status", status)]));
    let answer = client.ask(ask).await?.body;
    if args.json {
        return print(answer);
    }
    let Some(rows) = answer.get("data").and_then(Value::as_array) else {
        return Err(client.malformed("the member list has no `data`".to_owned()).into());
    };
    let mut rows: Vec<&Value> = rows.iter().collect();
    rows.sort_by_key(|row| (severity_rank(&text(row, "status")), text(row, "name"), text(row, "id")));
    let mut shown = table(&["NAME", "ADDRESS", "ZONE", "STATUS", "VIA", "ROUND TRIP"]);
    for row in rows {
        let rtt = row.get("rtt_ms").and_then(Value::as_f64);
        // An evicted server that never joined has no name.
        let name = if row.get("name").is_some_and(Value::is_null) { "id" } else { "name" };
        shown.add_row(vec![
            text(row, name).into(),
            text(row, "address").into(),
            text(row, "zone").into(),
            status_label(row).into(),
            transport(row).into(),
            number(rtt.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"))),
        ]);
    }
    print_table(shown)?;
    for trouble in elements(&answer, "troubles") {
        let [address, since, error] = ["address", "since", "error"].map(|name| text(trouble, name));
        print(format_args!("\nno stream with {address} since {since}: {error}"))?;
    }
    for shared in elements(&answer, "shared_addresses") {
        print(format_args!("\n{}", shared_address(shared)))?;
    }
    for missing in elements(&answer, "missing").iter().filter(|missing| !is_listed(&answer, missing)) {
        let [name, id, state, since] = ["name", "id", "state", "since"].map(|name| text(missing, name));
        print(format_args!("\nmissing, and no longer listed: {name} ({id}), {state} since {since}"))?;
    }
    Ok(())
}

async fn timeline(name: Option<String>, id: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let ask = Ask::new(Method::GET, with_query("/api/cluster/timeline", &[("name", name), ("id", id)]));
    let answer = client.ask(ask).await?.body;
    if args.json {
        return print(answer);
    }
    let mut shown = table(&["WHEN", "NAME", "ZONE", "FROM", "TO", "WHY"]);
    for row in elements(&answer, "data") {
        shown.add_row(["at", "name", "zone", "from", "to", "why"].map(|name| text(row, name)));
    }
    print_table(shown)
}

pub(super) fn status_label(row: &Value) -> String {
    let status = text(row, "status");
    match row.get("retired").and_then(Value::as_bool) {
        Some(true) => format!("{status} (retired)"),
        Some(false) => format!("{status} (stopped)"),
        None => status,
    }
}

pub(super) fn shared_address(row: &Value) -> String {
    let servers: Vec<String> = elements(row, "servers").iter().filter_map(Value::as_str).map(printable).collect();
    format!("{} advertise one address, {}: only one of them is reachable", servers.join(" and "), text(row, "address"))
}

fn is_listed(answer: &Value, missing: &Value) -> bool {
    elements(answer, "data").iter().any(|row| row.get("id") == missing.get("id"))
}

fn transport(row: &Value) -> String {
    let field = |name: &str| row.get(name).and_then(Value::as_str);
    let via = field("via").unwrap_or("-");
    field("through").map_or_else(|| via.to_owned(), |carrier| via.replace("circuit", &format!("through {carrier}")))
}

fn severity_rank(status: &str) -> usize {
    let order = ["failed", "suspect", "alive", "left", "evicted"];
    order.iter().position(|known| *known == status).unwrap_or(order.len())
}

async fn status(args: &ClientArgs) -> Result<(), CliError> {
    let answer = Client::from_args(args)?.ask(Ask::new(Method::GET, "/api/cluster/status".to_owned())).await?.body;
    if args.json {
        return print(answer);
    }
    let mut shown = table(&[]);
    for name in ["name", "id", "zone", "cluster", "version", "commit", "uptime_s", "sequence", "disk_full"] {
        shown.add_row([name.replace('_', " "), text(&answer, name)]);
    }
    if let Some(tls) = answer.get("tls").filter(|tls| tls.is_object()) {
        let [fingerprint, expires] = ["fingerprint", "expires"].map(|name| text(tls, name));
        shown.add_row(["certificate".to_owned(), format!("{fingerprint}, expires {expires}")]);
    }
    let evicted: Vec<_> = elements(&answer, "evicted").iter().filter_map(Value::as_str).collect();
    if !evicted.is_empty() {
        shown.add_row(["evicted".to_owned(), evicted.join(", ")]);
    }
    let keys: Vec<_> = elements(&answer, "keys").iter().filter_map(Value::as_str).collect();
    shown.add_row(["keys".to_owned(), keys.join(", ")]);
    if let Some(members) = answer.get("members").and_then(Value::as_object) {
        let counts: Vec<_> =
            members.keys().map(|status| format!("{} {status}", text(&answer["members"], status))).collect();
        shown.add_row(["members".to_owned(), counts.join(", ")]);
    }
    for row in ["scopes", "queues", "quarantined"].iter().flat_map(|name| rows(&answer, name)) {
        shown.add_row(row);
    }
    print_table(shown)
}

fn rows(answer: &Value, name: &str) -> Vec<[String; 2]> {
    let line = |row: &Value| match name {
        "scopes" => [
            text(row, "scope"),
            format!(
                "{} documents, {} deleted, root {}",
                text(row, "documents"),
                text(row, "deleted"),
                text(row, "root")
            ),
        ],
        "queues" => {
            [format!("queue {}", text(row, "name")), format!("{} of {}", text(row, "depth"), text(row, "limit"))]
        }
        _ => ["quarantined".to_owned(), format!("{} changes of {}", text(row, "changes"), text(row, "document"))],
    };
    elements(answer, name).iter().map(line).collect()
}

fn elements<'a>(answer: &'a Value, name: &str) -> &'a [Value] {
    answer.get(name).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}
