//! Earlier releases, for the tests of mixed clusters.
//!
//! `KNOT_OLD_BINARY` names their binaries, separated by colons. `.ci/run` sets it to the latest release, and
//! `.ci/run full` to all.

use std::ops::RangeBounds;
use std::path::PathBuf;
use std::process::Command;

use super::skip;

/// Oldest first. Two releases call themselves 0.1.0, so tests name all by commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Commit {
    /// It has no leaves, backups, netcheck or trimming.
    C4524b05,
    /// It has no laws of merging, deadlines, idempotency keys, indexes or grants.
    C4847fd2,
    /// Version 0.1.1. It has no shares, quotas, schemas or second factors.
    C51b150e7,
    /// Version 0.1.2. It has no bases, decisions on rights or last writes.
    Cef1e0830,
    /// Version 0.1.3.
    C279d96f0,
}

impl Commit {
    const ALL: [Self; 5] = [Self::C4524b05, Self::C4847fd2, Self::C51b150e7, Self::Cef1e0830, Self::C279d96f0];

    /// The data format that the release writes.
    pub const fn format(self) -> u32 {
        match self {
            Self::C4524b05 => 2,
            Self::C4847fd2 => 3,
            Self::C51b150e7 | Self::Cef1e0830 | Self::C279d96f0 => 4,
        }
    }

    /// The name that `.ci/impossible` prints if the release is missing.
    const fn need(self) -> &'static str {
        match self {
            Self::C4524b05 => "4524b05",
            Self::C4847fd2 => "4847fd2",
            Self::C51b150e7 => "51b150e",
            Self::Cef1e0830 => "ef1e083",
            Self::C279d96f0 => "279d96f",
        }
    }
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
        let run = |arguments: &[&str]| Command::new(&binary).args(arguments).output().unwrap();
        let version = String::from_utf8(run(&["--version"]).stdout).unwrap();
        let commit = match version.split_whitespace().nth(1) {
            Some("0.1.0") if run(&["backup", "--help"]).status.success() => Commit::C4847fd2,
            Some("0.1.0") => Commit::C4524b05,
            Some("0.1.1") => Commit::C51b150e7,
            Some("0.1.2") => Commit::Cef1e0830,
            Some("0.1.3") => Commit::C279d96f0,
            _ => panic!("{} is not a release: {version}", binary.display()),
        };
        Self { commit, binary }
    }
}

/// Runs `test` with each release in `commits`, and reports `what` as skipped if there is none.
///
/// The runs overlap, because they mostly wait. A panic names its release as the thread.
pub fn with_each(commits: impl RangeBounds<Commit>, what: &str, test: impl Fn(&Release) + Sync) {
    let paths = std::env::var_os("KNOT_OLD_BINARY").unwrap_or_default();
    let named = std::env::split_paths(&paths).filter(|path| !path.as_os_str().is_empty()).map(Release::identify);
    let releases: Vec<Release> = named.filter(|release| commits.contains(&release.commit)).collect();
    if releases.is_empty() {
        let needs: Vec<&str> = Commit::ALL.into_iter().filter(|it| commits.contains(it)).map(Commit::need).collect();
        skip(what, &needs, "KNOT_OLD_BINARY names no such release");
    }
    std::thread::scope(|scope| {
        for release in &releases {
            let thread = std::thread::Builder::new().name(format!("{what}: {:?}", release.commit));
            thread.spawn_scoped(scope, || test(release)).unwrap();
        }
    });
}
