//! A server's sockets: [`Wires`] to peers and leaves, [`ClientLinks`] to clients.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use knot_server::net::{Datagrams, Listener, Network};
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};

use super::client_links::{ClientLinks, ClientListener, ClientStream};
use super::provider;
use super::wires::{SocketId, Wires};
use crate::harness::{CLUSTER_PORT, HTTP_PORT};
use crate::models::network::Process;

/// The network as one process sees it.
#[derive(Clone, Debug)]
pub(super) struct SimNetwork {
    pub(super) process: Process,
    /// The host names of all machines.
    pub(super) names: std::sync::Arc<[String]>,
    pub(super) wires: Wires,
    pub(super) client_links: ClientLinks,
}

#[derive(Debug)]
pub(super) struct SimDatagrams(SimNetwork);

pub(super) enum SimListener {
    /// Accepts leaves from the wires, and clients from their own links.
    Http(SimNetwork, SocketAddr, ClientListener),
    Cluster(SimNetwork, SocketAddr),
}

pub(super) enum SimStream {
    /// A connection from a client, which no fault of the network affects.
    Http(ClientStream),
    Provider(DuplexStream),
    /// A connection between two machines, of which one may be a leaf.
    Cluster(Wire),
}

/// A socket of the [`Wires`], which closes when it is dropped.
#[derive(Debug)]
pub(super) struct Wire {
    end: SocketId,
    wires: Wires,
}

impl Drop for Wire {
    fn drop(&mut self) {
        self.wires.lock().close(self.end);
    }
}

impl std::fmt::Debug for SimStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Http(_) => f.write_str("Http"),
            Self::Provider(_) => f.write_str("Provider"),
            Self::Cluster(wire) => wire.fmt(f),
        }
    }
}

impl SimNetwork {
    async fn accept(&self, port: u16) -> (SimStream, SocketAddr) {
        let (end, from) = poll_fn(|context| self.wires.lock().poll_accept(self.process, port, context)).await;
        (SimStream::Cluster(Wire { end, wires: self.wires.clone() }), from)
    }
}

impl Network for SimNetwork {
    type Datagrams = SimDatagrams;
    type Listener = SimListener;
    type Stream = SimStream;

    async fn bind(&self, _: SocketAddr) -> io::Result<SimDatagrams> {
        Ok(SimDatagrams(self.clone()))
    }

    async fn listen(&self, on: SocketAddr) -> io::Result<SimListener> {
        Ok(SimListener::Http(self.clone(), on, self.client_links.listen(self.process.node)))
    }

    async fn listen_for_servers(&self, on: SocketAddr) -> io::Result<SimListener> {
        Ok(SimListener::Cluster(self.clone(), on))
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<SimStream> {
        if to == provider::ADDRESS {
            return Ok(SimStream::Provider(provider::connect()));
        }

        let end = self.wires.lock().connect(self.process, to);
        // The guard exists before the wait, so that a cancellation closes the socket.
        let wire = Wire { end, wires: self.wires.clone() };
        poll_fn(|context| self.wires.lock().poll_connected(end, context)).await?;
        Ok(SimStream::Cluster(wire))
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        if host == provider::HOST {
            return Ok(vec![provider::ADDRESS]);
        }

        let node = self.names.iter().position(|name| name == host).ok_or(io::ErrorKind::NotFound)?;
        Ok(vec![SocketAddr::new(self.wires.lock().address(node).ip(), port.parse().unwrap_or(CLUSTER_PORT))])
    }
}

impl Datagrams for SimDatagrams {
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        self.0.wires.lock().send_datagram(self.0.process, bytes, to);
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        let len = poll_fn(|context| self.0.wires.lock().poll_datagram(self.0.process, buffer, context)).await;
        // The server identifies senders by the seal, not the address.
        Ok((len, SocketAddr::from(([0, 0, 0, 0], 0))))
    }
}

impl Listener for SimListener {
    type Stream = SimStream;

    async fn accept(&mut self) -> io::Result<(SimStream, SocketAddr)> {
        match self {
            Self::Http(network, _, listener) => tokio::select! {
                biased;
                leaf = network.accept(HTTP_PORT) => Ok(leaf),
                client = listener.accept() => Ok((SimStream::Http(client?), ClientLinks::client_address(network.names.len()))),
            },
            Self::Cluster(network, _) => Ok(network.accept(CLUSTER_PORT).await),
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Http(_, on, _) | Self::Cluster(_, on) => Ok(*on),
        }
    }
}

impl AsyncRead for SimStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Http(stream) => Pin::new(stream).poll_read(context, into),
            Self::Provider(stream) => Pin::new(stream).poll_read(context, into),
            Self::Cluster(wire) => {
                let bytes = ready!(wire.wires.lock().poll_read(wire.end, into.remaining(), context))?;
                into.put_slice(&bytes);
                Poll::Ready(Ok(()))
            }
        }
    }
}

impl AsyncWrite for SimStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Http(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Provider(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Cluster(wire) => wire.wires.lock().poll_write(wire.end, bytes, context),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Http(stream) => Pin::new(stream).poll_flush(context),
            Self::Provider(stream) => Pin::new(stream).poll_flush(context),
            Self::Cluster(_) => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Http(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Provider(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Cluster(wire) => {
                wire.wires.lock().close(wire.end);
                Poll::Ready(Ok(()))
            }
        }
    }
}
