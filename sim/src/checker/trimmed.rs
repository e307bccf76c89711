//! Invariants under trimming and purging. The reference is the tap, which keeps every change.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{Document, DocumentId};
use knot_engine::{ChangeHash, Instant, Stats, Unplaced};

use super::acknowledged::must_be_kept;
use super::durability::contains;
use super::edited::etag_of;
use super::phantom::written_fields;
use super::{Checkers, Invariant, Seen, Shown};
use crate::scenario::{Action, Operation, Scenario, Target};
use crate::tap::ChangeNo;
use crate::workload::field;

/// The engine's name for a change that it refuses as late.
const LATE: &str = "change on trimmed history";
/// Rounds add traffic, and a change that meets a purge does not spread.
const OFF_WITH_RETENTION: [Invariant; 3] =
    [Invariant::Amplification, Invariant::SpreadInTime, Invariant::RepairsNeeded];
/// An outsider receives bases, which the tap cannot read. Its own edits are hidden until it has repeated them.
const OFF_WITH_OUTSIDER: [Invariant; 4] =
    [Invariant::LogClosed, Invariant::DurableBeforeShown, Invariant::CausalReads, Invariant::ReadsOwnWrites];

#[derive(Debug)]
pub(crate) struct Trimmed {
    /// Whether some server is outside the stability rounds for a while: it joins late, is restored or was force-left.
    pub(crate) has_outsider: bool,
    /// The heads of the tombstones purged from each server's current disk.
    pub(crate) purged: BTreeMap<usize, Vec<ChangeHash>>,
}

impl Trimmed {
    /// None if the scenario has no retention.
    pub(crate) fn of(scenario: &Scenario) -> Option<Self> {
        scenario.bounds.history_ms.map(|_| Self { has_outsider: scenario.has_outsider(), purged: BTreeMap::new() })
    }

    pub(super) fn turns_off(&self, invariant: Invariant) -> bool {
        OFF_WITH_RETENTION.contains(&invariant) || self.has_outsider && OFF_WITH_OUTSIDER.contains(&invariant)
    }
}

impl Checkers {
    pub(crate) fn has_outsider(&self) -> bool {
        self.trimmed.as_ref().is_some_and(|trimmed| trimmed.has_outsider)
    }

    /// Only an outsider's changes can be late.
    pub(crate) fn check_not_late(&mut self, node: usize, stats: &Stats, now: Instant) {
        if !self.has_outsider() && stats.drops.contains_key(LATE) {
            self.report(Invariant::HistoryBounded, now, node, || format!("it refused a member's {LATE}"));
        }
    }

    /// The live state at `heads` equals the result of all changes.
    pub(crate) fn check_full_history<D: Document>(
        &mut self,
        (node, id): (usize, &DocumentId),
        heads: &[ChangeHash],
        shown: Shown<'_>,
        now: Instant,
    ) {
        if etag_of(heads) != shown.etag {
            return;
        }
        let changes: Vec<_> =
            self.ancestry(heads).iter().map(|number| self.tap.change(*number).bytes.clone()).collect();
        let mut full = D::new(id);
        let applied = full.apply(&changes);
        let exists = heads.iter().filter_map(|head| self.tap.number_of(head)).any(|no| !self.tap.change(no).is_delete);
        let value = exists.then(|| full.value());
        let has_other_conflicts = shown.conflicts.is_some_and(|conflicts| conflicts != full.conflicts());
        if applied.is_err() || value.as_ref() != shown.value || has_other_conflicts {
            self.report(Invariant::ReplayEqual, now, node, || {
                format!("{id} is {shown:?}, but its full history gives {value:?} with {:?}", full.conflicts())
            });
        }
    }

    /// Whether each of the last `count` changes descends from all earlier ones. Concurrent changes can prevent a trim.
    pub(crate) fn ends_in_chain(&self, heads: &[ChangeHash], count: usize) -> bool {
        let mut latest = self.ancestry(heads).into_iter().enumerate().rev().take(count);
        latest.all(|(earlier, number)| self.ancestry(&self.tap.change(number).deps).len() == earlier)
    }

