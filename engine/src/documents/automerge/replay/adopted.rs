//! Finds the duplicates that a retry has inserted under other identities.
//!
//! A PUT derives the identity of a new element from its left neighbour. So if a client sends one PUT to two servers
//! with different arrays, equal elements can get different identities. The replay then inserts no second element. It
//! *adopts* the cluster's: it uses that wherever a late change names its own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::old_log::OldLog;
use crate::documents::automerge::format::{Digest, Id};
use crate::documents::automerge::trees::{Serial, TreeRef};

/// The elements that one replay has adopted, and what it has computed about the old lists.
#[derive(Debug, Default)]
pub(super) struct AdoptedDuplicates {
    by_insertion: BTreeMap<Id, Id>,
    adopted: BTreeSet<Id>,
    /// The identities of the elements of each old list.
    known_identities: BTreeMap<Serial, BTreeSet<Digest>>,
}

/// The elements of one present state that the old log does not know, by their shape and in list order.
pub(super) struct UnknownElements<'a> {
    present: TreeRef<'a>,
    by_search: BTreeMap<DuplicateQuery, BTreeMap<Digest, VecDeque<Serial>>>,
}

/// Which equal elements can be adopted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Candidates {
    /// The retry's body had the array, so one of them stands for the late element.
    All,
    /// The body may have lacked the array. An equal element can then be another client's append.
    InsertedByPut,
}

/// All insertions that agree in this can adopt the same elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DuplicateQuery {
    old_list: Serial,
    candidates: Candidates,
}

impl AdoptedDuplicates {
    pub(super) fn get(&self, insertion: Id) -> Option<Id> {
        self.by_insertion.get(&insertion).copied()
    }

    pub(super) fn set(&mut self, insertion: Id, element: Id) {
        self.by_insertion.insert(insertion, element);
    }

    /// Call when the old log has another window, whose lists have further elements.
    pub(super) fn forget_lists(&mut self) {
        self.known_identities.clear();
    }

    /// Finds the first unknown element of the present `lists` that was written like the old value, and reserves its
    /// slot.
    pub(super) fn reserve_equal(
        &mut self,
        log: &OldLog,
        written: Serial,
        candidates: Candidates,
        lists: &[Serial],
        unknown: &mut UnknownElements<'_>,
    ) -> Option<Serial> {
        let old = log.tree();
        let present = unknown.present;
        let insertion = old.slot_of(written);
        let is_adopted = written == insertion && self.by_insertion.contains_key(&old.id(insertion));
        if old.is_written_as_rival(written) || is_adopted {
            return None;
        }

        let search = DuplicateQuery { old_list: old.container(insertion), candidates };
        let known = self.known_identities.entry(search.old_list);
        let known = known.or_insert_with(|| log.identities_of_list(search.old_list));
        let by_shape = unknown.by_search.entry(search).or_insert_with(|| unknown_elements(log, present, lists, known));
        let equal = by_shape.get_mut(&old.first_shape(written).unwrap_or_default())?;

        while let Some(slot) = equal.pop_front() {
            let is_candidate = candidates == Candidates::All || is_inserted_by_put(present, slot);
            if is_candidate && self.adopted.insert(present.id(slot)) {
                return Some(slot);
            }
        }
        None
    }
}

impl<'a> UnknownElements<'a> {
    pub(super) const fn new(present: TreeRef<'a>) -> Self {
        Self { present, by_search: BTreeMap::new() }
    }
}

fn unknown_elements(
    log: &OldLog,
    present: TreeRef<'_>,
    lists: &[Serial],
    known: &BTreeSet<Digest>,
) -> BTreeMap<Digest, VecDeque<Serial>> {
    let mut by_shape: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
    for slot in lists.iter().flat_map(|list| present.tree.live_slots(*list)) {
        for value in present.live_values(slot) {
            if !log.is_live(present.id(value)) && !known.contains(&present.identity(slot)) {
                by_shape.entry(present.first_shape(value).unwrap_or_default()).or_default().push_back(slot);
            }
        }
    }
    by_shape
}

/// Whether an element's identity derives from its left neighbour. False if a trim has dropped that neighbour, or if
/// the identity had collided with another. The late element is then inserted beside it.
fn is_inserted_by_put(tree: TreeRef<'_>, slot: Serial) -> bool {
    tree.live_values(slot).any(|value| tree.identity(slot) == tree.identity_by_neighbour(slot, value, 0))
}
