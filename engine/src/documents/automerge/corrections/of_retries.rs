//! Removes the array elements that a retried request has duplicated.
//!
//! A PUT inserts the elements that its server lacks. Suppose that a JSON Patch has appended `b` on server A, so that A
//! holds `[a, b]` while B still holds `[a]`. Both receive the PUT `[a, b, c]` with one idempotency key. A inserts `c`,
//! and B inserts `b` and `c`.
//!
//! A PUT derives an element's identity from its left neighbour, and a JSON Patch does not. So the two `b` have
//! different identities, and therefore the two `c` as well. Two things can go wrong:
//!
//! - The servers merge to `[a, b, c, b, c]`. The same happens if a replay and a retry each append one element.
//! - A client removes `c` on A, and B's `c` takes its place.
//!
//! The clients meant the values of a [class](mod@super::duplicates) to exist only once. So in each class:
//!
//! - A value is unwanted if a client has removed another one and could not see it.
//! - Of the rest, one stays, and the others are unwanted. `Precedence` chooses it: a value of a JSON Patch or a replay
//!   before that of a PUT, and that of an earlier PUT before that of a later one. That order is the same on every
//!   replica, so replicas that know different requests do not remove each other's choice.
//!
//! An element can show several values that have united. The correction removes it if all of them are unwanted, and it
//! has no conflict.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::duplicates::DuplicateSearch;
use crate::documents::automerge::format::{CORRECTION, Digest, Id, requests};
use crate::documents::automerge::read::{Array, Content, Item, Object};
use crate::documents::automerge::state::{AttemptPair, DocumentState, Source};
use crate::documents::automerge::trees::{Serial, TreeRef};
use crate::documents::{Actor, Correction, Edit, IdempotencyKey, pointer_push};

/// Checks pairs of attempts until one has left unwanted elements that this server may remove.
pub(super) fn next_correction(
    source: &Source,
    state: &mut DocumentState,
    may_correct: &dyn Fn(&Actor) -> bool,
) -> Option<Correction> {
    while let Some(pair) = state.attempts.pop_unchecked() {
        let mut attempts = source.known_changes().filter(|(header, _)| pair.has_attempt(header));
        if let Some((header, chunk)) = attempts.find(|(header, _)| may_correct(&header.actor))
            && let Some((edit, key)) = removal(&pair, state)
        {
            let editor = requests::editor(chunk);
            return Some(Correction { edit, plan: None, key: Some(key), editor, wall: header.wall });
        }
    }
    None
}

/// Searches all unchecked pairs, and leaves only those queued that need a correction.
pub(super) fn rule_out_harmless(state: &mut DocumentState) {
    let to_correct = state.attempts.unchecked().filter(|(_, pair)| removal(pair, state).is_some());
    let indexes = to_correct.map(|(index, _)| index).collect();
    state.attempts.set_unchecked(indexes);
}

/// The edit that removes the unwanted elements, and the key that lets it happen once.
fn removal(pair: &AttemptPair, state: &DocumentState) -> Option<(Edit, IdempotencyKey)> {
    let mut search = RetrySearch::new(pair, state);
    search.visit_object(&mut state.view());
    if search.found.is_empty() {
        return None;
    }

    // The key depends only on the removed values, so every server derives the same one.
    let removed_ids: Vec<&Vec<Id>> = search.found.iter().map(|(_, values)| values).collect();
    let removed_ids = postcard::to_vec(&removed_ids).expect("ids have a fixed size");
    let key =
        IdempotencyKey::recorded(*blake3::derive_key("knot 2026 correction", &removed_ids).first_chunk()?, CORRECTION);
    if state.receipts.has_key(key) {
        return None;
    }

    // From the end, so that no removal shifts a later one.
    let operations = search.found.iter().rev().map(|(pointer, _)| json!({ "op": "remove", "path": pointer }));
    Some((Edit::JsonPatch(operations.collect()), key))
}

/// The containers around each element that an attempt has written.
fn paths_to_elements(pair: &AttemptPair, tree: TreeRef<'_>) -> BTreeSet<Serial> {
    let elements = pair.attempts.iter().flat_map(|attempt| attempt.elements(tree));
    elements.flat_map(|element| tree.ancestors(element)).collect()
}

/// A walk over a document's view that collects the unwanted elements of one pair of attempts.
struct RetrySearch<'a> {
    pair: &'a AttemptPair,
    state: &'a DocumentState,
    tree: TreeRef<'a>,
    /// The only containers that the walk enters.
    paths: BTreeSet<Serial>,
    pointer: String,
    /// The pointers of the unwanted elements in document order, each with its values.
    found: Vec<(String, Vec<Id>)>,
}

impl<'a> RetrySearch<'a> {
    fn new(pair: &'a AttemptPair, state: &'a DocumentState) -> Self {
        let tree = state.trees.merged();
        Self { pair, state, tree, paths: paths_to_elements(pair, tree), pointer: String::new(), found: Vec::new() }
    }

    fn visit_object(&mut self, object: &mut Object<'_>) {
        object.open_where(|slots| {
            slots.iter().flat_map(|slot| self.tree.values(*slot)).any(|value| self.paths.contains(&value))
        });
        for (name, field) in &mut object.open_fields {
            if let Some(item) = &mut field.item {
                self.below(name, |search| search.visit_item(item));
            }
        }
    }

