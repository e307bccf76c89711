//! Storage reads on dedicated threads.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use knot_engine::{LoadId, Query, StorageEvent};
use tokio::sync::mpsc;

use super::Resources;
use super::input::Input;
use crate::storage::Storage;

/// One long read must not block all reads.
const THREADS: usize = 2;
const QUEUE_MAX: usize = 16_384;

#[derive(Debug)]
pub(super) struct Loader {
    loads: SyncSender<Box<(LoadId, Query)>>,
    threads: Vec<JoinHandle<()>>,
}

impl Loader {
    pub(super) fn start(resources: &Resources, inputs: &mpsc::Sender<Input>) -> std::io::Result<Self> {
        let (loads, waiting) = sync_channel::<Box<(LoadId, Query)>>(QUEUE_MAX);
        let waiting = Arc::new(Mutex::new(waiting));
        let spawn = |_| {
            let (storage, inputs, waiting) = (resources.storage.clone(), inputs.clone(), waiting.clone());
            let supervisor = resources.supervisor.clone();
            std::thread::Builder::new().name("loader".to_owned()).spawn(move || {
                let next = || waiting.lock().unwrap_or_else(PoisonError::into_inner).recv().map(|load| *load);
                supervisor.run("loader", || {
                    while let Ok((load, query)) = next() {
                        if inputs.blocking_send(Input::Storage(read(&*storage, load, &query))).is_err() {
                            return;
                        }
                    }
                });
            })
        };
        Ok(Self { loads, threads: (0..THREADS).map(spawn).collect::<Result<_, _>>()? })
    }

    pub(super) fn load(&self, load: LoadId, query: Query) -> bool {
        self.loads.try_send(Box::new((load, query))).is_ok()
    }

    /// Drop the result receiver first.
    pub(super) fn finish(self) {
        drop(self.loads);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a loader thread panicked");
            }
        }
    }
}

pub(super) fn read(storage: &dyn Storage, load: LoadId, query: &Query) -> StorageEvent {
    match storage.scan(query) {
        Ok(scan) => StorageEvent::Loaded { load, entries: scan.entries, complete: scan.complete },
        Err(error) => {
            // The server logs damage when it restarts to salvage the data.
            if storage.damage().is_none() {
                tracing::error!(%error, "cannot read from storage");
            }
            StorageEvent::LoadFailed(load)
        }
    }
}
