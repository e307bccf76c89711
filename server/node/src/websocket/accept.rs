//! Upgrades an API request to a WebSocket.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use hyper::{Request, Response};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::tungstenite::handshake::server::create_response;

use super::WebSocket;
use crate::net::BoxedStream;

/// The upgraded connection under a [`WebSocket`]. Every suitable stream implements it.
pub trait Pipe: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Pipe for T {}

/// An incoming, unauthenticated WebSocket.
pub struct Arrival {
    /// The stream, which is ready for the session handshake.
    pub stream: WebSocket<Box<dyn Pipe>>,
    /// The address of the peer or of its proxy.
    pub from: SocketAddr,
}

impl fmt::Debug for Arrival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Arrival").field("from", &self.from).finish_non_exhaustive()
    }
}

impl Arrival {
    /// Wraps a connection that has just been upgraded. `early` holds the bytes that were read past the HTTP request.
    pub async fn over(stream: impl Pipe + 'static, early: Bytes, from: SocketAddr) -> Self {
        let stream: Box<dyn Pipe> = Box::new(stream);
        Self { stream: WebSocket::accepted(stream, early).await, from }
    }
}

/// Marks an upgrade response.
#[derive(Clone, Copy, Debug)]
pub struct Switched;

/// Builds the `101 Switching Protocols` response, marked with [`Switched`]. Fails if the request is not a valid
/// WebSocket upgrade.
pub fn switch<B: Default>(request: &Request<B>) -> Result<Response<B>, String> {
    // tungstenite takes only a request without a body.
    let mut asked = Request::new(());
    *asked.method_mut() = request.method().clone();
    *asked.version_mut() = request.version();
    *asked.headers_mut() = request.headers().clone();

    let (mut head, ()) = create_response(&asked).map_err(|error| error.to_string())?.into_parts();
    head.extensions.insert(Switched);
    Ok(Response::from_parts(head, B::default()))
}

/// Marks an upgrade response whose stream goes to a callback instead of the engine.
#[derive(Clone)]
pub struct LeafUpgrade(Arc<dyn Fn(BoxedStream) + Send + Sync>);

impl fmt::Debug for LeafUpgrade {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LeafUpgrade")
    }
}

impl LeafUpgrade {
    /// Passes the upgraded connection to the callback. `early` holds the bytes that were read past the request.
    pub async fn complete(&self, stream: BoxedStream, early: &[u8]) {
        let stream = WebSocket::accepted_leaf(stream, early).await;
        (self.0)(Box::new(stream));
    }
}

/// Like [`switch`], but adds a [`LeafUpgrade`] to the response, so that `serve` receives the stream.
pub fn switch_to_leaf<B: Default>(
    request: &Request<B>,
    serve: impl Fn(BoxedStream) + Send + Sync + 'static,
) -> Result<Response<B>, String> {
    let mut response = switch(request)?;
    response.extensions_mut().insert(LeafUpgrade(Arc::new(serve)));
    Ok(response)
}
