//! Recorded scenarios and seeds: the corpora, and a replay for each planted bug.

#[path = "../support/binary.rs"]
mod binary;
#[path = "../support/faults.rs"]
mod faults;
#[path = "../support/scenarios.rs"]
mod scenarios;
#[path = "../support/seeds.rs"]
mod seeds;

mod engines;
mod servers;
mod swarm;

use std::path::{Path, PathBuf};

use knot_measure::sampled;

/// The allocator of `knot-sim`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Lists the files of a corpus, sorted by name.
fn corpus(folder: &str) -> Vec<PathBuf> {
    let entries = Path::new(env!("CARGO_MANIFEST_DIR")).join(folder).read_dir().expect("the folder is there");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("readable").path()).collect();
    files.sort_unstable();
    files
}

/// Every tenth planted bug, and all of them in `.ci/run full`. They test the checkers, whereas a corpus tests knot.
fn sample_bugs<T>(bugs: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
    bugs.step_by(10 / sampled(10))
}
