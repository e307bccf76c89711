//! Storage reads on dedicated threads.

use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use knot_engine::{LoadId, Query, StorageEvent};
use tokio::sync::mpsc;

use super::Resources;
use super::input::Input;
use crate::storage::{DocumentsQuery, Storage};

/// One long read must not block all reads.
const THREADS: usize = 2;
const QUEUE_MAX: usize = 16_384;

/// It is boxed because the queue allocates all its slots at once.
type Request = Box<(LoadId, LoadQuery)>;

/// The rows that the engine asks for.
#[derive(Debug)]
pub(crate) enum LoadQuery {
    Range(Query),
    Documents(DocumentsQuery),
}

#[derive(Debug)]
pub(super) struct Loader {
    loads: SyncSender<Request>,
    threads: Vec<JoinHandle<()>>,
}

impl Loader {
    pub(super) fn start(resources: &Resources, inputs: &mpsc::Sender<Input>) -> std::io::Result<Self> {
        let (loads, waiting) = sync_channel::<Request>(QUEUE_MAX);
        let waiting = Arc::new(Mutex::new(waiting));

        let mut threads = Vec::new();
        for _ in 0..THREADS {
            let storage = resources.storage.clone();
            let inputs = inputs.clone();
            let waiting = waiting.clone();
            let supervisor = resources.supervisor.clone();
            let work = move || supervisor.run("loader", || serve(&*storage, &waiting, &inputs));
            threads.push(std::thread::Builder::new().name("loader".to_owned()).spawn(work)?);
        }

        Ok(Self { loads, threads })
    }

    /// Queues a read. Returns false if the queue is full or closed.
    pub(super) fn load(&self, load: LoadId, query: LoadQuery) -> bool {
        self.loads.try_send(Box::new((load, query))).is_ok()
    }

    /// Waits for the threads to end. Drop the receiver of inputs first, or they may block on it.
    pub(super) fn finish(self) {
        drop(self.loads);
        for thread in self.threads {
            if thread.join().is_err() {
                tracing::error!("a loader thread panicked");
            }
        }
    }
}

/// Answers requests until either channel closes.
fn serve(storage: &dyn Storage, waiting: &Mutex<Receiver<Request>>, inputs: &mpsc::Sender<Input>) {
    loop {
        // The lock ends with this statement, so another thread can take a request during the read.
        let received = waiting.lock().unwrap_or_else(PoisonError::into_inner).recv();
        let Ok(request) = received else { return };

        let (load, query) = *request;
        if inputs.blocking_send(Input::Storage(read(storage, load, &query))).is_err() {
            return;
        }
    }
}

pub(super) fn read(storage: &dyn Storage, load: LoadId, query: &LoadQuery) -> StorageEvent {
    let scanned = match query {
        LoadQuery::Range(query) => storage.scan(query),
        LoadQuery::Documents(query) => storage.scan_documents(query),
    };
    match scanned {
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
