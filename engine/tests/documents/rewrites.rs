//! A report that one author rewrites many times, as its peers hold it.

use bytes::Bytes;
use knot_engine::documents::{AutomergeDocument, Document};
use knot_testkit::replica::id;
use serde_json::{Value, json};

use super::plain_replica::Auto;

pub(super) struct Rewrites {
    pub(super) changes: Vec<Bytes>,
    /// The document that has applied the changes one by one.
    pub(super) pruned: AutomergeDocument,
    /// The document that has kept every overwritten value.
    pub(super) unpruned: AutomergeDocument,
    /// The weight of `pruned` after each change, without the encoded changes.
    state_bytes: Vec<usize>,
}

impl Rewrites {
    /// Each rewrite has four operations for each row. A document prunes after 20,000 operations or more.
    pub(super) fn new(rows: usize, rewrites: usize) -> Self {
        let mut author = Auto::new(1);
        let mut pruned = AutomergeDocument::new(&id());
        let mut state_bytes = Vec::new();
        let mut change_bytes = 0;
        for turn in 0..rewrites {
            let chunk = author.put(report(rows, turn)).unwrap();
            change_bytes += chunk.len();
            pruned.apply(&[chunk]).unwrap();
            state_bytes.push(pruned.weight() - change_bytes);
        }
        assert_eq!(pruned.value(), report(rows, rewrites - 1));

        let mut unpruned = AutomergeDocument::new(&id());
        unpruned.stop_pruning();
        unpruned.apply(&author.changes).unwrap();
        Self { changes: author.changes, pruned, unpruned, state_bytes }
    }

    pub(super) fn assert_weight_is_bounded(&self) {
        let (early, late) = self.state_bytes.split_at(self.state_bytes.len() / 2);
        let [early, late] = [early, late].map(|bytes| *bytes.iter().max().unwrap());
        assert!(late < early * 3 / 2, "the peak grows from {early} to {late} bytes");

        // A load applies all changes at once.
        let mut loaded = AutomergeDocument::new(&id());
        loaded.apply(&self.changes).unwrap();
        let unpruned = self.unpruned.weight();
        for weight in [self.pruned.weight(), loaded.weight()] {
            assert!(weight < unpruned * 2 / 3, "{weight} of {unpruned} bytes");
        }
    }
}

/// Each turn replaces the first row, and overwrites the fields of the others.
fn report(rows: usize, turn: usize) -> Value {
    let ids = std::iter::once(rows + turn).chain(1..rows);
    json!({"rows": ids.map(|id| json!({"id": id, "a": turn, "b": turn, "c": turn, "d": turn})).collect::<Vec<_>>()})
}
