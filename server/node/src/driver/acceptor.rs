//! Accepts incoming TCP and WebSocket streams.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use knot_engine::session::Role;
use knot_engine::{PeerIdentity, Random, SessionId};
use knot_netcheck::internal::is_proxy_header;
use knot_netcheck::{MARK, Responder};
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};

use super::SessionConfig;
use super::answered::Answered;
use super::half_open::{HalfOpen, HandshakePermit};
use super::input::Input;
use super::opening::responder;
use super::reserve::Reserve;
use super::stream::{self, HANDSHAKE_TIMEOUT, StreamError, StreamHandle};
use crate::links::Pipe;
use crate::net::Listener;
use crate::websocket::Arrival;

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The buffer in which a stream's first bytes are inspected. Larger reads bypass it.
const PEEK_BYTES: usize = 2_048;

#[derive(Clone)]
pub(super) struct Acceptor {
    config: SessionConfig,
    identity: watch::Receiver<PeerIdentity>,
    inputs: mpsc::Sender<Input>,
    random: Random,
    /// Limits the handshakes in progress on the cluster port.
    half_open: HalfOpen,
    /// Limits the handshakes in progress on WebSockets.
    behind_proxies: HalfOpen,
    /// The handshakes that were answered before, so that a replay is refused.
    answered: Answered,
    /// Spare file descriptors, for when the process has run out.
    reserve: Reserve,
    /// Answers the probes of network checks.
    probes: Option<Responder>,
    /// The id of the next session. Incoming streams have odd ids.
    next: Arc<AtomicU64>,
}

impl Acceptor {
    pub(super) fn new(
        config: SessionConfig,
        identity: watch::Receiver<PeerIdentity>,
        inputs: mpsc::Sender<Input>,
        random: Random,
        answered: Answered,
        reserve: Reserve,
        probes: Option<Responder>,
    ) -> Self {
        Self {
            config,
            identity,
            inputs,
            random,
            half_open: HalfOpen::new(),
            behind_proxies: HalfOpen::behind_proxies(),
            answered,
            reserve,
            probes,
            next: Arc::new(AtomicU64::new(1)),
        }
    }

    pub(super) async fn listen<L: Listener>(mut self, mut listener: L) {
        loop {
            match listener.accept().await {
                Ok((stream, from)) => {
                    let permit = self.half_open.enter(from.ip());
                    self.accept(stream, from, Pipe::Tcp, permit);
                    self.reserve.refill();
                }
                // Retry with the freed descriptor.
                Err(error) if self.reserve.release_for(&error) => {}
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    /// Accepts the WebSockets that the HTTP server has upgraded.
    pub(super) async fn take_arrivals(mut self, mut arrivals: mpsc::Receiver<Arrival>) {
        while let Some(Arrival { stream, from }) = arrivals.recv().await {
            let permit = self.behind_proxies.enter(from.ip());
            self.accept(stream, from, Pipe::WebSocket, permit);
        }
    }

    /// Starts the task of an incoming stream. Without a permit, too many handshakes are running, and the stream is
    /// closed.
    fn accept<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &mut self,
        stream: S,
        from: SocketAddr,
        pipe: Pipe,
        permit: Option<HandshakePermit>,
    ) {
        let Some(permit) = permit else { return };

        let session = SessionId(self.next.fetch_add(2, Ordering::Relaxed));
        let (handle, outbox) = StreamHandle::new(self.config.peer_queue_bytes, pipe, from.ip().to_string());
        let config = self.config.clone().for_handshake(self.identity.borrow().clone());
        let protocol = responder(config, self.random.bytes(), &self.answered);
        let inputs = self.inputs.clone();
        let probes = self.probes.clone();
        let deadline = Instant::now() + HANDSHAKE_TIMEOUT;

        tokio::spawn(async move {
            let mut stream = BufReader::with_capacity(PEEK_BYTES, stream);

            // The probes of network checks share the port, and differ from a handshake in their first byte.
            if let Some(probes) = &probes
                && let Ok(Ok([MARK, ..])) = timeout_at(deadline, stream.fill_buf()).await
            {
                // Port 0 marks a possible proxy, which must not be probed back.
                let from = if pipe == Pipe::Tcp { from } else { SocketAddr::new(from.ip(), 0) };
                return probes.serve(stream, from, permit).await;
            }

            // A load balancer has put a PROXY header first. The responder tells a probe so, and closes any other
            // stream.
            if let Some(probes) = probes
                && is_proxy_header(stream.buffer())
            {
                probes.serve(stream, from, permit).await;
                let _ = inputs.send(Input::Accepted(handle, session)).await;
                let ended = Input::Ended(session, from.to_string(), Role::Responder, StreamError::ProxyHeader);
                let _ = inputs.send(ended).await;
                return;
            }

            if inputs.send(Input::Accepted(handle, session)).await.is_err() {
                return;
            }
            let error = stream::run(stream, session, protocol, outbox, inputs.clone(), deadline, Some(permit)).await;
            let _ = inputs.send(Input::Ended(session, from.to_string(), Role::Responder, error)).await;
        });
    }
}
