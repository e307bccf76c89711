//! Finishes the replays that releases 0.1.1 and 0.1.2 had left pending.
//!
//! Those releases dropped the late changes, and stored a [`LegacyEdit`] for each series of edits by one user: the
//! values before and after it. That is too little for a merge. So a field is written only if it still has its earlier
//! value, and its increments only if their counter is still there. All else is listed. Nothing creates such entries any
//! more.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::documents::lineage::{ActorBytes, EditHash, KeyHash, OperationId, ReplayRecord, Replayed, partly_replayed};
use crate::documents::replay::{Outcome, Permit, ReplayDestination, ReplayProgress, ReplayWrite, WHOLE};
use crate::documents::{AutomergeDocument, Document, Edit, Editor, IdempotencyKey, Lineage, exact, pointer_push};
use crate::replication::recovery::left_out::holds_array;
use crate::replication::recovery::losers::is_within;
use crate::time::Wall;

/// Values are JSON text.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LegacyEdit {
    /// The first and last sequence number of each actor.
    changes: BTreeMap<ActorBytes, (u64, u64)>,
    /// This node has written all the changes.
    is_own: bool,
    editor: Option<String>,
    wall: Wall,
    /// The creations of the edited document that are not late themselves.
    creations: Vec<OperationId>,
    /// `None` if the document did not exist. If both values exist, they hold only the fields that differ.
    before: Option<String>,
    after: Option<String>,
    /// By JSON pointer: the values in `before`, and the counters in `after`.
    places: BTreeMap<String, ValueChange>,
    counters: BTreeMap<String, Counter>,
    /// The changes' idempotency keys and replay records.
    recorded: ReplayRecord,
    #[serde(skip)]
    pub(super) details: Details,
}

