//! Finds the *surplus* array elements: those that retries have doubled or revived.
//!
//! An *attempt* is a change that carries out a request with an idempotency key. It is a *difference* if its server
//! compared the client's array with its own, as for a PUT. Suppose that A holds `[a, b]`, B holds `[a]`, and both
//! receive `[a, b, c]`. Both add `c`. B, the *copier*, also adds a copy of the `b` that A, the *holder*, already had.
//!
//! A *value* is what one operation has written, and has that operation's id. An *element* is what a client sees at one
//! index. It *shows* several values if the merge has united equal, concurrent writes.
//!
//! The search links two equal values if two attempts of a request have each added one, like the two `c`. It also links
//! a copy with its original, like the two `b`. The retries of other requests can copy these again. All values that are
//! connected by links form a *class*, which the clients meant to exist only once. In each class:
//!
//! - A value is revived if a client has removed another one and could not see it.
//! - Of the rest, the one with the lowest `Precedence` stays, and the others are doubled. That order is the same on
//!   every replica, so replicas that know different requests do not remove each other's choice.
//!
//! An element goes if all its values are revived or doubled, and it has no conflict.
//!
//! Values compare by their *shape*, a hash of their contents. The change that removes the elements is a *correction*.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{CORRECTION, KeyedChange, Repeat};
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::Id;
use crate::documents::automerge::pool::Serial;
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::tree::TreeRef;
use crate::documents::automerge::view::{Array, Content, Item, Object};
use crate::documents::{Edit, IdempotencyKey, pointer_push};

impl Repeat {
    /// The edit that removes the surplus elements, and the key that lets it happen once.
    pub(in crate::documents::automerge) fn removal(&self, state: &DocumentState) -> Option<(Edit, IdempotencyKey)> {
        let mut search = SurplusSearch::new(self, state);
        search.visit_object(&mut state.view());
        if search.found.is_empty() {
            return None;
        }

        // The key depends only on the removed values, so every server derives the same one.
        let removed_ids: Vec<&Vec<Id>> = search.found.iter().map(|(_, values)| values).collect();
        let removed_ids = postcard::to_stdvec(&removed_ids).expect("ids have a fixed size");
        let key = IdempotencyKey::recorded(
            *blake3::derive_key("knot 2026 correction", &removed_ids).first_chunk()?,
            CORRECTION,
        );
        if state.receipts.has_key(key) {
            return None;
        }

        // From the end, so that no removal shifts a later one.
        let operations = search.found.iter().rev().map(|(pointer, _)| json!({ "op": "remove", "path": pointer }));
        Some((Edit::JsonPatch(operations.collect()), key))
    }

    /// Each value that one attempt has copied, with its original. The two can be in different arrays. Leaves out
    /// the pairs of which a client has chosen one.
    pub(in crate::documents::automerge) fn copies(&self, state: &DocumentState) -> Vec<(Serial, Serial)> {
        let search = SurplusSearch::new(self, state);
        let tree = search.tree;

        let mut equals: BTreeMap<Option<Digest>, BTreeSet<Id>> = BTreeMap::new();
        let values = search.paths.iter().flat_map(|container| tree.tree.children(*container));
        for element in values.filter(|value| tree.is_position(tree.slot_of(*value))) {
            equals.entry(tree.first_shape(element)).or_default().insert(tree.id(element));
        }

        let [one, other] = &self.pair;
        let links = equals.values().flat_map(|equal| search.links_between(one, other, equal));
        let links = links.filter_map(|(copy, original)| tree.find(copy).zip(tree.find(original)));
        links
            .filter(|&(copy, original)| !search.is_preferred(copy, original) && !search.is_preferred(original, copy))
            .collect()
    }

    /// The containers around each element that an attempt has written.
    fn paths_to_elements(&self, tree: TreeRef<'_>) -> BTreeSet<Serial> {
        let written = self.pair.iter().flat_map(|attempt| {
            (attempt.first.counter..=attempt.stamp.progress.last_op)
                .filter_map(|counter| tree.find(Id { counter, ..attempt.first }))
        });
        let elements = written.filter(|value| tree.is_position(tree.slot_of(*value)));
        elements.flat_map(|element| tree.ancestors(element)).collect()
    }
}

/// A walk over a document's view that collects the surplus elements of one pair of attempts.
struct SurplusSearch<'a> {
    repeat: &'a Repeat,
    state: &'a DocumentState,
    tree: TreeRef<'a>,
    /// The only containers that the walk enters.
    paths: BTreeSet<Serial>,
    pointer: String,
    /// The pointers of the surplus elements in document order, each with its values.
    found: Vec<(String, Vec<Id>)>,
}

