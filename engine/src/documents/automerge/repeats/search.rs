//! Finds the elements that a repeated request has doubled or revived. All replicas choose the same ones.
//!
//! An insertion *stands in* for an equal one of an attempt if the other attempt has made it, or had no need to make it
//! because its server held the element. An element is doubled beside a stand-in that stays. It is revived if a client
//! has removed a stand-in and could not see the element.
//!
//! A difference can also replace an element that its body lacks. The new value then counts as an insertion.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;

use super::{Attempt, CORRECTION, Repeat, Surplus};
use crate::documents::automerge::identity::Digest;
use crate::documents::automerge::op::Id;
use crate::documents::automerge::read;
use crate::documents::automerge::state::State;
use crate::documents::automerge::tree::{Tag, Writer};
use crate::documents::automerge::view::{Array, Content, Element, Item, Object, Origin};
use crate::documents::{Edit, IdempotencyKey, pointer_push};

impl Repeat {
    /// The edit that removes the surplus elements, and the key that lets it happen once.
    pub(in crate::documents::automerge) fn removal(&self, state: &State) -> Option<(Edit, IdempotencyKey)> {
        let mut search = Search { repeat: self, state, pointer: String::new(), found: Vec::new() };
        search.object(&read::document(state));
        // Further elements can be revived later, but a second search for doubled ones would count a stand-in twice.
        let revived = search.found.first().filter(|_| self.surplus == Surplus::Revived).map(|(_, id)| id);
        let name = (self.pair[0].first, self.pair[1].first, revived);
        let name = postcard::to_stdvec(&name).expect("ids have a fixed size");
        let key =
            IdempotencyKey::recorded(*blake3::derive_key("knot 2026 correction", &name).first_chunk()?, CORRECTION);
        // From the end, so that no removal shifts a later one.
        let operations = search.found.iter().rev().map(|(pointer, _)| json!({ "op": "remove", "path": pointer }));
        (!search.found.is_empty() && !state.receipts.has_key(key)).then(|| (Edit::JsonPatch(operations.collect()), key))
    }
}

struct Search<'a> {
    repeat: &'a Repeat,
    state: &'a State,
    pointer: String,
    /// The pointers of the surplus elements in document order, each with an insertion.
    found: Vec<(String, Id)>,
}

/// An attempt whose elements may be surplus, and the other one.
#[derive(Clone, Copy)]
struct Sides<'a> {
    own: &'a Attempt,
    rival: &'a Attempt,
}

