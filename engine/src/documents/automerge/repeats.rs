//! Finds the array elements that two attempts of one request have inserted twice.
//!
//! A PUT inserts the elements that its server lacks. Suppose that server A holds `[a, b]`, server B only `[a]`, and both
//! receive `[a, b, c]` with one idempotency key. A inserts `c`, and B inserts `b` and `c`. They merge to
//! `[a, b, c, b, c]`. The same happens if a replay and a retry each append one element.
//!
//! The merge cannot drop such elements, because earlier releases would read other values from the same changes. So the
//! author of either attempt removes them with a change of its own, before it serves the document again.
//!
//! An element is *surplus* only beside an equal one that stays. Both authors choose the same elements.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Value, json};

use super::history::{History, Stamp};
use super::note::{Note, Role};
use super::op::Id;
use super::view::{Array, Content, Element, Item, Object, Origin};
use crate::documents::lineage::{EditHash, KeyHash};
use crate::documents::{Edit, IdempotencyKey, pointer_push};

/// The keyed changes since the snapshot. A change that is concurrent with a snapshot is applied to an earlier one, so
/// two concurrent attempts are both here when they meet.
#[derive(Clone, Debug, Default)]
pub(super) struct Repeats {
    attempts: BTreeMap<(KeyHash, EditHash), Vec<Arc<Attempt>>>,
    unchecked: Vec<Repeat>,
}

/// Two concurrent attempts of one request. Where both have inserted an element, that of the first stays.
#[derive(Clone, Debug)]
pub(super) struct Repeat([Arc<Attempt>; 2]);

#[derive(Debug)]
struct Attempt {
    stamp: Arc<Stamp>,
    first: Id,
    inserted: BTreeSet<Id>,
    /// A client's difference inserted the elements, because its server lacked them.
    is_difference: bool,
}

impl Repeats {
    /// Call for each change with a note. `first` is its first operation.
    pub(super) fn note(&mut self, note: &Note, stamp: &Arc<Stamp>, first: Id, seen: &impl Fn(Id) -> bool) {
        let replayed = note.replays.iter().flat_map(|record| &record.keys).copied();
        let mut requests = note.receipt.map(|receipt| receipt.hashes()).into_iter().chain(replayed).peekable();
        if requests.peek().is_none() {
            return;
        }
        let insertions = note.roles.iter().filter(|(_, role)| matches!(role, Role::Follows(_) | Role::Identity(_)));
        let is_difference = note.replays.is_none() && note.roles.iter().all(|(_, it)| !matches!(it, Role::Identity(_)));
        let inserted = insertions.filter_map(|(index, _)| first.plus(*index)).collect();
        let attempt = Arc::new(Attempt { stamp: Arc::clone(stamp), first, inserted, is_difference });
        let mut rivals = BTreeMap::new();
        for request in requests {
            let attempts = self.attempts.entry(request).or_default();
            let concurrent = attempts.iter().filter(|other| !seen(other.first));
            rivals.extend(concurrent.map(|other| (other.first, Arc::clone(other))));
            attempts.push(Arc::clone(&attempt));
        }
        for other in rivals.into_values().filter(|other| !(other.inserted.is_empty() && attempt.inserted.is_empty())) {
            let mut pair = [other, Arc::clone(&attempt)];
            pair.sort_by_key(|attempt| (attempt.inserted.len(), Reverse(attempt.first)));
            self.unchecked.push(Repeat(pair));
        }
    }

    pub(super) fn pop_unchecked(&mut self) -> Option<Repeat> {
        self.unchecked.pop()
    }

    pub(super) fn weight(&self) -> usize {
        const ATTEMPT_BYTES: usize = 200;
        self.attempts.len() * ATTEMPT_BYTES
    }
}

impl Repeat {
    pub(super) fn stamps(&self) -> impl Iterator<Item = &Stamp> {
        self.0.iter().map(|attempt| &*attempt.stamp)
    }

    /// Names the removal, so that it happens once.
    pub(super) fn key(&self) -> IdempotencyKey {
        let [kept, other] = &self.0;
        IdempotencyKey::shared(&postcard::to_stdvec(&(kept.first, other.first)).expect("ids have a fixed size"))
    }

    /// `None` if nothing is surplus.
    pub(super) fn removal(&self, root: &Object, history: &History) -> Option<Edit> {
        let mut search = Search { repeat: self, history, pointer: String::new(), found: Vec::new() };
        search.object(root);
        // From the end, so that no removal shifts a later one.
        let operations = search.found.iter().rev().map(|pointer| json!({ "op": "remove", "path": pointer }));
        (!search.found.is_empty()).then(|| Edit::JsonPatch(operations.collect()))
    }
}

struct Search<'a> {
    repeat: &'a Repeat,
    history: &'a History,
    pointer: String,
    /// In document order.
    found: Vec<String>,
}

impl Search<'_> {
    fn object(&mut self, object: &Object) {
        object.fields.iter().for_each(|(key, item)| self.below(key, Some(item)));
    }

    /// Without an item, the place is surplus.
    fn below(&mut self, token: &str, item: Option<&Item>) {
        let parent = self.pointer.len();
        pointer_push(&mut self.pointer, token);
        match item.map(|item| &item.content) {
            None => self.found.push(self.pointer.clone()),
            Some(Content::Object(object)) => self.object(object),
            Some(Content::Array(array)) => {
                let surplus = self.surplus(array);
                for (index, element) in array.elements.iter().enumerate() {
                    self.below(&index.to_string(), Some(&element.item).filter(|_| !surplus.contains(&index)));
                }
            }
            Some(Content::Scalar(_) | Content::Incremented { .. }) => {}
        }
        self.pointer.truncate(parent);
    }

    fn surplus(&self, array: &Array) -> BTreeSet<usize> {
        let [kept, other] = &self.repeat.0;
        let mut surplus = BTreeSet::new();
        for (attempt, rival, yields) in [(other, kept, true), (kept, other, false)] {
            let is_own = |element: &Element| insertions(element).iter().all(|id| attempt.inserted.contains(id));
            if !array.elements.iter().any(is_own) {
                continue;
            }
            let stands_in = |id: &Id| {
                let lacked = attempt.is_difference && rival.is_difference && self.history.sees(&rival.stamp.clock, *id);
                if rival.inserted.contains(id) { yields } else { lacked }
            };
            let mut equals: BTreeMap<String, usize> = BTreeMap::new();
            for (_, element) in array.elements.iter().enumerate().filter(|(index, _)| !surplus.contains(index)) {
                let ids = insertions(element);
                if ids.iter().any(stands_in) && !ids.iter().any(|id| self.history.sees(&attempt.stamp.clock, *id)) {
                    *equals.entry(text(element)).or_default() += 1;
                }
            }
            for (index, element) in array.elements.iter().enumerate().filter(|(_, element)| is_own(element)) {
                if let Some(left) = equals.get_mut(&text(element)).filter(|left| **left > 0) {
                    *left -= 1;
                    surplus.insert(index);
                }
            }
        }
        surplus
    }
}

fn insertions(element: &Element) -> &[Id] {
    if let Origin::Stored(seat) = &element.origin { &seat.insertions } else { &[] }
}

fn text(element: &Element) -> String {
    Value::to_string(&element.item.value())
}