impl<'a> SurplusSearch<'a> {
    fn new(repeat: &'a Repeat, state: &'a DocumentState) -> Self {
        let tree = state.trees.merged();
        Self { repeat, state, tree, paths: repeat.paths_to_elements(tree), pointer: String::new(), found: Vec::new() }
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
        let surplus = self.surplus_in_array(lists, array);
        for (index, item) in array.open_items_mut().enumerate() {
            let is_surplus = shown(self.tree, item).all(|id| surplus.contains(&id)) && !item.has_own_conflict();
            self.below(&index.to_string(), |search| {
                if is_surplus {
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

    /// The revived and doubled values of an array. Considers only values that equal one which the request has added.
    fn surplus_in_array(&self, lists: &[Serial], array: &Array<'_>) -> BTreeSet<Id> {
        let tree = self.tree;
        let is_added = |id: &Id| self.repeat.pair.iter().any(|attempt| self.has_added(attempt, *id));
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

        // Only a shown value can be surplus. If later edits have replaced all that was added, the search ends here.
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

        let mut surplus = BTreeSet::new();
        for equal in equals.values() {
            for class in self.classes(equal) {
                surplus.extend(self.surplus_in_class(&class, &|id| shapes.contains_key(&id)));
            }
        }
        surplus
    }

    /// All values of these lists, including the overwritten ones.
    fn values_in(&self, lists: &[Serial]) -> impl Iterator<Item = Id> {
        lists.iter().flat_map(|list| self.tree.children(*list)).map(|value| self.tree.id(value))
    }

    /// The shown values of a class, except the first that is not revived.
    fn surplus_in_class(&self, class: &[Id], is_shown: &impl Fn(Id) -> bool) -> Vec<Id> {
        let DocumentState { history, repeats, .. } = self.state;
        let removals = class.iter().filter_map(|id| self.tree.find(*id)).flat_map(|value| self.tree.removers(value));
        let removals: Vec<Id> = removals.filter(|by| !repeats.is_correction(*by)).collect();
        let is_revived = |id: Id| removals.iter().any(|by| !history.has_seen(*by, id));

        let shown = class.iter().copied().filter(|id| is_shown(*id));
        let kept = shown.clone().filter(|id| !is_revived(*id)).min_by_key(|id| (repeats.precedence(*id), *id));
        shown.filter(|id| Some(*id) != kept).collect()
    }

    /// Sorts equal values into their classes. Leaves out the classes with a single value.
    fn classes(&self, equal: &BTreeSet<Id>) -> Vec<Vec<Id>> {
        let mut links: BTreeMap<Id, Vec<Id>> = BTreeMap::new();
        for (one, other) in
            self.state.repeats.pairs.iter().flat_map(|[one, other]| self.links_between(one, other, equal))
        {
            links.entry(one).or_default().push(other);
            links.entry(other).or_default().push(one);
        }

        // Each connected component of the links is a class.
        let mut classes = Vec::new();
        while let Some((first, mut next)) = links.pop_first() {
            let mut class = vec![first];
            while let Some(id) = next.pop() {
                if let Some(further) = links.remove(&id) {
                    class.push(id);
                    next.extend(further);
                }
            }
            classes.push(class);
        }
        classes
    }

    /// Links the `equal` values that two attempts have written twice. The attempt that has added more is the copier.
    ///
    /// For example, the holder had `x1` and has added `x2`, and the copier has added `x3` and `x4`. Then `x3` links to
    /// the added `x2`, and `x4` to the held `x1`.
    fn links_between(&self, one: &KeyedChange, other: &KeyedChange, equal: &BTreeSet<Id>) -> Vec<(Id, Id)> {
        let added = |attempt| equal.iter().copied().filter(|id| self.has_added(attempt, *id)).collect::<Vec<_>>();
        let mut sides = [(one, added(one)), (other, added(other))];
        sides.sort_by_key(|(_, added)| added.len());
        let [(holder, originals), (copier, copies)] = sides;

        let held = equal.iter().copied().filter(|id| self.was_copied(*id, holder, copier));
        copies.into_iter().zip(originals.into_iter().chain(held)).collect()
    }

    /// Whether the attempt has put this value into the array. A difference can do so by replacing an element.
    fn has_added(&self, attempt: &KeyedChange, id: Id) -> bool {
        // Only an insertion creates a list position.
        let is_insertion = || self.tree.find(id).and_then(|value| self.tree.position_of(value)).is_some();
        attempt.wrote(id) && (attempt.is_difference || is_insertion())
    }

    /// Whether the holder's server had this value, so that only the copier's difference had to add it.
    fn was_copied(&self, id: Id, holder: &KeyedChange, copier: &KeyedChange) -> bool {
        if !holder.is_difference || !copier.is_difference {
            return false;
        }

        let was_held = self.has_seen(holder, id) && !holder.wrote(id) && !self.has_seen_removal(holder, id);
        // The copier lacked the value if it never arrived there, or was removed there. A removal counts only if the
        // copier is the retry: if it preceded the first attempt, the client means to add the value again.
        let was_lacking =
            !self.has_seen(copier, id) || (self.has_seen_removal(copier, id) && holder.wall <= copier.wall);
        was_held && was_lacking
    }

    /// Whether a client has seen both values, and has removed only the `other`.
    fn is_preferred(&self, value: Serial, other: Serial) -> bool {
        let DocumentState { history, repeats, .. } = self.state;
        let mut removals = self.tree.removers(other).filter(|by| !repeats.is_correction(*by));
        self.tree.is_live(value) && removals.any(|by| history.has_seen(by, self.tree.id(value)))
    }

    fn has_seen(&self, attempt: &KeyedChange, operation: Id) -> bool {
        self.state.history.sees(&attempt.stamp.clock, operation)
    }

    fn has_seen_removal(&self, attempt: &KeyedChange, value: Id) -> bool {
        let Some(value) = self.tree.find(value) else { return true };
        self.tree.removers(value).any(|by| self.has_seen(attempt, by))
    }
}

/// The values that an element shows: the winners, and the concurrent losers that have the same JSON.
fn shown(tree: TreeRef<'_>, item: &Item<'_>) -> impl Iterator<Item = Id> {
    let Item { stored, rivals, .. } = item;
    let equal = rivals.iter().filter(|rival| rival.was_equal && rival.removed_by.is_none());
    stored.iter().chain(equal.flat_map(|rival| &rival.item.stored)).map(move |value| tree.id(*value))
}