    fn visit_item(&mut self, item: &mut Item<'_>) {
        // If servers have created an array concurrently, the attempts may have written to different lists. `stored`
        // has the lists that the array shows, and `rivals` those that it hides.
        let containers: Vec<Serial> =
            item.stored.iter().chain(item.rivals.iter().flat_map(|rival| &rival.item.stored)).copied().collect();
        if !containers.iter().any(|container| self.paths.contains(container)) {
            return;
        }

        if let Content::Object(object) = item.open() {
            self.visit_object(object);
        } else if let Content::Array(array) = item.open() {
            self.visit_array(&containers, array);
        }
    }

    fn visit_array(&mut self, lists: &[Serial], array: &mut Array<'_>) {
        array.open_where(|_| true);
        let unwanted = self.unwanted_in_array(lists, array);
        for (index, item) in array.open_items_mut().enumerate() {
            let is_unwanted = shown(self.tree, item).all(|id| unwanted.contains(&id)) && !item.has_own_conflict();
            self.below(&index.to_string(), |search| {
                if is_unwanted {
                    search.found.push((search.pointer.clone(), shown(search.tree, item).collect()));
                } else {
                    search.visit_item(item);
                }
            });
        }
    }

    /// Calls `visit` with the pointer at the field or element `token`.
    fn below(&mut self, token: &str, visit: impl FnOnce(&mut Self)) {
        let parent = self.pointer.len();
        pointer_push(&mut self.pointer, token);
        visit(self);
        self.pointer.truncate(parent);
    }

    /// The unwanted values of an array. Considers only values that equal one which the request has added.
    fn unwanted_in_array(&self, lists: &[Serial], array: &Array<'_>) -> BTreeSet<Id> {
        let tree = self.tree;
        let classes = DuplicateSearch::new(self.state);
        let is_added = |id: &Id| self.pair.attempts.iter().any(|attempt| classes.has_added(attempt, *id));
        let added: Vec<Id> = self.values_in(lists).filter(is_added).collect();
        if added.is_empty() {
            return BTreeSet::new();
        }

        // A value that is shown compares by its present shape, and any other by the shape that it was written with.
        let mut shapes: BTreeMap<Id, Digest> = BTreeMap::new();
        for (_, element) in array.open_elements() {
            let shape = element.item.as_stored().shape();
            shapes.extend(shown(tree, &element.item).map(|id| (id, shape)));
        }
        let shape_of = |id: Id| shapes.get(&id).copied().or_else(|| tree.first_shape(tree.find(id)?));

        // Only a shown value can be unwanted. If later edits have replaced all that was added, the search ends here.
        let shown_shapes: BTreeSet<&Digest> = shapes.values().collect();
        let suspects = added.into_iter().filter_map(shape_of).filter(|shape| shown_shapes.contains(shape));
        let mut equals: BTreeMap<Digest, BTreeSet<Id>> = suspects.map(|shape| (shape, BTreeSet::new())).collect();
        if equals.is_empty() {
            return BTreeSet::new();
        }

        for id in self.values_in(lists) {
            if let Some(equal) = shape_of(id).and_then(|shape| equals.get_mut(&shape)) {
                equal.insert(id);
            }
        }

        let mut unwanted = BTreeSet::new();
        for equal in equals.values() {
            for class in classes.among(equal) {
                unwanted.extend(self.unwanted_in_class(&class, &|id| shapes.contains_key(&id)));
            }
        }
        unwanted
    }

    /// All values of these lists, including the overwritten ones.
    fn values_in(&self, lists: &[Serial]) -> impl Iterator<Item = Id> {
        lists.iter().flat_map(|list| self.tree.children(*list)).map(|value| self.tree.id(value))
    }

    /// The shown values of a class, except the first that is not revived.
    fn unwanted_in_class(&self, class: &[Id], is_shown: &impl Fn(Id) -> bool) -> Vec<Id> {
        let DocumentState { history, attempts, .. } = self.state;
        let removals = class.iter().filter_map(|id| self.tree.find(*id)).flat_map(|value| self.tree.removers(value));
        let removals: Vec<Id> = removals.filter(|by| !attempts.is_correction(*by)).collect();
        let is_revived = |id: Id| removals.iter().any(|by| !history.has_seen(*by, id));

        let shown = class.iter().copied().filter(|id| is_shown(*id));
        let kept = shown.clone().filter(|id| !is_revived(*id)).min_by_key(|id| (attempts.precedence(*id), *id));
        shown.filter(|id| Some(*id) != kept).collect()
    }
}

/// The values that an element shows: the winners, and the concurrent rivals that have the same JSON.
fn shown(tree: TreeRef<'_>, item: &Item<'_>) -> impl Iterator<Item = Id> {
    let Item { stored, rivals, .. } = item;
    let equal = rivals.iter().filter(|rival| rival.was_equal && rival.removed_by.is_none());
    stored.iter().chain(equal.flat_map(|rival| &rival.item.stored)).map(move |value| tree.id(*value))
}
