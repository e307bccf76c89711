//! Compares what a client reads after a replay with what it reads after a merge.
//!
//! Each difference that the manual allows has a line of its own in [`Reading::check`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use knot_engine::documents::{Conflict, DocumentId};
use knot_engine::{Event, UnplacedReason};
use serde_json::{Value, json};

use super::Return;
use super::histories::{CLUSTER, History, Verb};
use crate::cluster::Cluster;

/// The edits that choose a position in the array.
const PLACING: [Verb; 7] =
    [Verb::Append, Verb::AppendOnce, Verb::PutList, Verb::PutOnce, Verb::Insert, Verb::MoveFirst, Verb::ReplaceFirst];

#[derive(Clone, Debug, PartialEq)]
pub struct Reading {
    /// Null if the document does not exist.
    value: Value,
    conflicts: Vec<Conflict>,
    /// The values of its unplaced edits on all nodes. Null stands for a delete.
    listed: Vec<Value>,
}

impl Reading {
    /// Asserts that all nodes read the same.
    pub fn new(cluster: &mut Cluster, id: &DocumentId) -> Self {
        let [first, others @ ..] = [0, 1, 2].map(|node| read(cluster, node, id));
        assert!(others.iter().all(|other| *other == first), "{id}: {first:?} and {others:?}");

        let mut listed = Vec::new();
        for entry in cluster.nodes.iter().flat_map(|node| node.engine.unplaced(0, usize::MAX)) {
            assert_ne!(entry.reason, UnplacedReason::Pending);
            if entry.document == *id {
                listed.push(entry.value.unwrap_or_default());
            }
        }
        let (value, conflicts) = first;
        Self { value, conflicts, listed }
    }

    /// Returns the law that this reading breaks.
    pub fn check(&self, merged: &Self, history: &History, kind: Return) -> Result<(), &'static str> {
        let may_purge = kind != Return::Soon;
        let has_expired = !history.nodes_with(&[Verb::Expire]).is_empty();
        let deleters = history.nodes_with(&[Verb::Delete]);
        let is_gone = has_expired || (may_purge && deleters.contains(&CLUSTER));
        for (node, mark) in history.last_marks(kind.shares_edits()) {
            let is_kept = self.has(&mark) || (is_gone && node == CLUSTER);
            ensure(is_kept || !merged.has(&mark), "a write is lost")?;
        }

        // Edits are listed if their document was purged, or was created again and then deleted.
        let recreators = history.nodes_with(&[Verb::Recreate]);
        let has_deleted_successor = !recreators.is_empty() && !deleters.is_empty();
        if is_gone || has_deleted_successor {
            let has_returned = may_purge && is_gone && self.value.to_string().contains("old");
            return ensure(!has_returned, "a purged document returns");
        }

        // A late delete that loses is listed.
        let has_late_delete = deleters.iter().any(|node| *node != CLUSTER);
        ensure(self.listed.iter().all(|value| value.is_null() && has_late_delete), "an edit is listed")?;

        // Edits that both sides have deleted are not replayed, so a third side revives the document without them.
        if let Some(field) = history.field_edited_before_late_delete()
            && deleters.contains(&CLUSTER)
        {
            return self.without_field(field).check_values(&merged.without_field(field), history);
        }

        // A late creation joins the cluster's. An edit of the document that it has replaced can then show as a value
        // instead of a conflict, or stay a conflict.
        if let Some(field) = history.field()
            && kind.shares_only_first()
            && recreators.contains(&CLUSTER)
            && recreators.len() > 1
        {
            return self.without_field(field).check_values(&merged.without_field(field), history);
        }

        // Two attempts of a request count once, even if a merge shows the second after the first was removed.
        let is_retried =
            [Verb::AddOnce, Verb::AppendOnce, Verb::PutOnce].iter().any(|verb| history.nodes_with(&[*verb]).len() > 1);
        if is_retried && !(deleters.is_empty() && merged.conflicts.is_empty()) {
            return Ok(());
        }

        // If one attempt of a PUT adds a removed element back, a merge goes by the times of both. A trim drops the time,
        // so a replay may keep the element.
        let has_removal = !history.nodes_with(&[Verb::RemoveFirst, Verb::ReplaceFirst]).is_empty();
        if has_removal && history.nodes_with(&[Verb::PutOnce]).len() > 1 && merged.count_of_first() == 0 {
            ensure(self.count_of_first() <= 1, "an element is duplicated")?;
            return self.without_first().check_values(merged, history);
        }

