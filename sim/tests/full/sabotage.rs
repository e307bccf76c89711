//! Checks that a campaign of level 2 finds a planted bug.

use std::fmt::Debug;

use knot_sim::checker::Invariant;
use knot_sim::report::Report;

/// Seeds that have found a bug late in its search. A stale row costs time, but cannot change a verdict.
/// `cargo test --workspace --test full found -- --nocapture` prints the current ones.
const RECORDED: &[(&str, u64)] = &[
    ("CreatorKept", 20),
    ("DeletedSpaceReturns", 2),
    ("DeletedUserReturns", 5),
    ("ExpiryUnchecked", 4),
    ("JoinerTrims", 4),
    ("JoinerTrims", 23),
    ("LastAdministratorGoes", 0),
    ("LeafIsMember", 9),
    ("LostDocumentsKept", 1),
    ("MinorityExpires", 4),
    ("NamesByArrival", 6),
    ("OwnClockTrusted", 18),
    ("ReplayUnawaited", 14),
    ("SilentIsTakenOver", 2),
    ("UseUnrevokes", 13),
];

/// Whether one of `seeds` finds the bug. The recorded ones among them are tried first.
pub(crate) fn is_found(bug: impl Debug, seeds: impl Iterator<Item = u64>, mut finds: impl FnMut(u64) -> bool) -> bool {
    let bug = format!("{bug:?}");
    let mut seeds: Vec<u64> = seeds.collect();
    seeds.sort_by_key(|seed| !RECORDED.contains(&(&bug, *seed)));
    let found = seeds.iter().position(|seed| finds(*seed));
    found.inspect(|&index| println!("{bug} is found by seed {}, in run {}", seeds[index], index + 1)).is_some()
}

/// Searches seeds until each invariant was violated with its words.
pub(crate) fn assert_found<S: Copy + Debug>(
    run: fn(u64, Option<S>) -> Report,
    sabotage: S,
    expected: &[(Invariant, &str)],
) {
    let mut missing = expected.to_vec();
    let finds_the_rest = |seed| {
        for violation in run(seed, Some(sabotage)).violations {
            missing.retain(|(invariant, words)| violation.invariant != *invariant || !violation.detail.contains(words));
        }
        missing.is_empty()
    };
    assert!(is_found(sabotage, 0..20, finds_the_rest), "{sabotage:?} does not cause {missing:?}");
}
