//! Decides what to write for one [`EditRun`]: a three-way merge of the values before it, after it, and now.
//!
//! | The run | is replayed if the present document |
//! |---|---|
//! | sets or removes a field | has not changed there; an array is one value |
//! | adds to a counter | still has that counter, whatever its value |
//! | deletes the document | has not changed, and had no deadline |
//!
//! In each case the document and the objects around the field must be those that the run edited, not later ones.
//! A write that has lost a conflict is a change too, because the replay would resolve that conflict.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::difference::{Counter, ValueChange, fingerprint, holds};
use super::runs::EditRun;
use super::slices::Slice;
use crate::documents::lineage::{KeyHash, Replayed};
use crate::documents::{Edit, Lineage, exact, pointer_push};

/// The pointer to the whole document.
pub(crate) const WHOLE: &str = "";
/// Beside the slice. A counter that a run sets takes an edit of its own, and all run on the engine's task.
const EDITS_MAX: usize = 256;

#[derive(Clone, Copy, Debug)]
pub(super) struct Permit {
    pub(super) may_write: bool,
    pub(super) may_create: bool,
    /// Without it, fields are only compared, and only increments are written.
    pub(super) may_set: bool,
    /// How many increments to write before a pause.
    pub(super) room: usize,
}

/// Fields are JSON pointers.
#[derive(Debug, Default)]
pub(super) struct ReplayPlan {
    pub(super) edits: Vec<Edit>,
    /// The counters whose increments are replayed one by one.
    pub(super) counters: BTreeSet<String>,
    /// It follows the `edits`.
    pub(super) slice: Slice,
    /// The run's fields are replayed into a document that exists, so its deadline counts even without `edits`.
    pub(super) may_renew: bool,
    /// Fields that have the run's value afterwards, so that earlier conflicts there are void.
    pub(super) settled: Vec<String>,
    pub(super) conflicts: Vec<String>,
    pub(super) awaited: Vec<String>,
}

/// What to do with the fields of a run, or with its increments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Treatment {
    Replay,
    /// An earlier replay has covered them.
    Skip,
    /// List whatever differs from the present value.
    Compare,
}

struct Merge<'a> {
    run: &'a EditRun,
    present: &'a Lineage,
    fields: Treatment,
    increments: Treatment,
    /// Of the run's single increments, by counter.
    sums: BTreeMap<&'a str, i64>,
    /// See [`EditRun::unseen_losers`].
    unseen: BTreeSet<String>,
    has_set: bool,
    plan: ReplayPlan,
}

impl ReplayPlan {
    pub(super) fn new(run: &EditRun, present: Option<Value>, lineage: &Lineage, permit: Permit) -> Self {
        let fields = treatment(run, lineage, permit.may_write && permit.may_set, |replayed| replayed.fields);
        let increments = if run.has_increments() {
            treatment(run, lineage, permit.may_write && run.is_own, |replayed| replayed.increments)
        } else {
            Treatment::Skip
        };
        if [fields, increments] == [Treatment::Skip; 2] || run.is_void() {
            return Self { awaited: run.awaited_losers(lineage).to_vec(), ..Self::default() };
        }
        let (is_same, sums) = (run.has_edited(lineage), run.sums());
        let [before, after] = [&run.before, &run.after].map(|json| exact::value(json.as_ref()?));
        let unseen = if present.is_some() { run.unseen_losers(lineage) } else { BTreeSet::new() };
        let merge =
            Merge { run, present: lineage, fields, increments, sums, unseen, has_set: false, plan: Self::default() };
        let plan = match (before, after, present) {
            (_, None, None) => Some(Self::default()),
            (before, None, present) => {
                let may_delete = is_same && fields == Treatment::Replay && !run.details.deletes_renewable;
                (may_delete && merge.may_overwrite(WHOLE, before.as_ref(), present.as_ref()))
                    .then(|| Self { edits: vec![Edit::MergePatch(Map::new().into()), Edit::Delete], ..Self::default() })
            }
            (None, Some(Value::Object(after)), None) if permit.may_create && fields == Treatment::Replay => {
                Some(Merge { has_set: true, ..merge }.run(&Map::new(), &after, Map::new()))
            }
            (before, Some(Value::Object(after)), Some(Value::Object(present))) if is_same => {
                let plan =
                    merge.run(before.as_ref().and_then(Value::as_object).unwrap_or(&Map::new()), &after, present);
                Some(Self { may_renew: fields == Treatment::Replay && !run.details.has_expired, ..plan })
            }
            // The edited document has ended on both sides.
            (_, Some(_), _) => run.details.has_expired.then(Self::default),
        };
        // A retry has added an element whose removal the run does not show.
        let is_undone = |(key, _): &(KeyHash, _)| lineage.keys.contains_key(key);
        let hides_removal = fields == Treatment::Compare && run.details.undone.iter().any(is_undone);
        let mut plan = plan
            .filter(|plan| plan.edits.len() <= EDITS_MAX && !hides_removal)
            .unwrap_or_else(|| Self { conflicts: vec![WHOLE.to_owned()], ..Self::default() });
        // After a second restore, the fields that were replayed the first time may have changed since.
        if plan.conflicts != [WHOLE] {
            plan.conflicts.retain(|field| run.was_listed(field, lineage) != Some(false));
        }
        plan.slice = Slice::of(run, &plan.counters, lineage, 0, permit.room);
        plan
    }

