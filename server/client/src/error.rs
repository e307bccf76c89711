//! Why a call failed.

use std::{fmt, io};

use hyper::StatusCode;
use knot_api::error::{CausalRefusal, ErrorBody};

use crate::routing::RoutingError;
use crate::url::ServerUrl;

/// A failed call. Match on [`Error::kind`] to decide what to do, and on the variants for details.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// This text is not a server's URL.
    #[error("`{0}` is not a server's URL such as http://127.0.0.1:3000")]
    InvalidUrl(String),
    /// The builder was given no server.
    #[error("the client has no server")]
    NoServer,
    /// The TLS settings are unusable. Holds the reason.
    #[error("cannot set up TLS: {0}")]
    InvalidTls(String),
    /// A part of the request is empty, or not valid in HTTP. Holds the name of that part.
    #[error("{0} is empty or contains invalid characters")]
    InvalidPart(&'static str),
    /// The request's body or query does not serialize. Holds the reason.
    #[error("cannot encode the request: {0}")]
    Encode(String),
    /// The application's [`Routing`](crate::Routing) failed.
    #[error("no route to {url}: {source}")]
    #[non_exhaustive]
    Routing {
        /// The server.
        url: ServerUrl,
        /// The application's error.
        source: RoutingError,
    },
    /// The connection failed or timed out.
    #[error("cannot reach {url}: {source}")]
    #[non_exhaustive]
    Unreachable {
        /// The server.
        url: ServerUrl,
        /// The network error.
        source: io::Error,
    },
    /// The proxy is unreachable, or refused to connect.
    #[error("cannot reach {url}: {why}")]
    #[non_exhaustive]
    Proxy {
        /// The server, not the proxy.
        url: ServerUrl,
        /// A message that names the proxy.
        why: String,
    },
    /// The server's certificate failed verification.
    #[error("cannot trust {url}: {source}")]
    #[non_exhaustive]
    Untrusted {
        /// The server.
        url: ServerUrl,
        /// Holds the [`rustls::Error`].
        source: io::Error,
    },
    /// The URL says `https` and the server speaks plain HTTP, or the reverse.
    #[error("the server at {0} does not speak {scheme}", scheme = if .0.is_tls() { "TLS" } else { "HTTP" })]
    WrongScheme(ServerUrl),
    /// The response began, but ended early, stalled or exceeded its limit.
    #[error("{url}: {why}")]
    #[non_exhaustive]
    Interrupted {
        /// The server.
        url: ServerUrl,
        /// What happened to the response.
        why: String,
    },
    /// The response arrived, but does not have the expected form or does not fit your type.
    #[error("cannot decode the response of {url}: {why}")]
    #[non_exhaustive]
    Decode {
        /// The server.
        url: ServerUrl,
        /// What is wrong with the response.
        why: String,
    },
    /// The server answered with an error.
    #[error("{0}")]
    Refused(Box<ErrorResponse>),
    /// A write was sent, and may or may not have been applied. Holds the failure that followed.
    #[error("the write may have been applied: {0}")]
    OutcomeUnknown(Box<Error>),
    /// The server's result may lack documents, because it has damaged data or has not met its cluster.
    #[error("{url} cannot give a complete result: {why}")]
    #[non_exhaustive]
    Incomplete {
        /// The server.
        url: ServerUrl,
        /// What it lacks.
        why: String,
    },
    /// The result of a query exceeds what the client may hold in memory.
    #[error("the result exceeds the limit of {limit} {unit}")]
    #[non_exhaustive]
    TooLarge {
        /// The greatest size allowed.
        limit: usize,
        /// `bytes` or `documents`.
        unit: &'static str,
    },
    /// The task of a mirror has panicked, or its runtime has shut down.
    #[error("the task of the mirror has stopped")]
    MirrorStopped,
}