/// What release 0.1.2 has added to a legacy edit. The fields without a comment only keep the layout.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Details {
    /// In the order in which they were made.
    increments: Vec<LateIncrement>,
    /// The edited document has expired on this node afterwards.
    has_expired: bool,
    deletes_renewable: bool,
    originals: Vec<(ActorBytes, u64)>,
    undone: Vec<(KeyHash, (ActorBytes, u64))>,
    written: BTreeMap<KeyHash, Vec<String>>,
    /// The fields in which another author's changes had lost a conflict.
    lost: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct LateIncrement {
    request: (KeyHash, EditHash),
    change: (ActorBytes, u64),
    pointer: String,
    by: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum ValueChange {
    /// The legacy edit has changed fields of an object with these ids. It has none if it is late.
    Entered(Vec<OperationId>),
    Written(Option<[u8; 8]>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Counter {
    /// The legacy edit has set it, or a value around it.
    Set,
    /// The legacy edit has added to a number with these ids.
    Shared(Vec<OperationId>),
    /// A late change had set the number, or had begun the counter.
    Started(i64),
    Begun(Vec<(ActorBytes, u64)>),
}

/// Sorts the fields of one legacy edit by what can be done with them.
struct FieldPlan<'a> {
    legacy: &'a LegacyEdit,
    document: &'a mut AutomergeDocument,
    may_set: bool,
    /// The pointers of the present conflicts. The legacy edit may not have seen them, and must not resolve them.
    conflicts: Vec<String>,
    /// The amount to add to each counter.
    amounts: BTreeMap<String, i64>,
    listed: BTreeSet<String>,
}

/// One slice of the replay of all legacy edits.
pub(super) struct LegacyReplay<'a> {
    pub(super) destination: &'a mut dyn ReplayDestination,
    /// The first legacy edit may create the document.
    pub(super) may_create: bool,
    pub(super) outcome: Outcome,
}

impl LegacyEdit {
    pub(super) fn has_increments(&self) -> bool {
        self.counters.values().any(|counter| *counter != Counter::Set)
    }

    pub(super) fn last_changes(&self) -> impl Iterator<Item = (ActorBytes, u64)> {
        self.changes.iter().map(|(actor, (_, last))| (*actor, *last))
    }

    /// Whether the part of a document's progress that `last_seq` selects reaches into this legacy edit.
    fn is_begun(&self, present: &Lineage, last_seq: fn(Replayed) -> u64) -> bool {
        self.changes.iter().any(|(actor, (first, _))| last_seq(present.progress(actor)) >= *first)
    }

    fn is_done(&self, present: &Lineage, last_seq: fn(Replayed) -> u64) -> bool {
        self.last_changes().all(|(actor, last)| last_seq(present.progress(&actor)) >= last)
    }

    /// The keys of its requests other than increments, which bring their own.
    fn joint_keys(&self) -> Vec<(KeyHash, EditHash)> {
        let increments: BTreeSet<_> = self.details.increments.iter().map(|increment| increment.request).collect();
        self.recorded.keys.iter().copied().filter(|request| !increments.contains(request)).collect()
    }

    /// The record of the legacy edit without its increments.
    fn record(&self, is_partly_listed: bool) -> ReplayRecord {
        let progress =
            |last| Replayed { fields: last, increments: 0, conflicts: if is_partly_listed { last } else { 0 } };
        let mut keys = self.joint_keys();
        if is_partly_listed {
            keys.extend(self.joint_keys().iter().map(|(key, _)| (partly_replayed(key), EditHash::default())));
        }
        ReplayRecord { changes: self.last_changes().map(|(actor, last)| (actor, progress(last))).collect(), keys }
    }
}

impl LegacyReplay<'_> {
    /// Each slice begins at the first legacy edit, and skips what the document records. `None` if the content is
    /// unusable.
    pub(super) fn run(mut self, legacy_edits: &[LegacyEdit], permit: &Permit) -> Option<ReplayProgress> {
        for legacy in legacy_edits {
            let lineage = self.destination.document()?.lineage();
            let is_done = legacy.is_done(&lineage, |done| done.increments);
            if is_done && !(legacy.is_own && legacy.is_begun(&lineage, |done| done.conflicts)) {
                continue;
            }

            let editor = legacy.editor.as_deref().and_then(Editor::new).filter(|editor| !editor.is_expiry());
            let renews = !legacy.details.has_expired;
            let by = ReplayWrite { wall: legacy.wall, editor: editor.as_ref(), renews, ..ReplayWrite::default() };
            let amounts = self.write_fields(legacy, &lineage, by)?;
            if legacy.is_own && !is_done && self.destination.document()?.exists() {
                if !self.write_increments(legacy, &amounts, &lineage, by, permit.slice_changes()) {
                    return Some(ReplayProgress::Paused);
                }
                self.write_rest(legacy, amounts, &lineage, by);
            }
        }
        Some(ReplayProgress::Done(self.outcome))
    }

    /// Writes or lists the fields of a legacy edit, and returns the amounts for its counters.
    fn write_fields(
        &mut self,
        legacy: &LegacyEdit,
        lineage: &Lineage,
        by: ReplayWrite<'_>,
    ) -> Option<BTreeMap<String, i64>> {
        let document = self.destination.document()?;
        let is_retried = legacy.joint_keys().into_iter().any(|(key, edit)| {
            document.has_applied(&Edit::Delete, None, IdempotencyKey::recorded(key, edit)) != Ok(false)
        });
        let is_new = legacy.is_own && !legacy.is_begun(lineage, |done| done.fields);
        let may_set = is_new && !is_retried && !self.outcome.listed.contains(WHOLE);

        let mut plan = FieldPlan::new(legacy, document, may_set);
        let value = plan.compare_document(lineage, self.may_create);
        let FieldPlan { amounts, mut listed, .. } = plan;
        if !legacy.is_own {
            self.outcome.awaited.extend(legacy.last_changes());
            self.outcome
                .awaited_fields
                .extend(listed.iter().chain(amounts.keys()).chain(&legacy.details.lost).cloned());
            return Some(BTreeMap::new());
        }

        // If an earlier replay has written all fields, the cluster has changed those that differ now.
        if legacy.is_done(lineage, |done| done.fields) && !legacy.is_begun(lineage, |done| done.conflicts) {
            listed.retain(|field| legacy.counters.keys().any(|counter| is_within(counter, field)));
        }
        if is_new && let Some(value) = value {
            let record = legacy.record(!listed.is_empty());
            self.write(&Edit::Put(value), ReplayWrite { record: Some(&record), ..by }, WHOLE);
        }
        self.outcome.listed.extend(listed);
        Some(amounts)
    }

    /// Writes up to `room` single increments, each under its own key. Returns whether that was all.
    fn write_increments(
        &mut self,
        legacy: &LegacyEdit,
        amounts: &BTreeMap<String, i64>,
        lineage: &Lineage,
        by: ReplayWrite<'_>,
        room: usize,
    ) -> bool {
        let mut due =
            legacy.details.increments.iter().filter(|LateIncrement { change: (actor, seq), pointer, .. }| {
                amounts.contains_key(pointer) && lineage.progress(actor).increments < *seq
            });

        let mut record = ReplayRecord::default();
        let mut are_written = true;
        for LateIncrement { request: (key, edit), change: (actor, seq), pointer, by: amount } in due.by_ref().take(room)
        {
            let increment = Edit::Increment { pointer: pointer.clone(), by: *amount };
            let key = Some(IdempotencyKey::recorded(*key, *edit));
            are_written &= self.write(&increment, ReplayWrite { key, ..by }, pointer);
            record.add_progress([(*actor, Replayed { increments: *seq, ..Replayed::default() })]);
        }

        // After a refusal, the next slice would not know of it, so the rest is listed now.
        if !are_written {
            self.outcome.listed.extend(due.by_ref().map(|increment| increment.pointer.clone()));
        }
        due.next().is_none()
            || !self.write(&Edit::MergePatch(json!({})), ReplayWrite { record: Some(&record), ..by }, WHOLE)
    }

    /// Adds what the single increments do not explain, and records the whole legacy edit.
    fn write_rest(
        &mut self,
        legacy: &LegacyEdit,
        mut amounts: BTreeMap<String, i64>,
        lineage: &Lineage,
        by: ReplayWrite<'_>,
    ) {
        for LateIncrement { pointer, by, .. } in &legacy.details.increments {
            amounts.entry(pointer.clone()).and_modify(|amount| *amount = amount.wrapping_sub(*by));
        }
        for (pointer, amount) in amounts.into_iter().filter(|(_, amount)| *amount != 0) {
            // Another copy of this disk has added an unknown part of the sum.
            if legacy.is_begun(lineage, |done| done.increments) {
                self.outcome.listed.insert(pointer);
                continue;
            }
            let name = postcard::to_vec(&(&legacy.changes, &pointer)).expect("the map has a known length");
            let increment = Edit::Increment { pointer: pointer.clone(), by: amount };
            self.write(&increment, ReplayWrite { key: Some(IdempotencyKey::new(&name)), ..by }, &pointer);
        }

        let mut record = ReplayRecord { changes: legacy.recorded.changes.clone(), keys: Vec::new() };
        for (actor, progress) in legacy.record(!self.outcome.listed.is_empty()).changes {
            record.add_progress([(actor, Replayed { increments: progress.fields, ..progress })]);
        }
        self.write(&Edit::MergePatch(json!({})), ReplayWrite { record: Some(&record), renews: false, ..by }, WHOLE);
    }

    /// Lists `field` if the edit is refused.
    fn write(&mut self, edit: &Edit, by: ReplayWrite<'_>, field: &str) -> bool {
        let is_written = self.destination.write(edit, by);
        self.outcome.has_written |= is_written;
        if !is_written {
            self.outcome.listed.insert(field.to_owned());
        }
        is_written
    }
}