    /// At the end: the replicas of a document are equal, nothing purged is back, and no acknowledged write is lost.
    pub(crate) fn audit_trimmed(
        &mut self,
        (target, replicas): (&Target, &[(usize, Seen)]),
        heads: &[ChangeHash],
        unplaced: &[Unplaced],
        now: Instant,
    ) {
        let Some((first, one)) = replicas.first() else { return };
        for (node, other) in replicas {
            self.check_phantoms(*node, target, other, now);
            self.check_seen(*node, target, other, now);
            self.check_equal(target, (*first, one), (*node, other), now);
        }
        let (id, present) = (target.id(), self.ancestry(heads));
        let purged_by = |(node, _): &(usize, Seen)| self.trimmed.as_ref()?.purged.get(node);
        let purged = self.ancestry(replicas.iter().filter_map(purged_by).flatten());
        let fields: Vec<u32> = one.value.iter().flat_map(written_fields).collect();
        let shown = fields.iter().filter_map(|write| self.tap.number_of_write(*write));
        let back = shown.chain(present.iter().copied()).find(|number| purged.contains(number));
        if let Some(write) = back.and_then(|number| self.tap.change(number).write) {
            let write = self.describe(write);
            self.report(Invariant::DeletedStaysDeleted, now, *first, || format!("{write} was purged and is back"));
        }

        let changes = self.tap.changes().filter_map(|(number, change)| {
            let operation = &self.ledger.get(change.write?)?.operation;
            (operation.target == *target).then_some((number, change, operation))
        });
        let changes: Vec<_> = changes.collect();
        let overwrites = changes.iter().filter(|(_, change, asked)| change.is_delete || asked.action == Action::Put);
        let repeats = changes.iter().filter(|(number, _, asked)| self.tap.number_of_write(asked.id) != Some(*number));
        let twins = self.twins_of(|hash| self.tap.number_of(hash).is_some_and(|number| present.contains(&number)));
        let fate = Fate {
            overwritten: self.ancestry(overwrites.flat_map(|(_, change, _)| &change.deps).chain(twins)),
            edits: changes.iter().filter(|(_, change, _)| !change.is_delete).map(|(number, ..)| *number).collect(),
            repeats: repeats.map(|(number, ..)| *number).collect(),
            unplaced: unplaced.iter().filter(|entry| entry.document == id).collect(),
            present,
            fields,
        };
        let acknowledged = self.ledger.writes_to(target).filter(|write| must_be_kept(write));
        let kept: Vec<_> =
            acknowledged.map(|write| (write.operation.id, self.is_kept(&write.operation, &fate))).collect();
        if let Some((write, _)) = kept.iter().find(|(_, is_kept)| !is_kept) {
            let write = self.describe(*write);
            self.report(Invariant::AcknowledgedKept, now, *first, || format!("{write} is neither kept nor listed"));
        }
        self.reads.last.extend(kept);
    }

    fn is_kept(&self, write: &Operation, fate: &Fate<'_>) -> bool {
        let Some(number) = self.tap.number_of_write(write.id) else { return false };
        let has_field = !matches!(write.action, Action::Patch | Action::Increment | Action::Delete);
        let survives = |number: &ChangeNo| {
            let is_hidden = has_field && write.target.only_grows() && !fate.fields.contains(&write.id);
            fate.present.contains(number) && !is_hidden || fate.overwritten.contains(number)
        };
        if survives(&number) {
            return true;
        }
        let change = self.tap.change(number);
        let past = self.ancestry(&change.deps);
        if change.is_delete && past.is_disjoint(&fate.present) {
            return true;
        }
        // An empty creation adds nothing to a document that the cluster has created too.
        let mut parents = change.deps.iter().filter_map(|dep| self.tap.number_of(dep));
        let is_creation = !change.is_delete && parents.all(|parent| self.tap.change(parent).is_delete);
        let has_rival = || fate.edits.iter().any(|edit| *edit != number && !past.contains(edit));
        if is_creation && self.is_empty_after(change.hash) && has_rival() {
            return true;
        }
        // A member's change is replaced only if it builds on a tombstone that a peer purges at that moment.
        if !self.has_outsider() && !past.iter().any(|earlier| self.tap.change(*earlier).is_delete) {
            return false;
        }
        let mut repeats = fate.repeats.iter().filter(|repeat| **repeat > number && survives(repeat));
        if !has_field {
            // No value identifies this write, so any repeat or entry of its document counts.
            return repeats.next().is_some() || !fate.unplaced.is_empty();
        }
        let mut listed = fate.unplaced.iter().flat_map(|entry| &entry.value).flat_map(written_fields);
        listed.any(|id| id == write.id)
            || repeats.any(|repeat| contains(&self.tap.change(*repeat).bytes, field(write.id).as_bytes()))
    }

    /// These changes and their ancestors. Ascending numbers are a causal order.
    pub(super) fn ancestry<'a>(&'a self, heads: impl IntoIterator<Item = &'a ChangeHash>) -> BTreeSet<ChangeNo> {
        let (mut open, mut found): (Vec<_>, _) = (heads.into_iter().collect(), BTreeSet::new());
        while let Some(hash) = open.pop() {
            if let Some(number) = self.tap.number_of(hash).filter(|number| found.insert(*number)) {
                open.extend(&self.tap.change(number).deps);
            }
        }
        found
    }
}

struct Fate<'a> {
    /// The changes of its final state.
    present: BTreeSet<ChangeNo>,
    /// The writes visible in its final value.
    fields: Vec<u32>,
    /// The changes that a later put or delete has seen, or that led to a value that the cluster also wrote.
    overwritten: BTreeSet<ChangeNo>,
    /// All its changes but the deletes.
    edits: Vec<ChangeNo>,
    /// The changes in which a server repeated earlier edits.
    repeats: Vec<ChangeNo>,
    unplaced: Vec<&'a Unplaced>,
}
