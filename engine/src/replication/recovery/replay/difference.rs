//! Compares a document before and after a [run](super::runs).
//!
//! Values alone would mislead. An element that was removed and added again reads the same, and so do two arrays to
//! which two servers have each appended `"milk"`. So the difference also notes which writes had made each value.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::plan::WHOLE;
use super::runs::DocumentReading;
use crate::documents::lineage::{ActorBytes, Fingerprint, OperationId, Provenance};
use crate::documents::{Lineage, pointer_push};

/// Finds the actor and sequence number of the change that holds an operation, if that change is late.
pub(super) type LateChange<'a> = &'a dyn Fn(&OperationId) -> Option<(ActorBytes, u64)>;

/// See the fields of [`EditRun`](super::EditRun).
pub(super) struct Difference {
    pub(super) before: Option<Value>,
    pub(super) after: Option<Value>,
    pub(super) places: BTreeMap<String, ValueChange>,
    pub(super) counters: BTreeMap<String, Counter>,
}

/// What a run did to a value that existed before it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum ValueChange {
    /// It changed fields of an object, which the cluster knows by these operation ids. There are none if the object is
    /// late.
    Entered(Vec<OperationId>),
    /// It wrote or removed the value, which had this fingerprint. `None` if the cluster cannot know that fingerprint.
    Written(Option<Fingerprint>),
}

/// How a counter got its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Counter {
    /// The run set it, or a value around it.
    Set,
    /// The run added to a number that the cluster knows by these operation ids.
    Shared(Vec<OperationId>),
    /// The run added to a number that a late change had set to this start.
    Started(i64),
    /// The run added to a counter that these late changes had begun in a missing field, or began it itself.
    Begun(Vec<(ActorBytes, u64)>),
}

struct Comparison<'a> {
    /// Before the first run, before this one and after it.
    initial: &'a Lineage,
    was: &'a Lineage,
    is: &'a Lineage,
    incremented: &'a BTreeSet<String>,
    late_change: LateChange<'a>,
    places: BTreeMap<String, ValueChange>,
    counters: BTreeMap<String, Counter>,
}

impl Difference {
    /// `initial` describes the document before the first run. The counters in `incremented` count as changed even
    /// if their increments add up to nothing, because a retry elsewhere can have made one of them.
    pub(super) fn of(
        [before, after]: [DocumentReading; 2],
        initial: &Lineage,
        incremented: &BTreeSet<String>,
        late_change: LateChange<'_>,
    ) -> Self {
        let (was, is, (places, counters)) = (&before.lineage, &after.lineage, Default::default());
        let mut comparison = Comparison { initial, was, is, incremented, late_change, places, counters };
        let (mut before, mut after) = (before.value, after.value);
        match (before.as_mut().and_then(Value::as_object_mut), after.as_mut().and_then(Value::as_object_mut)) {
            (old, Some(new)) => comparison.object(WHOLE, old.unwrap_or(&mut Map::new()), new),
            (_, None) => comparison.note_written(WHOLE),
        }
        Self { before, after, places: comparison.places, counters: comparison.counters }
    }
}

impl Comparison<'_> {
    /// Removes the unchanged fields from both objects.
    fn object(&mut self, at: &str, old: &mut Map<String, Value>, new: &mut Map<String, Value>) {
        let pointer = |field: &str| {
            let mut pointer = at.to_owned();
            pointer_push(&mut pointer, field);
            pointer
        };
        old.keys().filter(|field| !new.contains_key(*field)).for_each(|field| self.note_written(&pointer(field)));
        new.retain(|field, value| {
            let is_changed = self.field(&pointer(field), old.get_mut(field), value);
            if !is_changed {
                old.remove(field);
            }
            is_changed
        });
    }

    /// Returns whether the field has changed.
    fn field(&mut self, at: &str, old: Option<&mut Value>, new: &mut Value) -> bool {
        let (was, is) = (self.was.values.get(at), self.is.values.get(at));
        let is_same = was.zip(is).is_none_or(|(was, is)| was.has_any(&is.created_by));
        let is_untouched = || fingerprint(self.was, at) == fingerprint(self.is, at) && !holds(self.incremented, at);
        match (old, new) {
            (Some(old), new) if old == new && is_untouched() => return false,
            (Some(Value::Object(old)), Value::Object(new)) if is_same => {
                self.places
                    .insert(at.to_owned(), ValueChange::Entered(was.map(|was| self.shared(was)).unwrap_or_default()));
                self.object(at, old, new);
            }
            (None, Value::Object(new)) => self.object(at, &mut Map::new(), new),
            (old, _) => {
                if old.is_some() {
                    self.note_written(at);
                }
                self.note_counters(at, was.filter(|_| is_same), old.is_none());
            }
        }
        true
    }

    /// A replay gives new operation ids to what earlier runs wrote.
    fn note_written(&mut self, at: &str) {
        let known = fingerprint(self.was, at).filter(|was| fingerprint(self.initial, at) == Some(*was));
        self.places.insert(at.to_owned(), ValueChange::Written(known));
    }

    /// `same` describes the earlier value, unless the run has replaced it.
    fn note_counters(&mut self, at: &str, same: Option<&Provenance>, was_missing: bool) {
        let inside = format!("{at}/");
        let values = self.is.values.range(inside.clone()..).take_while(|(pointer, _)| pointer.starts_with(&inside));
        self.counters.extend(values.filter(|(_, value)| value.is_counter).map(|(at, _)| (at.clone(), Counter::Set)));
        let Some(is) = self.is.values.get(at).filter(|is| is.is_counter) else { return };
        let counter = match same.map(|same| (same, self.shared(same))) {
            Some((_, shared)) if !shared.is_empty() => Counter::Shared(shared),
            Some((Provenance { start: Some(start), .. }, _)) => Counter::Started(*start),
            Some((same, _)) => Counter::Begun(same.created_by.iter().filter_map(self.late_change).collect()),
            None if was_missing && is.start.is_none() => Counter::Begun(Vec::new()),
            None => Counter::Set,
        };
        self.counters.insert(at.to_owned(), counter);
    }

    fn shared(&self, value: &Provenance) -> Vec<OperationId> {
        value.created_by.iter().copied().filter(|operation_id| (self.late_change)(operation_id).is_none()).collect()
    }
}

pub(super) fn fingerprint(lineage: &Lineage, at: &str) -> Option<Fingerprint> {
    lineage.values.get(at).map(|value| value.fingerprint)
}

/// Whether one of the pointers is `at` or lies inside it.
pub(super) fn holds(pointers: &BTreeSet<String>, at: &str) -> bool {
    let inside = format!("{at}/");
    pointers.contains(at) || pointers.range(inside.clone()..).next().is_some_and(|next| next.starts_with(&inside))
}
