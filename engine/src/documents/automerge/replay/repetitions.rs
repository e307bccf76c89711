//! Finds the array elements that a removal with a base must remove although its client has not seen them.
//!
//! Suppose that A and B each insert `x` for one retried PUT. A client has read only A's `x`, and removes it. If that
//! removal is concurrent with B's `x`, a [correction](repeats) removes this *repetition* too. The replay of a
//! [branch](super::branch) has seen both values, so a correction would take the remaining one for the client's choice.
//! The replay therefore removes the repetition itself.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::branch::{branch_request, direct_request};
use super::counterparts::Counterparts;
use crate::documents::Document;
use crate::documents::automerge::op::Id;
use crate::documents::automerge::pool::{Serial, Serials};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::tree::Flag;
use crate::documents::automerge::{AutomergeDocument, repeats};

/// The [equivalents](repeats::equivalents) of each value that has any.
#[derive(Clone, Debug, Default)]
pub(crate) struct Repetitions(BTreeMap<Id, BTreeSet<Id>>);

impl Repetitions {
    /// Searches the merge of a version and the changes that it lacks. The present document does not suffice, because
    /// its snapshot may cover both attempts.
    pub(crate) fn in_log(version: &mut AutomergeDocument, unseen: &[Bytes]) -> Self {
        let mut repetitions = Self::default();
        if has_second_attempt(version.built.state(), unseen) {
            let mut merged = version.clone();
            if merged.apply(unseen).is_ok() {
                repetitions.add_those_of(merged.built.state());
            }
        }
        repetitions
    }

    pub(super) fn add_those_of(&mut self, state: &DocumentState) {
        let tree = state.trees.merged();
        for (value, equivalents) in repeats::equivalents(state) {
            self.0.entry(tree.id(value)).or_default().extend(equivalents.into_iter().map(|other| tree.id(other)));
        }
    }

    /// The present values that repeat an old one. As in a correction, a repetition that somebody has edited stays.
    pub(super) fn unseen_of(&self, value: Serial, found: &Counterparts<'_>) -> Serials {
        let present = found.tree();
        let is_unseen = |id: &&Id| found.old.state().history.applied_prefix(&id.author).last_op < id.counter;
        let is_shown = |other: Serial| {
            let is_in_shown_life = present.ancestors(other).any(|root| found.present.roots.shown.contains(&root));
            is_in_shown_life && !present.has(other, Flag::Hidden)
        };
        let is_unedited = |other: Serial| Some(Shown::new(present, &[other]).shape()) == present.first_shape(other);

        let equivalents = self.0.get(&found.old.tree().id(value)).into_iter().flatten();
        let unseen = equivalents.filter(is_unseen).filter_map(|id| present.find(*id));
        unseen.filter(|other| is_shown(*other) && is_unedited(*other)).collect()
    }
}

/// Whether one of the `unseen` changes carries out a request that the version or another of them has too. The replays of
/// a branch do not count, since their elements unite.
fn has_second_attempt(version: &DocumentState, unseen: &[Bytes]) -> bool {
    let without_base = unseen.iter().filter(|chunk| branch_request(chunk).is_none());
    let mut requests = without_base.filter_map(|chunk| direct_request(chunk));

    let mut earlier = BTreeSet::new();
    requests.any(|request| version.receipts.attempts_of(&request) > 0 || !earlier.insert(request.hashes()))
}
