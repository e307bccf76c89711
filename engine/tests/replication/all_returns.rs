//! The longer [histories of returns](super::returns). They belong to the target `full`.

use knot_engine::marks;

use super::returns::assert_all_merge;

#[test]
fn all_histories_of_three_edits_merge_alike_after_a_trim() {
    assert_all_merge(3, 1_000);

    // Tier 1 reaches these two, which need long histories.
    let elsewhere = ["replay paused", "both sides trimmed"];
    let reached: Vec<&str> = marks::take().iter().map(|(name, _)| name).chain(elsewhere).collect();
    let missed: Vec<_> = marks::RECOVERY.iter().filter(|mark| !reached.contains(&mark.name)).collect();
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn some_histories_of_four_edits_merge_alike_after_a_trim() {
    assert_all_merge(4, 2);
}
