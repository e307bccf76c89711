//! A server's real sockets, which reach its peers through the relay.
//!
//! Each datagram and each stream begins with two bytes for the relay: the index of the sender, and that of the receiver.
//! The relay answers a stream with one byte once the receiver has accepted it.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use knot_server::net::{Datagrams, Listener, Network, OsNetwork};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::TcpStream;

use super::acknowledged::{AcknowledgedLog, Exchange};

/// Where a server finds the relay, and for which addresses it needs it.
#[derive(Debug)]
pub(super) struct Detour {
    pub(super) node: u8,
    pub(super) streams: SocketAddr,
    pub(super) datagrams: SocketAddr,
    pub(super) peers: Vec<SocketAddr>,
}

#[derive(Clone, Debug)]
pub(super) struct RelayedNetwork {
    detour: Arc<Detour>,
    log: AcknowledgedLog,
}

pub(super) struct RelayedDatagrams {
    socket: <OsNetwork as Network>::Datagrams,
    detour: Arc<Detour>,
}

pub(super) struct WatchedListener {
    listener: <OsNetwork as Network>::Listener,
    /// `None` on the cluster port.
    log: Option<AcknowledgedLog>,
}

pub(super) struct WatchedStream {
    stream: TcpStream,
    /// `None` between servers.
    exchange: Option<Exchange>,
}

impl Detour {
    /// Returns `None` unless the address is that of a server.
    fn header(&self, to: SocketAddr) -> Option<[u8; 2]> {
        Some([self.node, self.peers.iter().position(|peer| *peer == to)?.try_into().ok()?])
    }
}

impl RelayedNetwork {
    pub(super) fn new(detour: Detour, log: AcknowledgedLog) -> Self {
        Self { detour: Arc::new(detour), log }
    }
}

impl Network for RelayedNetwork {
    type Datagrams = RelayedDatagrams;
    type Listener = WatchedListener;
    type Stream = WatchedStream;

    async fn bind(&self, to: SocketAddr) -> io::Result<RelayedDatagrams> {
        Ok(RelayedDatagrams { socket: OsNetwork.bind(to).await?, detour: self.detour.clone() })
    }

    async fn listen(&self, on: SocketAddr) -> io::Result<WatchedListener> {
        Ok(WatchedListener { listener: OsNetwork.listen(on).await?, log: Some(self.log.clone()) })
    }

    async fn listen_for_servers(&self, on: SocketAddr) -> io::Result<WatchedListener> {
        Ok(WatchedListener { listener: OsNetwork.listen_for_servers(on).await?, log: None })
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<WatchedStream> {
        let Some(header) = self.detour.header(to) else {
            return Ok(WatchedStream { stream: OsNetwork.connect(to).await?, exchange: None });
        };

        let mut stream = OsNetwork.connect(self.detour.streams).await?;
        stream.write_all(&header).await?;
        stream.read_u8().await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(WatchedStream { stream, exchange: None })
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        OsNetwork.resolve(address).await
    }
}

impl Datagrams for RelayedDatagrams {
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        match self.detour.header(to) {
            Some(header) => Datagrams::send(&self.socket, &[&header, bytes].concat(), self.detour.datagrams),
            None => Datagrams::send(&self.socket, bytes, to),
        }
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.socket.receive(buffer).await
    }
}

impl Listener for WatchedListener {
    type Stream = WatchedStream;

    async fn accept(&mut self) -> io::Result<(WatchedStream, SocketAddr)> {
        let (stream, from) = self.listener.accept().await?;
        Ok((WatchedStream { stream, exchange: self.log.clone().map(Exchange::new) }, from))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = into.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, into))?;
        if let Some(exchange) = &mut self.exchange {
            exchange.on_received(&into.filled()[filled..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        // This comes first, so that no crash can hide a response that the client has seen.
        if let Some(exchange) = &mut self.exchange {
            exchange.on_sending(bytes)?;
        }
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
