//! `knot wait`: polls until the servers are ready, or with `--in-sync` until they hold each other's earlier writes.
//!
//! New writes may keep arriving, so the command does not wait for equal roots now. A server reports two ages for each
//! peer, and a leaf reports them for its origin:
//!
//! | Field | Says that this long ago |
//! |---|---|
//! | `agreed_ms_ago` | the two were known to hold the same data |
//! | `confirmed_ms_ago` | each had taken only writes that the other holds by now |
//!
//! A peer has *confirmed* once the second moment lies after the start of the wait. After 3 s of waiting, a
//! `confirmed_ms_ago` of 1,000 thus suffices, and one of 4,000 does not. The first moment counts only for an earlier
//! release, and with a margin for the delay of reports, because a stalled stream hides the peer's later writes from it.
//!
//! Members that are down cannot confirm. The command still waits while the server knows that it is behind one of them.
//!
//! A server of a large cluster is connected only to some members, its *neighbours*. The command asks it to connect to
//! the others, some at a time, and remembers which have confirmed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use hyper::{Method, StatusCode};
use knot_api::cluster::{Completeness, PeerSync, SyncQuery, SyncStatus};
use knot_api::leaves::LeafStatus;
use serde_json::json;

use super::client::{Ask, Client, ClientArgs, ClientError};
use super::error::CliError;
use super::output::{print, printable};
use super::typed::{Received, get};
use crate::config::parse_duration;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot wait --timeout 30s
  knot wait --in-sync
  knot wait --in-sync --all --servers 3
With several URLs in --server, it waits for each. After the timeout, the exit code is 1.
Heavy writing on several servers at once can prevent --in-sync from ending.";

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
/// A server rounds the ages that it reports down, so each may be this much too low.
const ROUNDING: Duration = Duration::from_millis(1);
/// A peer that is not asked may take this long to report a write.
const REPORT_DELAY: Duration = Duration::from_millis(2_500);
/// A server may take this long to announce a write to its leaves.
const ANNOUNCE_DELAY: Duration = Duration::from_millis(500);
/// A server that has just fetched a live member's writes usually has their proof within this time.
const PROOF_DELAY: Duration = Duration::from_secs(3);
/// The wait for that proof ends this long before the timeout, because the servers are in sync without it.
const PROOF_MARGIN: Duration = Duration::from_secs(1);
/// In larger clusters a server may be connected to its neighbours only.
const MESH_SERVERS_MAX: usize = 23;
/// The least time between two requests that make a server connect to members.
const CONNECT_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub(super) struct WaitArgs {
    /// Also wait until the server and its live peers, or a leaf and its server, hold each other's earlier writes
    #[arg(long)]
    in_sync: bool,
    /// Include all zones, and members that are down
    #[arg(long, requires = "in_sync")]
    all: bool,
    /// Minimum number of live servers [default: 2 in a cluster]
    #[arg(long, value_name = "COUNT", requires = "in_sync")]
    servers: Option<usize>,
    /// How long to wait
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

/// What the wait has learnt from one URL.
#[derive(Default)]
struct Comparison {
    /// The ids of the peers that have held the same data since the wait began, by the id of the server that says so.
    /// Behind a balancer, several servers answer at one URL.
    confirmed: BTreeMap<String, BTreeSet<String>>,
    /// The ids of some live peers that have not confirmed to the last server.
    wanted: Vec<String>,
    /// When the server was last asked to connect to the wanted peers.
    connected_at: Option<Instant>,
    /// Since when the command has waited only for the server's proof that it is complete.
    unproved_since: Option<Instant>,
}

/// One server's view of its peers, and the ids of those that have confirmed to it.
struct ServerProgress {
    view: Received<SyncStatus>,
    confirmed: BTreeSet<String>,
}

pub(super) async fn run(args: &WaitArgs) -> Result<(), CliError> {
    let started = Instant::now();
    let mut reason = "the server has not answered".to_owned();
    let outcome = tokio::time::timeout(args.timeout, poll_until_done(args, started, &mut reason)).await;
    let goal = if args.in_sync { "in sync" } else { "ready" };
    outcome.map_err(|_| CliError::NotSo(format!("not {goal} after {:?}: {reason}", args.timeout)))??;

    let waited_s = started.elapsed().as_secs_f64();
    if args.client.json {
        return print(json!({"status": goal, "waited_s": waited_s}));
    }
    print(format_args!("{goal} after {waited_s:.1} s"))
}

/// Polls until nothing is pending. It keeps the latest reason to wait in `reason`, for the message after a timeout.
async fn poll_until_done(args: &WaitArgs, started: Instant, reason: &mut String) -> Result<(), CliError> {
    let mut reported_at = started;
    let mut comparisons = BTreeMap::new();
    loop {
        *reason = match pending(args, started, &mut comparisons).await {
            Ok(None) => return Ok(()),
            Ok(Some(reason)) => printable(&reason),
            Err(CliError::Client(error)) if is_transient(&error) => error.to_string(),
            Err(error) => return Err(error),
        };

        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            eprintln!("waiting: {reason}");
        }
        tokio::time::sleep(POLL).await;
    }
}

