//! Silently catches redb's panics on damaged files, which the server reports as errors.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, set_hook, take_hook};

thread_local! {
    /// Whether this thread is within [`catch`].
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Installs the panic hook. Call once at startup.
pub fn install() {
    let usual = take_hook();
    set_hook(Box::new(move |panic| {
        if !IS_EXPECTED.get() {
            usual(panic);
        }
    }));
}

/// Runs `work`. If it panics, the hook prints nothing and the result is `None`.
pub(crate) fn catch<T>(work: impl FnOnce() -> T) -> Option<T> {
    let before = IS_EXPECTED.replace(true);
    let done = catch_unwind(AssertUnwindSafe(work)).ok();
    IS_EXPECTED.set(before);
    done
}
