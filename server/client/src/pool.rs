//! The idle connections to one server.

use std::collections::VecDeque;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use crate::client::CALLS_MAX;
use crate::connection::HttpConnection;

/// How long a connection may be idle. It is well below the server's 75 s, because a write on a connection that the
/// server is closing has an unknown outcome.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// A connection that has delivered a whole response is ready at once, unless it is still sending the request.
const READY_WAIT_MAX: Duration = Duration::from_millis(100);

/// The idle connections, oldest first, each with the time at which it became idle.
#[derive(Debug, Default)]
pub(crate) struct Pool(Mutex<VecDeque<(HttpConnection, Instant)>>);

impl Pool {
    pub(crate) fn put(&self, connection: HttpConnection) {
        let mut idle = self.idle();
        if idle.len() == CALLS_MAX {
            idle.pop_front();
        }
        idle.push_back((connection, Instant::now()));
    }

    /// Returns the most recently used connection, if it is still open.
    pub(crate) async fn take(&self) -> Option<HttpConnection> {
        let mut connection = self.pop()?;
        // Lets a busy runtime poll its sockets, and so learn that the server has closed this one.
        tokio::task::yield_now().await;
        let is_usable = timeout(READY_WAIT_MAX, connection.is_usable()).await.unwrap_or(false);
        if is_usable { Some(connection) } else { None }
    }

    /// Closes the connections that have been idle for too long, and takes the newest of the others.
    fn pop(&self) -> Option<HttpConnection> {
        let mut idle = self.idle();
        while idle.pop_front_if(|(_, since)| since.elapsed() > IDLE_MAX).is_some() {}
        idle.pop_back().map(|(connection, _)| connection)
    }

    fn idle(&self) -> MutexGuard<'_, VecDeque<(HttpConnection, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
