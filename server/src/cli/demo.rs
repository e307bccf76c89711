//! `knot demo`: a local cluster of server processes.

mod servers;
mod spaces;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use hyper::Method;
use indicatif::ProgressBar;
use knot_api::cluster::MemberList;
use knot_api::users::UserList;
use knot_node::storage::ADMIN_TOKEN_FILE;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use self::servers::{Demo, Server, shell_quote};
use super::client::{Client, ClientError};
use super::error::CliError;
use super::output::print_streamed;
use super::typed::{get, request};
use crate::config::parse_duration;

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot demo                          three servers until Ctrl-C
  knot demo --for 30s                exits after 30 s
  knot demo --nodes 5 --dir ./demo   keeps the data
  knot demo --json | head -1         URLs and paths for scripts";

const SPACE_COMMANDS: &str = "
With Docker or Podman, work in a container (see docs/spaces/spaces.md):

  knot user create ann --admin     # unless you have an account
  unset KNOT_TOKEN; knot login ann
  knot space create web --template alpine-example --start --wait
  knot space shell web";

const START_TIMEOUT: Duration = Duration::from_secs(60);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A clustered server offers the link 3 s after its start.
const SETUP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(50);
const ARRIVAL_POLL: Duration = Duration::from_millis(1);
const SUPERVISION_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `knot demo`.
#[derive(Args, Clone, Debug)]
pub struct DemoArgs {
    /// Exit after this duration, such as 30s or 5m
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration)]
    pub lasting: Option<Duration>,
    /// Number of servers
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=20))]
    pub nodes: u16,
    /// Keep the data in this folder
    #[arg(long, value_name = "PATH")]
    pub dir: Option<PathBuf>,
    /// Print JSON once the servers are up
    #[arg(long)]
    pub json: bool,
}

/// The document that the demo writes and watches.
#[derive(Serialize, Deserialize)]
struct HelloDocument {
    text: String,
}

/// Runs the demo.
pub fn main(args: &DemoArgs) -> Result<(), CliError> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(cannot("start the runtime"))?;
    runtime.block_on(run(args))
}

async fn run(args: &DemoArgs) -> Result<(), CliError> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(cannot("wait for Ctrl-C"))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(cannot("wait for SIGTERM"))?;
    // The servers have separate process groups and would outlive the terminal.
    let mut hangup = signal(SignalKind::hangup()).map_err(cannot("wait for SIGHUP"))?;

    let mut demo =
        Demo::prepare(args.dir.as_deref(), usize::from(args.nodes)).map_err(cannot("prepare the servers"))?;
    let signalled = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    };
    let outcome = tokio::select! {
        outcome = present(&mut demo, args) => outcome,
        () = signalled => Ok(()),
    };

    if args.dir.is_none() && outcome.is_ok() {
        spaces::remove(&demo.servers).await;
    }
    shut_down(&mut demo, args).await?;
    outcome
}

/// Starts the servers, prints how to use them, and keeps them until the demo's time is over.
async fn present(demo: &mut Demo, args: &DemoArgs) -> Result<(), CliError> {
    demo.spawn().map_err(cannot("start the servers"))?;
    let latencies = demonstrate(demo).await?;
    let setup_url = setup_url(demo).await?;
    if args.json {
        print_streamed(describe(demo, &latencies, setup_url.as_deref()))?;
    } else {
        print_streamed(overview(demo, &latencies, setup_url.as_deref(), args.lasting))?;
    }

    supervise(demo, args.lasting).await;
    Ok(())
}

/// Stops the servers. Removes their data only if it is in the demo's own temporary folder.
async fn shut_down(demo: &mut Demo, args: &DemoArgs) -> Result<(), CliError> {
    eprintln!("stopping {} servers", demo.servers.len());
    demo.stop().await;

    let Some(dir) = &args.dir else { return demo.remove().map_err(cannot("remove the demo's data")) };
    eprintln!("the data stays in {}; `knot demo --dir {}` reuses it", dir.display(), shell_quote(dir));
    Ok(())
}

