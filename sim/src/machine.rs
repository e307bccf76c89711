//! One real server process with its folder, for level 3 and for `knot-sim exec`.

#![cfg_attr(not(target_os = "linux"), expect(dead_code, reason = "level 3 needs Linux, and `exec` uses only a part"))]

mod operations;
pub(crate) mod unready;

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use std::{fs, io};

use knot_server::storage::{ACCEPT_LOSS_NAME, ADMIN_TOKEN_FILE, node_key};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

use self::unready::{IoContext, Unready};
use crate::scenario::FaultKind;

/// How long a process may take to exit after SIGTERM, before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a process may take to freeze after SIGSTOP. A thread may be blocked on disk I/O.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);
const FREEZE_POLL_INTERVAL: Duration = Duration::from_millis(1);
const CONFIG: &str = "knot.toml";
const DATA: &str = "data";
/// The folder with the latest copy of the data.
const COPY: &str = "copy";
/// The folder that holds the machine's own data while it runs on a copy of another machine's.
const ASIDE: &str = "aside";
const LOG: &str = "log";

/// Why a process has exited.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ended {
    Requested,
    /// No fault explains the exit, which the text describes. The machine now has a hold.
    Unexpected(String),
}

/// How to start a server. The command line ends with `--config FILE`.
#[derive(Debug, Default)]
pub(crate) struct Launch {
    /// The words before the binary.
    pub(crate) wrapper: Vec<String>,
    pub(crate) binary: PathBuf,
    pub(crate) arguments: Vec<String>,
    /// The admin token.
    pub(crate) token: String,
}

/// One machine, and its process if that is running.
#[derive(Debug)]
pub(crate) struct Machine {
    launch: Launch,
    folder: PathBuf,
    process: Option<Child>,
    /// When the process must have exited, if it was asked to stop.
    stop_deadline: Option<Instant>,
    /// The number of holds. The process starts only while this is zero.
    held_down: u32,
    /// The number of active pause faults.
    paused: u32,
}

impl Machine {
    /// The process starts at the first [`Self::release`].
    pub(crate) fn new(launch: Launch, folder: PathBuf, config: &str) -> Result<Self, Unready> {
        let machine = Self { launch, folder, process: None, stop_deadline: None, held_down: 1, paused: 0 };

        machine.reset_disk()?;
        let file = machine.folder.join(CONFIG);
        fs::write(&file, config).at_path(&file)?;
        Ok(machine)
    }

    /// Replaces the data with an empty folder and a new key.
    pub(crate) fn reset_disk(&self) -> Result<(), Unready> {
        let data = data_folder(&self.folder);
        remove(&data)?;
        fs::create_dir_all(&data).at_path(&data)?;
        let token = data.join(ADMIN_TOKEN_FILE);
        fs::write(&token, &self.launch.token).at_path(&token)?;

        // The key exists before the first start, so that every copy has the same identity. A server accepts a key
        // without data only with the marker.
        node_key(&data).map_err(io::Error::other).at_path(&data)?;
        let accepted = data.join(ACCEPT_LOSS_NAME);
        fs::write(&accepted, "").at_path(&accepted)
    }

    /// Starts the process, unless it is running or the machine has a hold.
    fn start(&mut self) -> Result<(), Unready> {
        if self.process.is_some() || self.held_down > 0 {
            return Ok(());
        }

        let path = self.log_file();
        let log = fs::OpenOptions::new().create(true).append(true).open(&path).at_path(&path)?;
        let Launch { wrapper, binary, arguments, .. } = &self.launch;
        let mut words = wrapper.iter().map(Path::new).chain([binary.as_path()]);
        let program = words.next().expect("there is a binary");
        let child = Command::new(program)
            .args(words)
            .args(arguments)
            .arg("--config")
            .arg(self.folder.join(CONFIG))
            .current_dir(&self.folder)
            // The pipe closes when the simulator ends, however that happens.
            .stdin(Stdio::piped())
            // Ctrl-C then reaches only the simulator, and the kernel wakes a paused process that has lost its parent.
            .process_group(0)
            .stdout(log.try_clone().at_path(&path)?)
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .at_path(program)?;

        self.process = Some(child);
        if self.paused > 0 {
            self.signal(Signal::STOP);
        }
        Ok(())
    }

    /// Reaps the process, and kills it if it is slow to stop. After a requested exit, restarts it unless held down.
    pub(crate) fn supervise(&mut self) -> Result<Option<Ended>, Unready> {
        let Some(process) = &mut self.process else { return Ok(None) };
        let Some(status) = process.try_wait().at_path(&self.folder)? else {
            if self.stop_deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                process.start_kill().at_path(&self.folder)?;
            }
            return Ok(None);
        };

