//! Carries concurrent writes over to moved array elements.
//!
//! Automerge expresses a move as a delete and an insert, which would lose writes to the deleted element.

use std::collections::{BTreeMap, BTreeSet};

use automerge::legacy::{ObjectId, OpId, OpType};
use automerge::transaction::{Transactable, Transaction};
use automerge::{ActorId, Automerge, ChangeHash, ExpandedChange, ObjId, ObjType, PatchLog, Prop, ReadDoc, ValueRef};
use serde_json::Value;

use super::joined::id_of;
use super::{align, counters, read, refill};
use crate::documents::json::pointer_push;
use crate::documents::{Conflict, ConflictValue};

/// Move detection stops after reading this many elements.
const ELEMENTS_MAX: usize = 500_000;

#[derive(Clone, Debug)]
pub(super) struct Move {
    pub(super) from: OpId,
    pub(super) to: OpId,
    before: Value,
}

#[derive(Default)]
struct Changed<'a> {
    deleted: BTreeSet<&'a OpId>,
    inserted: BTreeSet<OpId>,
}

/// A deleted element: change index, id and value.
type DeletedElement = (usize, OpId, Value);

pub(super) struct Moves<'a> {
    doc: &'a Automerge,
    /// A lazy clone for historical reads.
    copy: Option<Automerge>,
    elements_read: usize,
    /// Deleted elements per list, which a later change may reinsert.
    gone: BTreeMap<(u64, ActorId), Vec<DeletedElement>>,
}

impl<'a> Moves<'a> {
    pub(super) fn new(doc: &'a Automerge) -> Self {
        Self { doc, copy: None, elements_read: 0, gone: BTreeMap::new() }
    }

    /// `has_seen` tests whether an index is an ancestor of `change`.
    pub(super) fn of(&mut self, index: usize, change: &ExpandedChange, has_seen: impl Fn(usize) -> bool) -> Vec<Move> {
        let mut lists: BTreeMap<(u64, ActorId), Changed<'_>> = BTreeMap::new();
        for (number, op) in change.operations.iter().enumerate() {
            let ObjectId::Id(OpId(counter, actor)) = &op.obj else { continue };
            if *counter >= change.start_op.get() || op.key.is_map_key() {
                continue;
            }
            let Changed { deleted, inserted } = lists.entry((*counter, actor.clone())).or_default();
            if matches!(op.action, OpType::Delete) {
                deleted.extend(op.pred.iter());
            } else if op.insert {
                inserted.insert(id_of(change, number));
            }
        }
        let Some(hash) = change.hash else { return Vec::new() };
        let mut moves = Vec::new();
        for (list, Changed { deleted, inserted }) in lists {
            if self.elements_read > ELEMENTS_MAX {
                break;
            }
            let id = ObjId::Id(list.0, list.1.clone(), 0);
            let mut before = self.elements(&change.deps, &id);
            before.retain(|(id, _)| deleted.contains(id));
            let gone = self.gone.remove(&list).unwrap_or_default();
            let (known, mut later): (Vec<_>, Vec<_>) = gone.into_iter().partition(|(by, ..)| has_seen(*by));
            before.extend(known.into_iter().map(|(_, id, value)| (id, value)));
            let mut after = if inserted.is_empty() { Vec::new() } else { self.elements(&[hash], &id) };
            after.retain(|(id, _)| inserted.contains(id));
            let first = moves.len();
            for (from, before) in pair(before, after, &mut moves) {
                // Earlier moves can leave copies of an object, of which an edit deletes all but one.
                let is_copy = |moved: &&Move| before.is_object() && moved.before == before;
                match moves.get(first..).unwrap_or_default().iter().find(is_copy).map(|moved| moved.to.clone()) {
                    Some(to) => moves.push(Move { from, to, before }),
                    None => later.push((index, from, before)),
                }
            }
            self.gone.insert(list, later);
        }
        moves
    }