        // A conflict shows the editing side's copy. If a new array has got the same elements, that is no conflict.
        let has_new_array = !history.nodes_with(&[Verb::Recreate, Verb::ReplaceList]).is_empty();
        let has_equal_copy = has_new_array && history.nodes_with(&[Verb::PutList]).len() > 1;
        if has_equal_copy && history.len() > 3 && self.conflicts.is_empty() {
            return ensure(self.value == merged.value, "the values differ");
        }
        self.check_values(merged, history)
    }

    /// Checks that the attempts of one request count once. This needs no other reading.
    pub(super) fn check_once(&self, history: &History) -> Result<(), &'static str> {
        // Both kinds of request insert the element `once`.
        let requests =
            [Verb::AppendOnce, Verb::PutOnce].iter().filter(|verb| !history.nodes_with(&[**verb]).is_empty());
        let elements = self.value["list"].as_array().into_iter().flatten();
        ensure(
            elements.filter(|element| element["id"] == "once").count() <= requests.count(),
            "a retry inserts twice",
        )?;

        // The other increments add up to less than the retried one.
        let added = self.value["n"].as_u64().unwrap_or_default() % 100;
        ensure(added < 2 * 32, "a retry counts twice")
    }

    /// Like [`Reading::check`], after writes with a base. Each is replayed before its side's next edit is known, so the
    /// conflict of a removed value can stay although that edit would have resolved it.
    pub fn check_based(&self, merged: &Self, history: &History) -> Result<(), &'static str> {
        let mut reading = self.clone();
        if history.may_resolve_own_conflict() && self.conflicts.len() > merged.conflicts.len() {
            reading.conflicts.retain(|own| merged.conflicts.iter().any(|other| other.pointer == own.pointer));
        }
        self.check(merged, history, Return::Soon).or_else(|_| reading.check(merged, history, Return::Soon))
    }

    fn check_values(&self, merged: &Self, history: &History) -> Result<(), &'static str> {
        // Two sides that write equal arrays both place its elements, so a move in one array competes with the other.
        let is_moved_in_twin = history.len() > 3
            && history.nodes_with(&[Verb::ReplaceList]).len() > 1
            && !history.nodes_with(&[Verb::MoveFirst]).is_empty();
        let is_order_free = history.nodes_with(&PLACING).len() > 1 || is_moved_in_twin;
        let [own, expected] = [self, merged].map(|reading| reading.undisputed(is_order_free));
        ensure(own == expected, "the values differ")?;

        // The conflict of a removed value shows a copy from one side. With more edits, that lacks the other's.
        let [own, expected] = [self, merged].map(Self::disputed);
        ensure(own.keys().eq(expected.keys()), "the conflicts differ")?;
        ensure(history.len() > 2 || own == expected, "the conflicting values differ")
    }

    fn has(&self, mark: &str) -> bool {
        self.to_string().contains(mark)
    }

    /// How often the array has the element that was its first at the start.
    fn count_of_first(&self) -> usize {
        self.value["list"].as_array().into_iter().flatten().filter(|element| element["id"] == "a").count()
    }

    fn without_field(&self, field: &str) -> Self {
        let mut reading = self.clone();
        if let Value::Object(fields) = &mut reading.value {
            fields.remove(field);
        }
        reading.conflicts.retain(|conflict| conflict.pointer.split('/').nth(1) != Some(field));
        reading
    }

    fn without_first(&self) -> Self {
        let mut reading = self.clone();
        if let Some(Value::Array(elements)) = reading.value.get_mut("list") {
            elements.retain(|element| element["id"] != "a");
        }
        reading
    }

    /// The value without the winners of conflicts.
    fn undisputed(&self, is_order_free: bool) -> Value {
        let mut value = self.value.clone();
        for conflict in &self.conflicts {
            if let Some(winner) = value.pointer_mut(&conflict.pointer) {
                *winner = json!("disputed");
            }
        }
        if is_order_free && let Some(Value::Array(elements)) = value.get_mut("list") {
            elements.sort_by_key(Value::to_string);
        }
        value
    }

    /// The values in the conflicts of each top-level field.
    fn disputed(&self) -> BTreeMap<&str, BTreeSet<String>> {
        let mut fields: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for Conflict { pointer, values } in &self.conflicts {
            let field = pointer.split('/').nth(1).unwrap();
            fields.entry(field).or_default().extend(values.iter().map(|side| side.value.to_string()));
        }
        fields
    }
}

impl fmt::Display for Reading {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.value)?;
        for Conflict { pointer, values } in &self.conflicts {
            write!(formatter, " {pointer}={}", values.iter().map(|side| side.value.clone()).collect::<Value>())?;
        }
        self.listed.iter().try_for_each(|value| write!(formatter, " listed {value}"))
    }
}

fn read(cluster: &mut Cluster, node: usize, id: &DocumentId) -> (Value, Vec<Conflict>) {
    cluster.nodes[node].engine.read(id, true, cluster.now);
    let view = cluster.answer(node, |event| if let Event::Read(_, view) = event { Some(view) } else { None });
    view.map(|view| (view.value, view.conflicts)).unwrap_or_default()
}

const fn ensure(holds: bool, breach: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(breach) }
}