fn is_transient(error: &ClientError) -> bool {
    // A starting server may still replace its certificate.
    matches!(error, ClientError::Unreachable { .. } | ClientError::Untrusted { .. })
        || matches!(error, ClientError::Refused { status, .. } if status.is_server_error())
}

/// Returns the reason to keep waiting, if there is one. `comparisons` has an entry for each URL.
async fn pending(
    args: &WaitArgs,
    started: Instant,
    comparisons: &mut BTreeMap<String, Comparison>,
) -> Result<Option<String>, CliError> {
    if let Some(reason) = readiness_pending(args).await? {
        return Ok(Some(reason));
    }
    if !args.in_sync {
        return Ok(None);
    }

    let waited = started.elapsed();
    let mut servers = Vec::new();
    for client in Client::for_starting_server(&args.client)?.each() {
        let comparison = comparisons.entry(client.url().to_owned()).or_default();
        let view = view(&client, &comparison.take_query()).await;

        // A leaf's user needs no permission to see the cluster, so an error can come from a leaf too.
        let may_be_leaf = !view.as_ref().is_ok_and(|view| view.clustered);
        if may_be_leaf && let Some(leaf) = leaf_status(&client).await? {
            if let Some(reason) = leaf_pending(args, &client, &leaf, waited).await? {
                return Ok(Some(reason));
            }
            continue;
        }

        let view = view?;
        let confirmed = comparison.update(&view, waited).clone();
        let may_wait = waited + PROOF_MARGIN < args.timeout;
        if may_wait && peers_pending(args, &view, &confirmed).is_none() && comparison.awaits_proof(&view) {
            return Ok(Some("the server is checking that it has all writes".to_owned()));
        }
        servers.push(ServerProgress { view, confirmed });
    }
    cluster_pending(args, &servers)
}

/// Returns the progress of the first server that is not ready, or its error if it reports no progress.
async fn readiness_pending(args: &WaitArgs) -> Result<Option<String>, CliError> {
    // Each poll builds new clients, because a first start creates the token and the certificate.
    for client in Client::anonymous(&args.client)?.each() {
        let Err(error) = client.ask(Ask::new(Method::GET, "/readyz".to_owned())).await else { continue };
        let has_answered = matches!(error, ClientError::Refused { .. });
        if has_answered && let Some(progress) = catch_up_progress(args, client.url()).await {
            return Ok(Some(progress));
        }
        return Err(error.into());
    }
    Ok(None)
}

fn cluster_pending(args: &WaitArgs, servers: &[ServerProgress]) -> Result<Option<String>, CliError> {
    if let Some(reason) = servers.iter().find_map(|server| peers_pending(args, &server.view, &server.confirmed)) {
        return Ok(Some(reason));
    }

    if args.all {
        ensure_covered(servers)?;
    }
    if servers.iter().any(|server| compares_only_neighbours(&server.view)) {
        eprintln!("warning: an earlier release has compared itself only with its neighbours");
    }

    let scopes = servers.iter().flat_map(|server| &server.view.completeness);
    let unconfirmed: BTreeSet<&String> = scopes.flat_map(|scope| &scope.unconfirmed).collect();
    for name in unconfirmed {
        eprintln!("warning: no live server is known to have the last writes of {}", printable(name));
    }
    Ok(None)
}

/// The progress of a server that is not ready yet. It needs a token that the server knows already.
async fn catch_up_progress(args: &WaitArgs, url: &str) -> Option<String> {
    let client =
        Client::for_starting_server(&args.client).ok()?.each().into_iter().find(|client| client.url() == url)?;
    Some(format!("catching up ({})", view(&client, "").await.ok()?.catch_up.as_ref()?))
}

