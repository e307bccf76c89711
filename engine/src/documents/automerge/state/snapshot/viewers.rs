//! Says which of several clocks have not seen an operation. A pruning asks that for each overwritten value.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::documents::automerge::format::{Author, Id};
use crate::documents::automerge::trees::{History, VectorClock};

const WORD_BITS: usize = u64::BITS as usize;

/// The clocks of the versions that later changes build on.
pub(super) struct Viewers {
    /// For each author that some clock lacks a part of: the last counters that those clocks have seen, ascending, each
    /// with the clocks that have seen no more than that.
    by_author: BTreeMap<Author, Vec<(u32, ViewerSet)>>,
    none: ViewerSet,
}

/// Some of the [`Viewers`], as one bit for each.
#[derive(Clone, Debug)]
pub(super) struct ViewerSet(SmallVec<u64, 1>);

impl Viewers {
    pub(super) fn new(history: &History, clocks: &[VectorClock]) -> Self {
        let mut last_ops: BTreeMap<Author, Vec<(u32, usize)>> = BTreeMap::new();
        for (viewer, clock) in clocks.iter().enumerate() {
            for (author, last_op) in history.partly_seen(clock) {
                last_ops.entry(author).or_default().push((last_op, viewer));
            }
        }

        let none = ViewerSet(std::iter::repeat_n(0, clocks.len().div_ceil(WORD_BITS)).collect());
        let by_author = last_ops.into_iter().map(|(author, seen)| (author, accumulate(seen, none.clone()))).collect();
        Self { by_author, none }
    }

    pub(super) const fn none(&self) -> &ViewerSet {
        &self.none
    }

    /// The clocks that have not seen an applied operation.
    pub(super) fn lacking(&self, id: Id) -> &ViewerSet {
        let Some(steps) = self.by_author.get(&id.author) else { return &self.none };
        let below = &steps[..steps.partition_point(|(last_op, _)| *last_op < id.counter)];
        below.last().map_or(&self.none, |(_, lacking)| lacking)
    }

    /// Whether all clocks have seen an applied operation.
    pub(super) fn is_settled(&self, id: Id) -> bool {
        self.lacking(id).is_empty()
    }

    /// Whether some clock has seen a write, and none of the operations that have overwritten it. There is at least one.
    pub(super) fn is_live_for_any(&self, write: Id, removers: impl Iterator<Item = Id>) -> bool {
        let lacking_all = removers.map(|by| self.lacking(by).clone()).reduce(ViewerSet::intersection);
        lacking_all.is_some_and(|lacking_all| !lacking_all.is_subset(self.lacking(write)))
    }
}

impl ViewerSet {
    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(super) fn is_subset(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(own, other)| own & !other == 0)
    }

    pub(super) fn union(mut self, other: &Self) -> Self {
        self.0.iter_mut().zip(&other.0).for_each(|(own, other)| *own |= other);
        self
    }

    fn intersection(mut self, other: Self) -> Self {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own &= other);
        self
    }
}

/// Sorts the viewers by the last counter that they have seen, and gives each counter the viewers up to it.
fn accumulate(mut last_ops: Vec<(u32, usize)>, mut viewers: ViewerSet) -> Vec<(u32, ViewerSet)> {
    last_ops.sort_unstable();

    let mut steps = Vec::new();
    for equal in last_ops.chunk_by(|one, next| one.0 == next.0) {
        for (_, viewer) in equal {
            viewers.0[viewer / WORD_BITS] |= 1 << (viewer % WORD_BITS);
        }
        steps.push((equal[0].0, viewers.clone()));
    }
    steps
}
