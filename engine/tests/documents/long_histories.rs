//! A search among the longest enumerated histories. It belongs to the target `full`.

use knot_measure::sampled;
use knot_testkit::laws::exhaustive;

use super::histories::assert_all_pass;

/// The share of continuations that the sample follows after the second edit.
const SAMPLED_PER_MILLE: u64 = 180;

#[test]
fn a_sample_of_longer_histories_obeys_the_laws() {
    // The share applies at the third, fourth and fifth edit, so the number of histories goes with its cube.
    let cube = sampled(SAMPLED_PER_MILLE.pow(3));
    let per_mille = (1..=SAMPLED_PER_MILLE).find(|share| share.pow(3) >= cube).expect("the sample is a part of all");
    assert_all_pass(exhaustive::EDITS_MAX, per_mille);
}
