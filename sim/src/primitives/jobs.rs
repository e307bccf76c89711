//! A parallel loop.

use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Calls `work` for each number on `jobs` threads, until a call breaks. The threads take the numbers in order and
/// finish what they have started, so the lowest number that breaks always runs.
pub(crate) fn each(numbers: Range<u64>, jobs: usize, work: impl Fn(u64) -> ControlFlow<()> + Sync) {
    let remaining = Mutex::new(numbers);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let Some(number) = lock(&remaining).next() else { break };
                    if work(number).is_break() {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// Locks a mutex, even if a thread has panicked while holding it.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Takes the results out of a mutex once all threads have finished. Ignores poisoning.
pub(crate) fn into_inner<T>(mutex: Mutex<T>) -> T {
    mutex.into_inner().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_before_the_one_that_breaks_are_run() {
        let ran = Mutex::new(Vec::new());
        each(10..1_000, 4, |number| {
            lock(&ran).push(number);
            if number < 50 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        let mut ran = into_inner(ran);
        ran.sort_unstable();
        assert!(ran.iter().copied().eq(10..10 + ran.len() as u64), "{ran:?}");
        assert!((41..=44).contains(&ran.len()), "{ran:?}");
    }
}
