//! Runs the driver's blocking work on supervised threads.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};

use knot_engine::{LoadId, Query, StorageEvent};

use super::Supervisor;
use super::committer::CommitLoop;
use super::environment::{Startup, Workers};
use super::loader::Loader;
use crate::net::BoxedFuture;

/// Commits and loads have threads of their own, so that they never queue behind other work. The rest uses tokio's pool.
pub(super) struct Threads {
    committer: JoinHandle<()>,
    loader: Loader,
    supervisor: Supervisor,
}

impl Threads {
    pub(super) fn start(commits: CommitLoop, startup: &Startup<'_>) -> io::Result<Self> {
        let supervisor = startup.resources.supervisor.clone();
        let committer = thread::Builder::new().name("committer".to_owned()).spawn({
            let supervisor = supervisor.clone();
            move || supervisor.run("committer", || block_on(commits.run(|| std::future::ready(()))))
        })?;
        Ok(Self { committer, loader: Loader::start(startup.resources, startup.inputs)?, supervisor })
    }
}

impl Workers for Threads {
    fn load(&self, load: LoadId, query: Query) -> Option<StorageEvent> {
        (!self.loader.load(load, query)).then_some(StorageEvent::LoadFailed(load))
    }

    fn verify(&self, verification: BoxedFuture<'static, ()>) {
        self.supervisor.spawn_blocking("verifier", || block_on(verification));
    }

    fn run_storage_job(&self, job: Box<dyn FnOnce() + Send>) {
        self.supervisor.spawn_blocking("storage job", job);
    }

    fn finish(self: Box<Self>) -> BoxedFuture<'static, ()> {
        Box::pin(async move {
            if self.committer.join().is_err() {
                tracing::error!("the committer panicked");
            }
            self.loader.finish();
        })
    }
}

/// Runs a future that waits only for channels.
///
/// tokio's `block_on` would mark the thread as asynchronous, and a [`Storage`](crate::storage::Storage) that makes one
/// of tokio's blocking calls would then panic.
fn block_on(work: impl Future<Output = ()>) {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let (mut work, mut context) = (pin!(work), Context::from_waker(&waker));
    while work.as_mut().poll(&mut context).is_pending() {
        thread::park();
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}
