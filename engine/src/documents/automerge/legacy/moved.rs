//! Carries concurrent writes over to moved array elements.
//!
//! Automerge expresses a move as a delete and an insert, which would lose writes to the deleted element.
//! [`MoveSearch`] guesses which deletes and inserts were moves. [`carry`] then merges what was written to the deleted
//! element ("theirs", as in Git) into the inserted one ("ours").
//!
//! This must stay exactly what [release 0.1.0](super) did, or stored documents would change their values.
//!
//! For example, A moves the element `{"n": 1}` while B sets its `n` to 2. Automerge shows only A's inserted copy.
//! A three-way merge of `before` (1), theirs (2) and ours (1) gives that copy the 2.
//!
//! Call [`MoveSearch::find_in`] for each change in order, then [`MoveSearch::common`], and then [`carry`].

use std::collections::{BTreeMap, BTreeSet};

use automerge::legacy::{ObjectId, OpId, OpType};
use automerge::transaction::{Transactable, Transaction};
use automerge::{ActorId, Automerge, ChangeHash, ExpandedChange, ObjId, ObjType, PatchLog, Prop, ReadDoc, ValueRef};
use serde_json::Value;

use super::{align, counters, read, refill};
use crate::documents::json::pointer_push;
use crate::documents::{Conflict, ConflictValue};

/// Move detection stops after reading this many elements.
const ELEMENTS_MAX: usize = 500_000;

/// The deleted element `from`, and the inserted element `to` that is taken to be the same one.
#[derive(Clone, Debug)]
pub(super) struct Move {
    pub(super) from: OpId,
    pub(super) to: OpId,
    /// The element's value as the author of the move saw it.
    before: Value,
}

/// The counter and actor of the operation that created a list.
type ListId = (u64, ActorId);

/// The elements that one change has deleted from one list, and inserted into it.
#[derive(Default)]
struct ChangedList<'a> {
    deleted: BTreeSet<&'a OpId>,
    inserted: BTreeSet<OpId>,
}

struct DeletedElement {
    /// The index of the change that deleted it.
    by: usize,
    id: OpId,
    value: Value,
}

/// Finds the moves in a sequence of changes.
pub(super) struct MoveSearch<'a> {
    doc: &'a Automerge,
    /// A lazy clone for historical reads.
    copy: Option<Automerge>,
    elements_read: usize,
    /// Deleted elements per list, which a later change may reinsert.
    gone: BTreeMap<ListId, Vec<DeletedElement>>,
}

impl<'a> MoveSearch<'a> {
    pub(super) fn new(doc: &'a Automerge) -> Self {
        Self { doc, copy: None, elements_read: 0, gone: BTreeMap::new() }
    }

    /// The moves that the change at `index` completes. `has_seen` tests whether an index is one of its ancestors.
    pub(super) fn find_in(
        &mut self,
        index: usize,
        change: &ExpandedChange,
        has_seen: impl Fn(usize) -> bool,
    ) -> Vec<Move> {
        let Some(hash) = change.hash else { return Vec::new() };
        let mut moves = Vec::new();
        for (list, ChangedList { deleted, inserted }) in changed_lists(change) {
            if self.elements_read > ELEMENTS_MAX {
                break;
            }
            let id = ObjId::Id(list.0, list.1.clone(), 0);

            // A move starts with an element that this change or one of its ancestors has deleted.
            let mut sources = self.elements(&change.deps, &id);
            sources.retain(|(id, _)| deleted.contains(id));
            let mut still_gone = Vec::new();
            for element in self.gone.remove(&list).unwrap_or_default() {
                if has_seen(element.by) {
                    sources.push((element.id, element.value));
                } else {
                    still_gone.push(element);
                }
            }

            let mut destinations = if inserted.is_empty() { Vec::new() } else { self.elements(&[hash], &id) };
            destinations.retain(|(id, _)| inserted.contains(id));

            let first_of_list = moves.len();
            let unpaired = pair(sources, destinations, &mut moves);
            for (from, before) in unpaired {
                // Earlier moves can leave copies of an object, of which an edit deletes all but one. A deleted copy
                // therefore counts as moved to where an equal object has gone.
                let moved_copy =
                    moves[first_of_list..].iter().find(|moved| before.is_object() && moved.before == before);
                match moved_copy.map(|moved| moved.to.clone()) {
                    Some(to) => moves.push(Move { from, to, before }),
                    None => still_gone.push(DeletedElement { by: index, id: from, value: before }),
                }
            }
            self.gone.insert(list, still_gone);
        }
        moves
    }

