//! The running servers of one system.

use std::fs;
use std::io;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tempfile::TempDir;

use crate::documents::{Collection, Document, scatter};
use crate::ports::free_address;
use crate::process::{POLL_INTERVAL, Process, STEP_TIMEOUT, Usage};
use crate::proxy::Proxy;
use crate::system::{Client, Member, Program, Startup, System};
use crate::{etcd, knot, redis};

/// A server is idle if it stays within [`IDLE`] for this long.
const IDLE_WINDOW: Duration = Duration::from_millis(250);
const IDLE: Usage = Usage { cpu_ms: 20, written_bytes: 64 << 10 };
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest time for a cluster to form, or for its servers to agree after a load.
const AGREE_TIMEOUT: Duration = Duration::from_secs(300);
/// How many documents a check reads on each server.
const SAMPLES: u64 = 100;

/// The servers of one system. Dropping the cluster kills them, and then removes their data.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) program: Program,
    pub(crate) servers: Vec<Server>,
    /// How many documents [`Collection::Writes`] has.
    pub(crate) written: u64,
    proxies: Vec<Proxy>,
    folder: TempDir,
}

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) member: Member,
    pub(crate) process: Process,
    /// The command that starts the server again.
    command: Command,
    /// Whether [`Cluster::stop`] has ended the process.
    is_stopped: bool,
}

impl Cluster {
    /// Starts `size` servers, each in its own zone, and waits until they have met. `delay` is the time of one way.
    pub(crate) async fn start(program: &Program, dir: &Path, size: usize, delay: Duration) -> io::Result<Self> {
        let folder = tempfile::Builder::new().prefix("knot-bench-").tempdir_in(std::path::absolute(dir)?)?;
        let mut cluster =
            Self { program: program.clone(), servers: Vec::new(), written: 0, proxies: Vec::new(), folder };

        let members = (0..size).map(|index| cluster.plan(index, delay)).collect::<io::Result<Vec<_>>>()?;
        for member in &members {
            cluster.spawn(member, &members, Startup::Bootstrap)?;
        }
        cluster.agree_within(AGREE_TIMEOUT).await?;
        Ok(cluster)
    }

    pub(crate) fn system(&self) -> System {
        self.program.system
    }

    pub(crate) async fn connect(&self, server: usize) -> io::Result<Client> {
        Client::open(self.system(), &self.servers[server].member).await
    }

    /// The server to write to: etcd's leader, or else the first server.
    pub(crate) async fn writer(&self) -> io::Result<usize> {
        if !self.system().is_etcd() {
            return Ok(0);
        }

        for server in 0..self.servers.len() {
            let mut client = self.connect(server).await?;
            if etcd::is_leader(client.http()?).await? {
                return Ok(server);
            }
        }
        Err(io::Error::other("etcd has no leader"))
    }

    /// Adds an empty server. Returns the time from its start until it has all data.
    pub(crate) async fn grow(&mut self) -> io::Result<Duration> {
        let member = self.plan(self.servers.len(), Duration::ZERO)?;
        if self.system().is_etcd() {
            let mut leader = self.connect(self.writer().await?).await?;
            etcd::add_member(leader.http()?, &member).await?;
        }

        let mut members: Vec<Member> = self.servers.iter().map(|server| server.member.clone()).collect();
        members.push(member.clone());
        let start = Instant::now();
        self.spawn(&member, &members, Startup::Join)?;
        self.agree_within(STEP_TIMEOUT).await?;
        Ok(start.elapsed())
    }

    /// Stops a server with `signal`. Returns the time from its next start until it serves `document`.
    pub(crate) async fn restart(&mut self, server: usize, signal: Signal, document: Document) -> io::Result<Duration> {
        let Server { member, process, command, .. } = &mut self.servers[server];
        process.stop(signal).await?;

        let start = Instant::now();
        *process = Process::spawn(command, member.folder.join("server.log"))?;
        let read = async |cluster: &Self| cluster.connect(server).await?.get(document).await.map(|()| true);
        self.poll("serve a document", STEP_TIMEOUT, read).await?;
        Ok(start.elapsed())
    }

    /// Stops a server until [`Self::resume`].
    pub(crate) async fn stop(&mut self, server: usize) -> io::Result<()> {
        self.servers[server].is_stopped = true;
        self.servers[server].process.stop(Signal::TERM).await
    }

    /// Starts a stopped server, and waits until it serves requests.
    pub(crate) async fn resume(&mut self, server: usize) -> io::Result<()> {
        let Server { member, process, command, is_stopped } = &mut self.servers[server];
        *process = Process::spawn(command, member.folder.join("server.log"))?;
        *is_stopped = false;

        let serves =
            async |cluster: &Self| cluster.connect(server).await?.count(Collection::Writes).await.map(|_| true);
        self.poll("serve a request", AGREE_TIMEOUT, serves).await
    }

    /// Waits until all servers hold the same data.
    pub(crate) async fn agree(&mut self) -> io::Result<()> {
        self.agree_within(AGREE_TIMEOUT).await
    }

    /// Waits until the servers have finished their background work, which would otherwise slow the next measurement.
    pub(crate) async fn wait_until_idle(&self) -> io::Result<()> {
        let start = Instant::now();
        while start.elapsed() < IDLE_TIMEOUT {
            let before = self.usage()?;
            tokio::time::sleep(IDLE_WINDOW).await;
            let is_idle = |used: &Usage| used.cpu_ms <= IDLE.cpu_ms && used.written_bytes <= IDLE.written_bytes;
            if self.usage_since(&before)?.iter().all(is_idle) {
                return Ok(());
            }
        }
        eprintln!("warning: {} is still busy after {IDLE_TIMEOUT:?}, which distorts the next figures", self.system());
        Ok(())
    }

