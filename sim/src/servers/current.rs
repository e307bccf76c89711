//! Tells which machine's code is running.
//!
//! All machines of a run share one thread, but turmoil gives each its own runtime.

use std::cell::RefCell;

use tokio::runtime::{Handle, Id};

thread_local! {
    /// The latest runtime of each machine. No id is used twice, so those of earlier runs match nothing.
    static RUNTIMES: RefCell<Vec<Option<Id>>> = const { RefCell::new(Vec::new()) };
}

/// Declares that the caller's runtime belongs to this machine.
pub(super) fn enter(node: usize) {
    RUNTIMES.with_borrow_mut(|runtimes| {
        runtimes.resize(runtimes.len().max(node + 1), None);
        runtimes[node] = Some(Handle::current().id());
    });
}

/// The machine of the calling task. It is `None` for the clients, and between two ticks.
pub(super) fn machine() -> Option<usize> {
    let id = Handle::try_current().ok()?.id();
    RUNTIMES.with_borrow(|runtimes| runtimes.iter().position(|runtime| *runtime == Some(id)))
}