    pub(super) const fn writes(&self) -> bool {
        !self.edits.is_empty() || !self.slice.increments.is_empty()
    }
}

/// `done` selects the last sequence number that earlier replays have covered.
fn treatment(run: &EditRun, lineage: &Lineage, may_write: bool, done: fn(&Replayed) -> u64) -> Treatment {
    let progress = || {
        let spans = run.changes.iter();
        spans.map(|(actor, (first, last))| (*first, *last, lineage.progress(actor)))
    };
    // The client has retried one of the requests on another server, unless a replay has recorded the key.
    let is_begun = progress().any(|(first, _, replayed)| first <= replayed.fields);
    let is_retried = !is_begun && run.joint_keys().any(|(key, _)| lineage.keys.contains_key(&key));
    // The run is a replay, and the document has merged or replayed some of its originals.
    let is_merged = run.details.originals.iter().any(|(actor, last)| lineage.progress(actor).increments > *last);
    let may_write = may_write && !is_retried && !is_merged;
    if progress().all(|(first, last, replayed)| last <= done(&replayed) && replayed.conflicts < first) {
        Treatment::Skip
    } else if may_write && progress().all(|(first, _, replayed)| done(&replayed) < first) {
        Treatment::Replay
    } else {
        Treatment::Compare
    }
}

