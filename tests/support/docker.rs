//! A Docker Engine with a network, folders and mounts of its own.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use rustix::process::{Pid, Signal, kill_process};

use super::podman::{SERVICE_TIMEOUT, output};
use super::{skip, wait_for};

/// Docker writes into these folders.
const PRIVATE: &str =
    "set -e; ip link set lo up; for path in /run /opt /etc/docker; do mount -t tmpfs none $path; done; exec \"$@\"";

#[derive(Debug)]
pub struct Docker {
    folder: tempfile::TempDir,
    daemon: Child,
}

impl Docker {
    /// Prints a skip notice if Docker is unavailable.
    pub fn start() -> Option<Self> {
        if !rustix::process::geteuid().is_root() || output(Command::new("dockerd").arg("--version")).is_err() {
            skip("spaces in Docker", &["root", "dockerd"], "as root, apt-get install docker.io");
            return None;
        }
        let folder = tempfile::Builder::new().prefix("knot-docker-").tempdir().unwrap();
        let (path, log) = (folder.path().display(), File::create(folder.path().join("log")).unwrap());
        let daemon = Command::new("unshare")
            .args(["--net", "--mount", "sh", "-c", PRIVATE, "sh", "dockerd", "--storage-driver=vfs"])
            // Nested containers can only lower limits. docs/spaces/nomad.md asks for `--icc=false`.
            .args(["--default-ulimit=nofile=1024:1024", "--icc=false"])
            .args([format!("--host=unix://{path}/docker.sock"), format!("--data-root={path}/root")])
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        let mut docker = Self { daemon: daemon.unwrap(), folder };
        wait_for("Docker's socket", SERVICE_TIMEOUT, || {
            let log = fs::read_to_string(docker.folder.path().join("log")).unwrap();
            assert!(docker.daemon.try_wait().unwrap().is_none(), "{log}");
            docker.run(&["version"]).ok()
        });
        Some(docker)
    }

    pub fn socket(&self) -> PathBuf {
        self.folder.path().join("docker.sock")
    }

    /// Creates an image from the files below `root`.
    pub fn import(&self, root: &Path, image: &str) {
        let archive = self.folder.path().join("import.tar");
        output(Command::new("tar").arg("-C").arg(root).arg("-cf").arg(&archive).arg(".")).unwrap();
        self.run(&["import", archive.to_str().unwrap(), image]).unwrap();
    }

    pub fn run(&self, arguments: &[&str]) -> Result<String, String> {
        output(Command::new("docker").arg(format!("--host=unix://{}", self.socket().display())).args(arguments))
    }
}

impl Drop for Docker {
    fn drop(&mut self) {
        for container in self.run(&["ps", "--all", "--quiet"]).unwrap_or_default().lines() {
            let _ = self.run(&["rm", "--force", container]);
        }
        let _ = kill_process(Pid::from_child(&self.daemon), Signal::TERM);
        let _ = self.daemon.wait();
    }
}
