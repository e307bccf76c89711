//! A command of `--exec` or `--check`. Its text is never rendered, and its arguments have nothing from documents.

use std::fs::File;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::process::Child;
use tokio::time::timeout;

use crate::shell::{self, ProcessGroup};

/// The time that a command gets between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(5);

pub(super) struct ShellCommand {
    line: String,
    limit: Duration,
    /// The shell and its process group. They outlive a cancelled `run`, so that `stop` can end them.
    running: Option<(Child, ProcessGroup)>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum CommandFailure {
    #[error("cannot run the command: {0}")]
    Io(#[from] io::Error),
    #[error("the command failed ({0})")]
    Failed(ExitStatus),
    #[error("the command did not end within {0:?}")]
    TimedOut(Duration),
}

impl ShellCommand {
    pub(super) fn new(line: &str, limit: Duration) -> Self {
        Self { line: line.to_owned(), limit, running: None }
    }

    /// The command gets `file` as `$1` and on standard input.
    /// Processes that the command leaves in the background keep running, unless it times out.
    pub(super) async fn run(&mut self, file: Option<&Path>) -> Result<(), CommandFailure> {
        let input = file.map(File::open).transpose()?.map_or_else(Stdio::null, Stdio::from);
        let started = ProcessGroup::spawn(shell::command(&self.line).args(file).stdin(input))?;
        let (child, _) = self.running.insert(started);

        let Ok(status) = timeout(self.limit, child.wait()).await else {
            self.stop().await;
            return Err(CommandFailure::TimedOut(self.limit));
        };
        self.running = None;
        let status = status?;
        if status.success() { Ok(()) } else { Err(CommandFailure::Failed(status)) }
    }

    /// Ends a running command with all its processes.
    pub(super) async fn stop(&mut self) {
        let Some((child, group)) = &mut self.running else { return };
        group.signal(Signal::TERM);
        let _ = timeout(GRACE, child.wait()).await;

        // The shell may have ended before its children. The group's id stays reserved while one of them lives.
        group.signal(Signal::KILL);
        // A process of another user, as under sudo, may survive. The runtime reaps it when it ends.
        let _ = timeout(GRACE, child.wait()).await;
        self.running = None;
    }
}
