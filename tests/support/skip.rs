//! Skips a test that this machine cannot run.
//!
//! With `CI=true` a skip fails the test, unless `KNOT_CI_IMPOSSIBLE` lists something that the test needs. `.ci/run`
//! fills that variable with the names that `.ci/impossible` prints.
//!
//! This file uses only `std`, so that crates without the test servers can include it by its path.

use std::io::Write as _;

/// Reports that the test of `what` does not run. `needs` holds names from `.ci/impossible`.
///
/// # Panics
/// With `CI=true`, if none of `needs` is listed as impossible.
#[track_caller]
pub fn skip(what: &str, needs: &[&str], why: &str) {
    let variable = |name| std::env::var(name).unwrap_or_default();
    let line = format!("{what} (needs {}): {}", needs.join(", "), why.trim().replace('\n', " "));
    let is_impossible = variable("KNOT_CI_IMPOSSIBLE").split_whitespace().any(|name| needs.contains(&name));
    assert!(
        variable("CI") != "true" || is_impossible,
        "CI=true forbids skipping {line}\n\
         If this machine cannot run the test, list what it lacks in KNOT_CI_IMPOSSIBLE; see .ci/impossible."
    );
    // Unlike `eprintln!`, this is not captured. One write keeps the line whole among parallel tests.
    let _ = std::io::stderr().write_all(format!("SKIPPED {line}\n").as_bytes());
}
