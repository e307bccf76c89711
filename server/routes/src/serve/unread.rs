//! Disposes of request bodies that no handler has read, as after a 401.
//!
//! Closing a socket with unread data resets the connection. A client that is still sending then loses the response, and
//! a reverse proxy counts the reset as a failure of the server. So the server reads a short body and keeps the
//! connection. For any other, it responds with `Connection: close` and [lingers](linger), as RFC 9112 section 9.6 asks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

const SHORT_BODY_BYTES_MAX: u64 = 64 << 10;
/// The response waits this long for a short body.
const SHORT_BODY_TIMEOUT: Duration = Duration::from_millis(100);
/// More than the socket buffers of a proxy, which stops sending when it sees the response.
const LINGER_BYTES_MAX: usize = 16 << 20;
const LINGER_TIMEOUT: Duration = Duration::from_secs(10);
/// A client that is silent this long has stopped sending.
const LINGER_PAUSE_MAX: Duration = Duration::from_secs(2);
const CHUNK_BYTES: usize = 16 << 10;

/// The unread body of a connection's current request.
#[derive(Debug, Default)]
pub(super) struct Unread {
    slot: Mutex<Slot>,
    is_abandoned: AtomicBool,
}

#[derive(Debug, Default)]
enum Slot {
    /// The handler has not responded yet.
    Open,
    /// The handler has dropped this body before its end, and has not responded yet.
    Returned(Incoming),
    /// The response has begun, or no request has arrived.
    #[default]
    Closed,
}

impl Unread {
    pub(super) fn on_request(&self) {
        *self.slot.lock().unwrap_or_else(PoisonError::into_inner) = Slot::Open;
    }

    /// Takes a body that its handler has dropped before the end.
    pub(super) fn on_dropped(&self, body: Incoming) {
        let mut slot = self.slot.lock().unwrap_or_else(PoisonError::into_inner);
        if matches!(*slot, Slot::Open) {
            *slot = Slot::Returned(body);
        } else {
            self.is_abandoned.store(true, Ordering::Relaxed);
        }
    }

    /// Reads the rest of a short body. Call it before responding. Returns whether the connection can carry another
    /// request.
    ///
    /// It reads nothing from a client that `awaits_continue`, because that would ask the client to send its body.
    pub(super) async fn drain_short_body(&self, awaits_continue: bool) -> bool {
        let slot = std::mem::take(&mut *self.slot.lock().unwrap_or_else(PoisonError::into_inner));
        let Slot::Returned(body) = slot else { return true };

        let is_short = !awaits_continue && body.size_hint().exact().is_some_and(|left| left <= SHORT_BODY_BYTES_MAX);
        let is_read = is_short && matches!(timeout(SHORT_BODY_TIMEOUT, body.collect()).await, Ok(Ok(_)));
        self.is_abandoned.store(!is_read, Ordering::Relaxed);
        is_read
    }

    /// Whether the client may still be sending.
    pub(super) fn is_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed)
    }
}

/// Ends the output, and discards input until the client closes or a limit is reached.
pub(super) async fn linger(mut io: impl AsyncRead + AsyncWrite + Unpin) {
    let discard = async {
        let _ = io.shutdown().await;
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut discarded = 0;
        while discarded < LINGER_BYTES_MAX {
            let Ok(Ok(bytes @ 1..)) = timeout(LINGER_PAUSE_MAX, io.read(&mut chunk)).await else { return };
            discarded += bytes;
        }
    };
    let _ = timeout(LINGER_TIMEOUT, discard).await;
}
