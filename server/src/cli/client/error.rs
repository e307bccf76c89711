//! Why a request failed, with the exit code and the hint for each cause.

use std::io;

use hyper::StatusCode;
use knot_api::error::AuthFailure;
use knot_client::ErrorResponse;
use knot_node::storage::SecretError;
use knot_node::tls::TlsError;
use rustls::CertificateError;

use crate::cli::error::Exit;
use crate::cli::output::printable;
use crate::cli::sessions::LastLogin;
use crate::config::ConfigError;

const PROXY_HINT: &str = "check the proxy variable, or add the server to NO_PROXY";

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// This text cannot be parsed as a server's URL.
    #[error("`{0}` is not a server's URL such as http://127.0.0.1:3000")]
    BadUrl(String),
    /// The connection to a server failed.
    #[error("cannot reach {url}: {source}")]
    Unreachable {
        /// The server's URL.
        url: String,
        /// The network error.
        source: io::Error,
    },
    /// One of several servers gave no response to a write. It may have taken effect, so the client tried no other.
    #[error("no response from {url}: {source}")]
    Unanswered {
        /// The server's URL.
        url: String,
        /// The network error.
        source: io::Error,
    },
    /// Several URLs were given to a command that acts on one server.
    #[error("this command acts on one server: give --server a single URL")]
    SeveralServers,
    /// The server's certificate failed verification.
    #[error("cannot trust {url}: {source}")]
    Untrusted {
        /// The server's URL.
        url: String,
        /// The TLS error.
        source: io::Error,
    },
    /// The URL says `https` and the server speaks plain HTTP, or the reverse.
    #[error("the server at {url} does not speak {}", if url.starts_with("https:") { "TLS" } else { "HTTP" })]
    WrongScheme {
        /// The URL that was tried.
        url: String,
    },
    /// The server answered with an error.
    #[error("{error}")]
    Refused {
        /// The response's HTTP status.
        status: StatusCode,
        /// What went wrong, as a message for the user.
        error: String,
        /// What the user can do about it, if known.
        hint: Option<String>,
    },
    /// The response is not what a knot server sends.
    #[error("{url} does not answer like a knot server: {what}")]
    Malformed {
        /// The server's URL.
        url: String,
        /// What was wrong with the response.
        what: String,
    },
    /// A part of the request is not valid in HTTP. Holds the name of that part.
    #[error("{0} contains invalid characters")]
    Unsendable(&'static str),
    /// The HTTP proxy could not be used.
    #[error("cannot use the proxy for {url}: {why}")]
    Proxy {
        /// The server's URL, not the proxy's.
        url: String,
        /// The cause, as a message for the user.
        why: String,
    },
    /// The client's TLS setup failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The local admin token could not be read.
    #[error(transparent)]
    Token(#[from] SecretError),
    /// The local configuration could not be loaded.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The password is right, and the server asks for the code of a second factor.
    #[error("this account also needs the code of its second factor")]
    NeedsCode,
}

impl ClientError {
    pub(in crate::cli) fn exit(&self) -> Exit {
        match self {
            Self::BadUrl(_) | Self::SeveralServers | Self::Unsendable(_) | Self::Proxy { .. } | Self::Config(_) => {
                Exit::Usage
            }
            Self::Unreachable { .. } | Self::Unanswered { .. } | Self::Untrusted { .. } | Self::WrongScheme { .. } => {
                Exit::Unreachable
            }
            Self::Malformed { .. } | Self::Tls(_) | Self::Token(_) => Exit::Failure,
            Self::NeedsCode => Exit::Denied,
            Self::Refused { status, .. } => match *status {
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Exit::Denied,
                StatusCode::NOT_FOUND | StatusCode::GONE => Exit::NotFound,
                StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED => Exit::Conflict,
                _ => Exit::Failure,
            },
        }
    }

    pub(in crate::cli) fn hint(&self) -> Option<String> {
        match self {
            Self::NeedsCode => Some("put the code on the next line of standard input".to_owned()),
            Self::Refused { hint, .. } => hint.clone(),
            Self::Proxy { .. } => Some(PROXY_HINT.to_owned()),
            Self::Unreachable { source, .. } if is_through_proxy(source) => Some(PROXY_HINT.to_owned()),
            Self::Unreachable { url, .. } if LastLogin::read().is_some_and(|last| last.urls.contains(url)) => Some(
                "this is the server of your latest `knot login`: check it, or name another with --server".to_owned(),
            ),
            Self::Unreachable { source, .. } => Some(unreachable_hint(source).to_owned()),
            Self::Untrusted { source, .. } => Some(certificate_hint(source).to_owned()),
            Self::WrongScheme { url } => Some(match url.split_once("://") {
                Some(("https", rest)) => format!("the server may not use TLS: try http://{rest}"),
                Some((_, rest)) => format!("the server may require TLS: try https://{rest}"),
                None => return None,
            }),
            Self::Unanswered { .. } => Some(
                "the write may have been applied, so it was not sent to another server; check before you retry"
                    .to_owned(),
            ),
            Self::BadUrl(_)
            | Self::SeveralServers
            | Self::Malformed { .. }
            | Self::Unsendable(_)
            | Self::Tls(_)
            | Self::Token(_)
            | Self::Config(_) => None,
        }
    }
}

/// Converts an error of the client library into the CLI's, which has an exit code and a hint.
pub(in crate::cli) fn translate(error: knot_client::Error) -> ClientError {
    use knot_client::Error;
    match error {
        Error::InvalidUrl(url) => ClientError::BadUrl(url),
        Error::InvalidPart(part) => ClientError::Unsendable(part),
        // `LocalRouting` fails with a `ClientError`, which the library hands back in a box.
        Error::Routing { url, source, .. } => match source.downcast() {
            Ok(ours) => *ours,
            Err(other) => ClientError::Unreachable { url: url.to_string(), source: io::Error::other(other) },
        },
        Error::Unreachable { url, source, .. } => ClientError::Unreachable { url: url.to_string(), source },
        Error::Proxy { url, why, .. } => {
            ClientError::Unreachable { url: url.to_string(), source: io::Error::other(ProxyFailure(why)) }
        }
        Error::Untrusted { url, source, .. } => ClientError::Untrusted { url: url.to_string(), source },
        Error::WrongScheme(url) => ClientError::WrongScheme { url: url.to_string() },
        Error::Interrupted { url, why, .. } | Error::Decode { url, why, .. } => {
            ClientError::Malformed { url: url.to_string(), what: why }
        }
        Error::Refused(refusal) => refused(&refusal),
        Error::OutcomeUnknown(cause) => translate(*cause),
        Error::NoServer | Error::InvalidTls(_) | Error::Encode(_) | _ => ClientError::Unsendable("the request"),
    }
}

fn refused(ErrorResponse { url, status, body, .. }: &ErrorResponse) -> ClientError {
    let Some(body) = body else {
        return ClientError::Refused { status: *status, error: format!("{url} answered {status}"), hint: None };
    };
    if body.auth == Some(AuthFailure::CodeRequired) {
        return ClientError::NeedsCode;
    }

    let hint = if *status == StatusCode::MISDIRECTED_REQUEST {
        body.urls.as_deref().map(other_zone_hint)
    } else if body.hint.is_empty() {
        None
    } else {
        Some(body.hint.clone())
    };
    ClientError::Refused { status: *status, error: printable(&body.error), hint: hint.as_deref().map(printable) }
}

/// `urls` are the servers of the zone that holds the requested documents.
fn other_zone_hint(urls: &[String]) -> String {
    if urls.is_empty() {
        "no live server is known in that zone: see `knot cluster members`".to_owned()
    } else {
        format!("ask a server inside the zone with --server: {}", urls.join(" "))
    }
}

/// Marks an I/O error that concerns the proxy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct ProxyFailure(String);

fn is_through_proxy(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<ProxyFailure>())
}

fn certificate_hint(error: &io::Error) -> &'static str {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidCertificate(
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
        )) => "use a host name that the certificate covers, or set `url` on the server and remove its certificate",
        _ => "pass the server's certificate with --cacert <data_dir>/cert.pem",
    }
}

fn unreachable_hint(error: &io::Error) -> &'static str {
    let kind = error.kind();
    let has_closed = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset, io::ErrorKind::BrokenPipe];
    if kind == io::ErrorKind::TimedOut {
        "the connection timed out: check the address, the firewall and the server's log"
    } else if has_closed.contains(&kind) {
        "the server closed the connection: it is overloaded or shutting down; check its log"
    } else {
        "is it running? start one with `knot server` or `knot demo`, or name another with --server or KNOT_SERVER"
    }
}
