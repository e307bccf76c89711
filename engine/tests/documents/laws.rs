//! Samples of the histories that `just laws` compares with the reference model.

use knot_testkit::laws::{Rejection, exhaustive, random};

/// Every history of up to this many edits is tried.
const EDITS_ALL: usize = 3;
const SEED: u64 = 0;
/// The share of continuations that the sample follows after the second edit.
const SAMPLED_PER_MILLE: u64 = 180;
const RANDOM_SEEDS: u64 = 150;
const RANDOM_EDITS: usize = 25;

fn assert_all_pass(edits: usize, sample: Option<(u64, u64)>) {
    for alphabet in exhaustive::alphabets() {
        let tally = exhaustive::run(&alphabet, edits, sample);
        let first = tally.failures.first().map_or("", |(_, failure)| failure);
        assert_eq!(tally.failed, 0, "{}: {first}", alphabet.name);
        assert!(tally.histories > 50 && tally.snapshots > tally.histories, "{}: {tally:?}", alphabet.name);
    }
}

#[test]
fn every_short_history_obeys_the_laws() {
    assert_all_pass(EDITS_ALL, None);
}

#[test]
fn a_sample_of_longer_histories_obeys_the_laws() {
    assert_all_pass(exhaustive::EDITS_MAX, Some((SEED, SAMPLED_PER_MILLE)));
}

#[test]
fn random_histories_obey_the_laws() {
    let mut undecided = 0;
    for seed in 0..RANDOM_SEEDS {
        match random::run(seed, RANDOM_EDITS) {
            Ok(()) => {}
            Err(Rejection::Wrong(why)) => panic!("seed {seed}: {why}"),
            Err(_) => undecided += 1,
        }
    }
    assert!(undecided < RANDOM_SEEDS / 5, "the model gave up on {undecided} histories");
}