impl Merge<'_> {
    fn run(
        mut self,
        before: &Map<String, Value>,
        after: &Map<String, Value>,
        mut present: Map<String, Value>,
    ) -> ReplayPlan {
        self.object(WHOLE, [before, after], &mut present);
        if self.has_set {
            self.plan.edits.insert(0, Edit::Put(Value::Object(present)));
        }
        self.plan
    }

    fn object(&mut self, at: &str, [before, after]: [&Map<String, Value>; 2], present: &mut Map<String, Value>) {
        for field in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            let (mut pointer, before, after) = (at.to_owned(), before.get(field), after.get(field));
            pointer_push(&mut pointer, field);
            if let Some(Value::Object(after)) = after.filter(|_| self.may_enter(&pointer)) {
                // A new object is filled field by field, because it may hold increments.
                let is_free = !present.contains_key(field) && !self.unseen.contains(&pointer);
                if before.is_none() && is_free && self.fields == Treatment::Replay {
                    present.insert(field.clone(), Map::new().into());
                    self.has_set = true;
                }
                if let Some(Value::Object(present)) = present.get_mut(field) {
                    self.object(&pointer, [before.and_then(Value::as_object).unwrap_or(&Map::new()), after], present);
                    continue;
                }
            }
            match self.run.counters.get(&pointer).filter(|counter| **counter != Counter::Set) {
                Some(counter) => self.increment(pointer, counter, [before, after, present.get(field)]),
                None if self.set(pointer, [before, after, present.get(field)]) => match after {
                    Some(value) => drop(present.insert(field.clone(), value.clone())),
                    None => drop(present.remove(field)),
                },
                None => {}
            }
        }
    }

    /// Whether to merge an object of the run field by field.
    fn may_enter(&self, pointer: &str) -> bool {
        match self.run.places.get(pointer) {
            Some(ValueChange::Entered(operation_ids)) => {
                operation_ids.is_empty()
                    || self.present.values.get(pointer).is_some_and(|now| now.has_any(operation_ids))
            }
            Some(ValueChange::Written(_)) => false,
            None => true,
        }
    }

    fn may_overwrite(&self, pointer: &str, before: Option<&Value>, present: Option<&Value>) -> bool {
        self.is_unchanged(pointer, before, present) && !holds(&self.unseen, pointer)
    }

    fn is_unchanged(&self, pointer: &str, before: Option<&Value>, present: Option<&Value>) -> bool {
        before == present
            && match self.run.places.get(pointer) {
                Some(ValueChange::Written(Some(known))) => fingerprint(self.present, pointer) == Some(*known),
                Some(ValueChange::Written(None)) | None => true,
                // The object was replaced, or it would have been entered.
                Some(ValueChange::Entered(_)) => false,
            }
    }

    /// Returns whether to write the field.
    fn set(&mut self, pointer: String, [before, after, present]: [Option<&Value>; 3]) -> bool {
        let inside = format!("{pointer}/");
        let counters = self.run.counters.range(inside.clone()..).take_while(|(at, _)| at.starts_with(&inside));
        let counters: Vec<_> = self.run.counters.get_key_value(&pointer).into_iter().chain(counters).collect();
        let has_increments = counters.iter().any(|(_, counter)| **counter != Counter::Set);
        // Equal arrays can result from different appends, and equal counters from different increments. So can equal
        // integers, if the document type does not describe its values.
        let is_integer = after.is_some_and(Value::is_i64) && self.present.values.is_empty();
        let may_differ = is_integer || after.is_some_and(holds_array) || !counters.is_empty();
        match self.fields {
            Treatment::Skip if !has_increments || self.increments == Treatment::Skip => {}
            Treatment::Replay if self.may_overwrite(&pointer, before, present) => {
                // A PUT writes plain numbers.
                let keep_counting = |(at, _): (&String, _)| Edit::Increment { pointer: at.clone(), by: 0 };
                self.plan.edits.extend(counters.into_iter().map(keep_counting));
                self.plan.settled.push(pointer);
                self.has_set = true;
                return true;
            }
            Treatment::Replay if may_differ => self.plan.conflicts.push(pointer),
            _ if after == present => self.plan.settled.push(pointer),
            Treatment::Replay | Treatment::Skip | Treatment::Compare => self.plan.conflicts.push(pointer),
        }
        false
    }

    fn increment(&mut self, pointer: String, counter: &Counter, [before, after, present]: [Option<&Value>; 3]) {
        let is_same = match (counter, self.present.values.get(&pointer)) {
            (Counter::Shared(operation_ids), Some(now)) => now.has_any(operation_ids),
            (Counter::Started(start), Some(now)) => now.start == Some(*start),
            (Counter::Begun(_), Some(now)) => now.is_counter || before.is_none() && now.start == Some(0),
            // A counter that was replayed and is missing now has been removed.
            (Counter::Begun(by), None) => {
                let done = |actor| self.present.replayed.get(actor).map_or(0, |replayed| replayed.increments);
                present.is_none() && by.iter().all(|(actor, seq)| done(actor) < *seq)
            }
            (Counter::Shared(_) | Counter::Started(_) | Counter::Set, _) => false,
        };
        let is_same = is_same || self.is_unchanged(&pointer, before, present);
        let by = || after?.as_i64()?.checked_sub(before.map_or(Some(0), Value::as_i64)?);
        match (self.increments, by().filter(|_| is_same)) {
            (Treatment::Skip, _) => {}
            (Treatment::Replay, Some(by)) => self.add(pointer, by),
            (Treatment::Compare, _) if after == present => self.plan.settled.push(pointer),
            (Treatment::Compare, _) if !self.run.is_own => self.plan.awaited.push(pointer),
            (Treatment::Replay | Treatment::Compare, _) => self.plan.conflicts.push(pointer),
        }
    }

    /// What the single increments do not explain, such as those of an earlier release, is added as one sum.
    fn add(&mut self, pointer: String, total: i64) {
        let singles = self.sums.get(pointer.as_str());
        self.plan.counters.extend(singles.map(|_| pointer.clone()));
        let by = total.wrapping_sub(singles.copied().unwrap_or(0));
        self.plan.edits.extend((by != 0 || singles.is_none()).then_some(Edit::Increment { pointer, by }));
    }
}

/// Whether other requests could have led to an equal value without doing the work of this document's requests.
pub(crate) fn may_hide_edits(value: &Value, lineage: &Lineage) -> bool {
    holds_array(value) || lineage.values.values().any(|it| it.is_counter) || !lineage.keys.is_empty()
}

fn holds_array(value: &Value) -> bool {
    value.is_array() || value.as_object().is_some_and(|fields| fields.values().any(holds_array))
}
