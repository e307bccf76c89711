//! The demo's processes and their folders.

use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use std::{fs, io};

use knot_node::storage::{ADMIN_TOKEN_FILE, admin_token, write_private};
use serde_json::json;

use crate::config::FILE_NAME;
use crate::genkey::generate_key;

const ZONES: [&str; 3] = ["au", "gb", "us"];
const HTTP_PORT: u16 = 3000;
const CLUSTER_PORT: u16 = 3100;
const PORTS_TRIED: u16 = 2_000;
const STOP_TIMEOUT: Duration = Duration::from_secs(6);
const STOP_POLL: Duration = Duration::from_millis(20);
const KEY_FILE: &str = "cluster.key";
const LOCK_FILE: &str = "demo.lock";
const FOLDERS_TRIED: u32 = 100;

#[derive(Debug)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) zone: &'static str,
    pub(super) url: String,
    pub(super) token: String,
    pub(super) data_dir: PathBuf,
    folder: PathBuf,
    process: Option<Child>,
    exit_reported: bool,
}

/// The servers of a demo, and the lock on their folder. Dropping it kills them.
#[derive(Debug)]
pub(super) struct Demo {
    pub(super) dir: PathBuf,
    pub(super) servers: Vec<Server>,
    _lock: fs::File,
}

impl Demo {
    /// Picks free ports, and writes each server's configuration. It reuses the data and keys that `dir` has.
    pub(super) fn prepare(dir: Option<&Path>, nodes: usize) -> io::Result<Self> {
        let dir = match dir {
            Some(dir) => {
                fs::create_dir_all(dir)?;
                dir.to_owned()
            }
            None => fresh_folder()?,
        };
        let dir = dir.canonicalize()?;
        let lock = lock(&dir)?;

        let key = load_or_create_key(&dir)?;
        let http = free_ports(HTTP_PORT..CLUSTER_PORT, nodes)?;
        let cluster = free_ports(CLUSTER_PORT..CLUSTER_PORT + PORTS_TRIED, nodes)?;
        let peers: Vec<String> = cluster.iter().map(|port| format!("127.0.0.1:{port}")).collect();

        let mut servers: Vec<Server> = Vec::new();
        for (at, ((http, cluster), zone)) in http.iter().zip(&cluster).zip(ZONES.iter().cycle()).enumerate() {
            let name = format!("knot{}", at + 1);
            let folder = dir.join(&name);
            let data_dir = folder.join("data");
            // JSON strings and arrays are valid TOML.
            let config = format!(
                "[server]\nname = '{name}'\nzone = '{zone}'\nlisten = '127.0.0.1:{http}'\ndata_dir = {}\n\n\
                 [server.cluster]\nbind_addr = '127.0.0.1:{cluster}'\nadvertise_addr = '127.0.0.1:{cluster}'\nkey = '{key}'\npeers = {}\n",
                json!(data_dir.display().to_string()),
                json!(peers),
            );
            private_folder(&data_dir)?;
            write_private(&folder.join(FILE_NAME), config.as_bytes())?;

            let token = install_admin_token(&data_dir, servers.first())?;
            let url = format!("http://127.0.0.1:{http}");
            servers.push(Server { name, zone, url, token, data_dir, folder, process: None, exit_reported: false });
        }
        Ok(Self { dir, servers, _lock: lock })
    }

    pub(super) fn spawn(&mut self) -> io::Result<()> {
        let knot = std::env::current_exe()?;
        for server in &mut self.servers {
            let log = fs::File::create(server.folder.join("log"))?;
            let mut command = Command::new(&knot);
            command.arg("server").arg("--config").arg(server.config());

            // The user's variables would override the demo's configuration.
            for (name, _) in std::env::vars_os() {
                if name.to_string_lossy().starts_with("KNOT_") {
                    command.env_remove(name);
                }
            }

            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            // Keeps Ctrl-C from reaching the servers directly.
            std::os::unix::process::CommandExt::process_group(&mut command, 0);
            server.process = Some(command.spawn()?);
        }
        Ok(())
    }

    /// Fails if a server has exited.
    pub(super) fn ensure_running(&mut self) -> Result<(), String> {
        for server in &mut self.servers {
            if let Some(status) = server.exit_status() {
                let log = fs::read_to_string(server.folder.join("log")).unwrap_or_default();
                // Configuration errors span several lines.
                let why = log.rfind("error: ").map_or("", |at| log[at..].trim_end());
                return Err(format!("{} did not start ({status}): {why}", server.name));
            }
        }
        Ok(())
    }

    /// Returns a message for each server that has exited since the previous call.
    pub(super) fn take_exit_messages(&mut self) -> Vec<String> {
        let mut messages = Vec::new();
        for server in &mut self.servers {
            let Some(status) = server.exit_status() else { continue };
            if !server.exit_reported {
                server.exit_reported = true;
                let name = &server.name;
                let config = shell_quote(&server.config());
                messages.push(format!("{name} exited ({status}); restart it with: knot server --config {config}"));
            }
        }
        messages
    }

