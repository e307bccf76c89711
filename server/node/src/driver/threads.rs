//! Runs the driver's blocking work on supervised threads.
//!
//! That work is commits, *loads*, which read from storage for the engine, and *verifications*, which are the
//! computations that the engine hands off.

use std::collections::VecDeque;
use std::io;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Wake, Waker};
use std::thread::{self, JoinHandle, Thread};

use knot_engine::{LoadId, StorageEvent};

use super::Supervisor;
use super::committer::CommitLoop;
use super::environment::{Startup, Workers};
use super::loader::LoadQuery;
use super::loader::Loader;
use crate::net::BoxedFuture;

/// Verifications only compute, and each thread keeps a heap of its own. A few let short ones pass a long one.
const VERIFIERS_MAX: usize = 8;

/// Commits and loads have threads of their own, so that they never queue behind other work. The rest uses tokio's pool.
pub(super) struct Threads {
    committer: JoinHandle<()>,
    loader: Loader,
    verifications: Verifications,
    supervisor: Supervisor,
}

impl Threads {
    pub(super) fn start(commits: CommitLoop, startup: &Startup<'_>) -> io::Result<Self> {
        let supervisor = startup.resources.supervisor.clone();
        let committer = thread::Builder::new().name("committer".to_owned()).spawn({
            let supervisor = supervisor.clone();
            move || supervisor.run("committer", || block_on(commits.run(|| std::future::ready(()))))
        })?;
        let loader = Loader::start(startup.resources, startup.inputs)?;
        Ok(Self { committer, loader, verifications: Verifications::default(), supervisor })
    }
}

impl Workers for Threads {
    fn load(&self, load: LoadId, query: LoadQuery) -> Option<StorageEvent> {
        let is_queued = self.loader.load(load, query);
        if is_queued { None } else { Some(StorageEvent::LoadFailed(load)) }
    }

    fn verify(&self, verification: BoxedFuture<'static, ()>) {
        if self.verifications.add(verification) {
            let verifications = self.verifications.clone();
            self.supervisor.spawn_blocking("verifier", move || verifications.run());
        }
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

/// The verifications that wait for a thread. The engine bounds their number.
#[derive(Clone, Default)]
struct Verifications(Arc<Mutex<VerifierQueue>>);

#[derive(Default)]
struct VerifierQueue {
    waiting: VecDeque<BoxedFuture<'static, ()>>,
    verifiers: usize,
}

impl Verifications {
    /// Returns whether another thread must call [`Verifications::run`].
    fn add(&self, verification: BoxedFuture<'static, ()>) -> bool {
        let mut queue = self.lock();
        queue.waiting.push_back(verification);
        let has_room = queue.verifiers < VERIFIERS_MAX;
        if has_room {
            queue.verifiers += 1;
        }
        has_room
    }

    fn run(&self) {
        while let Some(verification) = self.next_or_exit() {
            block_on(verification);
        }
    }

    /// Takes the next verification, or else counts this thread as gone. One lock covers both, so that no verification
    /// is left without a thread.
    fn next_or_exit(&self) -> Option<BoxedFuture<'static, ()>> {
        let mut queue = self.lock();
        let next = queue.waiting.pop_front();
        if next.is_none() {
            queue.verifiers -= 1;
        }
        next
    }

    fn lock(&self) -> MutexGuard<'_, VerifierQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs a future that waits only for channels.
///
/// tokio's `block_on` would mark the thread as asynchronous, and a [`Storage`](crate::storage::Storage) that makes one
/// of tokio's blocking calls would then panic.
fn block_on(work: impl Future<Output = ()>) {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut work = pin!(work);
    let mut context = Context::from_waker(&waker);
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

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn a_burst_of_verifications_takes_few_threads_and_all_run() {
        let (verifications, done) = (Verifications::default(), Arc::new(AtomicUsize::new(0)));
        for burst in 1..=2 {
            let add = |_: &usize| {
                let done = done.clone();
                verifications.add(Box::pin(async move {
                    done.fetch_add(1, Ordering::Relaxed);
                }))
            };
            let threads = (0..1_000).filter(add).count();
            assert_eq!(threads, VERIFIERS_MAX);
            thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(|| verifications.run()))));
            assert_eq!(done.load(Ordering::Relaxed), burst * 1_000);
        }
    }
}
