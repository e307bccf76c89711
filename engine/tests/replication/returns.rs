//! Chosen [histories of returns](knot_testkit::returns): each reads the same after a trim as without one.

pub(super) mod bases;
mod duplicates;
mod long_bases;
mod places;

use knot_testkit::draw::Draw;
use knot_testkit::returns::{CLUSTER, HISTORIES_PER_CLUSTER, History, Return, Verb, breaches};

/// Checks `per_mille` of the histories with this many edits, for each of these kinds of return.
pub(super) fn assert_all_merge(kinds: &[Return], edits: u32, per_mille: u64) {
    let mut draw = Draw::new(u64::from(edits), "returns");
    assert_chosen_merge(kinds, edits, |_| draw.chance(per_mille));
}

/// Makes this thread's engines read an old log in pages and windows of these sizes.
pub(super) fn read_in_parts(page_bytes: u32, window_ops: u32) {
    let sizes = [("outline_page_bytes", page_bytes), ("old_log_window_ops", window_ops)];
    knot_engine::knobs::set(sizes.map(|(name, size)| (name.to_owned(), size)).into());
}

#[test]
fn elements_that_share_an_identity_merge_alike_after_a_trim() {
    // The target `full` tries these histories with every kind of return.
    for verbs in [[Verb::PutList, Verb::RemoveFirst], [Verb::AppendOnce, Verb::ReplaceList]] {
        assert_chosen_merge(&[Return::Apart, Return::Parted, Return::Met], 3, |history| history.has_exactly(&verbs));
    }
}

#[test]
fn two_late_attempts_of_a_put_insert_each_element_once() {
    let verbs = [Verb::AppendOnce, Verb::PutOnce];
    assert_chosen_merge(&[Return::Apart, Return::AtOnce, Return::Met], 3, |history| history.has_exactly(&verbs));
}

#[test]
fn a_late_put_fills_an_array_that_its_other_attempt_has_not_seen() {
    assert_merges([Return::Met, Return::MetInTurn], &[(1, Verb::PutOnce), (2, Verb::ReplaceList), (2, Verb::PutOnce)]);
}

#[test]
fn an_edit_that_a_late_recreation_has_discarded_is_no_conflict() {
    for removal in [Verb::Recreate, Verb::RemoveObject] {
        assert_merges([Return::Met, Return::MetInTurn], &[(1, removal), (2, Verb::SetInside), (2, Verb::Recreate)]);
    }
}

#[test]
fn a_deleted_late_document_stays_out_of_a_concurrent_one() {
    let edits = [(CLUSTER, Verb::Recreate), (1, Verb::Recreate), (1, Verb::Add), (2, Verb::Recreate)];
    assert_merges([Return::Parted, Return::PartedInTurn], &edits);
}

#[test]
fn a_removal_reaches_both_replays_of_a_value() {
    let of_element = [Verb::PutList, Verb::RemoveFirst, Verb::EditFirst];
    let of_field = [Verb::ReplaceObject, Verb::RemoveObject, Verb::SetInside];
    let of_life = [Verb::Recreate, Verb::AddOnce];
    let of_edit = [Verb::EditFirst, Verb::RemoveFirst, Verb::Append];
    assert_chosen_merge(&[Return::Parted, Return::PartedInTurn], 3, |history| {
        [&of_element[..], &of_field, &of_edit, &of_life].iter().any(|verbs| history.has_exactly(verbs))
    });
}

#[test]
fn all_servers_read_one_order_after_a_doubled_element_is_replaced() {
    let edits = [(1, Verb::PutOnce), (1, Verb::Append), (2, Verb::ReplaceFirst)];
    assert_merges([Return::Parted, Return::PartedInTurn], &edits);
}

#[test]
fn a_restored_element_keeps_the_conflict_of_its_removal() {
    let verbs = [Verb::RemoveFirst, Verb::EditFirst, Verb::ReplaceFirst];
    assert_chosen_merge(&[Return::Apart, Return::AtOnce], 3, |history| history.has_exactly(&verbs));
}

fn assert_chosen_merge(kinds: &[Return], edits: u32, mut is_chosen: impl FnMut(&History) -> bool) {
    let mut failures = Vec::new();
    let mut checked = 0;
    for &kind in kinds {
        let mut histories: Vec<History> = History::all(edits).filter(|history| kind.needs(history)).collect();
        histories.retain(&mut is_chosen);
        checked += histories.len();
        failures.extend(histories.chunks(HISTORIES_PER_CLUSTER).flat_map(|batch| breaches(batch, kind)));
    }

    assert!(checked > 0);
    assert!(failures.is_empty(), "{}\n{} of {checked} histories fail", failures.join("\n"), failures.len());
    println!("{checked} histories of {edits} edits merge alike");
}

#[track_caller]
fn assert_merges(kinds: [Return; 2], edits: &[(usize, Verb)]) {
    for kind in kinds {
        assert_eq!(breaches(&[History::new(edits)], kind), [""; 0]);
    }
}
