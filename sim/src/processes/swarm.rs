//! Runs a [swarm](crate::swarm) on real processes.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use knot_engine::Instant;
use tokio::sync::{mpsc, oneshot};

use super::play::Task;
use super::unready::At;
use super::{Namespaced, Run, Unready, run_clients};
use crate::blackbox::Transport;
use crate::primitives::shared::Shared;
use crate::scenario::Bounds;
use crate::swarm::clients;
use crate::swarm::draw::processes::Release;
use crate::swarm::history::{History, Place};
use crate::swarm::outcome::Outcome;
use crate::swarm::scenario::Swarm;
use crate::swarm::site::{Order, Pending, Site, Stream};

/// The environment variable that names the binary of an earlier release.
const EARLIER_VARIABLE: &str = "KNOT_EARLIER_BINARY";

struct Processes {
    transport: Namespaced,
    tasks: mpsc::UnboundedSender<Task>,
}

/// # Errors
/// If the host fails, or the scenario needs an earlier binary that is not there.
pub(crate) fn run(swarm: &Swarm, binary: &Path) -> Result<Outcome, Unready> {
    let (swarm, history) = (Arc::new(swarm.clone()), Shared::new(History::default()));
    let binary_of =
        |name: &String| if swarm.settings.earlier.contains(name) { earlier() } else { Ok(binary.to_owned()) };
    let binaries = swarm.stage.nodes.iter().map(|node| binary_of(&node.name)).collect::<Result<_, _>>()?;
    // Of the bounds, only the retention is a setting of the real server.
    let settings = swarm.stage.bounds.history_ms.map(|ms| format!("history = '{}s'\n", ms.div_ceil(1_000)));
    let mut stage = swarm.played();
    stage.bounds = Bounds { force_leave_after_ms: stage.bounds.force_leave_after_ms, ..Bounds::default() };
    let run = Run { binaries, settings: settings.unwrap_or_default(), leaves: swarm.leaves().collect() };
    let judge = |report| Outcome::of(&swarm, &history.get(), report, Vec::new());
    run_clients(
        stage,
        &run,
        judge,
        |outcome| &mut outcome.report,
        |transport, findings, tasks| {
            clients::run(
                Arc::new(Processes { transport, tasks }),
                swarm.clone(),
                (history.clone(), findings),
                Vec::new(),
            )
        },
    )
}

/// `None` unless the environment names an earlier binary.
pub(crate) fn earlier_release() -> Result<Option<Release>, Unready> {
    if std::env::var_os(EARLIER_VARIABLE).is_none() {
        return Ok(None);
    }
    let binary = earlier()?;
    let version = Command::new(&binary).arg("--version").output().at_path(&binary)?.stdout;
    Ok(Some(if version.starts_with(b"knot 0.1.0") { Release::First } else { Release::Second }))
}

fn earlier() -> Result<PathBuf, Unready> {
    let binary =
        PathBuf::from(std::env::var_os(EARLIER_VARIABLE).unwrap_or_else(|| format!("${EARLIER_VARIABLE}").into()));
    std::path::absolute(&binary).ok().filter(|binary| binary.is_file()).ok_or(Unready::NoBinary(binary))
}

impl Site for Processes {
    fn now(&self) -> Instant {
        self.transport.now()
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>> {
        Box::pin(async move { Ok(Box::new(self.transport.connect(node).await?) as Box<dyn Stream>) })
    }

    fn carry_out(&self, order: Order) -> Pending<'_, bool> {
        let (done, is_done) = oneshot::channel();
        let is_sent = self.tasks.send((order, done)).is_ok();
        Box::pin(async move { is_sent && is_done.await == Ok(true) })
    }

    fn search(&self, _: usize, _: Place) -> Vec<u8> {
        Vec::new()
    }
}
