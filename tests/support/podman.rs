//! An isolated Podman with a local busybox image.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::{skip, wait_for};

pub const IMAGE: &str = "localhost/knot-test:1";
pub const BUSYBOX: &str = "/bin/busybox";
pub const SERVICE_TIMEOUT: Duration = Duration::from_secs(120);
const COMMAND_SECONDS: &str = "120";

#[derive(Debug)]
pub struct Podman {
    folder: tempfile::TempDir,
    service: Child,
    has_own_network: bool,
}

impl Podman {
    /// Prints a skip notice if Podman is unavailable.
    pub fn start() -> Option<Self> {
        let started = Self::try_start(false);
        started.map_err(|why| skip("spaces in a real container runtime", &["containers"], &why)).ok()
    }

    /// Runs Podman in a network namespace, so that its bridge, firewall rules and ports stay off the machine.
    pub fn start_in_own_network() -> Option<Self> {
        let started = Self::try_start(true);
        started.map_err(|why| skip("published ports", &["containers", "namespaces", "nft"], &why)).ok()
    }

    fn try_start(has_own_network: bool) -> Result<Self, String> {
        if !Path::new(BUSYBOX).exists() {
            return Err(format!("there is no {BUSYBOX} to make an image of; apt-get install busybox-static"));
        }
        if Command::new("podman").arg("--version").output().is_err() {
            return Err("there is no podman; apt-get install podman runc".to_owned());
        }
        let temporary = tempfile::Builder::new().prefix("knot-podman-").tempdir().map_err(|error| error.to_string())?;
        let folder = temporary.path();
        // Nested containers can only lower limits.
        let configuration = "[containers]\ndefault_ulimits = [\"nofile=1024:1024\", \"nproc=1024:1024\"]\n\
            [engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\n";
        let networks = format!("[network]\nnetwork_config_dir = {:?}\n", folder.join("networks"));
        fs::write(folder.join("containers.conf"), [configuration, &networks].concat()).unwrap();
        fs::create_dir_all(folder.join("image/bin")).unwrap();
        fs::copy(BUSYBOX, folder.join("image/bin/busybox")).unwrap();
        output(
            Command::new("tar").arg("-C").arg(folder.join("image")).arg("-cf").arg(folder.join("image.tar")).arg("."),
        )?;
        output(podman(folder, "timeout").arg("import").arg(folder.join("image.tar")).arg(IMAGE))?;
        output(podman(folder, "timeout").args(["run", "--rm", "--network=none", IMAGE, BUSYBOX, "true"]))?;
        if has_own_network {
            let mut run = podman(folder, "timeout");
            output(&mut in_new_network(run.args(["run", "--rm", "--publish=80", IMAGE, BUSYBOX, "true"])))?;
        }
        Ok(Self { service: serve(folder, has_own_network)?, folder: temporary, has_own_network })
    }

    /// Ends the API service. The containers keep running.
    pub fn stop_service(&mut self) {
        self.service.kill().unwrap();
        self.service.wait().unwrap();
        fs::remove_file(self.socket()).unwrap();
    }

    pub fn start_service(&mut self) {
        self.service = serve(self.folder.path(), self.has_own_network).unwrap();
    }

    /// Runs `action` while the monitors of the running commands get no processor time, as on a busy machine.
    pub fn with_paused_monitors(&self, action: impl FnOnce()) {
        signal_monitors(self.folder.path(), Signal::STOP);
        action();
        signal_monitors(self.folder.path(), Signal::CONT);
    }

    /// The body of a page, requested in Podman's network.
    pub fn fetch(&self, url: &str) -> Result<String, String> {
        self.output(Command::new("timeout").args(["10", BUSYBOX, "wget", "-q", "-Y", "off", "-O", "-", url]))
    }

    pub fn socket(&self) -> PathBuf {
        self.folder.path().join("podman.sock")
    }

    /// Creates an image from the files below `root`.
    pub fn import(&self, root: &Path, image: &str) {
        let archive = self.folder.path().join("import.tar");
        output(Command::new("tar").arg("-C").arg(root).arg("-cf").arg(&archive).arg(".")).unwrap();
        self.run(&["import", archive.to_str().unwrap(), image]);
    }

    pub fn run(&self, arguments: &[&str]) -> String {
        self.output(podman(self.folder.path(), "timeout").args(arguments)).unwrap()
    }

    fn output(&self, command: &mut Command) -> Result<String, String> {
        if self.has_own_network {
            output(&mut wrapped(&["nsenter", "--net", "--target", &self.service.id().to_string()], command))
        } else {
            output(command)
        }
    }
}

impl Drop for Podman {
    fn drop(&mut self) {
        let _ = self.output(podman(self.folder.path(), "timeout").args(["rm", "--all", "--force", "--time=0"]));
        let _ = self.service.kill();
        let _ = self.service.wait();

        // Podman keeps a monitor for five minutes after each command, which would then create the folder again.
        signal_monitors(self.folder.path(), Signal::KILL);
    }
}

/// Signals each `conmon` of the Podman in `folder`.
fn signal_monitors(folder: &Path, signal: Signal) {
    let ours = format!("{}/", folder.display());
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let words = fs::read_to_string(process.path().join("cmdline")).unwrap_or_default();
        let is_ours = words.split('\0').next().is_some_and(|it| it.ends_with("/conmon")) && words.contains(&ours);
        let pid = process.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?));
        if let Some(pid) = pid.filter(|_| is_ours) {
            let _ = kill_process(pid, signal);
        }
    }
}

fn serve(folder: &Path, has_own_network: bool) -> Result<Child, String> {
    let socket = folder.join("podman.sock");
    let mut command = podman(folder, "podman");
    command.args(["system", "service", "--time=0"]).arg(format!("unix://{}", socket.display()));
    let mut command = if has_own_network { in_new_network(&command) } else { command };
    let service = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().map_err(|error| error.to_string())?;
    wait_for("Podman's socket", SERVICE_TIMEOUT, || socket.exists().then_some(()));
    Ok(service)
}

/// Each program execs the next, so the pid stays valid.
fn in_new_network(command: &Command) -> Command {
    wrapped(&["unshare", "--net", "sh", "-c", "ip link set lo up && exec \"$@\"", "sh"], command)
}

fn wrapped(wrapper: &[&str], inner: &Command) -> Command {
    let mut command = Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(inner.get_program()).args(inner.get_args()).stdin(Stdio::null());
    command.envs(inner.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command
}

fn podman(folder: &Path, program: &str) -> Command {
    let mut command = Command::new(program);
    if program == "timeout" {
        command.args([COMMAND_SECONDS, "podman"]);
    }
    command.env("CONTAINERS_CONF", folder.join("containers.conf"));
    command.arg("--root").arg(folder.join("root")).arg("--runroot").arg(folder.join("run"));
    command.args(["--storage-driver", "vfs"]).stdin(Stdio::null());
    // Only runc works with hybrid cgroups.
    if Command::new("runc").arg("--version").output().is_ok() {
        command.args(["--runtime", "runc"]);
    }
    command
}

pub(super) fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| error.to_string())?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr).replace('\n', " ")) }
}
