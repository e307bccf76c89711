//! The TCP connections between the clients and the machines. No fault of the network affects them.
//!
//! A segment arrives in the tick after it was sent. While a machine is down, its segments wait for the next start, so
//! its clients wait too.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::oneshot;

use crate::primitives::shared::Shared;

/// The port from which the clients seem to connect.
const CLIENT_PORT: u16 = 49_152;

/// The connections of one run. Its clones share them.
#[derive(Clone, Debug)]
pub(super) struct ClientLinks(Shared<Kernels>);

/// What the kernels of the machines and of the clients know.
#[derive(Debug, Default)]
struct Kernels {
    /// The number of connections so far.
    connections: u64,
    /// The segments of this tick.
    sent: Vec<(SocketId, Segment)>,
    /// The segments of earlier ticks, by machine and by the side that receives them.
    arrived: BTreeMap<(usize, Side), VecDeque<(SocketId, Segment)>>,
    /// The receive queue of each open socket. Empty bytes end the stream.
    sockets: BTreeMap<SocketId, UnboundedSender<Bytes>>,
    /// The accept queue of each machine that listens.
    listeners: BTreeMap<usize, UnboundedSender<ClientStream>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SocketId {
    connection: u64,
    node: usize,
    side: Side,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Client,
    Machine,
}

#[derive(Debug)]
enum Segment {
    /// Opens a connection. The machine refuses it by dropping the sender.
    Open(oneshot::Sender<()>),
    /// Empty bytes end the stream.
    Data(Bytes),
    Reset,
}

impl ClientLinks {
    pub(super) fn new() -> Self {
        Self(Shared::default())
    }

    /// Connects a client to the machine's HTTP port.
    pub(super) async fn connect(&self, node: usize) -> io::Result<ClientStream> {
        let connection = {
            let mut kernels = self.0.lock();
            kernels.connections += 1;
            kernels.connections
        };

        let id = SocketId { connection, node, side: Side::Client };
        let stream = self.open(id);
        let (accept, accepted) = oneshot::channel();
        self.0.lock().send(id, Segment::Open(accept));
        accepted.await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
        Ok(stream)
    }

    pub(super) fn listen(&self, node: usize) -> ClientListener {
        let (sender, arrivals) = unbounded_channel();
        self.0.lock().listeners.insert(node, sender);
        ClientListener { arrivals }
    }

    /// Lets the segments of the previous tick arrive.
    pub(super) fn begin_tick(&self) {
        let Kernels { sent, arrived, .. } = &mut *self.0.lock();
        for (to, segment) in sent.drain(..) {
            arrived.entry((to.node, to.side)).or_default().push_back((to, segment));
        }
    }

    pub(super) fn deliver_to_machine(&self, node: usize) {
        let arrived = self.0.lock().arrived.remove(&(node, Side::Machine));
        for (to, segment) in arrived.into_iter().flatten() {
            self.deliver(to, segment);
        }
    }

    pub(super) fn deliver_to_clients(&self) {
        let arrived: Vec<_> = self.0.lock().arrived.extract_if(.., |(_, side), _| *side == Side::Client).collect();
        for (to, segment) in arrived.into_iter().flat_map(|(_, segments)| segments) {
            self.deliver(to, segment);
        }
    }

    fn deliver(&self, to: SocketId, segment: Segment) {
        match segment {
            Segment::Open(accept) => self.on_open(to, accept),
            Segment::Data(bytes) => {
                let mut kernels = self.0.lock();
                let is_received = kernels.sockets.get(&to).is_some_and(|socket| socket.send(bytes).is_ok());
                if !is_received {
                    kernels.send(to, Segment::Reset);
                }
            }
            Segment::Reset => drop(self.0.lock().sockets.remove(&to)),
        }
    }

    /// Completes a connection if a process listens, and the client still waits.
    fn on_open(&self, id: SocketId, accept: oneshot::Sender<()>) {
        let Some(listener) = self.0.lock().listeners.get(&id.node).cloned() else { return };
        if !listener.is_closed() && accept.send(()).is_ok() {
            drop(listener.send(self.open(id)));
        }
    }

    fn open(&self, id: SocketId) -> ClientStream {
        let (sender, received) = unbounded_channel();
        self.0.lock().sockets.insert(id, sender);
        ClientStream { id, links: self.clone(), received, unread: Bytes::new(), has_ended: false, is_shut_down: false }
    }

    /// Where the clients connect from, in a run with this many machines.
    pub(super) fn client_address(machines: usize) -> SocketAddr {
        let [.., high, low] = (machines + 1).to_be_bytes();
        SocketAddr::from((Ipv4Addr::new(192, 168, high, low), CLIENT_PORT))
    }
}

impl Kernels {
    /// Sends a segment to the other end of the socket's connection.
    fn send(&mut self, from: SocketId, segment: Segment) {
        let side = if from.side == Side::Client { Side::Machine } else { Side::Client };
        self.sent.push((SocketId { side, ..from }, segment));
    }
}

/// A machine's HTTP port. Dropping it closes the connections that the process has not accepted.
#[derive(Debug)]
pub(super) struct ClientListener {
    arrivals: UnboundedReceiver<ClientStream>,
}

impl ClientListener {
    pub(super) async fn accept(&mut self) -> io::Result<ClientStream> {
        self.arrivals.recv().await.ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

/// One end of a connection.
#[derive(Debug)]
pub(super) struct ClientStream {
    id: SocketId,
    links: ClientLinks,
    received: UnboundedReceiver<Bytes>,
    /// The rest of a segment that a read had no room for.
    unread: Bytes,
    /// The reader has seen the end of the stream.
    has_ended: bool,
    is_shut_down: bool,
}

impl ClientStream {
    fn send(&self, bytes: Bytes) -> io::Result<()> {
        let mut kernels = self.links.0.lock();
        if self.is_shut_down || !kernels.sockets.contains_key(&self.id) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        kernels.send(self.id, Segment::Data(bytes));
        Ok(())
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.unread.is_empty() && !self.has_ended {
            self.unread = ready!(self.received.poll_recv(context)).ok_or(io::ErrorKind::ConnectionReset)?;
            self.has_ended = self.unread.is_empty();
        }

        let len = self.unread.len().min(into.remaining());
        into.put_slice(&self.unread.split_to(len));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if !bytes.is_empty() {
            self.send(Bytes::copy_from_slice(bytes))?;
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.send(Bytes::new())?;
        self.is_shut_down = true;
        Poll::Ready(Ok(()))
    }
}

impl Drop for ClientStream {
    fn drop(&mut self) {
        // As in TCP, a close with unread data resets the connection.
        let has_unread = !self.unread.is_empty() || self.received.try_recv().is_ok_and(|bytes| !bytes.is_empty());
        if has_unread {
            self.links.0.lock().send(self.id, Segment::Reset);
        } else {
            // The stream may be closed already.
            drop(self.send(Bytes::new()));
        }
        self.links.0.lock().sockets.remove(&self.id);
    }
}
