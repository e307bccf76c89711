//! The commit from which the running program was built.
//!
//! The binary supplies it at startup. If a library compiled it in, each commit would rebuild that library.

use std::sync::OnceLock;

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Sets the commit that `/api/cluster/status` reports. Only the first call in a process takes effect.
pub fn set_commit(commit: &'static str) {
    let _ = COMMIT.set(commit);
}

/// `None` unless the program has called [`set_commit`].
#[must_use]
pub fn commit() -> Option<&'static str> {
    COMMIT.get().copied()
}