/// Returns `None` if the server does not answer as a leaf.
async fn leaf_status(client: &Client) -> Result<Option<Received<LeafStatus>>, CliError> {
    match get::<LeafStatus>(client, "/api/leaf").await {
        Ok(leaf) => Ok(Some(leaf)),
        Err(error) if is_transient(&error) => Err(error.into()),
        Err(_) => Ok(None),
    }
}

async fn leaf_pending(
    args: &WaitArgs,
    client: &Client,
    leaf: &LeafStatus,
    waited: Duration,
) -> Result<Option<String>, CliError> {
    if args.all || args.servers.is_some() {
        return Err(CliError::Usage(format!("{} is a leaf: --all and --servers count cluster members", client.url())));
    }

    if !is_leaf_in_sync(leaf, waited) {
        if leaf.connected {
            // This only hastens the next ping, so a read-only token may fail here.
            let _ = client.ask(Ask::new(Method::POST, "/api/leaf/retry".to_owned())).await;
        }
        return Ok(Some(match &leaf.problem {
            _ if leaf.synced => "the cluster has not answered the leaf".to_owned(),
            Some(problem) => problem.error.clone(),
            None => format!("the leaf is syncing; changes waiting: {}", leaf.waiting),
        }));
    }

    match leaf.refused {
        0 => Ok(None),
        count => Err(CliError::NotSo(format!(
            "not in sync: changes that the cluster refused: {count}; see `knot leaf refused`"
        ))),
    }
}

fn is_leaf_in_sync(leaf: &LeafStatus, waited: Duration) -> bool {
    if is_since_start(leaf.confirmed_ms_ago, ANNOUNCE_DELAY, waited) {
        return true;
    }

    // Release 4847fd2 reports neither age, so `synced` must suffice there.
    leaf.synced && leaf.agreed_ms_ago.is_none_or(|ms_ago| is_since_start(ms_ago, ANNOUNCE_DELAY, waited))
}

/// Whether an agreement came at least `delay` after the wait began, so that it covers all earlier writes.
fn is_since_start(ms_ago: Option<u64>, delay: Duration, waited: Duration) -> bool {
    ms_ago.is_some_and(|ms| Duration::from_millis(ms) + delay <= waited)
}

async fn view(client: &Client, query: &str) -> Result<Received<SyncStatus>, CliError> {
    match get(client, &format!("/api/cluster/sync{query}")).await {
        Ok(view) => Ok(view),
        Err(ClientError::Refused { status: StatusCode::NOT_FOUND, .. }) => {
            Err(CliError::Usage(format!("{} runs an earlier release: ask an upgraded server", client.url())))
        }
        Err(error) => Err(error.into()),
    }
}

impl Comparison {
    /// Whether the server cannot tell yet if it has the writes of a live member, and soon may.
    fn awaits_proof(&mut self, view: &SyncStatus) -> bool {
        let is_live = |name: &String| view.peers.iter().any(|peer| peer.name == *name && !peer.down);
        let mut unconfirmed = view.completeness.iter().flat_map(|scope| &scope.unconfirmed);
        unconfirmed.any(is_live) && self.unproved_since.get_or_insert_with(Instant::now).elapsed() < PROOF_DELAY
    }

    /// Returns the query that makes the server connect to the wanted peers, or an empty one if that is not due.
    fn take_query(&mut self) -> String {
        if self.wanted.is_empty() || self.connected_at.is_some_and(|at| at.elapsed() < CONNECT_INTERVAL) {
            return String::new();
        }
        self.connected_at = Some(Instant::now());
        format!("?connect={}", self.wanted.join(","))
    }

    /// Returns the peers that have confirmed to the server of `view`.
    fn update(&mut self, view: &SyncStatus, waited: Duration) -> &BTreeSet<String> {
        let has_agreed = |peer: &&PeerSync| {
            is_since_start(peer.confirmed_ms_ago, ROUNDING, waited)
                || (!peer.can_confirm && is_since_start(peer.agreed_ms_ago, REPORT_DELAY, waited))
        };
        let confirmed = self.confirmed.entry(view.id.clone()).or_default();
        confirmed.extend(view.peers.iter().filter(has_agreed).map(|peer| peer.id.clone()));

        // `connects` is false for an earlier release, which cannot connect to a member on request.
        let unconfirmed = view.peers.iter().filter(|peer| view.connects && !peer.down && !confirmed.contains(&peer.id));
        self.wanted = unconfirmed.take(SyncQuery::CONNECT_MAX).map(|peer| peer.id.clone()).collect();
        confirmed
    }
}

