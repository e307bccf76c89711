//! Connections to a container's loopback address, and to its SSH server.
//!
//! | The server | The way in |
//! |---|---|
//! | runs as root, on the runtime's machine | It creates the socket in the container's network namespace. |
//! | is unprivileged, runs in a container, or uses Nomad | `relay.sh` runs a program of the image. |
//!
//! Both work with `network: none`, which still has a loopback interface.
//!
//! A connection is *cut* if it ends abnormally, as when the user disconnects or loses access. A `Mark` is an
//! environment variable that is unique to one stream of a user, and by which the server finds that stream's processes.
//! It also names the user, as the *visitor*.

mod half_close;

use std::fmt::Write as _;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::{TryStreamExt, future};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::attach::{self, Framing};
use super::{Channel, Container, InsideError, Mark, os};
use crate::runtime::CALL_TIMEOUT;

const RELAY: &str = include_str!("relay.sh");
const SSH: &str = concat!(include_str!("environment.sh"), include_str!("ssh.sh"));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The ports of SSH servers begin here, above the ephemeral ports.
const SSH_PORT_FIRST: u16 = 61_000;
const SSH_PORTS: u64 = 4_096;

/// Who logs in over SSH.
#[derive(Clone, Debug)]
pub struct SshLogin {
    account: String,
    /// Marks the user's lines in `authorized_keys`.
    tag: String,
    /// The lines for `authorized_keys`.
    keys: String,
}

impl SshLogin {
    /// `keys` has one public key in each line. They replace the keys of the same `user_id` from an earlier login.
    #[must_use]
    pub fn new(account: &str, user_id: &str, keys: &str) -> Self {
        let tag = format!("knot:{user_id}");
        let mut lines = String::new();
        for key in keys.lines().map(str::trim).filter(|key| !key.is_empty() && !key.contains('\0')) {
            let _ = writeln!(lines, "{key} {tag}");
        }
        Self { account: account.to_owned(), tag, keys: lines }
    }
}

/// How the service behind a port may end a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Closing {
    /// Each direction ends by itself, and a reset is an error.
    HalfClose,
    /// The channel ends with the service's output, and a reset counts as that end.
    MayReset,
}

impl Container {
    /// Connects to a TCP port of the container's loopback address. A reset of the connection is an error.
    pub async fn connect(&self, port: u16, mark: &Mark) -> Result<Channel, InsideError> {
        self.open(port, mark, Closing::HalfClose).await
    }

    async fn open(&self, port: u16, mark: &Mark, closing: Closing) -> Result<Channel, InsideError> {
        self.ensure_running()?;
        let Ok((ipv4, ipv6)) = self.sockets().await else { return self.relay(port, mark, closing).await };

        let stream = connect_to_loopback(ipv4, ipv6, port).await?;
        let _ = stream.set_nodelay(true);
        // With a linger time of zero, dropping the socket resets the connection, so the service notices a cut.
        let _ = stream.set_zero_linger();
        if closing == Closing::HalfClose {
            return Ok(half_close::from_socket(stream));
        }

        // Do not use `into_split`: dropping its writer ends the service's input normally, which would hide a cut.
        let (reader, writer) = tokio::io::split(stream);
        let output = attach::decode(attach::pieces(reader), Framing::Raw);
        Ok(Channel { input: Box::pin(writer), output, process: None })
    }

    /// Installs the login's keys, starts the image's SSH server if needed, and connects to it.
    pub async fn ssh(&self, login: &SshLogin, mark: &Mark) -> Result<Channel, InsideError> {
        let shell = self.require_shell("start an SSH server").await?;

        // Each visitor needs an SSH server of its own, whose processes inherit that visitor's mark. The port depends on
        // the container too, because containers with `network: host` share their ports.
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one((&self.details.id, mark.visitor()));
        let port = SSH_PORT_FIRST + u16::try_from(hash % SSH_PORTS).unwrap_or_default();

        let port_text = port.to_string();

        // Run `ssh.sh` to its end. If it fails, `checked` turns its standard error into the error of `output`.
        let command = [shell, &["-c", SSH, "sh", &login.account, &login.tag, &login.keys, &port_text]].concat();
        let Channel { output, input: _input, .. } = self.start(&command, None, Some(mark)).await?.checked(Some);
        let prepared = output.try_for_each(|_| future::ok(()));
        let timed_out = |_| InsideError::cannot("start the SSH server", "it takes too long");
        timeout(CALL_TIMEOUT, prepared).await.map_err(timed_out)??;

        // SSH servers often close with unread input, and the client notices a cut by itself.
        self.open(port, mark, Closing::MayReset).await
    }

    /// Unconnected sockets in the container's network namespace.
    async fn sockets(&self) -> io::Result<(TcpSocket, Option<TcpSocket>)> {
        let pid = self.details.pid;
        let id = self.details.id.clone();
        let (sender, receiver) = oneshot::channel();

        // The thread stays in that namespace, so it cannot be one of a pool.
        std::thread::Builder::new().name("knot-netns".to_owned()).spawn(move || {
            let entered = os::enter_network(pid, &id);
            let _ = sender.send(entered.and_then(|()| Ok((TcpSocket::new_v4()?, TcpSocket::new_v6().ok()))));
        })?;
        receiver.await.map_err(io::Error::other)?
    }

    /// Connects through `relay.sh`, which passes the data over its standard input and output.
    async fn relay(&self, port: u16, mark: &Mark, closing: Closing) -> Result<Channel, InsideError> {
        let why = "the server may not enter the container's network, and the image has no /bin/sh";
        let shell = self.find_shell().await?.ok_or_else(|| InsideError::cannot("reach a port", why))?;

        let port = port.to_string();
        let mode = match closing {
            Closing::HalfClose => "half-close",
            Closing::MayReset => "",
        };
        let command = [shell, &["-c", RELAY, "sh", &port, mode]].concat();
        let channel = self.start_announced(shell, &command, None, mark).await?;

        let channel = Channel { output: half_close::from_relay(channel.output), ..channel };

        // If the script fails, `reason` is its standard error. A failure without one counts as a reset.
        Ok(channel.checked(move |reason| match reason.as_str() {
            "" if closing == Closing::MayReset => None,
            "" => Some(format!("the connection to port {port} in the space was cut")),
            _ => Some(reason),
        }))
    }
}

/// Tries IPv4 and then IPv6. If both fail, the error is that of IPv4.
async fn connect_to_loopback(ipv4: TcpSocket, ipv6: Option<TcpSocket>, port: u16) -> Result<TcpStream, InsideError> {
    let connected = async {
        match (ipv4.connect((Ipv4Addr::LOCALHOST, port).into()).await, ipv6) {
            (Err(error), Some(ipv6)) => ipv6.connect((Ipv6Addr::LOCALHOST, port).into()).await.or(Err(error)),
            (outcome, _) => outcome,
        }
    };

    match timeout(CONNECT_TIMEOUT, connected).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Err(InsideError::Failed(format!("nothing listens on port {port} in the space")))
        }
        Ok(Err(error)) => Err(InsideError::cannot(&format!("connect to port {port}"), error)),
        Err(_) => Err(InsideError::Failed(format!("port {port} in the space does not respond"))),
    }
}
