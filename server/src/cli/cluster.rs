//! `knot cluster` and `knot ping`: show the members, and retire, evict or readmit them.
//!
//! A server that leaves first makes a *handover*: it waits until another server holds all of its data.

mod force_leave;
mod give_up;
mod keys;
mod quarantine;
pub(super) mod recovery;

use std::time::{Duration, Instant};

use clap::Subcommand;
use hyper::{Method, StatusCode};
use knot_api::build;
use knot_api::cluster::{
    EvictionRequest, LeaveOutcome, LeaveRequest, LeaveState, MemberInfo, MemberList, MemberOutcome, MemberStatus,
    MemberTimeline, MissingMember,
};
use knot_api::status::{Pong, ServerStatus};
use knot_http::findings::shared_address;
use serde::Serialize;
use serde_json::json;

use self::force_leave::ForceLeaveArgs;
use self::give_up::GiveUpArgs;
use self::keys::KeysCommand;
use self::quarantine::QuarantineCommand;
use self::recovery::{DamagedCommand, UnplacedCommand};
use super::client::{Ask, Client, ClientArgs, ClientError, with_query};
use super::error::CliError;
use super::output::{counted, number, or_dash, print, print_table, printable, table};
use super::typed::{Received, get, receive, request, send};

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
        /// Even as the last server of a zone that has documents, which the cluster then loses
        #[arg(long)]
        close_zone: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a permanently lost member
    #[command(after_help = force_leave::EXAMPLES)]
    ForceLeave(ForceLeaveArgs),
    /// Stop waiting for writes that are lost for good
    #[command(after_help = give_up::EXAMPLES)]
    GiveUp(GiveUpArgs),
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

/// How long the command waits for one handover. The server itself tries for 30 s.
const RETIREMENT_TIMEOUT: Duration = Duration::from_secs(45);
/// A refusal after this time counts as a handover that has timed out, and is retried. A quicker one comes from the last
/// member or from a server with unplaced edits, and waiting helps neither.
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
until you delete the file `retired` in its data folder. The last server of a zone leaves once the zone has no documents.
Exit code 0: it has left. 6: it could not hand over its data, and stays. 3: it does not answer.";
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
        ClusterCommand::Leave { wait, close_zone, client } => leave(wait, close_zone, &client).await,
        ClusterCommand::ForceLeave(args) => force_leave::run(args).await,
        ClusterCommand::GiveUp(args) => give_up::run(args).await,
        ClusterCommand::Evict { member: MemberArgs { name, id }, reason, client } => {
            let body = build!(EvictionRequest { name, id, reason });
            update_member("/api/cluster/evict", &body, &client).await
        }
        ClusterCommand::Keys(command) => keys::run(command).await,
        ClusterCommand::Quarantine(command) => quarantine::run(command).await,
        ClusterCommand::Unplaced(command) => recovery::unplaced(command).await,
        ClusterCommand::Damaged(command) => recovery::damaged(command).await,
        ClusterCommand::Readmit { member: MemberArgs { name, id }, client } => {
            update_member("/api/cluster/readmit", &build!(EvictionRequest { name, id }), &client).await
        }
    }
}

async fn leave(wait: Option<Duration>, close_zone: bool, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::for_one_server(args)?;
    let ask = request(Method::POST, "/api/cluster/leave", &build!(LeaveRequest { wait: true, close_zone }))?;
    let answer = retry_handover(&client, &ask.waiting(RETIREMENT_TIMEOUT), wait).await?;

    if let Some(count) = answer.spaces {
        eprintln!(
            "warning: its spaces ({count}) keep their containers and volumes, and become unreachable; \
             start each on another server with `knot space start NAME --node SERVER`"
        );
    }

    // Release 4524b05 answers before it has left.
    let is_leaving = answer.status == LeaveState::Leaving;
    if is_leaving || wait.is_some() {
        wait_until_stopped(&client).await?;
    }

    if is_leaving && args.json {
        return print(json!(build!(LeaveOutcome { status: LeaveState::Left })));
    }
    answer.print_or(args, format_args!("{} has left the cluster and is stopping", client.url()))
}

