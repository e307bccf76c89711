//! Invariants under trimming and purging. The reference is the tap, which keeps every change.

use std::collections::BTreeSet;

use knot_engine::documents::{Document, DocumentId};
use knot_engine::{ChangeHash, Stats, Unplaced};

use super::account::Accounting;
use super::acknowledged::must_be_kept;
use super::convergence::Seen;
use super::durability::contains;
use super::edited::{Edits, Shown};
use super::phantom::written_fields;
use super::{Context, Facts, Invariant, acknowledged, convergence, etag_of, phantom};
use crate::models::tap::ChangeNo;
use crate::models::workload::field;
use crate::scenario::{Action, Operation, Target};

/// The engine's name for a change that it refuses as late.
const LATE: &str = "change on trimmed history";
/// Only an outsider's changes can be late.
pub(crate) fn check_not_late(cx: &mut Context<'_>, node: usize, stats: &Stats) {
    if !cx.facts.has_outsider() && stats.drops.contains_key(LATE) {
        cx.report(Invariant::HistoryBounded, node, || format!("it refused a member's {LATE}"));
    }
}

/// The live state at `heads` equals the result of all changes.
pub(crate) fn check_full_history<D: Document>(
    cx: &mut Context<'_>,
    (node, id): (usize, &DocumentId),
    heads: &[ChangeHash],
    shown: Shown<'_>,
) {
    if etag_of(heads) != shown.etag {
        return;
    }
    let changes: Vec<_> =
        cx.facts.ancestry(heads).iter().map(|number| cx.facts.tap.change(*number).bytes.clone()).collect();
    let mut full = D::new(id);
    let applied = full.apply(&changes);
    let exists =
        heads.iter().filter_map(|head| cx.facts.tap.number_of(head)).any(|no| !cx.facts.tap.change(no).is_delete);
    let value = exists.then(|| full.value());
    let has_other_conflicts = shown.conflicts.is_some_and(|conflicts| conflicts != full.conflicts());
    if applied.is_err() || value.as_ref() != shown.value || has_other_conflicts {
        cx.report(Invariant::ReplayEqual, node, || {
            format!("{id} is {shown:?}, but its full history gives {value:?} with {:?}", full.conflicts())
        });
    }
}

/// At the end: the replicas of a document are equal, nothing purged is back, and no acknowledged write is lost.
pub(crate) fn audit_trimmed(
    cx: &mut Context<'_>,
    edits: &mut Edits,
    accounting: &mut Accounting,
    (target, replicas): (&Target, &[(usize, Seen)]),
    heads: &[ChangeHash],
    unplaced: &[Unplaced],
) {
    let Some((first, one)) = replicas.first() else { return };
    for (node, other) in replicas {
        phantom::check_phantoms(cx, *node, target, other);
        acknowledged::check_seen(cx, edits, *node, target, other);
        convergence::check_equal(cx, target, (*first, one), (*node, other));
    }
    let (id, present) = (target.id(), cx.facts.ancestry(heads));
    let purged_by = |(node, _): &(usize, Seen)| cx.facts.trimmed.as_ref()?.purged.get(node);
    let purged = cx.facts.ancestry(replicas.iter().filter_map(purged_by).flatten());
    let fields: Vec<u32> = one.value.iter().flat_map(written_fields).collect();
    let shown = fields.iter().filter_map(|write| cx.facts.tap.number_of_write(*write));
    let back = shown.chain(present.iter().copied()).find(|number| purged.contains(number));
    if let Some(write) = back.and_then(|number| cx.facts.tap.change(number).write) {
        let write = cx.facts.describe(write);
        cx.report(Invariant::DeletedStaysDeleted, *first, || format!("{write} was purged and is back"));
    }

    let changes = cx.facts.tap.changes().filter_map(|(number, change)| {
        let operation = &cx.facts.ledger.get(change.write?)?.operation;
        (operation.target == *target).then_some((number, change, operation))
    });
    let changes: Vec<_> = changes.collect();
    let overwrites = changes.iter().filter(|(_, change, asked)| change.is_delete || asked.action == Action::Put);
    let repeats = changes.iter().filter(|(number, _, asked)| cx.facts.tap.number_of_write(asked.id) != Some(*number));
    let twins = edits.twins_of(|hash| cx.facts.tap.number_of(hash).is_some_and(|number| present.contains(&number)));
    let fate = Fate {
        overwritten: cx.facts.ancestry(overwrites.flat_map(|(_, change, _)| &change.deps).chain(twins)),
        edits: changes.iter().filter(|(_, change, _)| !change.is_delete).map(|(number, ..)| *number).collect(),
        repeats: repeats.map(|(number, ..)| *number).collect(),
        unplaced: unplaced.iter().filter(|entry| entry.document == id).collect(),
        present,
        fields,
    };
    let acknowledged = cx.facts.ledger.writes_to(target).filter(|write| must_be_kept(write));
    let kept: Vec<_> =
        acknowledged.map(|write| (write.operation.id, is_kept(cx.facts, edits, &write.operation, &fate))).collect();
    if let Some((write, _)) = kept.iter().find(|(_, is_kept)| !is_kept) {
        let write = cx.facts.describe(*write);
        cx.report(Invariant::AcknowledgedKept, *first, || format!("{write} is neither kept nor listed"));
    }
    accounting.note_kept(kept);
}

fn is_kept(facts: &Facts, edits: &Edits, write: &Operation, fate: &Fate<'_>) -> bool {
    let Some(number) = facts.tap.number_of_write(write.id) else { return false };
    let has_field = !matches!(write.action, Action::Patch | Action::Increment | Action::Delete);
    let survives = |number: &ChangeNo| {
        let is_hidden = has_field && write.target.only_grows() && !fate.fields.contains(&write.id);
        fate.present.contains(number) && !is_hidden || fate.overwritten.contains(number)
    };
    if survives(&number) {
        return true;
    }
    let change = facts.tap.change(number);
    let past = facts.ancestry(&change.deps);
    if change.is_delete && past.is_disjoint(&fate.present) {
        return true;
    }
    // An empty creation adds nothing to a document that the cluster has created too.
    let mut parents = change.deps.iter().filter_map(|dep| facts.tap.number_of(dep));
    let is_creation = !change.is_delete && parents.all(|parent| facts.tap.change(parent).is_delete);
    let has_rival = || fate.edits.iter().any(|edit| *edit != number && !past.contains(edit));
    if is_creation && edits.is_empty_after(change.hash) && has_rival() {
        return true;
    }
    // A member's change is replaced only if it builds on a tombstone that a peer purges at that moment.
    if !facts.has_outsider() && !past.iter().any(|earlier| facts.tap.change(*earlier).is_delete) {
        return false;
    }
    let mut repeats = fate.repeats.iter().filter(|repeat| **repeat > number && survives(repeat));
    if !has_field {
        // No value identifies this write, so any repeat or entry of its document counts.
        return repeats.next().is_some() || !fate.unplaced.is_empty();
    }
    let mut listed = fate.unplaced.iter().flat_map(|entry| &entry.value).flat_map(written_fields);
    listed.any(|id| id == write.id)
        || repeats.any(|repeat| contains(&facts.tap.change(*repeat).bytes, field(write.id).as_bytes()))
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