    pub(crate) fn usage(&self) -> io::Result<Vec<Usage>> {
        self.servers.iter().map(|server| server.process.usage()).collect()
    }

    pub(crate) fn usage_since(&self, before: &[Usage]) -> io::Result<Vec<Usage>> {
        Ok(self.usage()?.into_iter().zip(before).map(|(now, before)| now.since(*before)).collect())
    }

    /// The compactions that the stores of all servers have finished. `None` for a rival.
    pub(crate) async fn compactions(&self) -> io::Result<Option<u64>> {
        if self.system() != System::Knot {
            return Ok(None);
        }

        let mut counts = Vec::new();
        for server in 0..self.servers.len() {
            counts.push(knot::compactions(self.connect(server).await?.http()?).await?);
        }
        Ok(counts.into_iter().sum())
    }

    /// Checks that every server has exactly `count` documents in `collection`, and reads some of them.
    pub(crate) async fn check(&self, collection: Collection, count: u64) -> io::Result<()> {
        for (index, server) in self.servers.iter().enumerate() {
            let found = self.connect(index).await?.count(collection).await?;
            if found != count {
                let server = &server.member.name;
                let collection = collection.name();
                return Err(io::Error::other(format!("{server} has {found} documents in {collection}, not {count}")));
            }
        }

        // Counting backwards includes the latest write.
        self.check_samples(count, |index| collection.document(count - 1 - scatter(index, count))).await
    }

    /// Reads up to [`SAMPLES`] of `count` documents on every server. `document` maps an index to the expected version.
    pub(crate) async fn check_samples(&self, count: u64, document: impl Fn(u64) -> Document) -> io::Result<()> {
        for server in 0..self.servers.len() {
            let mut client = self.connect(server).await?;
            for index in 0..count.min(SAMPLES) {
                client.get(document(index)).await?;
            }
        }
        Ok(())
    }

    /// Returns a function that names the system in an error.
    pub(crate) fn error_context(&self) -> impl Fn(io::Error) -> io::Error + use<> {
        let system = self.system();
        move |error| io::Error::other(format!("{system}: {error}"))
    }

    /// Creates the folder of a server and chooses its addresses. With a `delay`, its peers reach it through a proxy.
    fn plan(&mut self, index: usize, delay: Duration) -> io::Result<Member> {
        let name = format!("n{}", index + 1);
        let folder = self.folder.path().join(&name);
        fs::create_dir(&folder)?;

        let bind = free_address()?;
        let mut advertised = bind;
        if !delay.is_zero() {
            let proxy = Proxy::start(bind, delay)?;
            advertised = proxy.address;
            self.proxies.push(proxy);
        }
        Ok(Member { name, folder, http: free_address()?, bind, advertised })
    }

    fn spawn(&mut self, member: &Member, members: &[Member], startup: Startup) -> io::Result<()> {
        let mut command = match self.system() {
            System::Knot => knot::prepare(&self.program, member, members)?,
            System::EtcdGateway | System::EtcdGrpc => etcd::prepare(&self.program, member, members, startup),
            System::Redis => redis::prepare(&self.program, member, &members[0]),
        };
        let process = Process::spawn(&mut command, member.folder.join("server.log"))?;
        self.servers.push(Server { member: member.clone(), process, command, is_stopped: false });
        Ok(())
    }

    async fn agree_within(&mut self, timeout: Duration) -> io::Result<()> {
        let size = self.servers.len();
        let mut clients = Vec::new();
        let agrees = async |cluster: &Self| {
            // After an error, the next attempt reconnects.
            let mut open = std::mem::take(&mut clients);
            while open.len() < size {
                open.push(cluster.connect(open.len()).await?);
            }

            let mut states = Vec::new();
            for client in &mut open {
                states.push(client.state(size).await?);
            }
            clients = open;
            Ok(states.iter().all(|state| state.is_some() && *state == states[0]))
        };
        self.poll("agree", timeout, agrees).await
    }

    /// Repeats `attempt` while it returns false or meets a starting server.
    async fn poll(
        &mut self,
        goal: &str,
        timeout: Duration,
        mut attempt: impl AsyncFnMut(&Self) -> io::Result<bool>,
    ) -> io::Result<()> {
        let start = Instant::now();
        while start.elapsed() < timeout {
            for server in self.servers.iter_mut().filter(|server| !server.is_stopped) {
                server.process.check_running()?;
            }

            match attempt(self).await {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(error) if is_server_starting(&error) => {}
                Err(error) => return Err(error),
            }

            // Long waits poll less often, since polls cost the servers time. That adds at most 1 % to the result.
            tokio::time::sleep(POLL_INTERVAL.max(start.elapsed() / 100)).await;
        }
        Err(io::Error::other(format!("the servers did not {goal} within {timeout:?}")))
    }
}

/// The clusters in the order of one repetition. They take turns to go first.
pub(crate) fn in_turn<T>(clusters: &mut [T], repetition: u64) -> Vec<&mut T> {
    let mut order: Vec<&mut T> = clusters.iter_mut().collect();
    if repetition % 2 == 1 {
        order.reverse();
    }
    order
}

/// Whether a server that is still starting can cause this error.
fn is_server_starting(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, ResourceBusy, UnexpectedEof};
    matches!(error.kind(), ConnectionRefused | ConnectionReset | ResourceBusy | UnexpectedEof)
}
