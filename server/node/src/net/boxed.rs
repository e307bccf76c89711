//! Any [`Network`] behind one concrete type.
//!
//! The driver and the HTTP server run on these types, so each is compiled once, in its own crate, instead of once per
//! network in every crate that starts a server.

use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, io};

use tokio::io::{AsyncRead, AsyncWrite};

use super::{Datagrams, Listener, Network};

/// A future that a trait object can return.
pub type BoxedFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;
/// A connection of any [`Network`], or a protocol layered on one.
pub type BoxedStream = Box<dyn Duplex>;

/// Combines reading and writing for one trait object. Every suitable stream implements it.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Duplex for S {}

/// Any [`Network`] behind one type, so that its users need not be generic.
#[derive(Clone)]
pub struct BoxedNetwork {
    inner: Arc<dyn DynNetwork>,
    has_small_segments: bool,
}

/// Any [`Listener`] behind one type. It accepts [`BoxedStream`]s.
pub struct BoxedListener(Box<dyn DynListener>);
/// Any [`Datagrams`] socket behind one type.
pub struct BoxedDatagrams(Box<dyn DynDatagrams>);

impl BoxedNetwork {
    /// Erases the network's type. Clones of the result share `network`.
    pub fn new(network: impl Network) -> Self {
        Self { inner: Arc::new(network), has_small_segments: false }
    }

    /// The same network, on which every `connect` asks for small segments.
    pub(crate) fn with_small_segments(self) -> Self {
        Self { has_small_segments: true, ..self }
    }
}

impl BoxedListener {
    /// Erases the type of a listener that is already bound.
    pub fn new(listener: impl Listener) -> Self {
        Self(Box::new(listener))
    }
}

impl Network for BoxedNetwork {
    type Datagrams = BoxedDatagrams;
    type Listener = BoxedListener;
    type Stream = BoxedStream;

    async fn bind(&self, to: SocketAddr) -> io::Result<BoxedDatagrams> {
        self.inner.bind(to).await
    }

    async fn listen(&self, on: SocketAddr) -> io::Result<BoxedListener> {
        self.inner.listen(on).await
    }

    async fn listen_for_servers(&self, on: SocketAddr) -> io::Result<BoxedListener> {
        self.inner.listen_for_servers(on).await
    }

    async fn connect(&self, to: SocketAddr) -> io::Result<BoxedStream> {
        self.inner.connect(to, self.has_small_segments).await
    }

    async fn connect_with_small_segments(&self, to: SocketAddr) -> io::Result<BoxedStream> {
        self.inner.connect(to, true).await
    }

    async fn resolve(&self, address: &str) -> io::Result<Vec<SocketAddr>> {
        self.inner.resolve(address).await
    }
}

impl Listener for BoxedListener {
    type Stream = BoxedStream;

    async fn accept(&mut self) -> io::Result<(BoxedStream, SocketAddr)> {
        self.0.accept().await
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

impl Datagrams for BoxedDatagrams {
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        self.0.send(bytes, to);
    }

    fn send_checked(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        self.0.send_checked(bytes, to)
    }

    async fn receive(&self, buffer: &mut [u8]) -> io::Result<(usize, SocketAddr)> {
        self.0.receive(buffer).await
    }
}

type Pending<'a, T> = BoxedFuture<'a, io::Result<T>>;

/// [`Network`] with boxed futures and sockets, so that it can be a trait object.
trait DynNetwork: Send + Sync {
    fn bind(&self, to: SocketAddr) -> Pending<'_, BoxedDatagrams>;
    fn listen(&self, on: SocketAddr) -> Pending<'_, BoxedListener>;
    fn listen_for_servers(&self, on: SocketAddr) -> Pending<'_, BoxedListener>;
    fn connect(&self, to: SocketAddr, has_small_segments: bool) -> Pending<'_, BoxedStream>;
    fn resolve<'a>(&'a self, address: &'a str) -> Pending<'a, Vec<SocketAddr>>;
}

impl<N: Network> DynNetwork for N {
    fn bind(&self, to: SocketAddr) -> Pending<'_, BoxedDatagrams> {
        Box::pin(async move { Ok(BoxedDatagrams(Box::new(Network::bind(self, to).await?))) })
    }

    fn listen(&self, on: SocketAddr) -> Pending<'_, BoxedListener> {
        Box::pin(async move { Network::listen(self, on).await.map(BoxedListener::new) })
    }

    fn listen_for_servers(&self, on: SocketAddr) -> Pending<'_, BoxedListener> {
        Box::pin(async move { Network::listen_for_servers(self, on).await.map(BoxedListener::new) })
    }

    fn connect(&self, to: SocketAddr, has_small_segments: bool) -> Pending<'_, BoxedStream> {
        Box::pin(async move {
            let stream = if has_small_segments {
                Network::connect_with_small_segments(self, to).await?
            } else {
                Network::connect(self, to).await?
            };
            Ok(Box::new(stream) as BoxedStream)
        })
    }

    fn resolve<'a>(&'a self, address: &'a str) -> Pending<'a, Vec<SocketAddr>> {
        Box::pin(Network::resolve(self, address))
    }
}

/// [`Listener`] in a form that can be a trait object.
trait DynListener: Send {
    fn accept(&mut self) -> Pending<'_, (BoxedStream, SocketAddr)>;
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

impl<L: Listener> DynListener for L {
    fn accept(&mut self) -> Pending<'_, (BoxedStream, SocketAddr)> {
        Box::pin(async move {
            let (stream, peer) = Listener::accept(self).await?;
            Ok((Box::new(stream) as BoxedStream, peer))
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Listener::local_addr(self)
    }
}

/// [`Datagrams`] in a form that can be a trait object.
trait DynDatagrams: Send + Sync {
    fn send(&self, bytes: &[u8], to: SocketAddr);
    fn send_checked(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()>;
    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> Pending<'a, (usize, SocketAddr)>;
}

impl<D: Datagrams> DynDatagrams for D {
    fn send(&self, bytes: &[u8], to: SocketAddr) {
        Datagrams::send(self, bytes, to);
    }

    fn send_checked(&self, bytes: &[u8], to: SocketAddr) -> io::Result<()> {
        Datagrams::send_checked(self, bytes, to)
    }

    fn receive<'a>(&'a self, buffer: &'a mut [u8]) -> Pending<'a, (usize, SocketAddr)> {
        Box::pin(Datagrams::receive(self, buffer))
    }
}

impl fmt::Debug for BoxedNetwork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BoxedNetwork")
    }
}

impl fmt::Debug for BoxedListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BoxedListener")
    }
}

impl fmt::Debug for BoxedDatagrams {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BoxedDatagrams")
    }
}
