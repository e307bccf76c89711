//! Takes over a connection that the HTTP server has upgraded to a WebSocket.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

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

/// Marks an upgrade response whose stream goes to a callback instead of the engine.
#[derive(Clone)]
pub struct LeafUpgrade(pub(super) Arc<dyn Fn(BoxedStream) + Send + Sync>);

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
