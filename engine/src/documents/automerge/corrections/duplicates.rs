//! Finds the equal array values that clients meant to exist only once.
//!
//! For a PUT, a server diffs the client's array against its own, and inserts the elements that it lacks. Suppose that a
//! JSON Patch has appended `b` on A, so that A holds `[a, b]` while B still holds `[a]`. Both receive the PUT
//! `[a, b, c]` with one idempotency key, and both add `c`. B also adds a second `b`.
//!
//! Two equal values are thus duplicates if two attempts of a request have each added one, like the two `c`, or if one
//! attempt has added what the other's server already held, like the two `b`. The retries of other requests can add
//! further ones. The search therefore forms equivalence classes, each with all duplicates of one value.

use std::collections::{BTreeMap, BTreeSet};

use crate::documents::automerge::format::Id;
use crate::documents::automerge::state::{Attempt, DocumentState};
use crate::documents::automerge::trees::{Serial, TreeRef};

pub(super) struct DuplicateSearch<'a> {
    state: &'a DocumentState,
    tree: TreeRef<'a>,
}

/// The duplicates of each value that has any, by the contents that they were written with. They can be in rival arrays
/// of one field. Two values of which a client has chosen one do not count.
pub(crate) fn duplicates(state: &DocumentState) -> BTreeMap<Serial, Vec<Serial>> {
    let search = DuplicateSearch::new(state);
    let tree = search.tree;
    let written = state.attempts.pairs.iter().flatten().flat_map(|attempt| attempt.elements(tree));
    let lists: BTreeSet<Serial> = written.map(|element| tree.container(element)).collect();

    let mut equals: BTreeMap<_, BTreeSet<Id>> = BTreeMap::new();
    for value in lists.into_iter().flat_map(|list| tree.tree.children(list)) {
        let field: Vec<&str> = tree.names_around(value).collect();
        equals.entry((field, tree.first_shape(value))).or_default().insert(tree.id(value));
    }

    let mut duplicates = BTreeMap::new();
    for class in equals.values().filter(|equal| equal.len() > 1).flat_map(|equal| search.among(equal)) {
        let class: Vec<Serial> = class.into_iter().filter_map(|id| tree.find(id)).collect();
        for &value in &class {
            let is_chosen = |other: Serial| search.is_preferred(value, other) || search.is_preferred(other, value);
            duplicates
                .insert(value, class.iter().copied().filter(|other| *other != value && !is_chosen(*other)).collect());
        }
    }
    duplicates
}

impl<'a> DuplicateSearch<'a> {
    pub(super) const fn new(state: &'a DocumentState) -> Self {
        Self { state, tree: state.trees.merged() }
    }

    /// Sorts equal values into their classes. Leaves out the classes with a single value.
    pub(super) fn among(&self, equal: &BTreeSet<Id>) -> Vec<Vec<Id>> {
        let mut edges: BTreeMap<Id, Vec<Id>> = BTreeMap::new();
        for (one, other) in
            self.state.attempts.pairs.iter().flat_map(|[one, other]| self.edges_between(one, other, equal))
        {
            edges.entry(one).or_default().push(other);
            edges.entry(other).or_default().push(one);
        }

        // Each connected component of the edges is a class.
        let mut classes = Vec::new();
        while let Some((first, mut next)) = edges.pop_first() {
            let mut class = vec![first];
            while let Some(id) = next.pop() {
                if let Some(further) = edges.remove(&id) {
                    class.push(id);
                    next.extend(further);
                }
            }
            classes.push(class);
        }
        classes
    }

    /// Pairs the `equal` values that two attempts have written twice. The attempt that has added more is the `adder`,
    /// and the other the `holder`.
    ///
    /// For example, the holder had `x1` and has added `x2`, and the adder has added `x3` and `x4`. Then `x3` pairs with
    /// the added `x2`, and `x4` with the held `x1`.
    fn edges_between(&self, one: &Attempt, other: &Attempt, equal: &BTreeSet<Id>) -> Vec<(Id, Id)> {
        let added = |attempt| equal.iter().copied().filter(|id| self.has_added(attempt, *id)).collect::<Vec<_>>();
        let mut sides = [(one, added(one)), (other, added(other))];
        sides.sort_by_key(|(_, added)| added.len());
        let [(holder, by_holder), (adder, by_adder)] = sides;

        let held = equal.iter().copied().filter(|id| self.was_added_again(*id, holder, adder));
        by_adder.into_iter().zip(by_holder.into_iter().chain(held)).collect()
    }

    /// Whether the attempt has put this value into the array. A diff can do so by replacing an element.
    pub(super) fn has_added(&self, attempt: &Attempt, id: Id) -> bool {
        // Only an insertion creates a list position.
        let is_insertion = || self.tree.find(id).and_then(|value| self.tree.position_of(value)).is_some();
        attempt.wrote(id) && (attempt.is_diff || is_insertion())
    }

    /// Whether the holder's server had this value, so that only the adder's diff had to add it.
    fn was_added_again(&self, id: Id, holder: &Attempt, adder: &Attempt) -> bool {
        if !holder.is_diff || !adder.is_diff {
            return false;
        }

        let was_held = self.has_seen(holder, id) && !holder.wrote(id) && !self.has_seen_removal(holder, id);
        // The adder lacked the value if it never arrived there, or was removed there. A removal counts only if the
        // adder is the retry: if it preceded the first attempt, the client means to add the value again.
        let was_lacking = !self.has_seen(adder, id) || (self.has_seen_removal(adder, id) && holder.wall <= adder.wall);
        was_held && was_lacking
    }

    /// Whether a client has seen both values, and has removed only the `other`.
    fn is_preferred(&self, value: Serial, other: Serial) -> bool {
        let DocumentState { history, attempts, .. } = self.state;
        let mut removals = self.tree.removers(other).filter(|by| !attempts.is_correction(*by));
        self.tree.is_live(value) && removals.any(|by| history.has_seen(by, self.tree.id(value)))
    }

    fn has_seen(&self, attempt: &Attempt, operation: Id) -> bool {
        self.state.history.sees(&attempt.stamp.clock, operation)
    }

    fn has_seen_removal(&self, attempt: &Attempt, value: Id) -> bool {
        let Some(value) = self.tree.find(value) else { return true };
        self.tree.removers(value).any(|by| self.has_seen(attempt, by))
    }
}