fn cannot(what: &str) -> impl FnOnce(std::io::Error) -> CliError {
    let what = format!("cannot {what}");
    move |source| CliError::Io { what, source }
}

/// Waits for the cluster to form, writes a document, and returns how long that took to reach each server.
async fn demonstrate(demo: &mut Demo) -> Result<Vec<Duration>, CliError> {
    let progress = ProgressBar::new_spinner();
    progress.enable_steady_tick(Duration::from_millis(100));
    progress.set_message(format!("starting {} servers", demo.servers.len()));
    wait_until_joined(demo, &progress).await?;

    progress.set_message("writing a document");
    let latencies = measure_replication(demo).await?;
    progress.finish_and_clear();
    Ok(latencies)
}

/// The link that creates the first account. `None` if there are users.
async fn setup_url(demo: &Demo) -> Result<Option<String>, CliError> {
    let Some(first) = demo.servers.first() else { return Ok(None) };
    let deadline = Instant::now() + SETUP_TIMEOUT;
    while get::<UserList>(&first.client()?, "/api/users").await?.count == 0 {
        if let Some(url) = first.setup_url() {
            return Ok(Some(url));
        }
        if Instant::now() > deadline {
            eprintln!(
                "warning: {} printed no setup link; create an account with `knot user create NAME --admin`",
                first.name
            );
            break;
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(None)
}

fn overview(demo: &Demo, latencies: &[Duration], setup_url: Option<&str>, lasting: Option<Duration>) -> String {
    let mut lines = vec![format!("{} servers are up, each with its own database:\n", demo.servers.len())];
    for server in &demo.servers {
        lines.push(format!("  {:<8} zone {:<4} {}   pid {}", server.name, server.zone, server.url, server.pid()));
    }

    lines.push(format!("\nWrote `demo/hello` on {}:", demo.servers.first().map_or("", |server| &server.name)));
    for (server, took) in demo.servers.iter().zip(latencies) {
        lines.push(format!("  {:<8} shows it after {:.1} ms", server.name, took.as_secs_f64() * 1e3));
    }

    if let Some(url) = setup_url {
        lines.push(format!("\nTo use the web pages, create your admin account within one hour at\n  {url}"));
    }
    if let (Some(first), Some(last)) = (demo.servers.first(), demo.servers.last()) {
        lines.extend(suggested_commands(first, last));
    }
    lines.push(SPACE_COMMANDS.to_owned());
    lines.push(match lasting {
        Some(lasting) => format!("\nEnds in {lasting:?}, or with Ctrl-C."),
        None => "\nPress Ctrl-C to stop.".to_owned(),
    });
    lines.join("\n")
}

/// The lines that invite the user to write on the first server, and to read on the last.
fn suggested_commands(first: &Server, last: &Server) -> Vec<String> {
    let knot = std::env::current_exe().map_or_else(|_| "knot".to_owned(), |path| shell_quote(&path));
    let token_file = first.data_dir.join(ADMIN_TOKEN_FILE);
    vec![
        format!("\nThe admin token is in {}", token_file.display()),
        "\nTry in another terminal:\n".to_owned(),
        // A function, since the shell would reparse an alias.
        format!("  knot() {{ {knot} \"$@\"; }}"),
        format!("  export KNOT_SERVER={} KNOT_TOKEN=$(cat {})\n", first.url, shell_quote(&token_file)),
        r#"  knot doc put users/ann '{"name": "Ann", "team": {"city": "Perth"}}'"#.to_owned(),
        format!("  knot doc get users/ann --server {}", last.url),
        "  knot doc watch users".to_owned(),
        "  knot cluster members".to_owned(),
        format!("  kill -9 {}", last.pid()),
    ]
}

/// The overview for `--json`.
fn describe(demo: &Demo, latencies: &[Duration], setup_url: Option<&str>) -> Value {
    let server = |(server, took): (&Server, &Duration)| {
        json!({
            "name": server.name,
            "zone": server.zone,
            "url": server.url,
            "pid": server.pid(),
            "config": server.config().display().to_string(),
            "shown_after_ms": took.as_secs_f64() * 1e3,
        })
    };
    let token_file = demo.servers.first().map(|first| first.data_dir.join(ADMIN_TOKEN_FILE).display().to_string());
    json!({
        "dir": demo.dir.display().to_string(),
        "token_file": token_file,
        "setup_url": setup_url,
        "servers": demo.servers.iter().zip(latencies).map(server).collect::<Vec<_>>(),
    })
}

/// Waits until every server sees all servers alive.
async fn wait_until_joined(demo: &mut Demo, progress: &ProgressBar) -> Result<(), CliError> {
    let deadline = Instant::now() + START_TIMEOUT;
    let wanted = demo.servers.len();
    loop {
        demo.ensure_running().map_err(CliError::Usage)?;
        let mut joined = 0;
        for server in &demo.servers {
            let alive = get::<MemberList>(&server.client()?, "/api/cluster?status=alive").await;
            joined += usize::from(alive.is_ok_and(|alive| alive.total == wanted));
        }
        progress.set_message(format!("{joined} of {wanted} servers have joined"));

        if joined == wanted {
            return Ok(());
        }
        if Instant::now() > deadline {
            let logs = demo.dir.display();
            return Err(CliError::Usage(format!(
                "the servers did not find each other in {START_TIMEOUT:?}; see {logs}/*/log"
            )));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Returns the write's latency, then its arrival time on each other server.
async fn measure_replication(demo: &Demo) -> Result<Vec<Duration>, CliError> {
    let Some(first) = demo.servers.first() else { return Ok(Vec::new()) };
    let path = "/api/documents/demo/hello";
    let text = format!("hello from {}, run {}", first.name, std::process::id());
    let start = Instant::now();
    let ask = request(Method::PUT, path, &HelloDocument { text: text.clone() })?;
    let client = first.client()?;

    let waiters = demo.servers.get(1..).unwrap_or_default();
    let mut watching = tokio::task::JoinSet::new();
    for (at, server) in waiters.iter().enumerate() {
        let client = server.client()?;
        let text = text.clone();
        watching.spawn(async move { (at, arrival(&client, path, &text, start).await) });
    }

    client.ask(ask).await?;
    let mut took = vec![start.elapsed(); demo.servers.len()];
    while let Some(Ok((at, arrived))) = watching.join_next().await {
        if let Some(took) = took.get_mut(at + 1) {
            *took = arrived?;
        }
    }
    Ok(took)
}

/// Polls until the server has the document with this text. Returns the time since `start`.
async fn arrival(client: &Client, path: &str, text: &str, start: Instant) -> Result<Duration, CliError> {
    loop {
        match get::<HelloDocument>(client, path).await {
            Ok(hello) if hello.text == text => return Ok(start.elapsed()),
            _ if start.elapsed() <= REPLICATION_TIMEOUT => tokio::time::sleep(ARRIVAL_POLL).await,
            Ok(_) => return Err(CliError::NotSo("a server still has the document of an earlier run".to_owned())),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Reports the servers that exit, until `lasting` is over.
async fn supervise(demo: &mut Demo, lasting: Option<Duration>) {
    let began = Instant::now();
    loop {
        tokio::time::sleep(SUPERVISION_INTERVAL).await;
        for message in demo.take_exit_messages() {
            eprintln!("{message}");
        }
        if lasting.is_some_and(|lasting| began.elapsed() >= lasting) {
            return;
        }
    }
}

impl Server {
    fn client(&self) -> Result<Client, ClientError> {
        Client::new(&self.url, Some(&self.token), Vec::new())
    }
}
