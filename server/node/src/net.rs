//! The network abstraction, which a simulator can replace.

mod boxed;

use std::future::Future;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};

pub use self::boxed::{BoxedDatagrams, BoxedFuture, BoxedListener, BoxedNetwork, BoxedStream, Duplex};
use crate::address::HostPort;
use crate::os;

/// The size of the UDP socket's buffers, which holds about two seconds of gossip at 1,000 servers.
const DATAGRAM_BUFFER_BYTES: usize = 1 << 20;
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long data to a peer may stay unacknowledged before the kernel closes the connection.
const USER_TIMEOUT: Duration = Duration::from_secs(20);
/// Every IP path carries TCP segments of this size (RFC 9293, section 3.7.1).
const SMALL_SEGMENT_BYTES: u32 = 536;
const BACKLOG: i32 = 1_024;
/// How many TCP ports to try for port 0, until one is free for UDP too.
const PORT_TRIES: usize = 16;

/// A bound UDP socket, real or simulated.
pub trait Datagrams: Send + Sync + 'static {
    /// Sends a datagram without waiting, and drops it if the buffer is full.
    fn send(&self, bytes: &[u8], to: SocketAddr);

    /// Like `send`, but reports why the system refused the datagram.
    fn send_checked(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.send(bytes, to);
        Ok(())
    }

    /// Waits for a datagram and copies it into `buffer`. Returns its length and its sender.
    fn receive(&self, buffer: &mut [u8]) -> impl Future<Output = io::Result<(usize, SocketAddr)>> + Send;
}

/// A listening TCP socket, real or simulated.
pub trait Listener: Send + 'static {
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Waits for a connection, and returns it with the remote address.
    fn accept(&mut self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;

    /// The bound address, with the actual port if port 0 was requested.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// The sockets and name resolution that a server uses. The simulator substitutes its own.
pub trait Network: Clone + Send + Sync + 'static {
    /// The socket that [`Network::bind`] returns.
    type Datagrams: Datagrams;
    /// The socket that [`Network::listen`] returns.
    type Listener: Listener<Stream = Self::Stream>;
    /// A connection, dialed or accepted.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    /// Opens a UDP socket on the local address `to`.
    fn bind(&self, to: SocketAddr) -> impl Future<Output = io::Result<Self::Datagrams>> + Send;

    /// Listens for clients, which may read slowly.
    fn listen(&self, on: SocketAddr) -> impl Future<Output = io::Result<Self::Listener>> + Send;

    /// Listens for peers, with stall detection.
    fn listen_for_servers(&self, on: SocketAddr) -> impl Future<Output = io::Result<Self::Listener>> + Send {
        self.listen(on)
    }

    /// Opens a TCP connection to `to`.
    fn connect(&self, to: SocketAddr) -> impl Future<Output = io::Result<Self::Stream>> + Send;

    /// Like `connect`, but both ends send segments that pass a path MTU black hole.
    fn connect_with_small_segments(&self, to: SocketAddr) -> impl Future<Output = io::Result<Self::Stream>> + Send {
        self.connect(to)
    }

    /// Resolves `host:port` without caching.
    fn resolve(&self, address: &str) -> impl Future<Output = io::Result<Vec<SocketAddr>>> + Send;
}

/// The operating system's network.
#[derive(Clone, Copy, Debug, Default)]
pub struct OsNetwork;

impl Network for OsNetwork {
    type Datagrams = Arc<UdpSocket>;
    type Listener = OsListener;
    type Stream = TcpStream;

    async fn bind(&self, to: SocketAddr) -> io::Result<Arc<UdpSocket>> {
        let (socket, to) = socket_for(to, |domain| Socket::new(domain, Type::DGRAM, Some(Protocol::UDP)))?;

        // The socket also works with the system's default sizes, so a failure is ignored.
        let _ = socket.set_recv_buffer_size(DATAGRAM_BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(DATAGRAM_BUFFER_BYTES);

        socket.set_nonblocking(true)?;
        socket.bind(&to.into())?;
        UdpSocket::from_std(socket.into()).map(Arc::new)
    }

    async fn listen(&self, on: SocketAddr) -> io::Result<OsListener> {
        Ok(OsListener { listener: listener(on)?, tune })
    }

    async fn listen_for_servers(&self, on: SocketAddr) -> io::Result<OsListener> {
        Ok(OsListener { listener: listener(on)?, tune: tune_for_servers })
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        connect(to, None).await
    }

    async fn connect_with_small_segments(&self, to: SocketAddr) -> io::Result<TcpStream> {
        connect(to, Some(SMALL_SEGMENT_BYTES)).await
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        knot_lookup::address(address).await
    }
}

impl Datagrams for Arc<UdpSocket> {
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        // The engine tolerates loss.
        let _ = self.try_send_to(bytes, os::datagram_destination(self, to));
    }

    fn send_checked(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        let to = os::datagram_destination(self, to);
        // `try_send_to` fails until tokio has polled a new socket.
        SockRef::from(&**self).send_to(bytes, &to.into()).map(drop)
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.recv_from(buffer).await
    }
}

/// A TCP listener of the operating system. It sets socket options on each connection that it accepts.
#[derive(Debug)]
pub struct OsListener {
    listener: TcpListener,
    tune: fn(&TcpStream) -> io::Result<()>,
}

impl Listener for OsListener {
    type Stream = TcpStream;

