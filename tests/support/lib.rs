//! Runs real servers for black-box tests.

#![allow(missing_debug_implementations, reason = "nobody prints a server")]
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

pub mod accounts;
pub mod authority;
pub mod between;
pub mod cli;
pub mod client;
pub mod cluster;
#[cfg(target_os = "linux")]
pub mod daemon;
pub mod docker;
pub mod intruder;
pub mod load;
#[cfg(target_os = "linux")]
pub mod netns;
#[cfg(target_os = "linux")]
pub mod nomad;
pub mod output;
pub mod podman;
pub mod process;
pub mod proxy;
pub mod releases;
mod skip;

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

pub use self::client::{Client, Events, Reply};
pub use self::skip::skip;

pub const START_TIMEOUT: Duration = Duration::from_secs(30);
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
pub const KEY: &str = "0123456789abcdefghijklmnopqrstuv";
/// The admin token of [`Setup::cluster`] and [`Setup::alone`].
pub const TOKEN: &str = "a-token-that-all-of-them-share";
const CONDITION_TIMEOUT: Duration = Duration::from_secs(120);
const POLL: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_millis(200);

/// All files below `dir`, in order.
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    // A running server may remove a folder at any time.
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let mut found: Vec<PathBuf> =
        paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect();
    found.sort();
    found
}

/// Whether any file below `dir` has `text`.
pub fn is_on_disk(dir: &Path, text: &str) -> bool {
    let has_text = |bytes: Vec<u8>| memchr::memmem::find(&bytes, text.as_bytes()).is_some();
    files_in(dir).iter().any(|file| fs::read(file).is_ok_and(has_text))
}

/// Overwrites the first byte of `text` wherever a file below `dir` has it.
pub fn erase(dir: &Path, text: &str) {
    for path in files_in(dir) {
        let bytes = fs::read(&path).unwrap();
        for at in memchr::memmem::find_iter(&bytes, text.as_bytes()) {
            fs::File::options().write(true).open(&path).unwrap().write_all_at(&[0], at as u64).unwrap();
        }
    }
}

/// Replaces the folder `to` by a copy of `from`.
pub fn copy_folder(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Polls `condition`, and panics on timeout.
pub fn wait_for<T>(what: &str, timeout: Duration, mut condition: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        assert!(began.elapsed() < timeout, "{what}: not within {timeout:?}");

        // A long wait polls less often, because each poll takes processor time from the servers.
        let pause = (began.elapsed() / 10).clamp(POLL, POLL_MAX);
        std::thread::sleep(pause.min(timeout.saturating_sub(began.elapsed())));
    }
}

/// Like [`wait_for`], for a condition whose duration the test does not check.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, CONDITION_TIMEOUT, || condition().then_some(()));
}

/// The binary in the folder of this test's profile.
pub fn knot() -> PathBuf {
    let here = std::env::current_exe().unwrap();
    here.ancestors().map(|folder| folder.join("knot")).find(|path| path.is_file()).expect("cargo has built knot")
}

/// Prints even when output is captured.
pub fn say(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// Below the ephemeral range, so that outgoing connections cannot take a stopped server's port.
const PORTS: std::ops::Range<u32> = 20_000..32_000;

/// A distinct loopback port, free for TCP and UDP.
pub fn free_port() -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let count = PORTS.end - PORTS.start;
    // Separates concurrent test binaries.
    let first = std::process::id().wrapping_mul(389);
    for _ in 0..count {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = u16::try_from(PORTS.start + first.wrapping_add(step) % count).unwrap();
        if is_free(port) {
            return port;
        }
    }
    panic!("no port of {PORTS:?} is free");
}

/// Must not occupy the port even briefly: a process that another thread spawns holds all open sockets until its `exec`.
/// A reusable TCP socket that does not listen blocks nobody. UDP has no such state, so the kernel's table is read.
#[cfg(target_os = "linux")]
fn is_free(port: u16) -> bool {
    let probe = tokio::net::TcpSocket::new_v4().unwrap();
    probe.set_reuseaddr(true).unwrap();
    let suffix = format!(":{port:04X}");
    let has_port = |line: &str| line.split_whitespace().nth(1).is_some_and(|local| local.ends_with(&suffix));
    let lists_port = |table| fs::read_to_string(table).is_ok_and(|text| text.lines().any(has_port));
    probe.bind((Ipv4Addr::LOCALHOST, port).into()).is_ok()
        && !["/proc/net/udp", "/proc/net/udp6"].into_iter().any(lists_port)
}

