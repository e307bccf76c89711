//! Runs a [swarm](crate::swarm) on real processes.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use knot_engine::Instant;
use tokio::net::TcpStream;
use tokio::sync::{mpsc, oneshot};

use super::namespaces::address;
use super::play::Task;
use super::router::SharedRoutes;
use super::{FinishedRun, MachineSetup, Unready, clean_up, run_clients};
use crate::harness::HTTP_PORT;
use crate::harness::site::{Order, Pending, Site, Stream};
use crate::machine::unready::IoContext;
use crate::primitives::shared::Shared;
use crate::scenario::Bounds;
use crate::swarm::clients;
use crate::swarm::draw::processes::Release;
use crate::swarm::history::{History, Location};
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::Swarm;

/// The environment variable that names the binary of an earlier release.
const EARLIER_VARIABLE: &str = "KNOT_EARLIER_BINARY";

/// The [`Site`] of level 3. It passes the operator's orders to the task that owns the processes.
struct ProcessSite {
    routes: SharedRoutes,
    tasks: mpsc::UnboundedSender<Task>,
}

/// Runs a swarm. Data and logs are kept if the run fails.
///
/// # Errors
/// If the host fails, or the scenario needs an earlier binary that is not there.
pub(crate) fn run(swarm: &Swarm, binary: &Path) -> Result<Outcome, Unready> {
    let setup = machine_setup(swarm, binary)?;
    let mut scenario = swarm.scenario_to_run();
    scenario.bounds = Bounds { force_leave_after_ms: scenario.bounds.force_leave_after_ms, ..Bounds::default() };

    let history = Shared::new(History::default());
    let FinishedRun { report, folder } = run_clients(scenario, &setup, |routes, findings, tasks| {
        let site = Arc::new(ProcessSite { routes, tasks });
        let history = history.clone();
        async move {
            clients::run(site, Arc::new(swarm.clone()), history.clone(), findings.clone(), Vec::new()).await;
            history.lock().copy_findings(&findings.lock());
        }
    })?;

    let mut outcome = Outcome::new(swarm, &history.lock(), report, Vec::new());
    clean_up(&mut outcome.report, folder)?;
    Ok(outcome)
}

fn machine_setup(swarm: &Swarm, binary: &Path) -> Result<MachineSetup, Unready> {
    let mut binaries = Vec::new();
    for node in &swarm.scenario.nodes {
        binaries.push(if swarm.settings.earlier.contains(&node.name) { earlier_binary()? } else { binary.to_owned() });
    }

    // Of the bounds, only the retention is a setting of the real server.
    let settings = swarm.scenario.bounds.history_ms.map(|ms| format!("history = '{}s'\n", ms.div_ceil(1_000)));
    Ok(MachineSetup { binaries, settings: settings.unwrap_or_default(), leaves: swarm.leaves().collect() })
}

/// Asks the earlier binary for its version. Returns `None` unless the environment names such a binary.
#[cfg_attr(not(feature = "l2"), expect(dead_code, reason = "the command `swarm` needs level 2"))]
pub(crate) fn earlier_release() -> Result<Option<Release>, Unready> {
    if std::env::var_os(EARLIER_VARIABLE).is_none() {
        return Ok(None);
    }
    let binary = earlier_binary()?;
    let version = Command::new(&binary).arg("--version").output().at_path(&binary)?.stdout;
    Ok(Some(if version.starts_with(b"knot 0.1.0") { Release::First } else { Release::Second }))
}

/// The absolute path of the earlier binary. If the variable is not set, the error names the variable as the path.
fn earlier_binary() -> Result<PathBuf, Unready> {
    let binary =
        PathBuf::from(std::env::var_os(EARLIER_VARIABLE).unwrap_or_else(|| format!("${EARLIER_VARIABLE}").into()));
    std::path::absolute(&binary).ok().filter(|binary| binary.is_file()).ok_or(Unready::NoBinary(binary))
}

impl Site for ProcessSite {
    fn now(&self) -> Instant {
        self.routes.lock().now()
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(TcpStream::connect((address(node), HTTP_PORT)).await?) as Box<dyn Stream>) })
    }

    fn carry_out(&self, order: Order) -> Pending<'_, bool> {
        let (done, is_done) = oneshot::channel();
        let is_sent = self.tasks.send((order, done)).is_ok();
        Box::pin(async move { is_sent && is_done.await == Ok(true) })
    }

    fn search(&self, _: usize, _: Location) -> Vec<u8> {
        Vec::new()
    }
}
