//! Child processes, and what they have used.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use knot_measure::Counters;
use rustix::process::{Pid, Signal, kill_process};

/// The longest time for a step that handles all documents, such as an import or a catch-up.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(3_600);
/// The resolution of the times that are measured by polling.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);
const LOG_LINES_MAX: usize = 10;

/// A child process. Dropping it kills the process, or prints the end of its log if it has failed.
#[derive(Debug)]
pub(crate) struct Process {
    child: Child,
    log: PathBuf,
}

/// What a process has used since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// User and system time of all threads.
    pub(crate) cpu_ms: u64,
    /// What it caused to be sent to the disk, in whole pages.
    pub(crate) written_bytes: u64,
}

impl Process {
    /// Starts `command`, and appends its standard error to `log`.
    pub(crate) fn spawn(command: &mut Command, log: PathBuf) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(&log)?;
        Ok(Self { child: command.stdin(Stdio::null()).stderr(file).spawn()?, log })
    }

    pub(crate) fn check_running(&mut self) -> io::Result<()> {
        match self.child.try_wait()? {
            None => Ok(()),
            Some(status) => Err(io::Error::other(format!("a server ended with {status}"))),
        }
    }

    pub(crate) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let start = Instant::now();
        while start.elapsed() < STEP_TIMEOUT {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(io::Error::other(format!("the process that writes {} did not end", self.log.display())))
    }

    /// Sends `signal`, and waits until the process has ended because of it.
    pub(crate) async fn stop(&mut self, signal: Signal) -> io::Result<()> {
        self.check_running()?;
        kill_process(Pid::from_child(&self.child), signal)?;
        match self.wait().await? {
            status if status.success() || status.signal() == Some(signal.as_raw()) => Ok(()),
            status => Err(io::Error::other(format!("a server stopped with {status}"))),
        }
    }

    pub(crate) fn usage(&self) -> io::Result<Usage> {
        let counters = Counters::from_pid(self.child.id());
        Ok(Usage { cpu_ms: counters.cpu_ms()?, written_bytes: counters.written_bytes()? })
    }

    pub(crate) fn resident_bytes(&self) -> io::Result<u64> {
        Counters::from_pid(self.child.id()).resident_bytes()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let ended = self.child.try_wait().ok().flatten();
        let _ = self.child.kill();
        let _ = self.child.wait();

        if let Some(status) = ended
            && has_failed(status)
        {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n");
            eprintln!("a process ended with {status}, and {} ends with:\n{last}", self.log.display());
        }
    }
}

impl Usage {
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self { cpu_ms: self.cpu_ms - earlier.cpu_ms, written_bytes: self.written_bytes - earlier.written_bytes }
    }
}

/// Whether a process has ended in a failure, other than by a signal that tells it to stop.
fn has_failed(status: ExitStatus) -> bool {
    let stop_signals = [Signal::INT, Signal::TERM, Signal::HUP, Signal::KILL];
    let was_stopped = stop_signals.into_iter().any(|signal| status.signal() == Some(signal.as_raw()));
    !status.success() && !was_stopped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_a_process_ends_it() {
        let folder = tempfile::tempdir().unwrap();
        let process = Process::spawn(Command::new("sleep").arg("600"), folder.path().join("log")).unwrap();
        let pid = Pid::from_child(&process.child);
        drop(process);
        assert!(rustix::process::test_kill_process(pid).is_err());
    }
}
