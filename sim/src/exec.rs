//! Runs any program against real servers under faults, without root.
//!
//! Each server is a process of this binary that runs the production server, with its own folder and ports on loopback.
//! Its traffic to other servers takes a detour through a *relay* in the parent, which has the simulator's links:
//!
//! ```text
//!               HTTP                        TCP, UDP
//!  program ------------> server 0 <-----> relay <-----> server 1
//!     |                     ^               ^
//!     +--> control --> cluster: kills, pauses and sets faults
//! ```
//!
//! | Module | Job |
//! |---|---|
//! | `sockets`, `server` | the server's process, and its sockets |
//! | `relay` | delays, drops and stalls the traffic between servers |
//! | `site` | the ports and secrets of a run |
//! | `cluster` | owns the processes, and begins and ends faults |
//! | `control` | the HTTP interface through which the program orders faults |
//! | `acknowledged` | checks that the servers have kept the writes that they have confirmed |

mod acknowledged;
mod cluster;
mod control;
mod relay;
pub(crate) mod server;
mod site;
mod sockets;

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use self::cluster::{Cluster, SharedCluster};
use self::control::Control;
use self::relay::Relay;
use self::site::LoopbackSite;
use crate::checker::Violation;
use crate::harness::agreement::Agreement;
use crate::harness::{Findings, Inspector, SharedSite};
use crate::machine::unready::{IoContext, Unready};
use crate::primitives::shared::Shared;
use crate::scenario::Scenario;
use crate::scenario::level::Level;

/// Every server is a process, and each pair has streams through the relay.
const SERVERS_MAX: usize = 32;
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// After a signal, the program has this long to end before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(20);
/// A shell reports a process that a signal has ended with this code plus the signal's number.
const SIGNAL_EXIT_BASE: i32 = 128;

/// Why a run could not take place. This implies nothing about the program.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExecError {
    #[error(transparent)]
    Host(#[from] Unready),
    #[error("the servers have not formed a cluster: {why}; their logs are in {}", folder.display())]
    NoCluster { why: String, folder: PathBuf },
    #[error("cannot run {}: {source}", program.display())]
    NoProgram { program: OsString, source: std::io::Error },
}

/// How a run has ended.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// That of the program, as a shell reports it.
    pub(crate) exit_code: i32,
    /// `None` if a signal has ended the run before the checks.
    pub(crate) checks: Option<Checks>,
}

/// What the checks after the program have found.
#[derive(Debug, Default)]
pub(crate) struct Checks {
    pub(crate) faults: cluster::FaultCounts,
    /// From the end of the faults until the servers agreed.
    pub(crate) settled: Option<Duration>,
    pub(crate) documents: usize,
    pub(crate) writes: usize,
    pub(crate) violations: Vec<Violation>,
    /// The data and the logs, which are kept if there is a violation.
    pub(crate) folder: PathBuf,
}

/// The keys and the kinds of faults in the scenario that a run does not support.
pub(crate) fn cannot_play(scenario: &Scenario) -> Vec<&'static str> {
    let mut missing = Level::Processes.cannot_play(scenario);
    missing
        .extend(scenario.faults.iter().filter(|fault| !cluster::supports(&fault.kind)).map(|fault| fault.kind.name()));
    let settings = [
        ("more than 32 nodes", scenario.nodes.len() > SERVERS_MAX),
        ("start_at_ms", scenario.nodes.iter().any(|node| node.start_at_ms > 0)),
        ("own_cluster", scenario.nodes.iter().any(|node| node.own_cluster)),
    ];
    missing.extend(settings.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name));
    missing.sort_unstable();
    missing.dedup();
    missing
}

/// Starts the servers, runs `command` under the faults, and then checks the cluster.
pub(crate) fn run(scenario: Scenario, command: &[OsString]) -> Result<Outcome, ExecError> {
    let within = std::env::temp_dir();
    let mut builder = tempfile::Builder::new();
    // The folder holds the admin token.
    builder.prefix("knot-sim-").permissions(std::os::unix::fs::PermissionsExt::from_mode(0o700));
    let mut folder = builder.tempdir_in(&within).at_path(&within)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().at("the runtime")?;
    let outcome = runtime.block_on(Box::pin(run_in(folder.path(), Arc::new(scenario), command)));
    folder.disable_cleanup(match &outcome {
        Ok(outcome) => outcome.checks.as_ref().is_some_and(|checks| !checks.violations.is_empty()),
        Err(error) => matches!(error, ExecError::NoCluster { .. }),
    });
    outcome
}

