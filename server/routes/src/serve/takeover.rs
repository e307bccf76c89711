//! Lets a handler keep its connection after an upgrade.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use knot_node::net::{BoxedFuture, BoxedStream};

/// Marks an upgrade response. The callback runs on the connection's task, so the connection still counts against the
/// limits, and gets the grace period of a shutdown.
#[derive(Clone)]
pub(crate) struct Takeover(Arc<dyn Fn(BoxedStream, Bytes) -> BoxedFuture<'static, ()> + Send + Sync>);

impl fmt::Debug for Takeover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Takeover")
    }
}

impl Takeover {
    pub(crate) fn new(serve: impl Fn(BoxedStream, Bytes) -> BoxedFuture<'static, ()> + Send + Sync + 'static) -> Self {
        Self(Arc::new(serve))
    }

    /// Serves the upgraded connection. `early` holds the bytes that were read past the request.
    pub(super) async fn run(&self, stream: BoxedStream, early: Bytes) {
        (self.0)(stream, early).await;
    }
}
