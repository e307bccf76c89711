//! Answers an API request for a WebSocket.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use tokio_tungstenite::tungstenite::handshake::server::create_response;

use super::{LeafUpgrade, Switched};
use crate::net::BoxedStream;

/// Builds the `101 Switching Protocols` response, marked with [`Switched`]. Fails if the request is not a valid
/// WebSocket upgrade.
pub fn switch(request: &Request<Body>) -> Result<Response, String> {
    // tungstenite takes only a request without a body.
    let mut asked = Request::new(());
    *asked.method_mut() = request.method().clone();
    *asked.version_mut() = request.version();
    *asked.headers_mut() = request.headers().clone();

    let (mut head, ()) = create_response(&asked).map_err(|error| error.to_string())?.into_parts();
    head.extensions.insert(Switched);
    Ok(Response::from_parts(head, Body::empty()))
}

/// Like [`switch`], but adds a [`LeafUpgrade`] to the response, so that `serve` receives the stream.
pub fn switch_to_leaf(
    request: &Request<Body>,
    serve: impl Fn(BoxedStream) + Send + Sync + 'static,
) -> Result<Response, String> {
    let mut response = switch(request)?;
    response.extensions_mut().insert(LeafUpgrade(Arc::new(serve)));
    Ok(response)
}
