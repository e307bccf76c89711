//! Runs the test kit's randomized component checks.

use knot_measure::sampled;
use knot_testkit::components::{Checked, documents, membership, replication, transport};

const SEEDS: u64 = 60;

fn check(run: fn(u64) -> Checked) {
    let failures: Vec<_> =
        (0..sampled(SEEDS)).filter_map(|seed| Some(format!("seed {seed}: {}", run(seed).err()?))).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn transport_matches_its_model() {
    check(transport::run);
}

#[test]
fn documents_match_their_model() {
    check(documents::run);
}

#[test]
fn membership_matches_its_model() {
    check(membership::run);
}

#[test]
fn replication_matches_its_model() {
    check(replication::run);
}
