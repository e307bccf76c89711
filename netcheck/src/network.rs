//! Sockets, names and the wall clock, which the simulator replaces.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustix::io::Errno;
use socket2::{Domain, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use crate::clues::{ExactError, Surroundings};
use crate::identity::system_unix_ms;
use crate::observation::{ConnectError, Observation, Route};
use crate::{inspect, os};

/// The idle time before TCP keepalives begin. It is the same as on the server's streams.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const SMALL_SEGMENT_BYTES: u32 = 536;

/// Why a connect failed, with a further detail if the system reveals one.
#[doc(hidden)]
pub type ConnectFailure = (ConnectError, Option<ExactError>);

/// A byte stream that can be boxed: TCP, TLS, a tunnel or a WebSocket.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Pipe for T {}

/// The size of a connection's TCP segments. A path that passes only small ones has an MTU black hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Segments {
    /// As large as the interface allows, like those of replication.
    Full,
    /// At most 536 bytes, which every IP path carries.
    Small,
}

/// Everything that a probe needs from its machine. The prober sets the timeouts.
pub trait Network: Send + Sync {
    /// The addresses of a name or IP address, in the order to try them.
    fn resolve<'a>(&'a self, host: &'a str, port: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;

    /// Asks the kernel without sending a packet. `None` if there is no route.
    fn route(&self, to: SocketAddr) -> Option<Route>;

    /// Opens a TCP connection. The error names the sender of an ICMP error where the system reveals it.
    fn connect(&self, to: SocketAddr, segments: Segments) -> BoxFuture<'_, Result<Box<dyn Pipe>, ConnectError>>;

    /// A socket for the pings of one probe.
    fn datagrams(&self, to: SocketAddr) -> io::Result<Box<dyn Datagrams>>;

    /// The wall clock, for certificate dates and clock skew.
    fn unix_ms(&self) -> i64;

    /// Like [`Self::connect`], but keeps the detail of an error.
    #[doc(hidden)]
    fn connect_exactly(
        &self,
        to: SocketAddr,
        segments: Segments,
    ) -> BoxFuture<'_, Result<Box<dyn Pipe>, ConnectFailure>> {
        let connecting = self.connect(to, segments);
        Box::pin(async { connecting.await.map_err(|error| (error, None)) })
    }

    /// Opens a socket with another source port. Returns `None` if this network has no source ports.
    #[doc(hidden)]
    fn datagrams_from_new_port(&self, _to: SocketAddr) -> Option<io::Result<Box<dyn Datagrams>>> {
        None
    }

    /// Gathers what the machine knows about the way to the target, after a probe has ended.
    #[doc(hidden)]
    fn surroundings<'a>(&'a self, _seen: &'a Observation, _is_faulty: bool) -> BoxFuture<'a, Surroundings> {
        Box::pin(async { Surroundings::default() })
    }
}

/// A UDP socket that sends to one address. It may also receive datagrams that are meant for other probes.
pub trait Datagrams: Send {
    /// Sends a datagram without blocking. Success does not mean that it arrives.
    fn send(&mut self, bytes: &[u8]) -> io::Result<()>;

    /// Waits for a datagram, and returns its length. The future must be cancel safe.
    fn receive<'a>(&'a mut self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<usize>>;
}

/// Real sockets and the system's resolver. It pings from an ephemeral port.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsNetwork;

