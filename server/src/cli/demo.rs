//! `knot demo`: a local cluster of server processes.

mod servers;
mod spaces;

use std::io::Write as _;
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

const START_TIMEOUT: Duration = Duration::from_secs(60);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A clustered server offers the link 3 s after its start.
const SETUP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(50);
const WATCH: Duration = Duration::from_millis(1);
const WATCHDOG: Duration = Duration::from_millis(500);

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
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(io("start the runtime"))?;
    runtime.block_on(run(args))
}

async fn run(args: &DemoArgs) -> Result<(), CliError> {
    let mut interrupt = signal(SignalKind::interrupt()).map_err(io("wait for Ctrl-C"))?;
    let mut terminate = signal(SignalKind::terminate()).map_err(io("wait for SIGTERM"))?;
    // The servers have separate process groups and would outlive the terminal.
    let mut hangup = signal(SignalKind::hangup()).map_err(io("wait for SIGHUP"))?;
    let mut demo = Demo::prepare(args.dir.as_deref(), usize::from(args.nodes)).map_err(io("prepare the servers"))?;
    let signalled = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    };
    let shown = async {
        demo.spawn().map_err(io("start the servers"))?;
        let latencies = show(&mut demo).await?;
        let setup_url = setup_url(&demo).await?;
        if args.json {
            print_streamed(describe(&demo, &latencies, setup_url.as_deref()))?;
        } else {
            print_streamed(overview(&demo, &latencies, setup_url.as_deref(), args.lasting))?;
        }
        supervise(&mut demo, args.lasting).await;
        Ok(())
    };
    let outcome = tokio::select! {
        outcome = shown => outcome,
        () = signalled => Ok(()),
    };
    if args.dir.is_none() && outcome.is_ok() {
        spaces::remove(&demo.servers).await;
    }
    // The terminal may be closed, and the servers must still stop.
    let _ = writeln!(std::io::stderr(), "stopping {} servers", demo.servers.len());
    demo.stop().await;
    match &args.dir {
        Some(dir) => {
            let _ = writeln!(
                std::io::stderr(),
                "the data stays in {}; `knot demo --dir {}` reuses it",
                dir.display(),
                shell_quote(dir)
            );
        }
        None => demo.remove().map_err(io("remove the demo's data"))?,
    }
    outcome
}

fn io(what: &str) -> impl FnOnce(std::io::Error) -> CliError {
    let what = format!("cannot {what}");
    move |source| CliError::Io { what, source }
}

async fn show(demo: &mut Demo) -> Result<Vec<Duration>, CliError> {
    let progress = ProgressBar::new_spinner();
    progress.enable_steady_tick(Duration::from_millis(100));
    progress.set_message(format!("starting {} servers", demo.servers.len()));
    join(demo, &progress).await?;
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
    let mut text = format!("{} servers are up, each with its own database:\n\n", demo.servers.len());
    let mut line = |line: std::fmt::Arguments<'_>| text.push_str(&format!("{line}\n"));
    for server in &demo.servers {
        line(format_args!("  {:<8} zone {:<4} {}   pid {}", server.name, server.zone, server.url, server.pid()));
    }
    line(format_args!("\nWrote `demo/hello` on {}:", demo.servers.first().map_or("", |server| &server.name)));
    for (server, took) in demo.servers.iter().zip(latencies) {
        line(format_args!("  {:<8} shows it after {:.1} ms", server.name, took.as_secs_f64() * 1e3));
    }
    if let Some(url) = setup_url {
        line(format_args!("\nTo use the web pages, create your admin account within one hour at\n  {url}"));
    }
    if let (Some(first), Some(last)) = (demo.servers.first(), demo.servers.last()) {
        let knot = std::env::current_exe().map_or_else(|_| "knot".to_owned(), |path| shell_quote(&path));
        let token_file = first.data_dir.join(ADMIN_TOKEN_FILE);
        line(format_args!("\nThe admin token is in {}", token_file.display()));
        line(format_args!("\nTry in another terminal:\n"));
        // A function, since the shell would reparse an alias.
        line(format_args!("  knot() {{ {knot} \"$@\"; }}"));
        line(format_args!("  export KNOT_SERVER={} KNOT_TOKEN=$(cat {})\n", first.url, shell_quote(&token_file)));
        line(format_args!("  knot doc put users/ann '{{\"name\": \"Ann\", \"team\": {{\"city\": \"Perth\"}}}}'"));
        line(format_args!("  knot doc get users/ann --server {}", last.url));
        line(format_args!("  knot doc watch users"));
        line(format_args!("  knot cluster members"));
        line(format_args!("  kill -9 {}", last.pid()));
    }
    line(format_args!("\nWith Docker or Podman, work in a container (see docs/spaces/spaces.md):\n"));
    line(format_args!("  knot user create ann --admin     # unless you have an account"));
    line(format_args!("  unset KNOT_TOKEN; knot login ann"));
    line(format_args!("  knot space create web --template alpine-example --start --wait"));
    line(format_args!("  knot space shell web"));
    match lasting {
        Some(lasting) => text.push_str(&format!("\nEnds in {lasting:?}, or with Ctrl-C.")),
        None => text.push_str("\nPress Ctrl-C to stop."),
    }
    text
}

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

async fn join(demo: &mut Demo, progress: &ProgressBar) -> Result<(), CliError> {
    let deadline = Instant::now() + START_TIMEOUT;
    let wanted = demo.servers.len();
    loop {
        demo.check().map_err(CliError::Usage)?;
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
    let (client, waiters) = (first.client()?, demo.servers.get(1..).unwrap_or_default());
    let mut watching = tokio::task::JoinSet::new();
    for (at, server) in waiters.iter().enumerate() {
        let (client, text) = (server.client()?, text.clone());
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

async fn arrival(client: &Client, path: &str, text: &str, start: Instant) -> Result<Duration, ClientError> {
    loop {
        match get::<HelloDocument>(client, path).await {
            Ok(hello) if hello.text == text => return Ok(start.elapsed()),
            Err(error) if start.elapsed() > REPLICATION_TIMEOUT => return Err(error),
            Ok(_) | Err(_) => tokio::time::sleep(WATCH).await,
        }
    }
}

async fn supervise(demo: &mut Demo, lasting: Option<Duration>) {
    let end = lasting.map(|lasting| tokio::time::Instant::now() + lasting);
    loop {
        tokio::time::sleep(WATCHDOG).await;
        for message in demo.gone() {
            let _ = writeln!(std::io::stderr(), "{message}");
        }
        if end.is_some_and(|end| tokio::time::Instant::now() >= end) {
            return;
        }
    }
}

impl Server {
    fn client(&self) -> Result<Client, ClientError> {
        Client::new(&self.url, Some(&self.token), Vec::new())
    }
}
