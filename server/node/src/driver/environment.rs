//! What a node takes from the process around it. [`Node::open`](crate::Node::open) chooses an [`Environment`] once.
//!
//! | Part | [`RealMachine`] | [Simulated](super::simulated) |
//! |---|---|---|
//! | [`Workers`] | threads | the driver's task, or other tasks on its thread |
//! | [`Observers`] | all | none |
//! | [`FrameTap`] | none | optionally, one that adds messages of a future release |
//!
//! The driver and the committer see only these parts, so they run the same code in both.

use std::io;

use knot_engine::{Faults, Instant, LoadId, SessionId, StorageEvent};
use tokio::sync::mpsc;

use super::Resources;
use super::committer::CommitLoop;
use super::input::Input;
use super::loader::LoadQuery;
use super::observers::Observers;
use super::streams::PeerStreams;
use super::threads::Threads;
use crate::handle::ServerEngine;
use crate::hooks::Defect;
use crate::net::BoxedFuture;

/// Creates the parts of a driver that depend on where it runs. Each method is called once, at startup.
pub(crate) trait Environment {
    /// Starts `commits` and whatever else runs the blocking work.
    fn start_workers(&self, commits: CommitLoop, startup: &Startup<'_>) -> io::Result<Box<dyn Workers>>;

    fn start_observers(&self, startup: &Startup<'_>) -> Observers;

    fn frame_tap(&self) -> Option<Box<dyn FrameTap>> {
        None
    }

    /// The planted bugs to enable in the engine.
    fn faults(&self) -> Faults {
        Faults::default()
    }

    /// The planted bug to enable outside the engine.
    fn defect(&self) -> Option<Defect> {
        None
    }
}

/// A driver under construction.
pub(crate) struct Startup<'a> {
    pub(super) engine: &'a ServerEngine,
    pub(super) resources: &'a Resources,
    pub(super) inputs: &'a mpsc::Sender<Input>,
}

/// Runs the work that may block.
pub(crate) trait Workers: Send + Sync {
    /// Reads from storage. Returns the outcome if it is known at once. Otherwise it arrives as an input.
    fn load(&self, load: LoadId, query: LoadQuery) -> Option<StorageEvent>;

    /// Runs a computation that sends its own result to the driver.
    fn verify(&self, verification: BoxedFuture<'static, ()>);

    /// Runs a job that uses the storage directly, such as a backup.
    fn run_storage_job(&self, job: Box<dyn FnOnce() + Send>);

    /// Waits until the queued commits and loads are done. Drop the committer and the receiver of inputs first.
    fn finish(self: Box<Self>) -> BoxedFuture<'static, ()>;
}

/// Follows the engine's outgoing frames, and may send more.
pub(crate) trait FrameTap: Send + Sync {
    /// Called after each frame that is sent at once. The frames that pacing holds back pass unseen.
    fn handle_sent(&self, session: SessionId, streams: &mut PeerStreams, engine: &mut ServerEngine, now: Instant);
}

/// The environment of a node that has a process to itself.
pub(crate) struct RealMachine;

impl Environment for RealMachine {
    fn start_workers(&self, commits: CommitLoop, startup: &Startup<'_>) -> io::Result<Box<dyn Workers>> {
        Ok(Box::new(Threads::start(commits, startup)?))
    }

    fn start_observers(&self, startup: &Startup<'_>) -> Observers {
        Observers::all(startup)
    }
}
