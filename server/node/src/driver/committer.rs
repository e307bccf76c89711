//! Group commit: the single writer persists all queued batches with one sync.

use std::sync::Arc;

use knot_engine::{BatchId, StorageEvent, Write};
use tokio::sync::mpsc;

use super::Parts;
use super::input::Input;
use crate::hooks::Defect;
use crate::storage::{Storage, StorageError};

/// The engine bounds the bytes.
const QUEUE_MAX: usize = 65_536;
const GROUP_MAX: usize = 1_024;

#[derive(Debug)]
pub(super) struct Batch {
    /// `None` for the driver's batches, which need no completion.
    pub(super) id: Option<BatchId>,
    pub(super) epoch: u32,
    pub(super) writes: Vec<Write>,
}

#[derive(Debug)]
pub(super) struct Committer {
    batches: mpsc::Sender<Batch>,
    writer: Running,
}

#[derive(Debug)]
enum Running {
    Thread(std::thread::JoinHandle<()>),
    Task(tokio::task::JoinHandle<()>),
}

impl Committer {
    /// Runs on a thread, or on a task in a simulation.
    pub(super) fn start(parts: &Parts, inputs: mpsc::Sender<Input>) -> std::io::Result<Self> {
        let (batches, mut waiting) = mpsc::channel::<Batch>(QUEUE_MAX);
        let mut writer = Writer { storage: parts.storage.clone(), refused: None, failed: false };
        if let Some(simulated) = parts.simulated.clone() {
            let task = tokio::spawn(async move {
                let mut group = Vec::new();
                while waiting.recv_many(&mut group, GROUP_MAX).await > 0 {
                    assert!(!simulated.has(Defect::CommitterPanics), "planted: the committer panics");
                    if simulated.has(Defect::AnsweredUnwritten)
                        && let Some(last) = group.iter().rev().find_map(|batch| batch.id)
                    {
                        let _ = inputs.send(Input::Storage(StorageEvent::Persisted(last))).await;
                    }
                    tokio::time::sleep((simulated.commit_takes)()).await;
                    for event in writer.write(group.drain(..)) {
                        let _ = inputs.send(Input::Storage(event)).await;
                    }
                }
            });
            return Ok(Self { batches, writer: Running::Task(task) });
        }
        let supervisor = parts.supervisor.clone();
        let thread = std::thread::Builder::new().name("committer".to_owned()).spawn(move || {
            supervisor.run("committer", || {
                let mut group = Vec::new();
                while waiting.blocking_recv_many(&mut group, GROUP_MAX) > 0 {
                    for event in writer.write(group.drain(..)) {
                        let _ = inputs.blocking_send(Input::Storage(event));
                    }
                }
            });
        })?;
        Ok(Self { batches, writer: Running::Thread(thread) })
    }

    /// Returns false if the queue is full or closed.
    pub(super) fn commit(&self, batch: Batch) -> bool {
        self.batches.try_send(batch).is_ok()
    }

    /// Drains the queue. Drop the event receiver first.
    pub(super) async fn finish(self) {
        let Self { batches, writer } = self;
        drop(batches);
        let panicked = match writer {
            Running::Thread(thread) => thread.join().is_err(),
            Running::Task(task) => task.await.is_err(),
        };
        if panicked {
            tracing::error!("the committer panicked");
        }
    }
}

struct Writer {
    storage: Arc<dyn Storage>,
    /// Batches up to this epoch depend on a refused batch.
    refused: Option<u32>,
    failed: bool,
}

impl Writer {
    fn write(&mut self, group: impl Iterator<Item = Batch>) -> Vec<StorageEvent> {
        let is_refused =
            |batch: &Batch| batch.id.is_some() && self.refused.is_some_and(|refused| batch.epoch <= refused);
        let group: Vec<Batch> = group.filter(|batch| !self.failed && !is_refused(batch)).collect();
        if group.is_empty() {
            return Vec::new();
        }
        let last = group.iter().rev().find_map(|batch| Some((batch.id?, batch.epoch)));
        match (self.commit(&group), last) {
            (Ok(()), last) => last.map(|(id, _)| StorageEvent::Persisted(id)).into_iter().collect(),
            (Err(StorageError::Full), None) => Vec::new(),
            (Err(StorageError::Full), Some((id, epoch))) => {
                self.refused = Some(epoch);
                tracing::warn!("no room on disk: writes are refused until space is freed");
                vec![StorageEvent::Full(id)]
            }
            (Err(error), last) => {
                self.failed = true;
                tracing::error!(%error, "storage failed: nothing more is acknowledged");
                vec![StorageEvent::Failed(last.map_or(BatchId(0), |(id, _)| id))]
            }
        }
    }

    fn commit(&self, group: &[Batch]) -> Result<(), StorageError> {
        let writes: Vec<&[Write]> = group.iter().map(|batch| batch.writes.as_slice()).collect();
        self.storage.commit(&writes)
    }
}
