//! The [`Environment`] of a simulated node.
//!
//! It starts no thread, so that the seed alone decides the order of events. It has no observers, because the machine
//! that they would see is the simulator's.

use std::io;
use std::sync::Arc;

use knot_engine::{Faults, Instant, LoadId, NodeId, SessionId, StorageEvent};
use tokio::task::JoinHandle;

use super::committer::CommitLoop;
use super::environment::{Environment, FrameTap, Startup, Workers};
use super::loader;
use super::loader::LoadQuery;
use super::observers::Observers;
use super::streams::PeerStreams;
use crate::handle::ServerEngine;
use crate::hooks::{Defect, Hooks, Later};
use crate::net::BoxedFuture;
use crate::storage::Storage;

impl Environment for Hooks {
    fn start_workers(&self, commits: CommitLoop, startup: &Startup<'_>) -> io::Result<Box<dyn Workers>> {
        let commit_takes = self.commit_takes.clone();
        let committer = tokio::spawn(commits.run(move || tokio::time::sleep(commit_takes())));
        Ok(Box::new(SameThread { committer, storage: startup.resources.storage.clone() }))
    }

    fn start_observers(&self, startup: &Startup<'_>) -> Observers {
        Observers::none(startup)
    }

    fn frame_tap(&self) -> Option<Box<dyn FrameTap>> {
        Some(Box::new(FutureRelease(self.later.clone()?)))
    }

    fn faults(&self) -> Faults {
        self.faults
    }

    fn defect(&self) -> Option<Defect> {
        self.defect
    }
}

/// Only commits take simulated time.
struct SameThread {
    committer: JoinHandle<()>,
    storage: Arc<dyn Storage>,
}

impl Workers for SameThread {
    fn load(&self, load: LoadId, query: LoadQuery) -> Option<StorageEvent> {
        Some(loader::read(&*self.storage, load, &query))
    }

    fn verify(&self, verification: BoxedFuture<'static, ()>) {
        tokio::spawn(verification);
    }

    fn run_storage_job(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }

    fn finish(self: Box<Self>) -> BoxedFuture<'static, ()> {
        Box::pin(async move {
            if self.committer.await.is_err() {
                tracing::error!("the committer panicked");
            }
        })
    }
}

/// Adds messages that only a future release understands.
struct FutureRelease(Arc<dyn Fn() -> Later + Send + Sync>);

impl FrameTap for FutureRelease {
    fn handle_sent(&self, session: SessionId, streams: &mut PeerStreams, engine: &mut ServerEngine, now: Instant) {
        let Later { frame, datagram } = (self.0)();
        if let Some(frame) = frame {
            streams.send(session, frame, engine, now);
        }
        if let Some(datagram) = datagram {
            let nodes: Vec<NodeId> = engine.members().map(|member| member.record.node).collect();
            if let Some(peer) = nodes.into_iter().find(|node| engine.stream_to(*node) == Some(session)) {
                engine.send_sealed(peer, &datagram);
            }
        }
    }
}