/// Sends the request to leave. For the time of `wait`, repeats it whenever the handover times out.
async fn retry_handover(
    client: &Client,
    ask: &Ask,
    wait: Option<Duration>,
) -> Result<Received<LeaveOutcome>, ClientError> {
    let started = Instant::now();
    loop {
        let asked = Instant::now();
        let outcome = receive::<LeaveOutcome>(client, ask.clone()).await;
        let may_retry = asked.elapsed() > HANDOVER_MIN && wait.is_some_and(|wait| started.elapsed() < wait);
        match outcome {
            Err(error @ ClientError::Refused { status: StatusCode::CONFLICT, .. }) if may_retry => {
                eprintln!("{error}; retrying");
            }
            outcome => return outcome,
        }
    }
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

async fn update_member(path: &str, body: &impl Serialize, args: &ClientArgs) -> Result<(), CliError> {
    let answer = send::<MemberOutcome>(&Client::from_args(args)?, Method::POST, path, body).await?;
    answer.print_or(args, format_args!("{}", describe_outcome(&answer)))
}

fn describe_outcome(outcome: &MemberOutcome) -> String {
    printable(&format!("{} ({}) is {}", or_dash(outcome.name.as_deref()), outcome.id, outcome.status))
}

pub(super) async fn ping(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let asked = Instant::now();
    let pong = get::<Pong>(&client, "/api/ping").await?;
    let took_ms = asked.elapsed().as_secs_f64() * 1000.0;

    if args.json {
        let rtt_ms = (took_ms * 1000.0).round() / 1000.0;
        return print(pong.json_with([("url", client.url().into()), ("rtt_ms", rtt_ms.into())]));
    }
    let [status, version, zone] = [&pong.status, &pong.version, &pong.zone].map(|text| printable(text));
    print(format_args!("{}: {status}, version {version}, zone {zone}, {took_ms:.1} ms", client.url()))
}

async fn members(status: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let members = get::<MemberList>(&client, &with_query("/api/cluster", &[("status", status)])).await?;
    if args.json {
        return print(members.json());
    }

    let mut sorted: Vec<&MemberInfo> = members.data.iter().collect();
    sorted.sort_by_key(|member| (severity_rank(&member.status), or_dash(member.name.as_deref()), &member.id));
    let mut shown = table(&["NAME", "ADDRESS", "ZONE", "STATUS", "VIA", "ROUND TRIP"]);
    for member in sorted {
        shown.add_row(vec![
            // An evicted server that never joined has no name.
            printable(member.name.as_ref().unwrap_or(&member.id)).into(),
            or_dash(member.address.as_deref()).into(),
            or_dash(member.zone.as_deref()).into(),
            status_label(member).into(),
            transport(member).into(),
            number(member.rtt_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms"))),
        ]);
    }

    print_table(shown)?;
    for note in member_notes(&members) {
        print(format_args!("\n{}", printable(&note)))?;
    }
    Ok(())
}

/// Describes the problems that the table of members cannot show.
fn member_notes(members: &MemberList) -> Vec<String> {
    let mut notes = Vec::new();
    for problem in &members.problems {
        notes.push(format!("no stream with {} since {}: {}", problem.address, problem.since, problem.error));
    }
    notes.extend(members.shared_addresses.iter().map(shared_address));

    for MissingMember { name, id, state, since, .. } in members.missing.iter().flatten() {
        if members.data.iter().all(|member| member.id != *id) {
            let since = or_dash(since.as_deref());
            notes.push(format!("missing, and no longer listed: {name} ({id}), {state} since {since}"));
        }
    }
    notes
}

async fn timeline(name: Option<String>, id: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let path = with_query("/api/cluster/timeline", &[("name", name), ("id", id)]);
    let timeline = get::<MemberTimeline>(&Client::from_args(args)?, &path).await?;
    if args.json {
        return print(timeline.json());
    }

    let mut shown = table(&["WHEN", "NAME", "ZONE", "FROM", "TO", "WHY"]);
    for change in &timeline.data {
        let from = change.from.as_ref().map_or("-", MemberStatus::as_str);
        shown.add_row([&change.at, &change.name, &change.zone, from, change.to.as_str(), &change.why].map(printable));
    }
    print_table(shown)
}

pub(super) fn status_label(member: &MemberInfo) -> String {
    let status = printable(member.status.as_str());
    match member.retired {
        Some(true) => format!("{status} (retired)"),
        Some(false) => format!("{status} (stopped)"),
        None => status,
    }
}

/// Says how the server reaches a member. For a circuit, it names the server that carries it.
fn transport(member: &MemberInfo) -> String {
    let via = or_dash(member.via.as_deref());
    match &member.through {
        Some(carrier) => via.replace("circuit", &format!("through {}", printable(carrier))),
        None => via,
    }
}

fn severity_rank(status: &MemberStatus) -> usize {
    use MemberStatus::{Alive, Evicted, Failed, Left, Suspect};
    let order = [Failed, Suspect, Alive, Left, Evicted];
    order.iter().position(|known| known == status).unwrap_or(order.len())
}

async fn status(args: &ClientArgs) -> Result<(), CliError> {
    let status = get::<ServerStatus>(&Client::from_args(args)?, "/api/cluster/status").await?;
    if args.json {
        return print(status.json());
    }

    let mut shown = table(&[]);
    let mut add = |label: &str, value: &str| {
        shown.add_row([label, value].map(printable));
    };
    add("name", &status.name);
    add("id", &status.id);
    add("zone", &status.zone);
    add("cluster", &status.cluster);
    add("version", &status.version);
    add("commit", &or_dash(status.commit.as_deref()));
    add("uptime s", &status.uptime_s.to_string());
    add("sequence", &status.sequence.to_string());
    add("disk full", &status.disk_full.to_string());

    if let Some(tls) = &status.tls {
        add("certificate", &format!("{}, expires {}", tls.fingerprint, or_dash(tls.expires.as_deref())));
    }
    if !status.evicted.is_empty() {
        add("evicted", &status.evicted.join(", "));
    }
    add("keys", &status.keys.join(", "));
    let counts: Vec<String> = status.members.iter().map(|(status, count)| format!("{count} {status}")).collect();
    add("members", &counts.join(", "));

    for scope in &status.scopes {
        let documents = counted(scope.documents, "document");
        add(&scope.scope, &format!("{documents}, {} deleted, root {}", scope.deleted, scope.root));
    }
    for queue in &status.queues {
        add(&format!("queue {}", queue.name), &format!("{} of {}", queue.depth, queue.limit));
    }
    for quarantined in &status.quarantined {
        add("quarantined", &format!("{} of {}", counted(quarantined.changes, "change"), quarantined.document));
    }
    print_table(shown)
}
