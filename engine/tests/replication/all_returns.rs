//! The longer [histories of returns](super::returns). They belong to the target `full`.

use knot_engine::marks;
use knot_testkit::returns::Return;
use knot_testkit::returns::bases::Route;

use super::returns::{assert_all_merge, bases, read_in_parts};

#[test]
fn all_histories_of_three_edits_merge_alike_if_servers_return_in_turn() {
    assert_all_merge(&[Return::Apart], 3, 1_000);
}

#[test]
fn all_histories_of_three_edits_merge_alike_if_servers_share_them() {
    assert_all_merge(&[Return::Together], 3, 1_000);
}

#[test]
fn all_histories_of_three_edits_merge_alike_if_servers_return_at_once() {
    assert_all_merge(&[Return::AtOnce], 3, 1_000);
}

#[test]
fn all_histories_of_three_edits_merge_alike_if_servers_share_the_first() {
    assert_all_merge(&[Return::Parted], 3, 1_000);
}

#[test]
fn all_histories_of_three_edits_merge_alike_if_the_first_is_replayed_already() {
    assert_all_merge(&[Return::PartedInTurn], 3, 1_000);
}

#[test]
fn all_histories_of_three_edits_merge_alike_if_both_servers_replay_both_sides() {
    assert_all_merge(&[Return::Met], 3, 1_000);
}

#[test]
fn all_histories_of_three_edits_merge_alike_if_one_server_replays_both_sides() {
    assert_all_merge(&[Return::MetInTurn], 3, 1_000);
}

#[test]
fn all_histories_of_three_edits_merge_alike_before_a_purge() {
    assert_all_merge(&[Return::Soon], 3, 1_000);
}

#[test]
fn the_histories_reach_the_marks_of_recovery() {
    assert_all_merge(&Return::ALL, 2, 1_000);
    assert_all_merge(&Return::ALL, 3, 10);

    // Tier 1 reaches these, which need long histories.
    let elsewhere = ["replay paused", "old log read in windows", "both sides trimmed"];
    let reached: Vec<&str> = marks::take().iter().map(|(name, _)| name).chain(elsewhere).collect();
    let missed: Vec<_> = marks::RECOVERY.iter().filter(|mark| !reached.contains(&mark.name)).collect();
    assert!(missed.is_empty(), "{missed:?}");
}

#[test]
fn some_histories_of_three_edits_merge_alike_in_windows() {
    read_in_parts(1, 1);
    assert_all_merge(&Return::ALL, 3, 30);
}

#[test]
fn some_histories_of_four_edits_merge_alike_after_a_trim() {
    assert_all_merge(&Return::ALL, 4, 2);
}

#[test]
fn all_histories_of_three_edits_merge_alike_with_a_base() {
    bases::assert_all_merge(&Route::ALL, 3, 1_000);
}

#[test]
fn some_histories_of_four_edits_merge_alike_with_a_base() {
    bases::assert_all_merge(&Route::ALL, 4, 10);
}