impl Network for OsNetwork {
    fn resolve<'a>(&'a self, host: &'a str, port: u16) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(knot_lookup::host(host, port))
    }

    fn route(&self, to: SocketAddr) -> Option<Route> {
        let socket = udp_socket(to).ok()?;
        socket.connect(to).ok()?;
        Some(Route { source: socket.local_addr().ok()?.ip(), mtu: os::path_mtu(&socket) })
    }

    fn connect(&self, to: SocketAddr, segments: Segments) -> BoxFuture<'_, Result<Box<dyn Pipe>, ConnectError>> {
        Box::pin(async move { self.connect_exactly(to, segments).await.map_err(|(error, _)| error) })
    }

    fn connect_exactly(
        &self,
        to: SocketAddr,
        segments: Segments,
    ) -> BoxFuture<'_, Result<Box<dyn Pipe>, ConnectFailure>> {
        Box::pin(async move {
            let stream = connect(tcp_socket(to, segments), to).await?;
            Ok(Box::new(stream) as Box<dyn Pipe>)
        })
    }

    fn surroundings<'a>(&'a self, seen: &'a Observation, is_faulty: bool) -> BoxFuture<'a, Surroundings> {
        Box::pin(inspect::surroundings(seen, is_faulty))
    }

    fn datagrams(&self, to: SocketAddr) -> io::Result<Box<dyn Datagrams>> {
        let socket = udp_socket(to)?;
        socket.set_nonblocking(true)?;
        Ok(Box::new(OsDatagrams { socket: UdpSocket::from_std(socket)?, to }))
    }

    fn datagrams_from_new_port(&self, to: SocketAddr) -> Option<io::Result<Box<dyn Datagrams>>> {
        Some(self.datagrams(to))
    }

    fn unix_ms(&self) -> i64 {
        system_unix_ms()
    }
}

/// A real UDP socket. It is unconnected, since a host may reply from another address. Linux sets "do not fragment" by
/// default.
struct OsDatagrams {
    socket: UdpSocket,
    to: SocketAddr,
}

impl Datagrams for OsDatagrams {
    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        // `try_send_to` fails until tokio has polled a new socket.
        socket2::SockRef::from(&self.socket).send_to(bytes, &self.to.into()).map(drop)
    }

    fn receive<'a>(&'a mut self, buffer: &'a mut [u8]) -> BoxFuture<'a, io::Result<usize>> {
        Box::pin(async move { Ok(self.socket.recv_from(buffer).await?.0) })
    }
}

/// Connects a newly created socket. A failure names the ICMP error that caused it, if the kernel has recorded one.
pub(crate) async fn connect(socket: io::Result<Socket>, to: SocketAddr) -> Result<TcpStream, ConnectFailure> {
    let socket = socket.map_err(connect_failure)?;
    os::record_icmp(&socket, to, true);

    // A failed connect consumes its descriptor, so the original keeps the error queue.
    let duplicate = socket.try_clone().map_err(connect_failure)?;
    let connected = TcpSocket::from_std_stream(duplicate.into()).connect(to).await;
    let stream = connected.map_err(|error| os::recorded_icmp(&socket).unwrap_or_else(|| connect_failure(error)))?;

    os::record_icmp(&socket, to, false);
    Ok(stream)
}

fn connect_failure(error: io::Error) -> ConnectFailure {
    let exact = (error.kind() == io::ErrorKind::AddrNotAvailable).then_some(ExactError::NoSourceAddress);
    (ConnectError::from(error), exact)
}

/// Binds an ephemeral port in the IP family of `to`.
pub(crate) fn udp_socket(to: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    std::net::UdpSocket::bind((any, 0))
}

pub(crate) fn tcp_socket(to: SocketAddr, segments: Segments) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_IDLE))?;
    // Saves packets: acknowledgements travel with the next request.
    os::delay_acks(&socket)?;
    if segments == Segments::Small {
        let _ = socket.set_tcp_mss(SMALL_SEGMENT_BYTES);
    }
    Ok(socket)
}

impl From<io::Error> for ConnectError {
    fn from(error: io::Error) -> Self {
        match Errno::from_io_error(&error) {
            Some(Errno::CONNREFUSED) => Self::Refused,
            Some(Errno::TIMEDOUT) => Self::TimedOut,
            Some(Errno::NETUNREACH | Errno::HOSTUNREACH | Errno::AFNOSUPPORT | Errno::ADDRNOTAVAIL) => Self::NoRoute,
            Some(Errno::PERM | Errno::ACCESS) => Self::Denied,
            Some(Errno::MFILE | Errno::NFILE) => Self::NoDescriptors,
            _ => Self::Other(error.to_string()),
        }
    }
}