    async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        // On macOS, a connection that was reset in the backlog may have no address, and refuses all options. That is
        // no failure of the listener, which would make the caller pause.
        loop {
            let (stream, from) = match self.listener.accept().await {
                Err(error) if lacks_address(&error) => continue,
                accepted => accepted?,
            };
            let _ = (self.tune)(&stream);
            return Ok((stream, from));
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// Binds UDP and TCP on one port, at the first of `addresses` that allows it. Port 0 selects a port that is free for
/// both. Also returns the bound address.
#[doc(hidden)]
pub async fn bind_udp_and_tcp<N: Network>(
    network: &N,
    addresses: Vec<SocketAddr>,
) -> io::Result<(N::Datagrams, N::Listener, SocketAddr)> {
    let mut failure = io::Error::new(io::ErrorKind::NotFound, "the name has no address");
    for address in addresses {
        let tries = if address.port() == 0 { PORT_TRIES } else { 1 };
        for _ in 0..tries {
            let listener = match network.listen_for_servers(address).await {
                Ok(listener) => listener,
                Err(error) => {
                    failure = error;
                    continue;
                }
            };

            let bound = listener.local_addr()?;
            match network.bind(bound).await {
                Ok(datagrams) => return Ok((datagrams, listener, bound)),
                Err(error) => failure = error,
            }
        }
    }
    Err(failure)
}

/// Resolves a host, unless it is an IP address.
#[doc(hidden)]
pub async fn resolve<N: Network>(network: &N, host: &HostPort) -> io::Result<Vec<SocketAddr>> {
    match host.ip() {
        Some(ip) => Ok(vec![SocketAddr::new(ip, host.port())]),
        None => network.resolve(&host.to_string()).await,
    }
}

/// Whether a socket bound to `bound` has the IP family of `to`. One bound to `[::]` has both.
pub(crate) fn reaches(bound: SocketAddr, to: SocketAddr) -> bool {
    let is_dual_stack = bound.is_ipv6() && bound.ip().is_unspecified();
    is_dual_stack || bound.is_ipv4() == to.is_ipv4()
}

async fn connect(to: SocketAddr, segment_bytes: Option<u32>) -> io::Result<TcpStream> {
    let socket = if to.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(bytes) = segment_bytes {
        // The SYN announces the size, so it also binds the other end. A failure leaves the usual size.
        let _ = SockRef::from(&socket).set_tcp_mss(bytes);
    }

    let stream = socket.connect(to).await?;
    tune_for_servers(&stream)?;
    Ok(stream)
}

fn listener(on: SocketAddr) -> io::Result<TcpListener> {
    let (socket, on) = socket_for(on, |domain| Socket::new(domain, Type::STREAM, Some(Protocol::TCP)))?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&on.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Whether `accept` has returned a connection without an address. tokio reports that, and not the system.
fn lacks_address(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidInput && error.raw_os_error().is_none()
}

/// Opens a socket for a local address, and returns it with the address to bind.
///
/// `[::]` stands for all addresses: it includes IPv4, and becomes `0.0.0.0` on a kernel without IPv6. A socket for any
/// other IPv6 address keeps to IPv6.
fn socket_for(address: SocketAddr, open: impl Fn(Domain) -> io::Result<Socket>) -> io::Result<(Socket, SocketAddr)> {
    if address.is_ipv4() {
        return Ok((open(Domain::IPV4)?, address));
    }

    let is_wildcard = address.ip().is_unspecified();
    match open(Domain::IPV6) {
        Ok(socket) => {
            socket.set_only_v6(!is_wildcard)?;
            Ok((socket, address))
        }
        Err(error) if is_wildcard && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            Ok((open(Domain::IPV4)?, (Ipv4Addr::UNSPECIFIED, address.port()).into()))
        }
        Err(error) => Err(error),
    }
}

/// Sets the options of every connection: no delay, and keepalive.
fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_INTERVAL).with_retries(3);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

/// Like [`tune`], and also lets a stalled connection time out.
fn tune_for_servers(stream: &TcpStream) -> io::Result<()> {
    tune(stream)?;
    // Keepalive is inactive while data is unacknowledged. This timeout also fires on a zero window, so it is unsuitable
    // for clients.
    os::set_user_timeout(stream, USER_TIMEOUT)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    async fn accepted(mut listener: OsListener) -> (TcpStream, TcpStream) {
        let opened = OsNetwork.connect(listener.local_addr().expect("it is bound")).await.expect("it listens");
        (listener.accept().await.expect("a stream waits").0, opened)
    }

    #[test]
    fn without_ipv6_only_the_wildcard_address_falls_back_to_ipv4() {
        let address_for = |address: &str, ipv6_error: Errno| {
            let open = |domain| match domain {
                Domain::IPV6 => Err(ipv6_error.into()),
                _ => Socket::new(domain, Type::STREAM, None),
            };
            socket_for(address.parse().unwrap(), open).ok().map(|(_, address)| address.to_string())
        };
        assert_eq!(address_for("[::]:3000", Errno::AFNOSUPPORT).as_deref(), Some("0.0.0.0:3000"));
        assert_eq!(address_for("[::1]:3000", Errno::AFNOSUPPORT), None);
        assert_eq!(address_for("[::]:3000", Errno::MFILE), None);
    }

    #[tokio::test]
    async fn only_peer_streams_have_a_user_timeout() {
        let timeout = |stream: &TcpStream| SockRef::from(stream).tcp_user_timeout().unwrap();
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let (client, _) = accepted(OsNetwork.listen(any).await.unwrap()).await;
        assert_eq!(timeout(&client), None);
        let (server, opened) = accepted(OsNetwork.listen_for_servers(any).await.unwrap()).await;
        assert_eq!((timeout(&server), timeout(&opened)), (Some(USER_TIMEOUT), Some(USER_TIMEOUT)));
        for stream in [&client, &server, &opened] {
            assert!(stream.nodelay().unwrap() && SockRef::from(stream).keepalive().unwrap());
        }
    }
}
