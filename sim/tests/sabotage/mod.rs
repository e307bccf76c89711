//! Checks that a campaign finds a planted bug.

use std::fmt::Debug;

use knot_sim::checker::Invariant;
use knot_sim::report::Report;

/// Searches seeds until each invariant was violated with its words.
pub(crate) fn assert_found<S: Copy + Debug>(
    run: fn(u64, Option<S>) -> Report,
    sabotage: S,
    expected: &[(Invariant, &str)],
) {
    let mut missing = expected.to_vec();
    for seed in 0..20 {
        for violation in run(seed, Some(sabotage)).violations {
            missing.retain(|(invariant, words)| violation.invariant != *invariant || !violation.detail.contains(words));
        }
        if missing.is_empty() {
            return println!("{sabotage:?} is found by seed {seed}");
        }
    }
    panic!("{sabotage:?} does not cause {missing:?}");
}
