//! Level 1: the corpus and the rows of `planted.toml`.

use std::collections::BTreeSet;

use crate::binary::{path, printed};
use crate::corpus;
use crate::seeds::{Row, assert_none_stale, rows};

#[test]
fn the_corpus_passes() {
    let files = corpus("corpus");
    assert!(!files.is_empty());
    for file in files {
        printed(&["replay", path(&file)], 0);
    }
}

#[test]
fn each_recorded_seed_fails_with_its_bug() {
    assert_none_stale(rows().iter().map(|(bug, row)| row.check_fails_with(bug)));
}

/// The target `full` checks the longer rows too.
#[test]
fn each_tiny_seed_passes_without_its_bug() {
    let tiny: BTreeSet<Row> = rows().into_values().filter(|row| row.options.contains("--length tiny")).collect();
    assert_none_stale(tiny.iter().map(Row::check_passes));
}

#[test]
fn a_late_edit_that_the_cluster_also_made_is_not_called_lost() {
    printed(&["replay", "61", "--profile", "trimming", "--document", "automerge"], 0);
}