        self.process = None;
        let was_asked_to_stop = self.stop_deadline.take().is_some();
        if !was_asked_to_stop || !is_expected_after_stop(status) {
            self.hold_down();
            return Ok(Some(Ended::Unexpected(format!("the process exited unexpectedly: {status}"))));
        }

        self.start()?;
        Ok(Some(Ended::Requested))
    }

    pub(crate) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Whether no fault keeps the server from answering.
    pub(crate) fn should_answer(&self) -> bool {
        self.held_down == 0 && self.paused == 0
    }

    pub(crate) fn log_file(&self) -> PathBuf {
        self.folder.join(LOG)
    }

    fn hold_down(&mut self) {
        self.held_down += 1;
    }

    /// Adds a hold and waits for the process to die.
    pub(crate) async fn kill(&mut self) -> Result<(), Unready> {
        self.hold_down();
        self.stop_deadline = None;
        match self.process.take() {
            Some(mut process) => process.kill().await.at_path(&self.folder),
            None => Ok(()),
        }
    }

    /// Adds a hold and sends SIGTERM without waiting.
    pub(crate) fn stop(&mut self) {
        self.hold_down();
        self.signal(Signal::TERM);
        if self.process.is_some() && self.stop_deadline.is_none() {
            self.stop_deadline = Some(Instant::now() + STOP_TIMEOUT);
        }
    }

    /// Removes one hold, and starts the process if that was the last.
    pub(crate) fn release(&mut self) -> Result<(), Unready> {
        self.held_down = self.held_down.saturating_sub(1);
        self.start()
    }

    /// Begins or ends a pause. The process continues once all pauses have ended.
    pub(crate) fn pause(&mut self, on: bool) {
        self.paused = if on { self.paused + 1 } else { self.paused.saturating_sub(1) };
        self.signal(if self.paused > 0 { Signal::STOP } else { Signal::CONT });
    }

    pub(crate) async fn back_up(&self) -> Result<(), Unready> {
        self.copy_to(&self.folder.join(COPY)).await
    }

    /// Freezes the process to get a consistent copy.
    async fn copy_to(&self, folder: &Path) -> Result<(), Unready> {
        self.signal(Signal::STOP);
        let frozen = match self.process.as_ref().and_then(Child::id) {
            Some(pid) => wait_until_frozen(pid).await,
            None => Ok(()),
        };
        let copied = frozen.and_then(|()| copy_folder(&self.folder.join(DATA), folder));

        // The process continues even if the copy has failed.
        if self.paused == 0 {
            self.signal(Signal::CONT);
        }
        copied
    }

    /// Replaces the data with its latest copy. The process must be down.
    pub(crate) fn restore(&self) -> Result<(), Unready> {
        copy_folder(&self.folder.join(COPY), &self.folder.join(DATA))
    }

    /// Sets the data aside, and copies that of another machine. This machine's process must be down.
    pub(crate) async fn mount_copy(&self, other: &Self) -> Result<(), Unready> {
        let [own, aside] = [DATA, ASIDE].map(|name| self.folder.join(name));
        fs::rename(&own, &aside).at_path(&aside)?;
        other.copy_to(&own).await
    }

    /// Undoes [`Self::mount_copy`]. The process must be down.
    pub(crate) fn unmount_copy(&self) -> Result<(), Unready> {
        let [own, aside] = [DATA, ASIDE].map(|name| self.folder.join(name));
        remove(&own)?;
        fs::rename(&aside, &own).at_path(&own)
    }

    fn signal(&self, signal: Signal) {
        let pid = self.process.as_ref().and_then(Child::id).and_then(|id| Pid::from_raw(id.cast_signed()));
        if let Some(pid) = pid {
            // It may have exited.
            let _ = kill_process(pid, signal);
        }
    }
}

/// Whether a request to stop explains the status. SIGTERM may arrive before the handler is installed, and SIGKILL
/// follows a timeout.
fn is_expected_after_stop(status: ExitStatus) -> bool {
    let signals = [Signal::TERM, Signal::KILL].map(Signal::as_raw);
    status.success() || status.signal().is_some_and(|signal| signals.contains(&signal))
}

/// What a power cut does to the network: the machine does not even refuse connections.
pub(crate) fn power_cut(node: usize, machines: &[Machine]) -> FaultKind {
    let right = (0..machines.len()).filter(|other| *other != node).collect();
    FaultKind::Partition { left: vec![node], right, one_way: false }
}