/// Here, even a socket that does not listen occupies its port, so this only looks for a listener.
#[cfg(not(target_os = "linux"))]
fn is_free(port: u16) -> bool {
    std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err()
}

#[derive(Clone, Debug)]
pub struct Setup {
    pub name: String,
    pub zone: String,
    pub host: Ipv4Addr,
    pub port: u16,
    pub netns: Option<String>,
    pub cluster: Option<Cluster>,
    /// Lines of `[server.tls]`; none for plain HTTP.
    pub tls: Option<String>,
    pub token: Option<String>,
    /// Appended to `knot.toml`.
    pub extra: String,
    /// The last value of a name counts.
    pub variables: Vec<(&'static str, String)>,
    /// The open file limit.
    pub descriptors: Option<u32>,
    pub binary: Option<PathBuf>,
}

#[derive(Clone, Debug)]
pub struct Cluster {
    pub keys: Vec<String>,
    /// A bind address or a `wss://` URL.
    pub address: String,
    /// A second advertised address.
    pub also: Option<String>,
    /// Overrides the advertised addresses.
    pub advertised: Option<String>,
    pub peers: Vec<String>,
}

impl Setup {
    pub fn new(name: &str, zone: &str) -> Self {
        Self {
            name: name.to_owned(),
            zone: zone.to_owned(),
            host: Ipv4Addr::LOCALHOST,
            port: free_port(),
            netns: None,
            cluster: None,
            tls: None,
            token: None,
            extra: String::new(),
            variables: vec![
                // Leave the host's containers alone.
                ("KNOT_SPACES_RUNTIME", "none".to_owned()),
                // Every start and every login hashes a password. The tests of the demo keep the default cost.
                ("KNOT_ACCOUNTS_ARGON2_MEMORY_KIB", "8".to_owned()),
            ],
            descriptors: None,
            binary: None,
        }
    }

    /// A standalone server with the admin token [`TOKEN`].
    pub fn alone() -> Self {
        Self { token: Some(TOKEN.to_owned()), ..Self::new("n1", "au") }
    }

    /// Servers `n0`, `n1`, ... with a shared key, token and seed list.
    pub fn cluster(zones: &[&str]) -> Vec<Self> {
        let addresses: Vec<String> = zones.iter().map(|_| format!("127.0.0.1:{}", free_port())).collect();
        let setup = |(index, zone): (usize, &&str)| {
            let mut setup = Self::new(&format!("n{index}"), zone);
            setup.token = Some(TOKEN.to_owned());
            setup.cluster = Some(Cluster {
                keys: vec![KEY.to_owned()],
                address: addresses[index].clone(),
                also: None,
                advertised: None,
                peers: addresses.clone(),
            });
            setup
        };
        zones.iter().enumerate().map(setup).collect()
    }

    pub fn url(&self) -> String {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        format!("{scheme}://{}:{}", self.host, self.port)
    }

    fn toml(&self, data_dir: &Path) -> String {
        let Self { name, zone, host, port, .. } = self;
        let mut text = format!(
            "[server]\nlisten = \"{host}:{port}\"\nurl = \"{}\"\nname = \"{name}\"\nzone = \"{zone}\"\ndata_dir = {:?}\n",
            self.url(),
            data_dir.to_str().unwrap()
        );
        if let Some(tls) = &self.tls {
            let _ = write!(text, "\n[server.tls]\n{tls}\n");
        }
        if let Some(Cluster { keys, address, also, advertised, peers }) = &self.cluster {
            let keys = match keys.as_slice() {
                [key] => format!("key = {key:?}"),
                keys => format!("keys = {keys:?}"),
            };
            let own = || std::iter::once(address).chain(also).collect();
            let advertised: Vec<_> = advertised.as_ref().map_or_else(own, |told| vec![told]);
            let is_direct = !address.contains("://");
            let bind = if is_direct { format!("bind_addr = \"{address}\"\n") } else { String::new() };
            let _ =
                write!(text, "\n[server.cluster]\n{keys}\nadvertise_addr = {advertised:?}\n{bind}peers = {peers:?}\n");
        }
        text + &self.extra
    }
}

/// A server process. Killed on drop, and prints its log on panic.
#[derive(Debug)]
pub struct Server {
    child: Option<Child>,
    dir: tempfile::TempDir,
    pub setup: Setup,
}

impl Server {
    pub fn start(setup: Setup) -> Self {
        let mut server = Self::prepare(setup);
        server.restart();
        server
    }

