//! Shares a session's [`Multiplexer`] between its task and its tunnels.
//!
//! The session's task holds the [`SessionTunnels`], through which it passes frames in and out. Any task can open a
//! [`Tunnel`] through a clone of the [`TunnelOpener`].

use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::NodeId;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::TunnelError;
use super::frame::{self, TunnelId};
use super::multiplexer::{Multiplexer, Phase, Violation};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const DROPPED: &str = "the other server ended the stream";

/// One end of a byte stream between two servers.
///
/// A shutdown ends one direction. After it, the tunnel can be dropped at once: what was written still arrives.
/// Dropping it without a shutdown resets it, and the other end reads an error instead of the end of the stream.
#[derive(Debug)]
pub struct Tunnel {
    opener: TunnelOpener,
    id: TunnelId,
    phase: watch::Receiver<Phase>,
    /// What the other end is told on a reset.
    reason: Option<String>,
}

/// Opens tunnels on one session.
#[derive(Clone, Debug, Default)]
pub(crate) struct TunnelOpener(Arc<Mutex<Multiplexer>>);

/// The part of a [`TunnelOpener`] that the session's task holds. Dropping it ends all tunnels.
#[derive(Debug)]
pub(crate) struct SessionTunnels(TunnelOpener);

/// A tunnel that the peer asks for.
#[derive(Debug)]
pub(crate) struct Offer {
    pub(super) target: NodeId,
    tunnel: Tunnel,
}

impl Tunnel {
    /// Resolves when the other end has dropped the tunnel or the session has ended, even while nobody reads.
    ///
    /// Data that had arrived by then can still be read.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let ending = self.ending();
        async move { drop(ending.await) }
    }

    /// Like [`Tunnel::closed`]. Gives the reason of a reset, and `None` if the other end had shut down.
    pub(super) fn ending(&self) -> impl Future<Output = Option<String>> + Send + use<> {
        let mut phase = self.phase.clone();
        async move {
            let ended = phase.wait_for(|phase| matches!(phase, Phase::Closed | Phase::Reset(_))).await;
            if let Ok(Phase::Reset(reason)) = ended.as_deref() { Some(reason.clone()) } else { None }
        }
    }

    /// Drops the tunnel, which tells `reason` to the other end.
    pub(super) fn reset(mut self, reason: String) {
        self.reason = Some(reason);
    }
}

impl AsyncRead for Tunnel {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.opener.lock().poll_read(self.id, context, buffer)
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.opener.lock().poll_write(self.id, context, data)
    }

    /// What is written is sent without a flush.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.opener.lock().finish(self.id);
        Poll::Ready(Ok(()))
    }
}

impl Drop for Tunnel {
    fn drop(&mut self) {
        self.opener.lock().release(self.id, self.reason.as_deref().unwrap_or(DROPPED));
    }
}

impl TunnelOpener {
    pub(crate) fn new() -> (Self, SessionTunnels) {
        let opener = Self::default();
        (opener.clone(), SessionTunnels(opener))
    }

    /// Asks the peer for a tunnel, and waits for its answer. `target` is the peer, or a server to which the peer should
    /// relay.
    pub(super) async fn open(&self, target: NodeId) -> Result<Tunnel, TunnelError> {
        let id = self.lock().open(target).map_err(|reason| TunnelError::Refused(reason.to_owned()))?;
        let tunnel = self.tunnel(id);

        let mut phase = tunnel.phase.clone();
        let answer = timeout(ANSWER_TIMEOUT, phase.wait_for(|phase| *phase != Phase::Asked)).await;
        match answer.map_err(|_| TunnelError::Silent)?.as_deref() {
            Ok(Phase::Reset(reason)) => Err(TunnelError::Refused(reason.clone())),
            Ok(Phase::Asked | Phase::Open | Phase::Closed) | Err(_) => Ok(tunnel),
        }
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.lock().is_in_use()
    }

    fn tunnel(&self, id: TunnelId) -> Tunnel {
        Tunnel { opener: self.clone(), id, phase: self.lock().phase(id), reason: None }
    }

    fn lock(&self) -> MutexGuard<'_, Multiplexer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl SessionTunnels {
    /// Whether a frame of the session belongs to its tunnels.
    pub(crate) fn is_tunnel_frame(frame: &[u8]) -> bool {
        frame::is_tunnel_frame(frame)
    }

    /// Takes a frame from the peer. Returns an offer if the peer asks for a new tunnel.
    pub(crate) fn handle_frame(&self, frame: &[u8]) -> Result<Option<Offer>, Violation> {
        let asked = self.0.lock().handle_frame(frame, Instant::now())?;
        Ok(asked.map(|(id, target)| Offer { target, tunnel: self.0.tunnel(id) }))
    }

    /// The next frame to send.
    pub(crate) fn poll_frame(&self, context: &Context<'_>) -> Poll<Bytes> {
        self.0.lock().poll_frame(context, Instant::now)
    }
}

impl Drop for SessionTunnels {
    fn drop(&mut self) {
        self.0.lock().handle_session_end();
    }
}

impl Offer {
    pub(super) fn accept(self) -> Tunnel {
        self.tunnel.opener.lock().accept(self.tunnel.id);
        self.tunnel
    }

    pub(super) fn refuse(self, reason: &str) {
        self.tunnel.reset(reason.to_owned());
    }
}
