//! The host of level 3. Without root, `ip` and `setpriv`, a test that needs it prints SKIPPED.

#[expect(unreachable_pub, reason = "the file belongs to the library in tests/support")]
#[path = "../../../tests/support/skip.rs"]
mod skip;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{LazyLock, PoisonError, RwLockWriteGuard};

use knot_sim::l3;

/// The `knot` beside `knot-sim`. Cargo does not build it for the tests of this package.
pub(crate) static BINARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let binary = Path::new(env!("CARGO_BIN_EXE_knot-sim")).with_file_name("knot");
    assert!(binary.exists(), "{} is missing; build it with `cargo test --workspace --no-run`", binary.display());
    binary
});

pub(crate) fn knot_sim(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_knot-sim"));
    command.args(arguments).env(l3::BINARY_VARIABLE, &*BINARY);
    command
}

/// Runs only the host check and cleanup.
pub(crate) fn probe_host() -> Output {
    knot_sim(&["replay", "no-such-scenario", "--level", "3"]).output().expect("knot-sim starts")
}

/// Reserves the processors for a real-time run. Returns `None` if the host is unsuitable.
pub(crate) fn machine() -> Option<RwLockWriteGuard<'static, ()>> {
    let machine = crate::PROCESSORS.write().unwrap_or_else(PoisonError::into_inner);
    let looked = probe_host();
    if looked.status.code() != Some(3) {
        return Some(machine);
    }
    let why = String::from_utf8_lossy(&looked.stderr).lines().next().unwrap_or_default().to_owned();
    skip::skip("level 3", &["namespaces", "tun"], &why);
    None
}
