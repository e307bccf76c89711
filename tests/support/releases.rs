//! Earlier releases, for the tests of mixed clusters.
//!
//! `KNOT_OLD_BINARY` names their binaries, separated by colons. `.ci/run` sets it to both releases.

use std::path::PathBuf;
use std::process::Command;

use super::skip;

/// Both releases call themselves 0.1.0, so tests name them by commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commit {
    /// Data format 2. It has no leaves, backups, netcheck or trimming.
    C4524b05,
    /// Data format 3.
    C4847fd2,
}

#[derive(Clone, Debug)]
pub struct Release {
    pub commit: Commit,
    /// An absolute path.
    pub binary: PathBuf,
}

impl Release {
    fn identify(binary: PathBuf) -> Self {
        let binary = binary.canonicalize().unwrap_or_else(|error| panic!("{}: {error}", binary.display()));
        let has_backups = Command::new(&binary).args(["backup", "--help"]).output().unwrap().status.success();
        Self { commit: if has_backups { Commit::C4847fd2 } else { Commit::C4524b05 }, binary }
    }
}

fn named() -> Vec<Release> {
    let paths = std::env::var_os("KNOT_OLD_BINARY").unwrap_or_default();
    std::env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty()).map(Release::identify).collect()
}

/// Runs `test` with each release. The runs overlap, because they mostly wait. A panic names its release as the thread.
pub fn with_each(what: &str, test: impl Fn(&Release) + Sync) {
    let releases = named();
    if releases.is_empty() {
        skip(what, &["releases"], "KNOT_OLD_BINARY names no earlier release");
    }
    std::thread::scope(|scope| {
        for release in &releases {
            let thread = std::thread::Builder::new().name(format!("{what}: {:?}", release.commit));
            thread.spawn_scoped(scope, || test(release)).unwrap();
        }
    });
}

/// The binary of one release. If it is missing, reports `what` as skipped.
pub fn binary(commit: Commit, what: &str) -> Option<PathBuf> {
    let found = named().into_iter().find(|release| release.commit == commit);
    if found.is_none() {
        skip(what, &["releases"], &format!("KNOT_OLD_BINARY does not name {commit:?}"));
    }
    found.map(|release| release.binary)
}
