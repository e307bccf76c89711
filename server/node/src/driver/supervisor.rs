//! Turns a panic on one of the driver's threads into a panic of the driver's task.
//!
//! The engine waits for the result of each commit, load and verification. If a worker died unnoticed, the node would
//! look healthy while requests hang.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use tokio::sync::watch;

/// Holds the description of the first panic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Supervisor(watch::Sender<Option<String>>);

impl Supervisor {
    /// Runs `driver` until it ends, and panics as soon as a worker does.
    pub(crate) async fn supervise<T>(self, driver: impl Future<Output = T>) -> T {
        let mut panics = self.0.subscribe();
        let panicked = async { panics.wait_for(Option::is_some).await.ok().and_then(|first| first.clone()) };
        tokio::select! {
            biased;
            // The panic hook has already printed the worker's panic.
            Some(description) = panicked => resume_unwind(Box::new(description)),
            outcome = driver => outcome,
        }
    }

    /// Runs `work` on the calling thread, and reports its panic.
    pub(super) fn run(&self, worker: &str, work: impl FnOnce()) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
            let description = format!("{worker}: {}", message(&*panic));
            self.0.send_modify(|first| *first = first.take().or(Some(description)));
        }
    }

    pub(super) fn spawn_blocking(&self, worker: &'static str, work: impl FnOnce() + Send + 'static) {
        let supervisor = self.clone();
        tokio::task::spawn_blocking(move || supervisor.run(worker, work));
    }
}

fn message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