async fn run_in(folder: &Path, scenario: Arc<Scenario>, command: &[OsString]) -> Result<Outcome, ExecError> {
    let stop_signal = stop_signal()?;
    let site = Arc::new(LoopbackSite::new(scenario.nodes.len())?);
    let relay = Relay::start(&scenario, &site).await?;
    let findings = Shared::new(Findings::default());
    let cluster = Arc::new(Mutex::new(Cluster::start(&scenario, &site, relay, &findings, folder)?));

    let nodes = (0..scenario.nodes.len()).collect();
    let agreement = Agreement { site: SharedSite(site.clone()), scenario, findings, nodes };
    let mut run = Run { cluster: cluster.clone(), agreement, site, folder: folder.to_owned(), program: None };
    let outcome = tokio::select! {
        outcome = run.play(command) => outcome,
        broken = advance_for_ever(&cluster) => Err(broken.into()),
        signal = stop_signal => Ok(Outcome { exit_code: SIGNAL_EXIT_BASE + signal.as_raw(), checks: None }),
    };

    run.stop_program().await;
    cluster.lock().await.kill_all().await?;
    outcome
}

/// The parts of a run whose servers have started.
struct Run {
    cluster: SharedCluster,
    agreement: Agreement,
    site: Arc<LoopbackSite>,
    folder: PathBuf,
    program: Option<Child>,
}

impl Run {
    async fn play(&mut self, command: &[OsString]) -> Result<Outcome, ExecError> {
        self.wait_for_cluster().await?;
        let Agreement { site, scenario, findings, .. } = &self.agreement;
        let inspector = Inspector::new(site, scenario, findings);

        let control = Control::start(&self.cluster, &self.agreement, &self.site, &self.folder).await?;
        self.cluster.lock().await.begin_scenario().await?;
        let (program, arguments) = command.split_first().expect("the command line requires a program");
        let spawned = Command::new(program).args(arguments).envs(control.variables()).kill_on_drop(true).spawn();
        let spawned = spawned.map_err(|source| ExecError::NoProgram { program: program.clone(), source })?;

        let status = tokio::select! {
            status = self.program.insert(spawned).wait() => status.at("the program")?,
            never = inspector.work() => match never {},
        };
        drop(control);
        Ok(Outcome { exit_code: exit_code(status), checks: Some(self.check().await?) })
    }

    async fn wait_for_cluster(&self) -> Result<(), ExecError> {
        let first_exit = async {
            loop {
                if let Some(violation) = self.agreement.findings.lock().violations().first() {
                    return format!("{}: {}", self.agreement.scenario.nodes[violation.node].name, violation.detail);
                }
                sleep(TICK).await;
            }
        };
        let joined = tokio::select! {
            joined = self.agreement.wait(START_TIMEOUT) => joined.map_err(|difference| difference.detail),
            why = first_exit => Err(why),
        };
        joined.map_err(|why| ExecError::NoCluster { why, folder: self.folder.clone() })
    }

    /// Ends all faults, and checks what the servers then hold.
    async fn check(&self) -> Result<Checks, Unready> {
        let faults = self.cluster.lock().await.end_scenario().await?;
        let mut checks = Checks { faults, folder: self.folder.clone(), ..Checks::default() };

        let healed = self.agreement.site.now();
        if self.agreement.require().await {
            checks.settled = Some(self.agreement.site.now().since(healed));
            checks.writes = acknowledged::check(&self.agreement, &self.folder).await?;
            checks.documents = self.agreement.audit().await;
        }
        checks.violations = self.agreement.findings.lock().violations().to_vec();
        Ok(checks)
    }

    /// Ends the program, if it still runs.
    async fn stop_program(&mut self) {
        let Some(program) = &mut self.program else { return };
        let Some(pid) = program.id().and_then(|id| Pid::from_raw(id.cast_signed())) else { return };
        // It may end by itself at any moment.
        let _ = kill_process(pid, Signal::TERM);
        if timeout(STOP_TIMEOUT, program.wait()).await.is_err() {
            let _ = program.kill().await;
        }
    }
}

/// Returns only if the host fails.
async fn advance_for_ever(cluster: &SharedCluster) -> Unready {
    loop {
        if let Err(broken) = cluster.lock().await.advance().await {
            return broken;
        }
        sleep(TICK).await;
    }
}

/// Installs the handlers at once, and returns the wait for the first signal.
fn stop_signal() -> Result<impl Future<Output = Signal>, Unready> {
    let mut interrupt = signal(SignalKind::interrupt()).at("signals")?;
    let mut terminate = signal(SignalKind::terminate()).at("signals")?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        }
    })
}

fn exit_code(status: ExitStatus) -> i32 {
    status.code().unwrap_or_else(|| SIGNAL_EXIT_BASE + status.signal().unwrap_or_default())
}