impl<'a> FieldPlan<'a> {
    fn new(legacy: &'a LegacyEdit, document: &'a mut AutomergeDocument, may_set: bool) -> Self {
        let conflicts = document.conflicts().into_iter().map(|conflict| conflict.pointer).collect();
        Self { legacy, document, may_set, conflicts, amounts: BTreeMap::new(), listed: BTreeSet::new() }
    }

    /// Returns the value to write, if the legacy edit has edited this document.
    fn compare_document(&mut self, lineage: &Lineage, may_create: bool) -> Option<Value> {
        let legacy = self.legacy;
        let [before, after] = [&legacy.before, &legacy.after].map(|json| exact::object(json.as_ref()?));
        let has_expired_creation = legacy.details.has_expired && legacy.creations.is_empty();
        if (before.is_none() && after.is_none()) || has_expired_creation {
            return None;
        }

        let exists = self.document.exists();
        let is_same = legacy.creations.is_empty() || legacy.creations.iter().any(|id| lineage.creations.contains(id));
        let fits = if exists { is_same } else { may_create && self.may_set && before.is_none() };
        match after {
            Some(after) if fits => {
                let mut value = if exists { self.document.value() } else { json!({}) };
                self.compare_fields(WHOLE, &before.unwrap_or_default(), &after, value.as_object_mut()?);
                Some(value)
            }
            Some(_) | None => {
                self.listed.insert(WHOLE.to_owned());
                None
            }
        }
    }

