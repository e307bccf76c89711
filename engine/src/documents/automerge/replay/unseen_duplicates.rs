//! Finds the duplicates that a replayed removal must remove although its client has never read them.
//!
//! Suppose that A and B each insert `x` for one retried request. A client has read only A's `x`, and removes it. If
//! that removal is concurrent with B's `x`, a [correction](corrections) removes the duplicate too. But the replay of a
//! late change or of a [branch](super::branch) is a new change, with both insertions among its ancestors. A correction
//! would conclude that the client has read both, and has chosen to keep one. The replay therefore removes the duplicate
//! itself.
//!
//! | Both attempts are | What finds the duplicate |
//! |---|---|
//! | in the log after the snapshot of the present document | [`KnownDuplicates::add_those_of`] |
//! | in the log that a branch was read from | the same search, in a document that is built from that log |
//! | in the old log of a late change | [`in_old_log`] |
//! | in no log together, because the cluster has trimmed the second | [`by_identity`] |

use std::collections::{BTreeMap, BTreeSet};

use super::counterparts::Counterparts;
use super::old_log::LateChange;
use crate::documents::automerge::corrections;
use crate::documents::automerge::format::{Id, links};
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Datum, Flag, Serial, Serials, TreeRef};

/// The [duplicates](corrections::duplicates()) of each value that has any.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownDuplicates(BTreeMap<Id, BTreeSet<Id>>);

impl KnownDuplicates {
    pub(super) fn from_state(state: &DocumentState) -> Self {
        let mut duplicates = Self::default();
        duplicates.add_those_of(state);
        duplicates
    }

    pub(super) fn add_those_of(&mut self, state: &DocumentState) {
        let tree = state.trees.merged();
        for (value, duplicates) in corrections::duplicates(state) {
            self.0.entry(tree.id(value)).or_default().extend(duplicates.into_iter().map(|other| tree.id(other)));
        }
    }

    /// The present values that duplicate an element which `change` removes or replaces. As in a correction, a duplicate
    /// that a client has edited stays.
    pub(super) fn removed_by(&self, change: &LateChange, found: &mut Counterparts<'_>) -> BTreeSet<Serial> {
        let mut duplicates = BTreeSet::new();
        for value in change.removed_elements(found.old.tree()) {
            duplicates.extend(self.outside_old_log(value, found));
            if !links::is_branch_actor(&change.actor()) {
                duplicates.extend(in_old_log(value, change, found));
                duplicates.extend(by_identity(value, found));
            }
        }

        let present = found.tree();
        duplicates.retain(|value| {
            found.present.roots.show_life_of(present, *value)
                && !present.has(*value, Flag::Hidden)
                && is_unedited(present, *value)
        });
        duplicates
    }

    /// The known duplicates of an old value that the old log lacks.
    fn outside_old_log(&self, value: Serial, found: &Counterparts<'_>) -> Serials {
        let duplicates = self.0.get(&found.old.tree().id(value)).into_iter().flatten();
        let unseen = duplicates.filter(|id| is_outside_old_log(**id, found));
        unseen.filter_map(|id| found.tree().find(*id)).collect()
    }
}

/// The counterparts of the duplicates that the old log has, but that `change` had not seen. A late correction has
/// removed them there, but a correction gets no replay.
fn in_old_log(value: Serial, change: &LateChange, found: &mut Counterparts<'_>) -> Serials {
    let log = found.old;
    let mut counterparts = Serials::new();
    for duplicate in log.duplicates(value) {
        if !log.state().history.sees(&change.stamp.clock, log.tree().id(duplicate)) {
            counterparts.extend(found.values(duplicate));
        }
    }
    counterparts
}

/// The equal values with the identity of an old one, if the receipts show an attempt of its request for each.
fn by_identity(value: Serial, found: &mut Counterparts<'_>) -> Serials {
    let log = found.old;
    let old = log.tree();
    let present = found.tree();
    let Some(request) = log.state().attempts.request_of(old.id(value)) else { return Serials::new() };

    // If the cluster has removed the element, an equal one is a later write.
    let counterparts = found.values(value);
    let known_attempts = log.state().receipts.attempts_of(&request).max(counterparts.len());
    let unknown_attempts = found.present.receipts.attempts_of(&request).saturating_sub(known_attempts);
    if counterparts.is_empty() || unknown_attempts == 0 {
        return Serials::new();
    }

    // The other attempt can have gone into a rival array of the same field.
    let slot = old.slot_of(value);
    let mut slots: BTreeSet<Serial> = found.slots(slot).into_iter().collect();
    for list in present.live_descending(&found.slots(old.slot_of(old.container(value)))) {
        if matches!(present.datum(list), Datum::List(_)) {
            slots.extend(present.tree.with_identity(list, old.identity(slot)));
        }
    }

    let mut equal: Serials = slots.into_iter().flat_map(|slot| present.live_values(slot)).collect();
    equal.retain(|other| {
        present.first_shape(*other) == old.first_shape(value)
            && is_outside_old_log(present.id(*other), found)
            && !counterparts.contains(other)
    });

    // Otherwise another client has inserted the same element, which then stays.
    if equal.len() <= unknown_attempts { equal } else { Serials::new() }
}

fn is_outside_old_log(id: Id, found: &Counterparts<'_>) -> bool {
    found.old.state().history.applied_prefix(&id.author).last_op < id.counter
}

fn is_unedited(tree: TreeRef<'_>, value: Serial) -> bool {
    Some(Shown::new(tree, &[value]).shape()) == tree.first_shape(value)
}
