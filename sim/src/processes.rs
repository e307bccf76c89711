//! Level 3: real `knot` processes in network namespaces, routed through level 1's links.
//!
//! Runs take real time and are not deterministic. Unsynced writes are never lost, and all servers share a clock.
//! Clients, checks and the fault schedule are shared with level 2.

mod namespaces;
mod packet;
mod play;
mod router;
pub(crate) mod swarm;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use knot_engine::Instant;
use tokio::sync::mpsc;

use self::namespaces::{Namespaces, address};
use self::play::{Supervisor, Task};
use self::router::{Router, Routes, SharedRoutes};
use crate::harness::{self, CLUSTER_PORT, Findings, TOKEN};
use crate::machine::unready::IoContext;
pub use crate::machine::unready::Unready;
use crate::machine::{self, Launch, Machine};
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

    // Only an attempt tells whether this user may create namespaces.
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

    Ok(swarm::run(&crate::swarm::draw::plain(scenario), binary)?.report)
}

/// What the machines of a run need beside the scenario.
struct MachineSetup {
    /// The binary of each machine.
    binaries: Vec<PathBuf>,
    /// More lines for the table `[server]`.
    settings: String,
    /// The machines that start only once the operator has configured them as leaves.
    leaves: Vec<usize>,
}

/// A run whose processes have ended. The caller can add violations, and then calls [`clean_up`].
struct FinishedRun {
    report: Report,
    /// The folder with the data and the logs of all machines.
    folder: PathBuf,
}

/// Creates the namespaces and the folder, and runs the scenario with the future that `clients` returns.
fn run_clients<F: Future<Output = ()>>(
    scenario: Scenario,
    setup: &MachineSetup,
    clients: impl FnOnce(SharedRoutes, Shared<Findings>, mpsc::UnboundedSender<Task>) -> F + Send,
) -> Result<FinishedRun, Unready> {
    let scenario = Arc::new(scenario.expanded());
    let namespaces = Namespaces::new(scenario.nodes.len())?;
    let within = std::env::temp_dir();
    let folder = tempfile::Builder::new().prefix("knot-sim-").tempdir_in(&within).at_path(&within)?.keep();

    // Entering a namespace affects the whole thread, so use a new one.
    let ran = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            namespaces.enter_as_client()?;
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().at("the runtime")?;
            runtime.block_on(play_out(&scenario, setup, &namespaces, &folder, clients))
        });
        let panicked = |panic: &_| Report::panicked(scenario.seed, scenario.nodes.len(), panic);
        thread.join().unwrap_or_else(|panic| Ok(panicked(panic.as_ref())))
    });

    match ran {
        Ok(report) => Ok(FinishedRun { report, folder }),
        Err(why) => Err(Unready::BrokeOff { why: Box::new(why), folder }),
    }
}

/// Deletes the folder of a run that has passed. A failed run keeps it as evidence, and the report names it.
fn clean_up(report: &mut Report, folder: PathBuf) -> Result<(), Unready> {
    if report.violations.is_empty() {
        std::fs::remove_dir_all(&folder).at_path(&folder)?;
    } else {
        report.left_behind = Some(folder);
    }
    Ok(())
}

/// Runs the router, the machines and the clients until the clients return.
async fn play_out<F: Future<Output = ()>>(
    scenario: &Arc<Scenario>,
    setup: &MachineSetup,
    namespaces: &Namespaces,
    folder: &Path,
    clients: impl FnOnce(SharedRoutes, Shared<Findings>, mpsc::UnboundedSender<Task>) -> F,
) -> Result<Report, Unready> {
    let machines = create_machines(scenario, setup, namespaces, folder);
    let routes = SharedRoutes::new(Routes::new(scenario));
    let mut router = Router::start(namespaces.open_devices()?, &routes);
    let findings = Shared::new(Findings::default());
    let (orders, tasks) = mpsc::unbounded_channel();
    let mut supervisor = Supervisor::new(scenario, machines?, routes.clone(), findings.clone(), &setup.leaves);

    // The clients only signal their end, so that the select cancels no command halfway.
    let (is_done, done) = tokio::sync::oneshot::channel();
    let clients = async {
        clients(routes.clone(), findings.clone(), orders).await;
        drop(is_done);
        std::future::pending().await
    };
    tokio::select! {
        played = supervisor.play(done, tasks) => played?,
        () = clients => {}
        broken = router.broken() => return Err(broken),
    }

    let elapsed = routes.lock().now().since(Instant::ZERO);
    let recording = std::mem::take(&mut routes.lock().recording);
    supervisor.stop_all().await?;

    let mut report = findings.lock().report(scenario, elapsed, recording);
    routes.lock().add_to_report(&mut report);
    report.counts.crashes = supervisor.crashes;
    Ok(report)
}

/// Writes the configuration and an empty data folder for each machine.
fn create_machines(
    scenario: &Scenario,
    setup: &MachineSetup,
    namespaces: &Namespaces,
    folder: &Path,
) -> Result<Vec<Machine>, Unready> {
    let host_of = |node: usize| address(node).to_string();
    let mut machines = Vec::new();
    for (node, spec) in scenario.nodes.iter().enumerate() {
        let home = folder.join(&spec.name);
        let settings = machine::data_setting(&home) + &setup.settings;
        let advertised = format!("{}:{CLUSTER_PORT}", host_of(node));
        let config = harness::config(scenario, node, &advertised, host_of, &settings);

        // Each command execs the next, so the server inherits the parent-death signal.
        let wrapper = ["setpriv", "--pdeathsig", "KILL", "ip", "netns", "exec", namespaces.name(node)];
        let launch = Launch {
            wrapper: wrapper.map(str::to_owned).into(),
            binary: setup.binaries[node].clone(),
            arguments: vec!["server".to_owned()],
            token: TOKEN.to_owned(),
        };
        machines.push(Machine::new(launch, home, &config)?);
    }
    Ok(machines)
}
