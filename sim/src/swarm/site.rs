//! What the clients need from the level that runs the machines.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use knot_engine::Instant;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use super::history::Place;
use crate::blackbox::{Command, Transport};

pub(crate) type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

pub(crate) trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

pub(crate) trait Site: Send + Sync {
    fn now(&self) -> Instant;

    /// What a correct clock shows.
    fn unix_time(&self) -> Duration {
        UNIX_EPOCH.elapsed().unwrap_or_default()
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>>;

    /// Returns whether it has succeeded.
    fn carry_out(&self, order: Order) -> Pending<'_, bool>;

    /// What a leaf holds in this place. Empty where the level cannot look.
    fn search(&self, leaf: usize, place: Place) -> Vec<u8>;
}

/// What an operator does to a machine.
#[derive(Debug)]
pub(crate) enum Order {
    Machine(Command),
    /// Configures a leaf for its next start.
    Connect {
        leaf: usize,
        origin: usize,
        token: String,
        collections: Vec<String>,
    },
    /// Writes the backup file, over the previous one. The value is the server's status.
    BackUp(usize, Value),
    /// Takes effect at the next start.
    Rename {
        node: usize,
        cluster: String,
    },
    /// Fills the empty disk of a stopped server from the backup file.
    Restore {
        node: usize,
        new_cluster: Option<String>,
    },
}

/// A site as a transport. Async functions cannot prove that of `Arc<dyn Site>` itself.
#[derive(Clone)]
pub(super) struct Link(pub Arc<dyn Site>);

impl Transport for Link {
    type Stream = Box<dyn Stream>;

    fn now(&self) -> Instant {
        self.0.now()
    }

    async fn connect(&self, node: usize) -> io::Result<Self::Stream> {
        self.0.connect(node).await
    }
}
