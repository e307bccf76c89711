//! The systems behind one interface.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::documents::{Collection, Document};
use crate::http::{Connection, Stream};
use crate::knot::Patch;
use crate::{etcd, grpc, knot, redis};

/// A server and the protocol of its clients, in the order of the columns of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum System {
    Knot,
    EtcdGateway,
    EtcdGrpc,
    Redis,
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
    /// The name of the server, and also of its zone.
    pub(crate) name: String,
    pub(crate) folder: PathBuf,
    /// Where it listens for clients, whatever their protocol.
    pub(crate) http: SocketAddr,
    /// Where it listens for peers.
    pub(crate) bind: SocketAddr,
    /// Where its peers connect: `bind`, or a proxy.
    pub(crate) advertised: SocketAddr,
}

/// How a new server enters its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Startup {
    /// It founds the cluster, together with the other members.
    Bootstrap,
    /// It joins a cluster that is running.
    Join,
}

/// A connection to a server of any system. Every method checks the response.
#[derive(Debug)]
pub(crate) enum Client {
    Knot(Connection),
    EtcdGateway(Connection),
    /// The gateway serves only the requests that are not measured.
    EtcdGrpc {
        channel: grpc::Channel,
        gateway: Connection,
    },
    Redis(redis::Connection),
}

impl fmt::Display for System {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Knot => "knot",
            Self::EtcdGateway => "etcd gateway",
            Self::EtcdGrpc => "etcd gRPC",
            Self::Redis => "Redis",
        })
    }
}

impl System {
    pub(crate) fn is_etcd(self) -> bool {
        matches!(self, Self::EtcdGateway | Self::EtcdGrpc)
    }

    /// Whether [`Client::watch`] works.
    pub(crate) fn can_watch(self) -> bool {
        matches!(self, Self::Knot | Self::EtcdGateway)
    }

    /// Text that the stream of [`Client::watch`] contains once `document` has arrived.
    pub(crate) fn arrival_marker(self, document: Document) -> String {
        let key = if self.is_etcd() { etcd::key(document) } else { document.key() };
        format!("\"{key}\"")
    }
}

impl Program {
    /// Asks the program for its version. Fails with a hint if it does not run.
    pub(crate) fn version(&self) -> io::Result<String> {
        let hint = match self.system {
            System::Knot => "Build it with `cargo build --release`, and pass --knot target/release/knot.",
            System::EtcdGateway | System::EtcdGrpc => {
                "Install it with `apt-get install etcd-server`, `dnf install etcd` or from \
                 https://github.com/etcd-io/etcd/releases. Or pass --etcd FILE, or --no-etcd."
            }
            System::Redis => "Install it with `apt-get install redis-server`. Or pass --redis FILE, or --no-redis.",
        };
        let failed =
            |why: &dyn fmt::Display| io::Error::other(format!("cannot run {}: {why}\n{hint}", self.path.display()));

        let output = Command::new(&self.path).arg("--version").output().map_err(|error| failed(&error))?;
        if !output.status.success() {
            return Err(failed(&output.status));
        }

        let text = String::from_utf8_lossy(&output.stdout);
        // Redis follows its version with details of the build.
        let line = text.lines().next().and_then(|line| line.split(" sha=").next()).unwrap_or_default();
        Ok(line.replace(" Version:", "").replace("server v=", ""))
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
        let address = member.http;
        Ok(match system {
            System::Knot => Self::Knot(Connection::open(address, Some(knot::TOKEN)).await?),
            System::EtcdGateway => Self::EtcdGateway(Connection::open(address, None).await?),
            System::EtcdGrpc => Self::EtcdGrpc {
                channel: grpc::Channel::open(address).await?,
                gateway: Connection::open(address, None).await?,
            },
            System::Redis => Self::Redis(redis::Connection::open(address).await?),
        })
    }

    pub(crate) fn http(&mut self) -> io::Result<&mut Connection> {
        match self {
            Self::Knot(connection) | Self::EtcdGateway(connection) | Self::EtcdGrpc { gateway: connection, .. } => {
                Ok(connection)
            }
            Self::Redis(_) => Err(io::Error::other("Redis has no HTTP API")),
        }
    }

    /// Writes `document`. knot also waits for `replicas` other servers. etcd always waits for a quorum, and Redis for
    /// no other server.
    pub(crate) async fn put(&mut self, document: Document, replicas: u64) -> io::Result<()> {
        if let Self::Knot(connection) = self {
            return knot::put(connection, document, replicas).await;
        }
        self.update(&document.name(), &document.json(), None).await
    }

    /// Reads the server's own copy, and fails unless that is `document`.
    pub(crate) async fn get(&mut self, document: Document) -> io::Result<()> {
        document.check(&self.read(&document.name()).await?)
    }

    /// Creates the document `name`, which is `collection/key`.
    pub(crate) async fn create(&mut self, name: &str, json: &str) -> io::Result<()> {
        if let Self::Knot(connection) = self {
            return knot::create(connection, name, json).await;
        }
        self.update(name, json, None).await
    }

    /// Changes a document to `json`. Only knot takes the `patch` in place of the whole value.
    pub(crate) async fn update(&mut self, name: &str, json: &str, patch: Option<&Patch>) -> io::Result<()> {
        match self {
            Self::Knot(connection) => knot::update(connection, name, json, patch).await,
            Self::EtcdGateway(connection) => etcd::put(connection, name, json).await,
            Self::EtcdGrpc { channel, .. } => channel.put(name, json).await,
            Self::Redis(connection) => connection.put(name, json).await,
        }
    }

    /// Returns the server's own copy.
    pub(crate) async fn read(&mut self, name: &str) -> io::Result<Vec<u8>> {
        match self {
            Self::Knot(connection) => knot::get(connection, name).await,
            Self::EtcdGateway(connection) => etcd::get(connection, name).await,
            Self::EtcdGrpc { channel, .. } => channel.get(name).await,
            Self::Redis(connection) => connection.get(name).await,
        }
    }

    pub(crate) async fn count(&mut self, collection: Collection) -> io::Result<u64> {
        match self {
            Self::Knot(connection) => knot::count(connection, collection).await,
            Self::EtcdGateway(gateway) | Self::EtcdGrpc { gateway, .. } => etcd::count(gateway, collection).await,
            Self::Redis(connection) => connection.count(collection).await,
        }
    }

    /// A value that is equal on servers with the same data. `None` until the server is in a cluster of `size`.
    pub(crate) async fn state(&mut self, size: usize) -> io::Result<Option<String>> {
        match self {
            Self::Knot(connection) => knot::root(connection, size).await,
            Self::EtcdGateway(gateway) | Self::EtcdGrpc { gateway, .. } => etcd::revision(gateway).await,
            Self::Redis(connection) => connection.offset(size).await,
        }
    }

    /// Subscribes to `next` and the documents after it, none of which exists yet.
    pub(crate) async fn watch(self, next: Document) -> io::Result<Stream> {
        match self {
            Self::Knot(connection) => knot::watch(connection, next).await,
            Self::EtcdGateway(connection) => etcd::watch(connection, next).await,
            Self::EtcdGrpc { .. } | Self::Redis(_) => Err(io::Error::other("this client cannot subscribe")),
        }
    }
}
