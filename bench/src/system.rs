//! The two systems behind one interface.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::documents::{Collection, Document};
use crate::http::{Connection, Stream};
use crate::{etcd, knot};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum System {
    Knot,
    Etcd,
}

/// The binary of a system.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    pub(crate) system: System,
    pub(crate) path: PathBuf,
}

/// The folder and addresses of one server.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    /// Also the name of its zone.
    pub(crate) name: String,
    pub(crate) folder: PathBuf,
    pub(crate) http: SocketAddr,
    /// Where it listens for peers.
    pub(crate) bind: SocketAddr,
    /// Where its peers connect: `bind`, or a proxy.
    pub(crate) advertised: SocketAddr,
}

/// A connection to a server of either system. Every method checks the response.
#[derive(Debug)]
pub(crate) struct Client {
    system: System,
    pub(crate) connection: Connection,
}

impl fmt::Display for System {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Knot => "knot",
            Self::Etcd => "etcd",
        })
    }
}

impl System {
    /// Text that the stream of [`Client::watch`] contains once `document` has arrived.
    pub(crate) fn arrival_marker(self, document: Document) -> String {
        let key = match self {
            Self::Knot => document.key(),
            Self::Etcd => etcd::key(document),
        };
        format!("\"{key}\"")
    }
}

impl Program {
    /// Fails with a hint if the program does not run.
    pub(crate) fn version(&self) -> io::Result<String> {
        let hint = match self.system {
            System::Knot => "Build it with `cargo build --release`, and pass --knot target/release/knot.",
            System::Etcd => {
                "Install it with `apt-get install etcd-server`, `dnf install etcd` or from \
                 https://github.com/etcd-io/etcd/releases. Or pass --etcd FILE, or --no-etcd."
            }
        };
        let failed =
            |why: &dyn fmt::Display| io::Error::other(format!("cannot run {}: {why}\n{hint}", self.path.display()));
        let output = Command::new(&self.path).arg("--version").output().map_err(|error| failed(&error))?;
        if !output.status.success() {
            return Err(failed(&output.status));
        }
        Ok(String::from_utf8_lossy(&output.stdout).lines().next().unwrap_or_default().replace(" Version:", ""))
    }

    /// A command that the user's variables and configuration files cannot affect, nor point at another server.
    pub(crate) fn command(&self, home: &Path) -> Command {
        let mut command = Command::new(&self.path);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.env("HOME", home).stdout(Stdio::null());
        command
    }
}

impl Member {
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.folder.join("data")
    }
}

impl Client {
    pub(crate) async fn open(system: System, member: &Member) -> io::Result<Self> {
        let token = (system == System::Knot).then_some(knot::TOKEN);
        Ok(Self { system, connection: Connection::open(member.http, token).await? })
    }

    /// knot also waits for `replicas` other servers. etcd always waits for a quorum.
    pub(crate) async fn put(&mut self, document: Document, replicas: u64) -> io::Result<()> {
        match self.system {
            System::Knot => knot::put(&mut self.connection, document, replicas).await,
            System::Etcd => etcd::put(&mut self.connection, document).await,
        }
    }

    /// Reads the server's own copy, and fails unless that is `document`.
    pub(crate) async fn get(&mut self, document: Document) -> io::Result<()> {
        match self.system {
            System::Knot => knot::get(&mut self.connection, document).await,
            System::Etcd => etcd::get(&mut self.connection, document).await,
        }
    }

    pub(crate) async fn count(&mut self, collection: Collection) -> io::Result<u64> {
        match self.system {
            System::Knot => knot::count(&mut self.connection, collection).await,
            System::Etcd => etcd::count(&mut self.connection, collection).await,
        }
    }

    /// A value that is equal on servers with the same data. `None` until the server is in a cluster of `size`.
    pub(crate) async fn state(&mut self, size: usize) -> io::Result<Option<String>> {
        match self.system {
            System::Knot => knot::root(&mut self.connection, size).await,
            System::Etcd => etcd::revision(&mut self.connection).await,
        }
    }

    /// Subscribes to `next` and the documents after it, none of which exists yet.
    pub(crate) async fn watch(self, next: Document) -> io::Result<Stream> {
        match self.system {
            System::Knot => knot::watch(self.connection, next).await,
            System::Etcd => etcd::watch(self.connection, next).await,
        }
    }
}
