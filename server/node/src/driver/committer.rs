//! Group commit: the single writer persists all queued batches with one sync.
//!
//! A batch of the engine can depend on the batches before it in the same *epoch*, a number that the engine raises
//! whenever it learns of a refused batch. Once a full disk has refused one, the committer therefore skips the rest of
//! that epoch.

use std::sync::Arc;

use knot_engine::knob;
use knot_engine::{BatchId, StorageEvent, Write};
use tokio::sync::mpsc;

use crate::hooks::{Defect, planted};
use crate::marks::sometimes;
use crate::storage::{Storage, StorageError};

/// The batches that may wait. The engine bounds their bytes.
const QUEUE_MAX: usize = 65_536;
const GROUP_MAX: usize = 1_024;

#[derive(Debug)]
pub(super) struct Batch {
    /// `None` for the driver's batches, which need no completion.
    pub(super) id: Option<BatchId>,
    pub(super) epoch: u32,
    pub(super) writes: Vec<Write>,
}

/// The driver's end of the queue. When it is dropped, the [`CommitLoop`] drains the queue and ends.
#[derive(Debug)]
pub(super) struct Committer {
    batches: mpsc::Sender<Batch>,
}

impl Committer {
    pub(super) fn new(
        storage: Arc<dyn Storage>,
        outcomes: mpsc::Sender<StorageEvent>,
        defect: Option<Defect>,
    ) -> (Self, CommitLoop) {
        let (batches, waiting) = mpsc::channel(QUEUE_MAX);
        (Self { batches }, CommitLoop { waiting, storage, outcomes, refused_epoch: None, failed: false, defect })
    }

    /// Returns false if the queue is full or closed.
    pub(super) fn commit(&self, batch: Batch) -> bool {
        self.batches.try_send(batch).is_ok()
    }

    /// Queues writes of the driver itself. They are lost if the queue is full.
    pub(super) fn commit_own(&self, writes: Vec<Write>) {
        self.commit(Batch { id: None, epoch: 0, writes });
    }
}

/// The writing end of the queue.
pub(crate) struct CommitLoop {
    waiting: mpsc::Receiver<Batch>,
    storage: Arc<dyn Storage>,
    outcomes: mpsc::Sender<StorageEvent>,
    /// Batches up to this epoch depend on a refused batch.
    refused_epoch: Option<u32>,
    failed: bool,
    /// The planted bug, in a simulation.
    defect: Option<Defect>,
}

impl CommitLoop {
    /// Blocks its thread during each commit. Awaits `latency` between taking a group and writing it.
    pub(super) async fn run<F: Future<Output = ()>>(mut self, latency: impl Fn() -> F) {
        let mut group = Vec::new();
        while self.waiting.recv_many(&mut group, knob!("commit_group", GROUP_MAX)).await > 0 {
            planted!(self.defect, CommitterPanics, panic!("planted: the committer panics"));
            planted!(self.defect, AnsweredUnwritten, self.report(persisted(&group)).await);
            sometimes!("commit taken");
            sometimes!("batches grouped", group.len() > 1);
            latency().await;
            let outcome = self.write(group.drain(..));
            sometimes!("commit written");
            self.report(outcome).await;
        }
    }

    fn write(&mut self, group: impl Iterator<Item = Batch>) -> Option<StorageEvent> {
        let group: Vec<Batch> = group.filter(|batch| self.may_write(batch)).collect();
        if group.is_empty() {
            return None;
        }

        let writes: Vec<&[Write]> = group.iter().map(|batch| batch.writes.as_slice()).collect();
        match self.storage.commit(&writes) {
            Ok(()) => persisted(&group),
            Err(StorageError::Full) => {
                sometimes!("commit refused");
                let (id, epoch) = last_of_engine(&group)?;
                self.refused_epoch = Some(epoch);
                tracing::warn!("no room on disk: writes are refused until space is freed");
                Some(StorageEvent::Full(id))
            }
            Err(error) => {
                sometimes!("commit failed");
                self.failed = true;
                tracing::error!(%error, "storage failed: nothing more is acknowledged");
                Some(StorageEvent::Failed(last_of_engine(&group).map_or(BatchId(0), |(id, _)| id)))
            }
        }
    }

    /// Skipping a batch is safe, because the engine is told of the failure or refusal, and acknowledges none of it.
    fn may_write(&self, batch: &Batch) -> bool {
        let follows_refusal =
            batch.id.is_some() && self.refused_epoch.is_some_and(|refused_epoch| batch.epoch <= refused_epoch);
        !self.failed && !follows_refusal
    }

    async fn report(&self, outcome: Option<StorageEvent>) {
        if let Some(event) = outcome {
            // Fails only if the driver has stopped.
            let _ = self.outcomes.send(event).await;
        }
    }
}

/// One event covers all batches up to the one that it names.
fn persisted(group: &[Batch]) -> Option<StorageEvent> {
    last_of_engine(group).map(|(id, _)| StorageEvent::Persisted(id))
}

/// The id and epoch of the engine's last batch.
fn last_of_engine(group: &[Batch]) -> Option<(BatchId, u32)> {
    group.iter().rev().find_map(|batch| Some((batch.id?, batch.epoch)))
}
