//! Starts an operator's shell command in a process group of its own, so that a signal also reaches the shell's
//! children.

use std::io;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

pub(crate) const SHELL: &str = "/bin/sh";

/// A shell, and the processes that it has started.
#[derive(Clone, Copy)]
pub(crate) struct ProcessGroup(Pid);

/// Prepares a shell that runs `line`. Further arguments become `$1`, `$2` and so on.
pub(crate) fn command(line: &str) -> Command {
    let mut command = Command::new(SHELL);
    // The word after the line is `$0`.
    command.args(["-c", line, SHELL]);
    command
}

impl ProcessGroup {
    /// Starts `command` as the leader of a new group.
    pub(crate) fn spawn(command: &mut Command) -> io::Result<(Child, Self)> {
        let child = command.process_group(0).spawn()?;
        let leader = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).expect("a new child has an id");
        Ok((child, Self(leader)))
    }

    /// Sends `signal` to every process of the group. It ignores errors, because all of them may have ended.
    pub(crate) fn signal(self, signal: Signal) {
        let _ = kill_process_group(self.0, signal);
    }
}