impl Search<'_> {
    fn object(&mut self, object: &Object) {
        object.fields.iter().for_each(|(key, item)| self.below(key, |search| search.item(item)));
    }

    fn item(&mut self, item: &Item) {
        match &item.content {
            Content::Object(object) => self.object(object),
            Content::Array(array) => {
                let surplus = self.surplus(item, array);
                for (index, element) in array.elements.iter().enumerate() {
                    self.below(&index.to_string(), |search| match insertions(element).first() {
                        Some(id) if surplus.contains(&index) => search.found.push((search.pointer.clone(), *id)),
                        Some(_) | None => search.item(&element.item),
                    });
                }
            }
            Content::Scalar(_) | Content::Incremented { .. } => {}
        }
    }

    fn below(&mut self, token: &str, visit: impl FnOnce(&mut Self)) {
        let parent = self.pointer.len();
        pointer_push(&mut self.pointer, token);
        visit(self);
        self.pointer.truncate(parent);
    }

    /// The indexes of the surplus elements of an item's array.
    fn surplus(&self, item: &Item, array: &Array) -> BTreeSet<usize> {
        let [kept, other] = &self.repeat.pair;
        let mut surplus = BTreeSet::new();
        for sides in [Sides { own: other, rival: kept }, Sides { own: kept, rival: other }] {
            let own = array.elements.iter().enumerate().filter(|(_, element)| self.is_own(sides, element));
            let own: Vec<(usize, Digest)> = own.map(|(index, element)| (index, element.item.shape())).collect();
            let mut counts = match self.repeat.surplus {
                _ if own.is_empty() => continue,
                Surplus::Revived => self.removed_stand_ins(sides, item),
                Surplus::Doubled => self.live_stand_ins(sides, array, &surplus),
            };
            for (index, shape) in own {
                if let Some(left) = counts.get_mut(&shape).filter(|left| **left > 0) {
                    *left -= 1;
                    surplus.insert(index);
                }
            }
        }
        surplus
    }

    /// Whether only attempts other than the rival have inserted the element. It belongs to that of the lowest rank.
    fn is_own(&self, Sides { own, rival }: Sides<'_>, element: &Element) -> bool {
        let has_inserted = |attempt: &Attempt, id: &Id| {
            self.has_added(attempt, *id)
                || self.repeat.surplus == Surplus::Revived && attempt.wrote(*id) && !self.is_replacement(*id)
        };
        let may_share = |attempt: &Attempt| attempt.first != rival.first && attempt.rank() >= own.rank();
        let is_shared = |id: &Id| self.repeat.attempts.iter().any(|it| may_share(it) && has_inserted(it, id));
        let ids = self.writes(element);
        ids.iter().any(|id| has_inserted(own, id)) && ids.iter().all(is_shared) && !element.item.is_contested()
    }

    /// Whether the attempt has put this value into an array that existed, or that a replay has created.
    fn has_added(&self, attempt: &Attempt, id: Id) -> bool {
        let counts = || if self.is_replacement(id) { attempt.is_difference } else { attempt.is_replay };
        attempt.inserted.contains(&id) || attempt.wrote(id) && counts()
    }

    /// The operations that have given an element its value.
    fn writes(&self, element: &Element) -> Vec<Id> {
        let Item { stored, rivals, .. } = &element.item;
        let values: Vec<Id> =
            stored.iter().chain(rivals.iter().flat_map(|rival| &rival.item.stored)).copied().collect();
        if values.iter().any(|id| self.is_replacement(*id)) { values } else { insertions(element).to_vec() }
    }

    fn is_replacement(&self, value: Id) -> bool {
        self.state.merged.position(value).is_none()
    }

    /// Counts the stand-ins that stay, by their shape.
    fn live_stand_ins(&self, sides: Sides<'_>, array: &Array, surplus: &BTreeSet<usize>) -> BTreeMap<Digest, isize> {
        let Sides { own, rival } = sides;
        let stands_in =
            |id: &Id| if self.has_added(rival, *id) { rival.rank() < own.rank() } else { self.was_held(sides, *id) };
        let mut counts = BTreeMap::new();
        for (_, element) in array.elements.iter().enumerate().filter(|(index, _)| !surplus.contains(index)) {
            let ids = self.writes(element);
            if ids.iter().any(stands_in) && !ids.iter().any(|id| self.sees(own, *id)) {
                *counts.entry(element.item.shape()).or_default() += 1;
            }
        }
        counts
    }

    /// Counts the removed stand-ins by their shape, less the attempt's own insertions that are removed already. Each
    /// attempt can have gone to another array of those that were created concurrently.
    fn removed_stand_ins(&self, sides: Sides<'_>, item: &Item) -> BTreeMap<Digest, isize> {
        let (Sides { own, rival }, State { merged, history, repeats, .. }) = (sides, self.state);
        let lists = item.stored.iter().chain(item.rivals.iter().flat_map(|rival| &rival.item.stored));
        let is_blind = |by: &Writer| !repeats.corrections.contains(&by.id) && !history.has_seen(by.id, own.first);
        let ids: Vec<Id> = lists.flat_map(|list| merged.children(*list)).collect();
        // An element that the rival held can have another insertion, by a retry of its own request.
        let identity = |id: Id| merged.position(id).filter(|it| it.tag != Tag::None).map(|it| it.identity);
        let held: BTreeSet<Digest> =
            ids.iter().filter(|id| self.was_held(sides, **id)).filter_map(|id| identity(*id)).collect();
        let was_held = |id: Id| self.was_held(sides, id) || identity(id).is_some_and(|it| held.contains(&it));
        let mut counts = BTreeMap::new();
        for id in ids {
            let Some(node) = merged.node(id).filter(|node| !node.is_live()) else { continue };
            let saw_removal = node.overwritten_by.iter().any(|by| self.sees(own, by.id) && !own.wrote(by.id));
            let stands_in = rival.wrote(id) || was_held(id) && (saw_removal || !self.sees(own, id));
            let was_live = !node.overwritten_by.iter().any(|by| self.sees(rival, by.id));
            let is_removed = stands_in && was_live && node.overwritten_by.iter().any(is_blind);
            if let Some(shape) = node.first_shape() {
                *counts.entry(shape).or_default() += isize::from(is_removed) - isize::from(own.wrote(id));
            }
        }
        counts
    }

    /// Whether the rival's server held an insertion, so that its difference did not need to repeat it.
    fn was_held(&self, Sides { own, rival }: Sides<'_>, id: Id) -> bool {
        own.is_difference && rival.is_difference && self.sees(rival, id)
    }

    fn sees(&self, attempt: &Attempt, id: Id) -> bool {
        self.state.history.sees(&attempt.stamp.clock, id)
    }
}

fn insertions(element: &Element) -> &[Id] {
    if let Origin::Stored(seat) = &element.origin { &seat.insertions } else { &[] }
}
