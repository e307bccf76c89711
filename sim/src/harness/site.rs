//! What the clients need from the level that runs the machines.

use std::io;
use std::ops::Deref;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use knot_engine::Instant;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{Command, TOKEN};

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

    /// The admin token of every machine.
    fn token(&self) -> &str {
        TOKEN
    }

    fn connect(&self, node: usize) -> Pending<'_, io::Result<Box<dyn Stream>>>;

    /// Carries out an operator's order, and returns whether it has succeeded.
    fn carry_out(&self, order: Order) -> Pending<'_, bool>;

    /// The bytes that a leaf holds in this location. The result is empty if the level cannot read them.
    fn search(&self, leaf: usize, location: Location) -> Vec<u8>;

    /// What the machine's container runtime holds of a space. A level without containers has nothing.
    fn resources(&self, _node: usize, _space_id: &str) -> SpaceResources {
        SpaceResources::default()
    }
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
    /// Changes the server's cluster keys. It returns once no process has the earlier ones.
    SetKeys { node: usize, stage: KeyStage, restart: bool },
    /// Fills the empty disk of a stopped server from the backup file.
    Restore { node: usize, new_cluster: Option<String> },
    /// Removes the container of one start of a space, without telling the server. Fails if there is none.
    RemoveContainer { node: usize, space_id: String, generation: u64 },
}

/// How far the rotation of the cluster key has come on one server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyStage {
    /// The server has only the old key.
    #[default]
    Old,
    /// It has the old key, and then the new one.
    Added,
    /// It has the new key, and then the old one.
    Promoted,
    /// It has only the new key.
    Removed,
}

impl KeyStage {
    /// Whether each of two servers has the other's first key.
    pub(crate) const fn suits(self, other: Self) -> bool {
        (self as u8).abs_diff(other as u8) <= 1
    }
}

/// What one machine holds of a space.
#[derive(Debug, Default)]
pub(crate) struct SpaceResources {
    /// The generation of each running container. Each start of a space has a new generation.
    pub(crate) running: Vec<u64>,
    /// There is a volume, or a container in any state.
    pub(crate) has_any: bool,
}

/// Where the clients search for secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Location {
    /// The response to a step `peek`.
    Response,
    /// The lists of all notes, at the end.
    Lists,
    /// What a leaf's routes show of its directory and its cache.
    Memory,
    /// The bytes that a leaf has received since the last search.
    Received,
    /// The values that a leaf has committed since the last search.
    Committed,
    /// All rows of a leaf's store, at the end.
    Disk,
}

impl Location {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Response => "a response",
            Self::Lists => "the final lists",
            Self::Memory => "the memory",
            Self::Received => "the received bytes",
            Self::Committed => "the commits",
            Self::Disk => "the final disk",
        }
    }
}

/// A [`Site`] that tasks share.
#[derive(Clone)]
pub(crate) struct SharedSite(pub(crate) Arc<dyn Site>);

impl Deref for SharedSite {
    type Target = dyn Site;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}
