//! Tests your own application on simulated clusters. The simulator checks its own invariants too.
//!
//! - `simulate` runs your functions that take a `knot_embed::Store`, with your zones, latencies and faults.
//! - [`rehearse`] runs an [`EditWorkload`] of single edits on random clusters, and shrinks a failure.

mod bound;
mod rehearsal;
#[cfg(feature = "l2")]
mod simulation;
mod timeline;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;

use knot_engine::documents::{DocumentId, Edit};
use serde_json::Value;

pub(crate) use self::bound::BoundWorkload;
pub use self::rehearsal::{Rehearsal, SEED_VARIABLE, rehearse};
#[cfg(feature = "l2")]
pub use self::simulation::{Simulation, simulate};
use crate::draw::Draw;
pub use crate::models::workload::custom::Outcome;
#[cfg(feature = "l2")]
pub use crate::servers::embedded::SimulatedCluster;

/// An application whose commands become edits of documents, which the simulator passes straight to the engines.
pub trait EditWorkload {
    /// A client request.
    type Command: Clone + Debug;

    /// The commands of one run, in any order. Take all randomness from `draws` to keep runs reproducible.
    fn generate(&self, draws: &mut Draws, setup: &RunSetup) -> Vec<Planned<Self::Command>>;

    /// The document that a command targets.
    fn document(&self, command: &Self::Command) -> DocumentId;

    /// The edit for a command, given the server's current `document`. Return `None` if there is nothing to do.
    fn apply(&self, command: &Self::Command, document: Option<&Value>) -> Option<Edit>;

    /// Checks the application's invariants after faults have stopped and the servers have converged.
    ///
    /// # Errors
    /// A description of the violation.
    fn check(&self, finished: &Finished<Self::Command>) -> Result<(), String>;
}

/// The earlier name of [`EditWorkload`]. Rust cannot mark a re-export as deprecated.
pub use self::EditWorkload as Workload;

/// The earlier name of [`RunSetup`].
#[deprecated = "use `RunSetup`"]
pub type Cluster = RunSetup;

/// A scheduled command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned<C> {
    /// Time since the start of the run.
    pub at: Duration,
    /// An index into [`RunSetup::servers`].
    pub server: usize,
    /// What the client asks for.
    pub command: C,
}

/// What an [`EditWorkload`] knows about a run when it plans its commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunSetup {
    /// The servers to which commands can be sent.
    pub servers: Vec<Server>,
    /// When commands and faults stop.
    pub until: Duration,
}

/// One simulated server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// The name in failure reports, such as `n0`.
    pub name: String,
    /// Only servers of this zone hold its documents.
    pub zone: String,
}

/// The run's seeded random source.
#[derive(Debug)]
pub struct Draws(Draw);

impl Draws {
    pub(crate) fn new(draw: Draw) -> Self {
        Self(draw)
    }

    /// A number in `low..high`, or `low` if the range is empty.
    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        self.0.between(low, high)
    }

    /// True with the given probability.
    pub fn percent(&mut self, percent: u64) -> bool {
        self.0.chance(percent.saturating_mul(10))
    }

    /// A random item.
    ///
    /// # Panics
    /// If `items` is empty.
    pub fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        self.0.pick(items)
    }
}

/// A command after the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done<C> {
    /// The command as [`EditWorkload::generate`] returned it.
    pub planned: Planned<C>,
    /// What its client saw.
    pub outcome: Outcome,
}

/// The final state of a run.
#[derive(Clone, Debug, PartialEq)]
pub struct Finished<C> {
    /// All commands, in time order.
    pub commands: Vec<Done<C>>,
    /// Live documents by server. The replicas are already verified to be equal.
    pub documents: BTreeMap<usize, BTreeMap<DocumentId, Value>>,
}

impl<C> Finished<C> {
    /// A document's converged value.
    #[must_use]
    pub fn document(&self, id: &DocumentId) -> Option<&Value> {
        self.documents.values().find_map(|documents| documents.get(id))
    }
}