/// The line of `knot.toml` that names the data folder of the machine in `folder`.
pub(crate) fn data_setting(folder: &Path) -> String {
    format!("data_dir = {:?}\n", data_folder(folder).display().to_string())
}

fn data_folder(folder: &Path) -> PathBuf {
    folder.join(DATA)
}

/// Waits until all threads of the process have stopped, because SIGSTOP is asynchronous.
async fn wait_until_frozen(pid: u32) -> Result<(), Unready> {
    let threads = PathBuf::from(format!("/proc/{pid}/task"));
    let still = async {
        while !are_stopped(&threads)? {
            sleep(FREEZE_POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(FREEZE_TIMEOUT, still).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).at_path(&threads)
}

/// Whether each thread in this folder of `/proc` has stopped or exited.
fn are_stopped(threads: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(threads) {
        Err(error) if has_exited(&error) => return Ok(true),
        entries => entries?,
    };

    for entry in entries {
        let stat = match fs::read_to_string(entry?.path().join("stat")) {
            Err(error) if has_exited(&error) => continue,
            stat => stat?,
        };
        if !is_stopped(&stat) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a read of `/proc` has failed because its thread has exited meanwhile.
fn has_exited(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error())
}

/// Parses proc_pid_stat(5). The state follows the name, which may contain parentheses.
fn is_stopped(stat: &str) -> bool {
    let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
    state.is_some_and(|state| "TZX".contains(state))
}

/// Deletes a folder if it exists.
fn remove(folder: &Path) -> Result<(), Unready> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error).at_path(folder),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Replaces the folder `to` with a copy of `from`.
fn copy_folder(from: &Path, to: &Path) -> Result<(), Unready> {
    remove(to)?;
    fs::create_dir_all(to).at_path(to)?;

    for entry in fs::read_dir(from).at_path(from)? {
        let entry = entry.at_path(from)?;
        let path = entry.path();
        let kind = entry.file_type().at_path(&path)?;
        let copy = to.join(entry.file_name());
        if kind.is_dir() {
            copy_folder(&path, &copy)?;
        } else if kind.is_file() {
            fs::copy(&path, &copy).at_path(&path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    /// A shell with `leaving` installed as its SIGTERM trap.
    async fn process(leaving: &str) -> (Machine, tempfile::TempDir) {
        let folder = tempfile::tempdir().unwrap();
        let mut machine = Machine::new(Launch::default(), folder.path().to_owned(), "").unwrap();
        let script = format!("trap '{leaving}' TERM; echo; while :; do :; done");
        let mut child =
            Command::new("sh").args(["-c", &script]).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        child.stdout.take().unwrap().read_u8().await.unwrap();
        machine.process = Some(child);
        (machine, folder)
    }

    async fn ended(machine: &mut Machine) -> Ended {
        loop {
            if let Some(ended) = machine.supervise().unwrap() {
                return ended;
            }
            tokio::task::yield_now().await;
        }
    }

    #[test]
    fn thread_state_is_parsed() {
        assert!(is_stopped("12 (knot) T 1 12"));
        assert!(is_stopped("12 (a) R (b) T 1 12"));
        assert!(!is_stopped("12 (knot) S 1 12"));
        assert!(!is_stopped("12 (T) R 1 12"));
        assert!(!is_stopped(""));
    }

    #[tokio::test]
    async fn a_copy_is_made_while_nothing_runs() {
        let (mut machine, _folder) = process("").await;
        let pid = machine.process.as_ref().and_then(Child::id).unwrap();
        machine.signal(Signal::STOP);
        wait_until_frozen(pid).await.unwrap();
        assert!(are_stopped(Path::new(&format!("/proc/{pid}/task"))).unwrap());
        machine.back_up().await.unwrap();
        assert!(machine.folder.join(COPY).join(ADMIN_TOKEN_FILE).is_file());
        machine.kill().await.unwrap();
    }

    #[tokio::test]
    async fn a_hung_process_is_killed_without_blocking() {
        let (mut machine, _folder) = process("").await;
        machine.stop();
        assert_eq!(machine.supervise().unwrap(), None);
        assert!(machine.is_running());
        machine.stop_deadline = Some(Instant::now());
        assert_eq!(ended(&mut machine).await, Ended::Requested);
    }

    #[tokio::test]
    async fn a_failing_exit_is_reported() {
        let failed = Ended::Unexpected("the process exited unexpectedly: exit status: 3".to_owned());
        for (leaving, how) in [("exit 0", Ended::Requested), ("exit 3", failed)] {
            let (mut machine, _folder) = process(leaving).await;
            machine.stop();
            assert_eq!(ended(&mut machine).await, how);
        }
    }
}
