//! What the clients need from the level that runs the machines.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use knot_engine::Instant;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use super::history::Location;
use crate::blackbox::{Command, Transport};

/// A boxed future, which lets [`Site`] be a trait object.
pub(crate) type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// A connection to a machine's HTTP port.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// The machines of a run. Levels 2 and 3 each implement it.
pub(crate) trait Site: Send + Sync {
    /// The time since the start of the run.
    fn now(&self) -> Instant;

    /// What a correct clock shows.
    fn unix_time(&self) -> Duration {
        UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>>;

    /// Carries out an operator's order, and returns whether it has succeeded.
    fn carry_out(&self, order: Order) -> Pending<'_, bool>;

    /// The bytes that a leaf holds in this location. The result is empty if the level cannot read them.
    fn search(&self, leaf: usize, location: Location) -> Vec<u8>;
}

/// What an operator does to a machine.
#[derive(Debug)]
pub(crate) enum Order {
    /// Starts or stops a process, or changes its disk, as a fault would.
    Machine(Command),
    /// Configures a leaf for its next start.
    Connect { leaf: usize, origin: usize, token: String, collections: Vec<String> },
    /// Writes the backup file, over the previous one. The value is the server's status.
    BackUp(usize, Value),
    /// Sets the name of the server's cluster for its next start.
    Rename { node: usize, cluster: String },
    /// Fills the empty disk of a stopped server from the backup file.
    Restore { node: usize, new_cluster: Option<String> },
}

/// Adapts a [`Site`] to [`Transport`]. In async functions, the compiler cannot prove that bound for a bare `Arc<dyn
/// Site>`.
#[derive(Clone)]
pub(super) struct SiteTransport(pub Arc<dyn Site>);

impl Transport for SiteTransport {
    type Stream = Box<dyn Stream>;

    fn now(&self) -> Instant {
        self.0.now()
    }

    async fn connect(&self, node: usize) -> io::Result<Self::Stream> {
        self.0.connect(node).await
    }
}