    /// The values at `heads` of the elements that were moved more than once. Each is the base for merging its copies.
    pub(super) fn common(&mut self, heads: &[ChangeHash], moves: &[Move]) -> BTreeMap<OpId, Value> {
        let mut once = BTreeSet::new();
        let mut again = BTreeSet::new();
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

    /// Opens the document as it was at `heads`. The caller must roll back.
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

/// What a change does to each list that existed before it.
fn changed_lists(change: &ExpandedChange) -> BTreeMap<ListId, ChangedList<'_>> {
    let mut lists: BTreeMap<ListId, ChangedList<'_>> = BTreeMap::new();
    for (number, op) in change.operations.iter().enumerate() {
        let ObjectId::Id(OpId(counter, actor)) = &op.obj else { continue };
        if *counter >= change.start_op.get() || op.key.is_map_key() {
            continue;
        }

        let ChangedList { deleted, inserted } = lists.entry((*counter, actor.clone())).or_default();
        if matches!(op.action, OpType::Delete) {
            deleted.extend(op.pred.iter());
        } else if op.insert {
            inserted.insert(id_of(change, number));
        }
    }
    lists
}

/// Pairs deleted elements with inserted ones, and adds each pair to `moves`. Returns the
/// deleted elements that have no partner.
fn pair(deleted: Vec<(OpId, Value)>, mut inserted: Vec<(OpId, Value)>, moves: &mut Vec<Move>) -> Vec<(OpId, Value)> {
    // Pair equal values first. The ids are stacked in reverse, so that `pop` takes them in list order.
    let mut inserted_by_json: BTreeMap<String, Vec<OpId>> = BTreeMap::new();
    for (id, value) in inserted.iter().rev() {
        inserted_by_json.entry(value.to_string()).or_default().push(id.clone());
    }
    let mut without_equal = Vec::new();
    for (from, before) in deleted {
        match inserted_by_json.get_mut(&before.to_string()).and_then(Vec::pop) {
            Some(to) => moves.push(Move { from, to, before }),
            None => without_equal.push((from, before)),
        }
    }

    // Among the rest, an element may have been edited as it moved.
    let unpaired: BTreeSet<OpId> = inserted_by_json.into_values().flatten().collect();
    inserted.retain(|(id, _)| unpaired.contains(id));
    let mut gone = Vec::new();
    for (from, before) in without_equal {
        match inserted.iter().position(|(_, after)| align::has_same_identity(&before, after)) {
            Some(index) => moves.push(Move { from, to: inserted.swap_remove(index).0, before }),
            None => gone.push((from, before)),
        }
    }
    gone
}

/// Merges concurrent writes into moved elements and removes duplicates. Returns the conflicts, or `None` if nothing
/// changed.
///
/// `common` comes from [`MoveSearch::common`]. `representative` maps equal concurrent operations to the one that `doc`
/// has.
pub(super) fn carry(
    doc: &mut Automerge,
    moves: &[Move],
    common: &BTreeMap<OpId, Value>,
    representative: impl Fn(&OpId) -> OpId,
) -> Option<Vec<Conflict>> {
    if moves.is_empty() {
        return None;
    }

    let mut moved: BTreeMap<OpId, ElementMoves<'_>> = BTreeMap::new();
    for Move { from, to, before } in moves {
        let entry = moved.entry(representative(from)).or_insert_with(|| ElementMoves {
            before: Vec::new(),
            common: common.get(from).unwrap_or(before),
            to: BTreeSet::new(),
        });
        entry.before.push(before);
        entry.to.insert(representative(to));
    }

    let mut carrier =
        Carrier { locations: Locations::from_document(doc), doc, conflicts: Vec::new(), is_changed: false };
    for (from, element) in &moved {
        // The visible destination with the lowest id survives. It absorbs the others, and then the original.
        let mut destinations = final_destinations(from, &moved);
        destinations.retain(|id| carrier.locations.0.contains_key(id));
        let Some(survivor) = destinations.pop_first() else { continue };

        for duplicate in destinations.iter().chain([from]) {
            carrier.absorb(&survivor, duplicate, from, element);
        }
    }
    carrier.is_changed.then_some(carrier.conflicts)
}

/// The document that [`carry`] edits, and the results so far.
struct Carrier<'a> {
    doc: &'a mut Automerge,
    locations: Locations,
    conflicts: Vec<Conflict>,
    is_changed: bool,
}

