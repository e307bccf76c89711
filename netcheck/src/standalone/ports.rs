//! Answers probes on the ports that knot will use.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::network::Pipe;
use crate::responder::{HELLO_TIMEOUT, Responder};
use crate::target::{Target, Web};
use crate::websocket::BinaryStream;
use crate::wire::DATAGRAM_BYTES_MAX;

const HANDSHAKES_MAX: usize = 64;
const BACKLOG: i32 = 128;
const ERROR_PAUSE: Duration = Duration::from_millis(100);
const UPGRADE_REQUIRED: &[u8] = b"HTTP/1.1 426 Upgrade Required\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// The two ports of a knot server.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Ports {
    /// The port for TCP and UDP between servers.
    pub(super) cluster: u16,
    /// The HTTP port, which a probe tests with a WebSocket.
    pub(super) web: u16,
}

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on port {port}: {source}")]
pub(super) struct BindError {
    port: u16,
    pub(super) source: io::Error,
}

/// How a listener's connections carry the probe protocol.
#[derive(Clone, Copy)]
enum Transport {
    Tcp,
    WebSocket,
}

impl Ports {
    pub(super) fn targets(self, host: &str) -> Vec<Target> {
        let target = |port, web| Target { host: host.to_owned(), port, web };
        vec![target(self.cluster, None), target(self.web, Some(Web::stream(false, "")))]
    }

    /// Binds the ports and starts the tasks that answer on them. Returns the bound ports, since the system chooses one
    /// for a 0.
    pub(super) fn serve(self, ip: Option<IpAddr>, responder: &Responder) -> Result<Self, BindError> {
        let (streams, cluster) = listen(ip, self.cluster).map_err(|source| BindError { port: self.cluster, source })?;
        let (websockets, web) = listen(ip, self.web).map_err(|source| BindError { port: self.web, source })?;
        let datagrams = bind(ip, cluster, Type::DGRAM)
            .and_then(|socket| UdpSocket::from_std(socket.into()))
            .map_err(|source| BindError { port: cluster, source })?;

        tokio::spawn(echo(datagrams, responder.clone()));
        tokio::spawn(accept(streams, responder.clone(), Transport::Tcp));
        tokio::spawn(accept(websockets, responder.clone(), Transport::WebSocket));
        Ok(Self { cluster, web })
    }
}

/// Binds a socket. Without `ip`, it listens on all addresses, of both IP families if the machine has IPv6.
fn bind(ip: Option<IpAddr>, port: u16, kind: Type) -> io::Result<Socket> {
    let has_ipv6 = Socket::new(Domain::IPV6, kind, None).is_ok();
    let any = if has_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let address = SocketAddr::new(ip.unwrap_or(any), port);

    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(kind == Type::STREAM)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn listen(ip: Option<IpAddr>, port: u16) -> io::Result<(TcpListener, u16)> {
    let socket = bind(ip, port, Type::STREAM)?;
    socket.set_tcp_nodelay(true)?;
    socket.listen(BACKLOG)?;
    let listener = TcpListener::from_std(socket.into())?;
    let port = listener.local_addr()?.port();
    Ok((listener, port))
}

/// Answers pings until the process ends.
async fn echo(socket: UdpSocket, responder: Responder) {
    let mut buffer = [0; DATAGRAM_BYTES_MAX];
    loop {
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            sleep(ERROR_PAUSE).await;
            continue;
        };
        if let Some(reply) = responder.handle_datagram(&buffer[..length], from) {
            let _ = socket.send_to(&reply, from).await;
        }
    }
}

/// Serves each connection on a task of its own. At most [`HANDSHAKES_MAX`] of them are unauthenticated at a time.
async fn accept(listener: TcpListener, responder: Responder, transport: Transport) {
    let handshakes = Arc::new(Semaphore::new(HANDSHAKES_MAX));
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(ERROR_PAUSE).await;
            continue;
        };

        let responder = responder.clone();
        tokio::spawn(async move {
            match transport {
                Transport::Tcp => responder.serve(stream, from, permit).await,
                Transport::WebSocket => {
                    if let Ok(Ok(stream)) = timeout(HELLO_TIMEOUT, upgrade(stream)).await {
                        responder.serve(stream, from, permit).await;
                    }
                }
            }
        });
    }
}

async fn upgrade(stream: TcpStream) -> io::Result<BinaryStream> {
    // tungstenite drops an invalid request silently, but a proxy must see the server's 426.
    let spare = stream.into_std()?;
    let stream: Box<dyn Pipe> = Box::new(TcpStream::from_std(spare.try_clone()?)?);
    match tokio_tungstenite::accept_async_with_config(stream, Some(BinaryStream::config())).await {
        Ok(socket) => Ok(BinaryStream::new(socket)),
        Err(error) => {
            TcpStream::from_std(spare)?.write_all(UPGRADE_REQUIRED).await?;
            Err(io::Error::other(error))
        }
    }
}
