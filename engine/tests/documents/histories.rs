//! Compares enumerated histories with the reference model.

use knot_measure::sampled;
use knot_testkit::laws::exhaustive;

const SEED: u64 = 0;

pub(super) fn assert_all_pass(edits: usize, per_mille: u64) {
    for alphabet in exhaustive::alphabets() {
        let tally = exhaustive::run(&alphabet, edits, Some((SEED, per_mille)));
        let first = tally.failures.first().map_or("", |(_, failure)| failure);
        assert_eq!(tally.failed, 0, "{}: {first}", alphabet.name);
        assert!(tally.histories > sampled(50) && tally.snapshots > tally.histories, "{}: {tally:?}", alphabet.name);
    }
}