impl Carrier<'_> {
    /// Merges `other` into `survivor`. It is either the deleted `original` or a copy that a concurrent move has made.
    fn absorb(&mut self, survivor: &OpId, other: &OpId, original: &OpId, element: &ElementMoves<'_>) {
        let Some(theirs) = value(&*self.doc, other) else { return };
        let Some(ours) = value(&*self.doc, survivor) else { return };

        let is_copy = other != original;
        if is_copy {
            self.is_changed = true;
            self.locations.remove(self.doc, other);
        }

        // Writes that a move has seen are already in its copy, and may be overwritten there.
        let base = if is_copy { element.common.clone() } else { merge_base(&theirs, &element.before) };
        if theirs == base {
            return;
        }

        // Equal values need no merge, unless both sides have added the same amount to a counter.
        let mut counters = counters::within(&*self.doc, &object(survivor));
        counters.extend(counters::within(&*self.doc, &object(other)));
        if theirs == ours && counters.is_empty() {
            return;
        }

        self.is_changed = true;
        let mut merging = ThreeWayMerge { pointer: String::new(), disputes: Vec::new(), counters };
        let merged = merging.merge(&base, &theirs, &ours);
        if merged == ours || refill(self.doc, survivor, &ours, &merged) {
            self.report(survivor, other, merging.disputes);
        }
    }

    fn report(&mut self, survivor: &OpId, other: &OpId, disputes: Vec<Dispute>) {
        let element_pointer = self.locations.pointer(survivor);
        for Dispute { pointer, ours, theirs } in disputes {
            self.conflicts.push(Conflict {
                pointer: format!("{element_pointer}{pointer}"),
                values: vec![
                    ConflictValue { value: ours, node: read::author(&object(survivor)) },
                    ConflictValue { value: theirs, node: read::author(&object(other)) },
                ],
            });
        }
    }
}

/// All moves of one element.
struct ElementMoves<'a> {
    /// The value before each move.
    before: Vec<&'a Value>,
    /// The value before all moves.
    common: &'a Value,
    to: BTreeSet<OpId>,
}

/// The base for merging the deleted element, whose value is `now`. `before` has its value as each move saw it.
///
/// Where any move has seen a field's current value, the base has that value, so that it does not count as a new write.
/// Elsewhere it has the first version that a move saw.
fn merge_base(now: &Value, before: &[&Value]) -> Value {
    if before.contains(&now) {
        return now.clone();
    }
    let Some(first) = before.first() else { return now.clone() };
    let (Value::Object(now), Value::Object(first)) = (now, first) else { return (*first).clone() };

    let mut base = first.clone();
    for key in first.keys().chain(now.keys()) {
        let versions: Vec<&Value> = before.iter().filter_map(|before| before.get(key)).collect();
        match now.get(key) {
            // A move has already seen the field missing.
            None if versions.len() < before.len() => {
                base.remove(key);
            }
            Some(now) if !versions.is_empty() => {
                base.insert(key.clone(), merge_base(now, &versions));
            }
            _ => {}
        }
    }
    Value::Object(base)
}

/// Follows an element's moves to its final destinations. Concurrent moves give it several.
fn final_destinations(from: &OpId, moved: &BTreeMap<OpId, ElementMoves<'_>>) -> BTreeSet<OpId> {
    let mut destinations = BTreeSet::new();
    let mut seen = BTreeSet::new();
    let mut next = vec![from.clone()];
    while let Some(id) = next.pop() {
        if !seen.insert(id.clone()) {
            continue;
        }
        if let Some(ElementMoves { to, .. }) = moved.get(&id) {
            next.extend(to.iter().cloned());
        } else {
            destinations.insert(id);
        }
    }
    destinations
}

/// Changes the container `id` from `ours` to `merged`. Returns whether that has succeeded.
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
struct Locations(BTreeMap<OpId, (Option<OpId>, Prop)>);

impl Locations {
    fn from_document(doc: &Automerge) -> Self {
        let mut locations = BTreeMap::new();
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
                    locations.insert(operation, (self::operation(&container), prop));
                    next.push((id, kind));
                }
            }
        }
        Self(locations)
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

        let mut pointer = String::new();
        for token in tokens.iter().rev() {
            pointer_push(&mut pointer, token);
        }
        pointer
    }

    /// Deletes a list element from the document, and shifts the locations of the elements after it.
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
            if container.as_ref() == Some(&list)
                && let Prop::Seq(at) = prop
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

/// Merges two versions of an element. All pointers are relative to that element.
struct ThreeWayMerge {
    pointer: String,
    disputes: Vec<Dispute>,
    /// The pointers of the counters, for which the additions of both sides count.
    counters: BTreeSet<String>,
}

/// A value that both sides have changed. Ours wins.
struct Dispute {
    pointer: String,
    ours: Value,
    theirs: Value,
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
            self.disputes.push(Dispute { pointer: self.pointer.clone(), ours: ours.clone(), theirs: theirs.clone() });
            return ours.clone();
        };

        // Their removal of a field counts only if we have left that field alone.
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

pub(super) fn id_of(change: &ExpandedChange, number: usize) -> OpId {
    OpId(change.start_op.get() + number as u64, change.actor_id.clone())
}
