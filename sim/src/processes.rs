//! Level 3: real `knot` processes in network namespaces, routed through level 1's links.
//!
//! Runs take real time and are not deterministic. Unsynced writes are never lost, and all servers share a clock.
//! Clients, checks and the fault schedule are shared with level 2.

mod machine;
mod namespaces;
mod packet;
mod play;
mod router;
#[cfg(feature = "l2")]
pub(crate) mod swarm;
mod unready;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use knot_engine::Instant;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use self::machine::Machine;
use self::namespaces::{Namespaces, address};
use self::play::{Stage, Task};
use self::router::{Router, Routes, SharedRoutes};
use self::unready::At;
pub use self::unready::Unready;
use crate::blackbox::{self, CLUSTER_PORT, Findings, HTTP_PORT, Transport};
use crate::primitives::shared::Shared;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::scenario::level::Level;

/// The environment variable that selects the binary.
pub const BINARY_VARIABLE: &str = "KNOT_BINARY";

/// Returns the binary: [`BINARY_VARIABLE`], or `knot` beside this program.
///
/// # Errors
/// If the binary, `setpriv` or namespaces are unavailable.
pub fn ready() -> Result<PathBuf, Unready> {
    let beside = || std::env::current_exe().unwrap_or_default().with_file_name("knot");
    let binary = std::env::var_os(BINARY_VARIABLE).map_or_else(beside, PathBuf::from);
    if !binary.is_file() {
        return Err(Unready::NoBinary(binary));
    }
    let setpriv = Command::new("setpriv").args(["--pdeathsig", "KILL", "true"]).output();
    let setpriv = setpriv.map_err(|error| Unready::NoSetpriv(error.to_string()))?;
    if !setpriv.status.success() {
        return Err(Unready::NoSetpriv(String::from_utf8_lossy(&setpriv.stderr).trim().to_owned()));
    }
    drop(Namespaces::new(0)?);
    std::path::absolute(&binary).at_path(&binary)
}

/// Runs a scenario. Data and logs are kept if the run fails.
///
/// # Errors
/// If the host fails.
///
/// # Panics
/// If the scenario is [unsupported](Level::cannot_play).
pub fn run(scenario: Scenario, binary: &Path) -> Result<Report, Unready> {
    let missing = Level::Processes.cannot_play(&scenario);
    assert!(missing.is_empty(), "level 3 does not play {}", missing.join(", "));
    let run =
        Run { binaries: vec![binary.to_owned(); scenario.nodes.len()], settings: String::new(), leaves: Vec::new() };
    let played = Arc::new(scenario.clone().expanded());
    run_clients(
        scenario,
        &run,
        |report| report,
        |report| report,
        |transport, findings, _| blackbox::clients(transport, played, findings, None),
    )
}

/// What the machines of a run need beside the scenario.
struct Run {
    /// By node.
    binaries: Vec<PathBuf>,
    /// Lines for `[server]`.
    settings: String,
    /// They start once they are configured.
    leaves: Vec<usize>,
}

/// `judge` completes the report, and `report_of` finds it again.
fn run_clients<T, F: Future<Output = ()>>(
    scenario: Scenario,
    run: &Run,
    judge: impl FnOnce(Report) -> T,
    report_of: fn(&mut T) -> &mut Report,
    clients: impl FnOnce(Namespaced, Shared<Findings>, mpsc::UnboundedSender<Task>) -> F + Send,
) -> Result<T, Unready> {
    let scenario = Arc::new(scenario.expanded());
    let namespaces = Namespaces::new(scenario.nodes.len())?;
    let within = std::env::temp_dir();
    let folder = tempfile::Builder::new().prefix("knot-sim-").tempdir_in(&within).at_path(&within)?.keep();
    // Entering a namespace affects the whole thread, so use a new one.
    let ran = std::thread::scope(|scope| {
        let run = scope.spawn(|| {
            namespaces.enter_as_client()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().at("the runtime")?;
            runtime.block_on(play_out(&scenario, run, (&namespaces, &folder), clients))
        });
        let panicked = |panic: &_| Report::panicked(scenario.seed, scenario.nodes.len(), panic);
        run.join().unwrap_or_else(|panic| Ok(panicked(panic.as_ref())))
    });
    let mut judged = judge(ran.map_err(|why| Unready::BrokeOff { why: Box::new(why), folder: folder.clone() })?);
    let report = report_of(&mut judged);
    if report.violations.is_empty() {
        std::fs::remove_dir_all(&folder).at_path(&folder)?;
    } else {
        report.left_behind = Some(folder);
    }
    Ok(judged)
}

async fn play_out<F: Future<Output = ()>>(
    scenario: &Arc<Scenario>,
    run: &Run,
    (namespaces, folder): (&Namespaces, &Path),
    clients: impl FnOnce(Namespaced, Shared<Findings>, mpsc::UnboundedSender<Task>) -> F,
) -> Result<Report, Unready> {
    let machines: Result<Vec<Machine>, Unready> = (0..scenario.nodes.len())
        .map(|node| {
            let home = folder.join(&scenario.nodes[node].name);
            let at = |node: usize| address(node).to_string();
            let data = machine::data_setting(&home) + &run.settings;
            let config = blackbox::config(scenario, node, &format!("{}:{CLUSTER_PORT}", at(node)), at, &data);
            Machine::new(&run.binaries[node], namespaces.name(node), home, &config)
        })
        .collect();
    let routes = SharedRoutes::new(Routes::new(scenario));
    let mut router = Router::start(namespaces.lines()?, &routes);
    let findings = Shared::new(Findings::default());
    let (orders, tasks) = mpsc::unbounded_channel();
    let mut stage = Stage::new(scenario, machines?, routes.clone(), findings.clone(), &run.leaves);
    let (is_done, done) = tokio::sync::oneshot::channel();
    let clients = async {
        clients(Namespaced(routes.clone()), findings.clone(), orders).await;
        drop(is_done);
        std::future::pending().await
    };
    tokio::select! {
        played = stage.play(done, tasks) => played?,
        () = clients => {}
        broken = router.broken() => return Err(broken),
    }
    let elapsed = routes.get().now().since(Instant::ZERO);
    let recording = std::mem::take(&mut routes.get().recording);
    stage.stop_all().await?;
    let found = std::mem::take(&mut *findings.get());
    let mut report = blackbox::report(scenario, found, (Ok(()), elapsed), recording);
    let routes = routes.get();
    if let Some(leak) = routes.leak() {
        blackbox::report_leak(&mut report, leak);
    }
    [report.counts.datagrams, report.counts.datagrams_lost] = routes.counts();
    report.counts.drops.extend(routes.drops().map(|(why, count)| (why.to_owned(), count)));
    report.counts.crashes = stage.crashes;
    Ok(report)
}

#[derive(Clone, Debug)]
struct Namespaced(SharedRoutes);

impl Transport for Namespaced {
    type Stream = TcpStream;

    fn now(&self) -> Instant {
        self.0.get().now()
    }

    async fn connect(&self, node: usize) -> io::Result<TcpStream> {
        TcpStream::connect((address(node), HTTP_PORT)).await
    }
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);
