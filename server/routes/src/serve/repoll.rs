//! Keeps a connection that wakes itself on its thread.
//!
//! hyper wakes the connection's task when the handler, on that same task, takes the request body. tokio treats a task
//! that wakes itself as one that yields: it queues the task last, and wakes a second thread to share the work. Polling
//! once more is much cheaper than that thread's wake-up.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::task::AtomicWaker;

/// After this many polls in a row, the task does yield.
const POLLS_MAX: usize = 2;

/// The flag that is set during a poll.
const POLLING: u8 = 1;
/// The flag that a wake-up sets.
const WOKEN: u8 = 2;

/// Polls a future again at once if it wakes itself. One value serves one future, on one task.
#[derive(Debug)]
pub(super) struct Repoll {
    relay: Arc<WakeRelay>,
    waker: Waker,
}

/// Passes a wake-up on to the task, unless it happens during a poll.
#[derive(Debug, Default)]
struct WakeRelay {
    flags: AtomicU8,
    task: AtomicWaker,
}

impl Repoll {
    pub(super) fn new() -> Self {
        let relay = Arc::<WakeRelay>::default();
        Self { waker: Waker::from(Arc::clone(&relay)), relay }
    }

    /// Runs `future` to its end. This is cancel safe.
    pub(super) fn run<F: Future + Unpin>(&self, future: &mut F) -> impl Future<Output = F::Output> {
        poll_fn(move |context| {
            for _ in 0..POLLS_MAX {
                self.relay.task.register(context.waker());
                self.relay.flags.swap(POLLING, Ordering::AcqRel);
                let polled = Pin::new(&mut *future).poll(&mut Context::from_waker(&self.waker));
                let is_woken = self.relay.flags.swap(0, Ordering::AcqRel) & WOKEN != 0;
                if polled.is_ready() || !is_woken {
                    return polled;
                }
            }

            context.waker().wake_by_ref();
            Poll::Pending
        })
    }
}

impl Wake for WakeRelay {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.flags.fetch_or(WOKEN, Ordering::AcqRel) & POLLING == 0 {
            self.task.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;

    use super::*;

    #[derive(Default)]
    struct WakeCount(AtomicU8);

    impl Wake for WakeCount {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn every_wake_up_leads_to_a_poll_or_reaches_the_task() {
        for (own_wakes, polls, task_wakes) in [(0, 1, 0), (1, 2, 0), (2, 2, 1), (9, 2, 1)] {
            let (repoll, task, wakers) = (Repoll::new(), Arc::<WakeCount>::default(), RefCell::new(Vec::new()));
            let mut future = poll_fn(|context| {
                if wakers.borrow().len() < own_wakes {
                    context.waker().wake_by_ref();
                }
                wakers.borrow_mut().push(context.waker().clone());
                Poll::<()>::Pending
            });
            let waker = Waker::from(Arc::clone(&task));
            assert!(pin!(repoll.run(&mut future)).poll(&mut Context::from_waker(&waker)).is_pending());
            assert_eq!((wakers.borrow().len(), task.0.load(Ordering::Relaxed)), (polls, task_wakes));
            wakers.borrow()[0].wake_by_ref();
            assert_eq!(task.0.load(Ordering::Relaxed), task_wakes + 1, "a later wake-up reaches the task");
        }
    }
}
