//! Describes late changes by the fields that they have written, for the lists of unplaced edits and refused changes.
//!
//! A field is a JSON pointer. It ends at the first array, because indexes would not stay valid.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::old_log::{LateChange, OldLog};
use crate::documents::automerge::format::Literal;
use crate::documents::automerge::read::Shown;
use crate::documents::automerge::state::DocumentState;
use crate::documents::automerge::trees::{Layout, Serial, TreeRef};
use crate::documents::{exact, pointer_push};

/// What some changes have added to counters and to the ends of arrays, by JSON pointer. Leaves store it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Additions {
    /// The net amount added to each counter; negative for a decrease.
    pub amounts: BTreeMap<String, i64>,
    /// The elements appended to each array, in order.
    #[serde(deserialize_with = "exact::arrays")]
    pub elements: BTreeMap<String, Vec<Value>>,
    /// The actor and sequence number of the first change. A document that holds it has some of the additions already.
    pub first: (Vec<u8>, u64),
}

/// Sorts the effects of late changes by field.
#[derive(Default)]
struct FieldEffects {
    amounts: BTreeMap<String, i64>,
    /// The lists in which only new elements were written.
    lists: BTreeMap<String, Serial>,
    /// The fields that were set or removed. Their final value counts, and no addition inside them.
    written: BTreeSet<String>,
}

impl Additions {
    /// What the late changes have only added to. `None` if there is nothing.
    pub(crate) fn from_log(old: &OldLog) -> Option<Self> {
        let mut effects = FieldEffects::default();
        for change in old.changes() {
            effects.add_change(old, change);
        }

        let FieldEffects { mut amounts, mut lists, written } = effects;
        amounts.retain(|field, _| !is_within(field, &written));
        lists.retain(|field, _| !is_within(field, &written));
        let elements: BTreeMap<_, _> =
            lists.into_iter().filter_map(|(field, list)| Some((field, appended(old, list)?))).collect();

        if amounts.is_empty() && elements.is_empty() {
            return None;
        }
        let first = old.changes().first()?;
        Some(Self { amounts, elements, first: (first.actor().to_vec(), first.seq()) })
    }
}

impl FieldEffects {
    fn add_change(&mut self, old: &OldLog, change: &LateChange) {
        let tree = old.tree();
        if change.created.is_some() {
            *self = Self::default();
        }

        for &value in &change.added {
            if let Literal::Counter(by) = tree.literal(value) {
                self.add(old, value, Some(by));
            } else if tree.literal(value) != Literal::Map || locate(tree, value).1.is_some() {
                // A new object in a field counts by its own fields, which may be counters.
                self.add(old, value, None);
            }
        }
        for &(counter, by) in &change.increments {
            self.add(old, counter, Some(by));
        }
        for &value in &change.overwritten {
            self.add(old, value, None);
        }
    }

    /// Records a write, which has an `amount` if it is an increment.
    fn add(&mut self, old: &OldLog, serial: Serial, amount: Option<i64>) {
        let tree = old.tree();
        match (locate(tree, serial), amount) {
            ((field, Some(element)), _) if tree.is_value(element) && old.change_of(element).is_some() => {
                self.lists.insert(field, tree.container(element));
            }
            ((field, None), Some(amount)) => {
                let sum = self.amounts.entry(field).or_default();
                *sum = sum.saturating_add(amount);
            }
            ((field, _), _) => {
                self.written.insert(field);
            }
        }
    }
}

/// The outermost fields that a change has written or removed.
pub(super) fn written_by(old: &OldLog, change: &LateChange) -> BTreeSet<String> {
    let mut fields = BTreeSet::new();
    for serial in change.overwritten.iter().copied().chain(change.written()) {
        let (field, _) = locate(old.tree(), serial);
        if !is_within(&field, &fields) {
            fields.insert(field);
        }
    }
    fields
}

/// Like [`written_by`], without the fields that read the same in both documents.
pub(super) fn differing(old: &OldLog, change: &LateChange, present: &DocumentState) -> BTreeSet<String> {
    let mut fields = written_by(old, change);
    fields.retain(|field| old.state().value_at(field) != present.value_at(field));
    fields
}

/// The late elements of a list. `None` if one was inserted before an earlier element.
fn appended(old: &OldLog, list: Serial) -> Option<Vec<Value>> {
    let tree = old.tree();
    let layout = Layout::new(tree, &[list]);
    let mut elements = Vec::new();
    let mut last_insertion: Option<&LateChange> = None;
    for index in 0..layout.len() {
        let slots = layout.slots(index);
        let has_seen_it = |change: &LateChange| old.state().history.sees(&change.stamp.clock, tree.id(slots[0]));
        if let Some(change) = slots.iter().find_map(|slot| old.change_of(*slot)) {
            elements.push(Shown::from_slots(tree, &slots)?.value());
            last_insertion = Some(change);
        } else if last_insertion.is_some_and(has_seen_it) {
            return None;
        }
    }
    Some(elements)
}

/// The field around a value or marker. If that is an array, also the position in it that leads there.
fn locate(tree: TreeRef<'_>, serial: Serial) -> (String, Option<Serial>) {
    let around = tree.ancestors(serial).filter(|container| tree.is_value(*container));
    let path: Vec<Serial> = std::iter::once(serial).chain(around).map(|value| tree.slot_of(value)).collect();

    let mut field = String::new();
    for slot in path.into_iter().rev() {
        if tree.is_position(slot) {
            return (field, Some(slot));
        }
        pointer_push(&mut field, tree.name(slot));
    }
    (field, None)
}

/// Whether a field is one of these, or lies inside one.
fn is_within(field: &str, fields: &BTreeSet<String>) -> bool {
    fields.contains(field) || field.match_indices('/').any(|(end, _)| fields.contains(&field[..end]))
}
