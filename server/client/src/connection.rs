//! One HTTP/1.1 connection, and the body of its response.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::PROXY_AUTHORIZATION;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::error::Error;
use crate::pool::Pool;
use crate::routing::HttpProxy;
use crate::url::ServerUrl;
use crate::write_first::WriteFirst;

/// The largest response or feed event that the client holds in memory. A page has at most 4 MiB plus one document, which
/// may have the maximum size.
pub const RESPONSE_BYTES_MAX: usize = 128 << 20;

/// A connection without failover, credentials or causal tokens, for a stream that you open yourself.
#[derive(Debug)]
pub struct HttpConnection {
    url: ServerUrl,
    sender: SendRequest<Full<Bytes>>,
    /// The proxy that forwards plain HTTP requests.
    forwarder: Option<HttpProxy>,
    /// Where the connection goes after a complete response.
    pool: Weak<Pool>,
    /// Dropping it closes the connection, so a cancelled call leaves nothing half read.
    _driver: JoinSet<()>,
}

/// A response's body as it arrives. Dropping it before its end closes the connection.
#[derive(Debug)]
pub struct StreamedBody {
    url: ServerUrl,
    body: Incoming,
    /// The connection that delivers the body, until the body has ended.
    connection: Option<Box<HttpConnection>>,
}

/// A request that got no response from the server.
pub(crate) struct NoResponse {
    pub(crate) error: Error,
    /// False only if the server cannot have received the request.
    pub(crate) may_have_arrived: bool,
}

impl NoResponse {
    fn unsent(error: Error) -> Self {
        Self { error, may_have_arrived: false }
    }
}

impl HttpConnection {
    /// Speaks HTTP over `stream`. For an `https` URL, the stream must be encrypted already.
    pub async fn over(
        url: &ServerUrl,
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    ) -> Result<Self, Error> {
        let (sender, connection) = http1::handshake(TokioIo::new(WriteFirst::new(stream)))
            .await
            .map_err(|error| Error::unreachable(url, io::Error::other(error)))?;

        let mut driver = JoinSet::new();
        driver.spawn(async move {
            // Errors surface in the response.
            let _ = connection.with_upgrades().await;
        });
        Ok(Self { url: url.clone(), sender, forwarder: None, pool: Weak::new(), _driver: driver })
    }

    /// Sends `request` as it is, and waits up to `limit` for the head of a response with any status.
    pub async fn send(self, request: Request<Full<Bytes>>, limit: Duration) -> Result<Response<StreamedBody>, Error> {
        self.exchange(request, limit).await.map_err(|failure| failure.error)
    }

    pub(crate) fn forwarded_by(self, proxy: HttpProxy) -> Self {
        Self { forwarder: Some(proxy), ..self }
    }

    pub(crate) fn returning_to(self, pool: &Arc<Pool>) -> Self {
        Self { pool: Arc::downgrade(pool), ..self }
    }

    /// Waits until the previous exchange is over. Returns false if the connection has closed.
    pub(crate) async fn is_usable(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    /// Like [`send`](Self::send), but a failure also tells whether the request may have arrived.
    pub(crate) async fn exchange(
        mut self,
        mut request: Request<Full<Bytes>>,
        limit: Duration,
    ) -> Result<Response<StreamedBody>, NoResponse> {
        let url = self.url.clone();
        if let Some(proxy) = &self.forwarder {
            // A proxy takes the server from the request line, which must therefore have the whole URL.
            let absolute = format!("{url}{}", request.uri());
            *request.uri_mut() = absolute.parse().map_err(|_| NoResponse::unsent(Error::InvalidPart("the path")))?;
            if let Some(authorization) = &proxy.authorization {
                request.headers_mut().append(PROXY_AUTHORIZATION, authorization.clone());
            }
        }

        let response = match timeout(limit, self.sender.try_send_request(request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(mut failure)) => {
                // hyper returns the request if it has not begun to write it.
                let may_have_arrived = failure.take_message().is_none();
                let error = failure.into_error();
                let error = if error.is_parse() {
                    Error::WrongScheme(url)
                } else {
                    Error::unreachable(&url, io::Error::other(error))
                };
                return Err(NoResponse { error, may_have_arrived });
            }
            Err(_) => {
                return Err(NoResponse {
                    error: Error::unreachable(&url, io::ErrorKind::TimedOut),
                    may_have_arrived: true,
                });
            }
        };

        let status = response.status();
        if status == StatusCode::PROXY_AUTHENTICATION_REQUIRED
            && let Some(proxy) = &self.forwarder
        {
            let why = format!("{} refused the request: {status}", proxy.name);
            return Err(NoResponse::unsent(Error::Proxy { url, why }));
        }
        Ok(response.map(|body| StreamedBody { url, body, connection: Some(Box::new(self)) }))
    }
}

impl StreamedBody {
    /// The server that sends it.
    #[must_use]
    pub fn url(&self) -> &ServerUrl {
        &self.url
    }

    /// Reads the whole body. Fails after `limit`, or beyond [`RESPONSE_BYTES_MAX`].
    pub async fn read(self, limit: Duration) -> Result<Bytes, Error> {
        let url = self.url.clone();
        let why = match timeout(limit, Limited::new(self, RESPONSE_BYTES_MAX).collect()).await {
            Ok(Ok(body)) => return Ok(body.to_bytes()),
            Ok(Err(error)) => format!("the response was truncated ({error})"),
            Err(_) => "the response timed out".to_owned(),
        };
        Err(Error::Interrupted { url, why })
    }
}

impl Body for StreamedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));

        // After the end of the body, the connection can carry another request.
        if frame.is_none()
            && let Some(connection) = self.connection.take()
            && let Some(pool) = connection.pool.upgrade()
        {
            pool.put(*connection);
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
