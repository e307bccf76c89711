//! What a server knows about a space beyond its [`Report`].
//!
//! The notes are further fields of the report's document, so they share its single writer, its readers and its scope.
//! Earlier releases ignore them, and leave them unchanged when they rewrite the report. Each note therefore names the
//! start or the container that it describes. Times are Unix milliseconds.

use knot_records::records;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::agent;
use crate::auto_stop::StopCause;
use crate::record::Report;

/// The number of lines that a [`Failure`] keeps.
pub const LINES_MAX: usize = 20;
/// The total size of the lines that a [`Failure`] keeps.
pub const LINES_BYTES_MAX: usize = 4 << 10;

/// One server's notes about one space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Notes {
    /// The report's generation if no container of the space has run on this server yet, and otherwise 0.
    pub never_ran_until: u64,
    /// The id of the container that `ports` describes.
    pub ports_of: String,
    /// The ports that the runtime has published.
    pub ports: Vec<Published>,
    /// The name under which clients reach the server, from its URL; may be empty.
    pub host: String,
    /// Kept until the next failure, or until the space is deleted.
    pub last_failure: Option<Failure>,
    /// The stop that the template's limits require.
    pub auto_stop: Option<PlannedStop>,
    /// Why the server cannot stop or remove the container, or what its scheduler waits for. The next report clears it.
    pub obstacle: String,
    /// Since when the scheduler's node that has the container does not respond; 0 if it responds.
    pub silent_since: i64,
    /// The generation in which a scheduler has replaced a container that ran; 0 if none has. `last_failure` says why.
    pub replaced_in: u64,
    /// The last container that a scheduler has run, until its end is noted.
    pub(crate) run: Option<Run>,
    /// The ids that a scheduler has given to the space's volumes.
    pub(crate) volume_ids: Vec<String>,
}

/// One container of a scheduler.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Run {
    pub(crate) generation: u64,
    pub(crate) allocation_id: String,
    /// Tells the containers of one allocation apart.
    pub(crate) started_at: i64,
}

impl Notes {
    /// Reads the notes in a report's document. A missing or mistyped field takes its default.
    #[must_use]
    pub fn read(document: &Value) -> Self {
        records::read(document)
    }

    /// Whether a container may have run on the server that wrote `report`. True if an earlier release wrote it.
    #[must_use]
    pub fn has_run(&self, report: &Report) -> bool {
        self.never_ran_until != report.generation
    }
}

/// A port of a container that is reachable on its server.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Published {
    /// The port inside the container.
    pub container_port: u16,
    /// `tcp` or `udp`.
    pub protocol: String,
    /// The IP address that the port is bound to; empty for all addresses of the server.
    pub ip: String,
    /// The port on the server.
    pub port: u16,
}

/// A start that failed, or a container that ended with an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Failure {
    /// The start that failed.
    pub generation: u64,
    /// When the server noticed the failure.
    pub at: i64,
    /// What went wrong, and what to do.
    pub reason: String,
    /// The end of the container's log, without control characters other than line feeds and tabs.
    pub lines: String,
    /// Whether the container's command was executed.
    pub has_run: bool,
}

impl Failure {
    /// The failure that `report` describes, of a start that never produced a running container.
    #[must_use]
    pub fn of_start(report: &Report, at: i64) -> Self {
        Self { generation: report.generation, at, reason: report.error.clone(), ..Self::default() }
    }

    /// The failure of a container that exited with `status`.
    #[must_use]
    pub fn of_exit(generation: u64, status: i64, remains: Remains, at: i64) -> Self {
        let Remains { lines, is_out_of_memory, unrunnable, verdict } = remains;
        if let Some(Verdict { reason, has_run }) = verdict {
            return Self { generation, at, reason, lines, has_run };
        }

        let reason = match (&unrunnable, is_out_of_memory) {
            (Some(program), _) => format!("its command {program} could not be run: check the template and the image"),
            (None, true) => format!("its container ran out of memory and ended with status {status}: raise `memory`"),
            (None, false) => agent::ended_with(status),
        };
        Self { generation, at, reason, lines, has_run: unrunnable.is_none() }
    }
}

/// What the runtime still knows about a container that has exited.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remains {
    pub(crate) lines: String,
    pub(crate) is_out_of_memory: bool,
    /// The program, if the init process could not execute it.
    pub(crate) unrunnable: Option<String>,
    pub(crate) verdict: Option<Verdict>,
}

/// Why a scheduler has ended a space. It takes the place of the exit status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) reason: String,
    /// Whether the space's command had been executed.
    pub(crate) has_run: bool,
}

/// When and why a server will stop a running space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PlannedStop {
    /// The start that the stop ends.
    pub generation: u64,
    /// When the run began. A restarted server continues to count from here.
    pub since: i64,
    /// When the server stops the space.
    pub at: i64,
    /// The limit that is reached first.
    pub cause: StopCause,
    /// Whether the time has come. From then on, the server treats the start as stopped.
    pub is_due: bool,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn notes_and_reports_share_a_document_without_touching_each_other() {
        let document = json!({"generation": 2, "state": "failed", "never_ran_until": 2, "ports": "many"});
        let (mut report, notes) = (Report::read(&document), Notes::read(&document));
        assert!(!notes.has_run(&report) && notes.ports.is_empty());
        report.generation = 3;
        assert_eq!(report.patch(&document), Some(json!({"generation": 3})));
        assert!(notes.has_run(&report), "an earlier release may have run it");
        assert_eq!(records::patch(&document, &notes), None);
    }
}