fn live_servers(view: &SyncStatus) -> usize {
    1 + view.peers.iter().filter(|peer| !peer.down).count()
}

/// Whether the server is in a large cluster, and runs a release that cannot connect to other members on request.
fn compares_only_neighbours(view: &SyncStatus) -> bool {
    !view.connects && live_servers(view) > MESH_SERVERS_MAX && view.peers.iter().any(|peer| peer.connected)
}

/// Describes the peers that one server still waits for, or returns `None` if there are none.
fn peers_pending(args: &WaitArgs, view: &SyncStatus, confirmed: &BTreeSet<String>) -> Option<String> {
    let ignores_unconnected = compares_only_neighbours(view);
    let mut problems: Vec<String> = Vec::new();
    for peer in &view.peers {
        let problem = if peer.down {
            args.all.then_some("is down")
        } else if confirmed.contains(&peer.id) {
            None
        } else if peer.connected {
            Some("has not confirmed the same data")
        } else {
            (!ignores_unconnected).then_some("is not connected")
        };
        if let Some(problem) = problem {
            problems.push(format!("{} {problem}", peer.name));
        }
    }

    for scope in view.completeness.iter().filter(|scope| scope.state == Completeness::Behind) {
        let source = if scope.behind.is_empty() { "its cluster".to_owned() } else { scope.behind.join(", ") };
        let amounts = if scope.missing.is_empty() { String::new() } else { format!(" ({})", scope.describe_missing()) };
        problems.push(format!("the server is behind {source} in {}{amounts}", scope.scope));
    }

    // A new server knows no peers until it has joined.
    let wanted = args.servers.unwrap_or(if view.clustered { 2 } else { 1 });
    let live = live_servers(view);
    if live < wanted {
        problems.push(format!("{live} of {wanted} servers alive (see --servers)"));
    }
    if problems.is_empty() {
        return None;
    }

    if let Some(progress) = &view.catch_up {
        problems.insert(0, format!("catching up ({progress})"));
    }
    Some(problems.join(", "))
}

/// Fails unless all data of every member was compared. A server compares only its own scopes, and only with the peers
/// that have confirmed.
fn ensure_covered(servers: &[ServerProgress]) -> Result<(), CliError> {
    let mut covered = BTreeSet::new();
    for ServerProgress { view, confirmed } in servers {
        // The only server of a zone has no peer with which to compare that zone's documents.
        let is_alone = |peer: &PeerSync| view.peers.iter().filter(|other| other.zone == peer.zone).count() == 1;
        let compared =
            view.peers.iter().filter(|peer| confirmed.contains(&peer.id) && (peer.zone == view.zone || is_alone(peer)));
        covered.extend(compared.map(|peer| &peer.id).chain([&view.id]));
    }

    match servers.iter().flat_map(|server| &server.view.peers).find(|peer| !covered.contains(&peer.id)) {
        Some(PeerSync { name, zone, .. }) => Err(CliError::Usage(printable(&format!(
            "cannot compare all data of {name} in zone {zone} from here: add its URL to --server"
        )))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use knot_api::build;

    use super::*;

    #[test]
    fn servers_behind_one_url_do_not_share_their_confirmations() {
        let peer = |id: &str, confirmed_ms_ago| build!(PeerSync { id: id.to_owned(), confirmed_ms_ago });
        let view = |id: &str, peers| build!(SyncStatus { id: id.to_owned(), peers, connects: true });
        let (mut comparison, waited) = (Comparison::default(), Duration::from_secs(1));
        comparison.update(&view("a", vec![peer("b", None), peer("c", Some(0))]), waited);
        let confirmed = comparison.update(&view("d", vec![peer("b", Some(0)), peer("c", None)]), waited);
        assert_eq!(Vec::from_iter(confirmed), ["b"]);
        assert_eq!(comparison.take_query(), "?connect=c");
    }

    #[test]
    fn an_old_report_confirms_only_a_peer_that_cannot_be_asked() {
        let peer = |id: &str, can_confirm| build!(PeerSync { id: id.to_owned(), agreed_ms_ago: Some(0), can_confirm });
        let view = build!(SyncStatus { peers: vec![peer("stalled", true), peer("earlier", false)] });
        let mut comparison = Comparison::default();
        assert_eq!(Vec::from_iter(comparison.update(&view, 2 * REPORT_DELAY)), ["earlier"]);
    }
}
