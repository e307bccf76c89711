//! Derives the state of a space from its record, its server's report and that server's facts.
//!
//! The *record* of a space says what users want, and a *report* what one server has observed. The *notes* beside a
//! report hold the ports, the last failure and the planned auto-stop. A server's *facts* are what it publishes about
//! itself, such as its container runtime. A *generation* numbers one start of a space.

use knot_spaces::index::Facts;
use knot_spaces::notes::PlannedStop;
use knot_spaces::record::{Server, Shown, SpaceRecord, shown};

use super::index::space_index;
use super::local::LocalServer;
use super::servers::Servers;
use crate::accounts::Directory;

/// Since when and why a server has no container runtime.
pub(super) struct LostRuntime {
    /// Unix milliseconds.
    pub(super) since: i64,
    pub(super) reason: String,
}

/// As [`shown`], but a server without its runtime cannot tell whether a container runs.
pub(super) fn status(local: &LocalServer, directory: &Directory, servers: &Servers, record: &SpaceRecord) -> Shown {
    let known = space_index(directory);
    let report = known.report(record);
    match shown(record, report, servers.state(&record.node_id)) {
        Shown::Running | Shown::Stopping if let Some(lost) = lost_runtime(local, directory, &record.node_id) => {
            Shown::Unreachable { since: Some(lost.since) }
        }
        // The node of a scheduler is silent, so the container may still run.
        Shown::Starting if let Some(since) = known.node_silent_since(record) => {
            Shown::Unreachable { since: Some(since) }
        }
        Shown::Failed { error } => {
            // The notes can have a more exact reason than the report, such as a lack of memory.
            let failure = known.notes(record).and_then(|notes| notes.last_failure.as_ref());
            let failure =
                failure.filter(|failure| report.is_some_and(|report| report.generation == failure.generation));
            Shown::Failed { error: failure.map_or(error, |failure| failure.reason.clone()) }
        }
        shown @ (Shown::Pending
        | Shown::Starting
        | Shown::Running
        | Shown::Stopping
        | Shown::Stopped
        | Shown::Unreachable { .. }
        | Shown::Deleting
        | Shown::Removed) => shown,
    }
}

/// What a server last published about its missing runtime. `None` if it has one, or has published nothing.
pub(super) fn lost_runtime(local: &LocalServer, directory: &Directory, node_id: &str) -> Option<LostRuntime> {
    let own = if node_id == local.node_id() { local.facts() } else { None };
    let Facts { platform, missing, at, .. } = own.as_ref().or_else(|| space_index(directory).server(node_id))?;
    if !platform.is_empty() {
        return None;
    }

    let reason = if missing.is_empty() { "spaces are disabled in its configuration" } else { missing.as_str() };
    Some(LostRuntime { since: *at, reason: reason.to_owned() })
}

/// The stop that the assigned server has planned for the record's start.
pub(super) fn planned_stop(directory: &Directory, record: &SpaceRecord) -> Option<PlannedStop> {
    let known = space_index(directory);
    let report = known.report(record).filter(|report| report.is_of(record))?;
    known.notes(record)?.auto_stop.filter(|stop| stop.generation == report.generation)
}

/// As [`planned_stop`], while the space runs.
pub(super) fn coming_stop(directory: &Directory, record: &SpaceRecord) -> Option<PlannedStop> {
    let runs = shown(record, space_index(directory).report(record), Server::Alive) == Shown::Running;
    if runs { planned_stop(directory, record) } else { None }
}