    /// Creates the folder without starting.
    pub fn prepare(setup: Setup) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Self { child: None, dir, setup };
        fs::create_dir_all(server.data_dir()).unwrap();
        server.write_config();
        if let Some(token) = &server.setup.token {
            fs::write(server.data_dir().join("admin.token"), token).unwrap();
        }
        server
    }

    pub fn configure(&mut self, change: impl FnOnce(&mut Setup)) {
        change(&mut self.setup);
        self.write_config();
    }

    fn write_config(&self) {
        fs::write(self.config(), self.setup.toml(&self.data_dir())).unwrap();
    }

    /// Starts the process and waits for readiness.
    pub fn restart(&mut self) {
        self.spawn();
        self.wait_until_ready();
    }

    pub fn spawn(&mut self) {
        assert!(self.child.is_none(), "the server runs already");
        let log = File::options().create(true).append(true).open(self.log_file()).unwrap();
        let child = self
            .command()
            .args(["server", "--config"])
            .arg(self.config())
            .current_dir(self.dir.path())
            .envs(self.setup.variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        self.child = Some(child);
    }

    fn command(&self) -> Command {
        let knot = self.setup.binary.clone().unwrap_or_else(knot);
        if let Some(descriptors) = self.setup.descriptors {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("ulimit -n {descriptors}; exec {} \"$@\"", knot.display()), "knot"]);
            return command;
        }
        let Some(netns) = &self.setup.netns else { return Command::new(knot) };
        // `ip` execs the server, so the pid stays valid.
        let mut command = Command::new("ip");
        command.args(["netns", "exec", netns]).arg(knot);
        command
    }

    pub fn wait_until_ready(&mut self) {
        let address = self.address();
        wait_for("the server is ready", START_TIMEOUT, || {
            if let Some(status) = self.exit_status() {
                panic!("the server ended with {status}");
            }
            let reply = Client::new(address, None).try_request("GET", "/readyz", &[], None).ok()?;
            (reply.status == 200).then_some(())
        });
    }

    /// Sends SIGKILL and waits.
    pub fn kill(&mut self) {
        let mut child = self.child.take().expect("the server runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Sends SIGTERM and waits.
    pub fn stop(&mut self) -> ExitStatus {
        self.signal("TERM");
        self.wait_for_exit()
    }

    pub fn signal(&self, name: &str) {
        let status = Command::new("kill").args([format!("-{name}"), self.pid().to_string()]).status().unwrap();
        assert!(status.success());
    }

    /// The server's files do not change during `work`.
    pub fn while_suspended(&self, work: impl FnOnce()) {
        self.signal("STOP");
        work();
        self.signal("CONT");
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the server runs").id()
    }

    pub fn wait_for_exit(&mut self) -> ExitStatus {
        let status = wait_for("the server has stopped", STOP_TIMEOUT, || self.exit_status());
        self.child = None;
        status
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.as_mut()?.try_wait().unwrap()
    }

    /// Uses the admin token.
    pub fn client(&self) -> Client {
        let token = fs::read_to_string(self.data_dir().join("admin.token")).unwrap();
        Client::new(self.address(), Some(token.trim()))
    }

    pub fn setup_code(&self) -> String {
        wait_for("a server without users prints a setup link", START_TIMEOUT, || {
            let log = self.log();
            let (_, rest) = log.split_once("/setup?code=")?;
            rest.split_once('\n').map(|(code, _)| code.to_owned())
        })
    }

    pub fn address(&self) -> SocketAddr {
        (self.setup.host, self.setup.port).into()
    }

    /// The address that peers dial. Panics for a standalone server.
    pub fn cluster_address(&self) -> &str {
        &self.setup.cluster.as_ref().unwrap().address
    }

    pub fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    pub fn config(&self) -> PathBuf {
        self.dir.path().join("knot.toml")
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    fn log_file(&self) -> PathBuf {
        self.dir.path().join("server.log")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- log of {} ---\n{}", self.setup.name, self.log());
        }
    }
}
