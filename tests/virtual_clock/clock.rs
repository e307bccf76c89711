//! A tokio runtime with a paused clock. Time passes only inside the methods of [`Clock`].

use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::runtime::Builder;

/// Tokio jumps to its next timer even if a socket has data. With a timer at each step, a message takes one step.
const STEP: Duration = Duration::from_millis(1);
const POLL: Duration = Duration::from_millis(10);

/// Runs tasks on a thread of its own, so that a test can call them with blocking clients.
pub(super) struct Clock {
    jobs: mpsc::Sender<Job>,
    thread: Option<JoinHandle<()>>,
}

enum Job {
    Run(BoxFuture<'static, ()>),
    Stop,
}

impl Clock {
    pub(super) fn new() -> Self {
        let (jobs, receiver) = mpsc::channel();
        let runtime = Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
        let thread = thread::spawn(move || runtime.block_on(run_jobs(receiver)));
        Self { jobs, thread: Some(thread) }
    }

    /// Lets time pass until `future` is ready.
    pub(super) fn run<T: Send + 'static>(&self, future: impl Future<Output = T> + Send + 'static) -> T {
        let (sender, result) = mpsc::channel();
        let job = async move { sender.send(future.await).unwrap() };
        self.jobs.send(Job::Run(Box::pin(job))).unwrap();
        result.recv().unwrap()
    }

    pub(super) fn advance(&self, duration: Duration) {
        self.run(async move { tokio::time::sleep(duration).await });
    }

    /// Advances until `condition` holds, and panics if that takes longer than `timeout`.
    pub(super) fn advance_until(&self, what: &str, timeout: Duration, mut condition: impl FnMut() -> bool) {
        let mut elapsed = Duration::ZERO;
        while !condition() {
            assert!(elapsed < timeout, "{what}: not within {timeout:?}");
            self.advance(POLL);
            elapsed += POLL;
        }
    }
}

impl Drop for Clock {
    fn drop(&mut self) {
        // If the thread has panicked, `run` has already failed the test.
        let _ = self.jobs.send(Job::Stop);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn run_jobs(mut jobs: mpsc::Receiver<Job>) {
    tokio::spawn(async {
        loop {
            tokio::time::sleep(STEP).await;
        }
    });

    loop {
        // A paused clock does not advance while a blocking task runs.
        let (job, returned) = tokio::task::spawn_blocking(move || (jobs.recv(), jobs)).await.unwrap();
        jobs = returned;

        let Ok(Job::Run(future)) = job else { return };
        future.await;
    }
}
