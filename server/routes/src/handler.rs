//! Request handlers without their types.
//!
//! axum wraps a handler in a dozen generic types, and for each of them the compiler proves again that the handler's
//! future is `Send`. With one type for all handlers it does that once, which halves this crate's build time.

use std::fmt;
use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use futures_util::future::BoxFuture;

use crate::api::state::Shared;

type ResponseFuture = BoxFuture<'static, Response>;

/// An `async fn` that takes axum's extractors `T`.
pub trait HandlerFn<T>: Handler<T, Shared, Future = ResponseFuture> {}

impl<T, H: Handler<T, Shared, Future = ResponseFuture>> HandlerFn<T> for H {}

/// A handler whose type has been erased.
#[derive(Clone)]
pub struct AnyHandler(Arc<dyn Fn(Request, Shared) -> ResponseFuture + Send + Sync>);

impl AnyHandler {
    pub fn new<T>(handler: impl HandlerFn<T>) -> Self {
        Self::from_fn(move |request, api| handler.clone().call(request, api))
    }

    pub(crate) fn from_fn(handle: impl Fn(Request, Shared) -> ResponseFuture + Send + Sync + 'static) -> Self {
        Self(Arc::new(handle))
    }

    /// The returned future does nothing until it is polled.
    pub(crate) fn handle(&self, request: Request, api: Shared) -> ResponseFuture {
        (self.0)(request, api)
    }
}

impl Handler<(), Shared> for AnyHandler {
    type Future = ResponseFuture;

    fn call(self, request: Request, api: Shared) -> ResponseFuture {
        self.handle(request, api)
    }
}

impl fmt::Debug for AnyHandler {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("AnyHandler")
    }
}