    /// The values at `heads` of elements moved more than once.
    pub(super) fn common(&mut self, heads: &[ChangeHash], moves: &[Move]) -> BTreeMap<OpId, Value> {
        let (mut once, mut again) = (BTreeSet::new(), BTreeSet::new());
        for Move { from, .. } in moves {
            if !once.insert(from) {
                again.insert(from);
            }
        }
        if again.is_empty() {
            return BTreeMap::new();
        }
        let Some(then) = self.at(heads) else { return BTreeMap::new() };
        let common = again.into_iter().filter_map(|id| Some((id.clone(), value(&then, id)?))).collect();
        then.rollback();
        common
    }

    /// The caller must roll back.
    fn at(&mut self, heads: &[ChangeHash]) -> Option<Transaction<'_>> {
        let copy = self.copy.get_or_insert_with(|| self.doc.clone());
        copy.transaction_at(PatchLog::null(), heads).ok()
    }

    fn elements(&mut self, heads: &[ChangeHash], list: &ObjId) -> Vec<(OpId, Value)> {
        let Some(then) = self.at(heads) else { return Vec::new() };
        let ids = then.list_range(list, ..).filter_map(|item| operation(&item.id()));
        let elements: Vec<_> = ids.zip(read::list(&then, list, 0).unwrap_or_default()).collect();
        then.rollback();
        self.elements_read += elements.len();
        elements
    }
}

/// Pairs by equality, then identity. Returns the unpaired rest of `before`.
fn pair(before: Vec<(OpId, Value)>, mut after: Vec<(OpId, Value)>, moves: &mut Vec<Move>) -> Vec<(OpId, Value)> {
    let mut places: BTreeMap<String, Vec<OpId>> = BTreeMap::new();
    for (id, value) in after.iter().rev() {
        places.entry(value.to_string()).or_default().push(id.clone());
    }
    let mut changed = Vec::new();
    for (from, before) in before {
        match places.get_mut(&before.to_string()).and_then(Vec::pop) {
            Some(to) => moves.push(Move { from, to, before }),
            None => changed.push((from, before)),
        }
    }
    let left: BTreeSet<OpId> = places.into_values().flatten().collect();
    after.retain(|(id, _)| left.contains(id));
    let mut gone = Vec::new();
    for (from, before) in changed {
        match after.iter().position(|(_, after)| align::has_same_identity(&before, after)) {
            Some(index) => moves.push(Move { from, to: after.swap_remove(index).0, before }),
            None => gone.push((from, before)),
        }
    }
    gone
}

/// Merges concurrent writes into moved elements and removes duplicates. Returns the conflicts, or `None` if nothing
/// changed.
pub(super) fn carry(
    doc: &mut Automerge,
    moves: &[Move],
    common: &BTreeMap<OpId, Value>,
    representative: impl Fn(&OpId) -> OpId,
) -> Option<Vec<Conflict>> {
    if moves.is_empty() {
        return None;
    }
    let mut moved: BTreeMap<OpId, Moved<'_>> = BTreeMap::new();
    for Move { from, to, before } in moves {
        let entry = moved.entry(representative(from)).or_insert_with(|| Moved {
            before: Vec::new(),
            common: common.get(from).unwrap_or(before),
            to: BTreeSet::new(),
        });
        entry.before.push(before);
        entry.to.insert(representative(to));
    }
    let mut places = Places::of(doc);
    let mut conflicts = Vec::new();
    let mut is_changed = false;
    for (from, Moved { before, common, .. }) in &moved {
        let mut ends = ends_of(from, &moved).into_iter().filter(|end| places.0.contains_key(end));
        let (Some(here), others) = (ends.next(), ends.collect::<Vec<_>>()) else { continue };
        // Writes that a move has seen are already in its copy, and may be overwritten there.
        for other in others.iter().chain([from]) {
            let is_copy = other != from;
            let (Some(theirs), Some(ours)) = (value(doc, other), value(doc, &here)) else { continue };
            if is_copy {
                is_changed = true;
                places.remove(doc, other);
            }
            let before = if is_copy { (*common).clone() } else { seen(&theirs, before) };
            if theirs == before {
                continue;
            }
            let mut counters = counters::within(doc, &object(&here));
            counters.extend(counters::within(doc, &object(other)));
            if theirs == ours && counters.is_empty() {
                continue;
            }
            is_changed = true;
            let mut merging = ThreeWayMerge { pointer: String::new(), disputes: Vec::new(), counters };
            let merged = merging.merge(&before, &theirs, &ours);
            if merged != ours && !refill(doc, &here, &ours, &merged) {
                continue;
            }
            let place = places.pointer(&here);
            conflicts.extend(merging.disputes.into_iter().map(|(pointer, ours, theirs)| Conflict {
                pointer: format!("{place}{pointer}"),
                values: vec![
                    ConflictValue { value: ours, node: read::author(&object(&here)) },
                    ConflictValue { value: theirs, node: read::author(&object(other)) },
                ],
            }));
        }
    }
    is_changed.then_some(conflicts)
}