    fn compare_fields(
        &mut self,
        at: &str,
        before: &Map<String, Value>,
        after: &Map<String, Value>,
        present: &mut Map<String, Value>,
    ) {
        for name in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            let mut pointer = at.to_owned();
            pointer_push(&mut pointer, name);
            let [before, after] = [before, after].map(|fields| fields.get(name));
            let has_conflict = self.conflicts.iter().any(|conflict| is_within(conflict, &pointer));
            let may_set = self.may_set && before == present.get(name) && !has_conflict;

            // A new object is filled field by field, because it may hold counters.
            if may_set && before.is_none() && after.is_some_and(Value::is_object) {
                present.insert(name.clone(), json!({}));
            }

            if let (Some(Value::Object(after)), Some(Value::Object(inner))) = (after, present.get_mut(name))
                && self.is_same_object(&pointer)
            {
                self.compare_fields(&pointer, before.and_then(Value::as_object).unwrap_or(&Map::new()), after, inner);
            } else if self.legacy.counters.get(&pointer).is_some_and(|counter| *counter != Counter::Set) {
                self.compare_counter(pointer, before, after);
            } else if may_set && !matches!(self.legacy.places.get(&pointer), Some(ValueChange::Entered(_))) {
                present.remove(name);
                present.extend(after.map(|value| (name.clone(), value.clone())));
            } else if after != present.get(name) || (self.may_set && after.is_some_and(holds_array)) {
                self.listed.insert(pointer);
            }
        }
    }

    fn compare_counter(&mut self, pointer: String, before: Option<&Value>, after: Option<&Value>) {
        let is_same = match self.legacy.counters.get(&pointer) {
            Some(Counter::Shared(ids)) => self.has_writer(&pointer, ids),
            Some(_) | None => {
                self.document.value_at(&pointer).as_ref() == before || self.document.counters().contains(&pointer)
            }
        };

        let [before, after] = [before, after].map(|number| number.and_then(Value::as_i64).unwrap_or(0));
        if is_same {
            self.amounts.insert(pointer, after.wrapping_sub(before));
        } else {
            self.listed.insert(pointer);
        }
    }

    fn is_same_object(&mut self, pointer: &str) -> bool {
        match self.legacy.places.get(pointer) {
            Some(ValueChange::Entered(ids)) => ids.is_empty() || self.has_writer(pointer, ids),
            Some(ValueChange::Written(_)) => false,
            None => true,
        }
    }

    fn has_writer(&mut self, pointer: &str, ids: &[OperationId]) -> bool {
        self.document.writers(pointer).iter().any(|writer| ids.contains(writer))
    }
}