/// The classes of errors that a program treats differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The settings or the request are wrong. Repeating the call does not help.
    Invalid,
    /// The token is missing, wrong or expired, or a password is wrong (401).
    Unauthenticated,
    /// The token lacks a permission (403).
    Forbidden,
    /// The document or other object does not exist (404).
    NotFound,
    /// The document is deleted (410).
    Deleted,
    /// The request conflicts with the current state, as when the `test` of a JSON Patch fails (409).
    Conflict,
    /// A condition on the etag failed (412). [`ErrorBody::etag`] has the current one.
    PreconditionFailed,
    /// The request is well-formed but cannot be done, as when an idempotency key names another edit (422).
    Unprocessable,
    /// No reachable server of the list is in the zone (421). [`ErrorBody::urls`] may name some.
    WrongZone,
    /// The server's disk is full (507). The write was not applied.
    DiskFull,
    /// No reachable server holds this client's writes. Retry later, or drop the causal token.
    Behind,
    /// The causal token is malformed, or from another cluster. Drop it.
    InvalidCausalToken,
    /// No server could serve the request, and it had no effect. Retry later.
    Unavailable,
    /// The server's certificate failed verification.
    Untrusted,
    /// The write may or may not have been applied.
    OutcomeUnknown,
    /// The request succeeded, but its response does not fit the expected type.
    Decode,
    /// The result of a query exceeds a limit of the client. Select fewer documents.
    TooLarge,
}

/// A response with an error status.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ErrorResponse {
    /// The server that sent it.
    pub url: ServerUrl,
    /// Its status.
    pub status: StatusCode,
    /// `None` if the body is not that of a knot server, as when a proxy answers.
    pub body: Option<ErrorBody>,
}

impl Error {
    /// The error's class.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::InvalidUrl(_)
            | Self::NoServer
            | Self::InvalidTls(_)
            | Self::InvalidPart(_)
            | Self::Encode(_)
            | Self::MirrorStopped
            | Self::Routing { .. }
            | Self::WrongScheme(_) => ErrorKind::Invalid,
            Self::Unreachable { .. } | Self::Proxy { .. } | Self::Interrupted { .. } | Self::Incomplete { .. } => {
                ErrorKind::Unavailable
            }
            Self::TooLarge { .. } => ErrorKind::TooLarge,
            Self::Untrusted { .. } => ErrorKind::Untrusted,
            Self::Decode { .. } => ErrorKind::Decode,
            Self::Refused(response) => response.kind(),
            Self::OutcomeUnknown(_) => ErrorKind::OutcomeUnknown,
        }
    }

    /// The server's response, if it refused the request.
    #[must_use]
    pub fn response(&self) -> Option<&ErrorResponse> {
        if let Self::Refused(response) = self { Some(response) } else { None }
    }

    pub(crate) fn unreachable(url: &ServerUrl, source: impl Into<io::Error>) -> Self {
        Self::Unreachable { url: url.clone(), source: source.into() }
    }

    pub(crate) fn decode(url: &ServerUrl, why: impl fmt::Display) -> Self {
        Self::Decode { url: url.clone(), why: why.to_string() }
    }
}

impl ErrorResponse {
    pub(crate) fn causal(&self) -> Option<CausalRefusal> {
        self.body.as_ref()?.causal
    }

    fn kind(&self) -> ErrorKind {
        match (self.causal(), self.status) {
            (Some(CausalRefusal::Behind), _) => ErrorKind::Behind,
            (Some(CausalRefusal::Invalid), _) => ErrorKind::InvalidCausalToken,
            (_, StatusCode::UNAUTHORIZED) => ErrorKind::Unauthenticated,
            (_, StatusCode::FORBIDDEN) => ErrorKind::Forbidden,
            (_, StatusCode::NOT_FOUND) => ErrorKind::NotFound,
            (_, StatusCode::GONE) => ErrorKind::Deleted,
            (_, StatusCode::CONFLICT) => ErrorKind::Conflict,
            (_, StatusCode::PRECONDITION_FAILED) => ErrorKind::PreconditionFailed,
            (_, StatusCode::UNPROCESSABLE_ENTITY) => ErrorKind::Unprocessable,
            (_, StatusCode::MISDIRECTED_REQUEST) => ErrorKind::WrongZone,
            (_, StatusCode::INSUFFICIENT_STORAGE) => ErrorKind::DiskFull,
            (_, StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_MANY_REQUESTS) => ErrorKind::Unavailable,
            (_, status) if status.is_server_error() => ErrorKind::Unavailable,
            _ => ErrorKind::Invalid,
        }
    }
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} answered {}", self.url, self.status)?;
        if let Some(body) = &self.body {
            write!(f, ": {}", body.error)?;
        }
        Ok(())
    }
}