struct Moved<'a> {
    /// The value before each move.
    before: Vec<&'a Value>,
    /// The value before all moves.
    common: &'a Value,
    to: BTreeSet<OpId>,
}

/// The merge base: each field's latest version that a move has seen.
fn seen(now: &Value, before: &[&Value]) -> Value {
    let Some(first) = before.first().filter(|_| !before.contains(&now)) else { return now.clone() };
    let (Value::Object(now), Value::Object(first)) = (now, first) else { return (*first).clone() };
    let mut seen = first.clone();
    for key in first.keys().chain(now.keys()) {
        let versions: Vec<&Value> = before.iter().filter_map(|before| before.get(key)).collect();
        match now.get(key) {
            None if versions.len() < before.len() => drop(seen.remove(key)),
            Some(now) if !versions.is_empty() => drop(seen.insert(key.clone(), self::seen(now, &versions))),
            _ => {}
        }
    }
    Value::Object(seen)
}

/// Final destinations; several after concurrent moves.
fn ends_of(from: &OpId, moved: &BTreeMap<OpId, Moved<'_>>) -> BTreeSet<OpId> {
    let (mut ends, mut seen) = (BTreeSet::new(), BTreeSet::new());
    let mut next = vec![from.clone()];
    while let Some(id) = next.pop() {
        if !seen.insert(id.clone()) {
            continue;
        }
        match moved.get(&id) {
            Some(Moved { to, .. }) => next.extend(to.iter().cloned()),
            None => drop(ends.insert(id)),
        }
    }
    ends
}

fn refill(doc: &mut Automerge, id: &OpId, ours: &Value, merged: &Value) -> bool {
    doc.set_actor(id.1.clone());
    let mut tx = doc.transaction();
    if refill::refill(&mut tx, &object(id), ours, merged).is_err() {
        tx.rollback();
        return false;
    }
    tx.commit();
    true
}

/// Each visible object's parent and position.
struct Places(BTreeMap<OpId, (Option<OpId>, Prop)>);

impl Places {
    fn of(doc: &Automerge) -> Self {
        let mut places = BTreeMap::new();
        let mut next = vec![(ObjId::Root, ObjType::Map)];
        while let Some((container, kind)) = next.pop() {
            let within: Vec<(ObjId, Prop, Option<ObjType>)> = if kind == ObjType::List {
                let items = doc.list_range(&container, ..).enumerate();
                items.map(|(at, item)| (item.id(), Prop::Seq(at), kind_of(&item.value))).collect()
            } else {
                let items = doc.map_range(&container, ..);
                items.map(|item| (item.id(), Prop::Map(item.key.to_string()), kind_of(&item.value))).collect()
            };
            for (id, prop, kind) in within {
                if let (Some(kind), Some(operation)) = (kind, operation(&id)) {
                    places.insert(operation, (self::operation(&container), prop));
                    next.push((id, kind));
                }
            }
        }
        Self(places)
    }