    /// Sends SIGTERM to the servers, and kills those that outlast the timeout.
    pub(super) async fn stop(&mut self) {
        for server in &mut self.servers {
            server.terminate();
        }

        let deadline = Instant::now() + STOP_TIMEOUT;
        while Instant::now() < deadline && self.servers.iter_mut().any(|server| server.exit_status().is_none()) {
            tokio::time::sleep(STOP_POLL).await;
        }
        for server in &mut self.servers {
            server.kill();
        }
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.dir)
    }
}

impl Server {
    pub(super) fn pid(&self) -> u32 {
        self.process.as_ref().map_or(0, Child::id)
    }

    pub(super) fn config(&self) -> PathBuf {
        self.folder.join(FILE_NAME)
    }

    /// The setup link, once the server has printed it.
    pub(super) fn setup_url(&self) -> Option<String> {
        let log = fs::read_to_string(self.folder.join("log")).ok()?;
        // The server may still be writing the last line.
        let mut lines = log.split_inclusive('\n').filter(|line| line.ends_with('\n')).map(str::trim);
        lines.find(|line| line.starts_with(&self.url) && line.contains("/setup?code=")).map(str::to_owned)
    }

    /// A server that never started counts as exited.
    fn exit_status(&mut self) -> Option<ExitStatus> {
        match &mut self.process {
            Some(process) => process.try_wait().ok().flatten(),
            None => Some(ExitStatus::default()),
        }
    }

    fn terminate(&mut self) {
        if self.exit_status().is_none()
            && let Some(pid) = i32::try_from(self.pid()).ok().and_then(rustix::process::Pid::from_raw)
        {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        }
    }

    fn kill(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        for server in &mut self.servers {
            server.kill();
        }
    }
}

/// All servers get the admin token of the first, so that one token works on each of them.
fn install_admin_token(data_dir: &Path, first: Option<&Server>) -> io::Result<String> {
    let Some(first) = first else { return admin_token(data_dir).map_err(io::Error::other) };
    write_private(&data_dir.join(ADMIN_TOKEN_FILE), first.token.as_bytes())?;
    Ok(first.token.clone())
}

fn load_or_create_key(dir: &Path) -> io::Result<String> {
    let path = dir.join(KEY_FILE);
    match fs::read_to_string(&path) {
        Ok(key) => Ok(key.trim().to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let key = generate_key().map_err(io::Error::other)?;
            write_private(&path, key.as_bytes())?;
            Ok(key)
        }
        Err(error) => Err(error),
    }
}

fn fresh_folder() -> io::Result<PathBuf> {
    let base = std::env::temp_dir();
    let names = (0..FOLDERS_TRIED).map(|n| base.join(format!("knot-demo-{}-{n}", std::process::id())));
    for dir in names {
        match std::os::unix::fs::DirBuilderExt::mode(&mut fs::DirBuilder::new(), 0o700).create(&dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => return made.map(|()| dir),
        }
    }
    Err(io::Error::other(format!("every name for a folder in {} is taken", base.display())))
}

/// Two demos in one folder would rewrite each other's configurations.
fn lock(dir: &Path) -> io::Result<fs::File> {
    let file = fs::File::create(dir.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => {
            Err(io::Error::other(format!("a demo runs in {} already; name another --dir", dir.display())))
        }
        Err(fs::TryLockError::Error(error)) => Err(error),
    }
}

pub(super) fn shell_quote(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = |c: char| c.is_alphanumeric() || "/._-+,:@%".contains(c);
    if text.chars().all(is_plain) { text } else { format!("'{}'", text.replace('\'', "'\\''")) }
}

fn private_folder(path: &Path) -> io::Result<()> {
    std::os::unix::fs::DirBuilderExt::mode(fs::DirBuilder::new().recursive(true), 0o700).create(path)
}

fn free_ports(range: Range<u16>, count: usize) -> io::Result<Vec<u16>> {
    let is_free = |port: &u16| {
        TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok() && UdpSocket::bind((Ipv4Addr::LOCALHOST, *port)).is_ok()
    };
    let first = range.start;
    let ports: Vec<u16> = range.filter(is_free).take(count).collect();
    if ports.len() < count {
        return Err(io::Error::other(format!("no {count} free ports from {first} on")));
    }
    Ok(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_shell_quoted() {
        assert_eq!(shell_quote(Path::new("/tmp/knot-demo/a.b")), "/tmp/knot-demo/a.b");
        assert_eq!(shell_quote(Path::new("/tmp/it's one")), "'/tmp/it'\\''s one'");
    }
}
