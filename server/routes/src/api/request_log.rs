//! Logs requests: all of them at the level `debug`, and the slow ones at `info`.
//!
//! A line never has the query or a header, which can hold a token.

use std::net::IpAddr;
use std::time::Duration;

use axum::extract::Request;
use axum::http::{Method, Uri};
use axum::response::Response;

use super::guard::{RouteLabel, client_address};
use super::state::Api;

const LOG_TARGET: &str = "knot_server::requests";
const PATH_CHARS_MAX: usize = 200;

/// What the log says about a request, which its handler consumes.
pub(super) struct RequestLine {
    client: IpAddr,
    method: Method,
    uri: Uri,
}

impl RequestLine {
    pub(super) fn new(api: &Api, request: &Request) -> Self {
        Self {
            client: client_address(api, request.extensions().get(), request.headers()),
            method: request.method().clone(),
            uri: request.uri().clone(),
        }
    }

    pub(super) fn log(&self, api: &Api, response: &Response, took: Duration) {
        let Self { client, method, .. } = self;
        let status = response.status().as_u16();
        let ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);

        if api.slow_request.is_some_and(|after| took >= after) {
            let path = self.path(response);
            tracing::info!(target: LOG_TARGET, %client, %method, path, status, ms, "slow request");
        } else {
            tracing::debug!(target: LOG_TARGET, %client, %method, path = self.path(response), status, ms, "request");
        }
    }

    /// No route has a secret in its path. An unknown path may have one, so only its first two segments show.
    fn path(&self, response: &Response) -> String {
        let is_route = response.extensions().get::<RouteLabel>().is_some();
        let segments_max = if is_route { usize::MAX } else { 2 };

        let mut segments = self.uri.path().split('/').skip(1);
        let mut path: String = segments.by_ref().take(segments_max).flat_map(|segment| ["/", segment]).collect();
        if segments.next().is_some() {
            path.push_str("/...");
        }
        path.chars().take(PATH_CHARS_MAX).collect()
    }
}