    fn pointer(&self, id: &OpId) -> String {
        let mut tokens = Vec::new();
        let mut next = self.0.get(id);
        while let Some((container, prop)) = next {
            tokens.push(match prop {
                Prop::Map(key) => key.clone(),
                Prop::Seq(index) => index.to_string(),
            });
            next = container.as_ref().and_then(|container| self.0.get(container));
        }
        tokens.reverse();
        let mut pointer = String::new();
        tokens.iter().for_each(|token| pointer_push(&mut pointer, token));
        pointer
    }

    fn remove(&mut self, doc: &mut Automerge, id: &OpId) {
        let Some((Some(list), Prop::Seq(index))) = self.0.remove(id) else { return };
        doc.set_actor(id.1.clone());
        let mut tx = doc.transaction();
        if tx.delete(object(&list), index).is_err() {
            tx.rollback();
            return;
        }
        tx.commit();
        for (container, prop) in self.0.values_mut() {
            if let (true, Prop::Seq(at)) = (container.as_ref() == Some(&list), prop)
                && *at > index
            {
                *at -= 1;
            }
        }
    }
}

fn kind_of(value: &ValueRef<'_>) -> Option<ObjType> {
    if let ValueRef::Object(kind) = value { Some(*kind) } else { None }
}

fn object(OpId(counter, actor): &OpId) -> ObjId {
    ObjId::Id(*counter, actor.clone(), 0)
}

fn value(doc: &impl ReadDoc, id: &OpId) -> Option<Value> {
    let id = &object(id);
    match doc.object_type(id).ok()? {
        ObjType::Map | ObjType::Table => read::map(doc, std::slice::from_ref(id), 0).ok().map(Value::Object),
        ObjType::List => read::list(doc, id, 0).ok().map(Value::Array),
        ObjType::Text => None,
    }
}

fn operation(id: &ObjId) -> Option<OpId> {
    match id {
        ObjId::Root => None,
        ObjId::Id(counter, actor, _) => Some(OpId(*counter, actor.clone())),
    }
}

struct ThreeWayMerge {
    pointer: String,
    /// Conflicts: pointer, ours (which wins) and theirs.
    disputes: Vec<(String, Value, Value)>,
    counters: BTreeSet<String>,
}

impl ThreeWayMerge {
    fn merge(&mut self, before: &Value, theirs: &Value, ours: &Value) -> Value {
        if theirs == before {
            return ours.clone();
        }
        if ours == before {
            return theirs.clone();
        }
        if self.counters.contains(&self.pointer)
            && let (Some(before), Some(theirs), Some(ours)) = (before.as_i64(), theirs.as_i64(), ours.as_i64())
        {
            return ours.saturating_add(theirs.saturating_sub(before)).into();
        }
        if theirs == ours && !self.counters.iter().any(|counter| counter.starts_with(&self.pointer)) {
            return ours.clone();
        }
        let (Value::Object(before), Value::Object(theirs), Value::Object(fields)) = (before, theirs, ours) else {
            self.disputes.push((self.pointer.clone(), ours.clone(), theirs.clone()));
            return ours.clone();
        };
        let mut merged = fields.clone();
        for key in before.keys().filter(|key| !theirs.contains_key(*key) && before.get(*key) == fields.get(*key)) {
            merged.remove(key);
        }
        for (key, theirs) in theirs.iter().filter(|(key, theirs)| before.get(*key) != Some(*theirs)) {
            let value = match (fields.get(key), before.get(key)) {
                (None, _) => theirs.clone(),
                (Some(ours), before) => {
                    let parent = self.pointer.len();
                    pointer_push(&mut self.pointer, key);
                    let value = self.merge(before.unwrap_or(&Value::Null), theirs, ours);
                    self.pointer.truncate(parent);
                    value
                }
            };
            merged.insert(key.clone(), value);
        }
        Value::Object(merged)
    }
}
