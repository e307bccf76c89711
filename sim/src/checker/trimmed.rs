//! Invariants under trimming and purging. The reference is the *tap*, the simulator's record of every change that any
//! server has stored.
//!
//! A change is *late* if it builds on history that the cluster has dropped. Its author then *replays* the edit in a new
//! change, or lists it as *unplaced* for an operator. So an acknowledged write can be kept although its own change is
//! gone.
//!
//! An *outsider* is a server for which the cluster did not wait before it trimmed, such as a restored or retired one.

use std::collections::BTreeSet;

use knot_engine::documents::{Conflict, Document, DocumentId};
use knot_engine::{ChangeHash, Stats, Unplaced};

use super::account::Accounting;
use super::acknowledged::must_be_kept;
use super::convergence::Seen;
use super::durability::contains;
use super::edited::{Edits, Shown};
use super::phantom::written_fields;
use super::{Context, Facts, Invariant, acknowledged, convergence, etag_of, phantom};
use crate::models::tap::{ChangeNo, Rebuilt};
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
    // The document may have changed since the read.
    if etag_of(heads) != shown.etag {
        return;
    }

    let Rebuilt { document: mut full, is_complete, exists } = cx.facts.tap.rebuild::<D>(id, heads);
    let value = exists.then(|| full.value());

    let has_other_conflicts = shown.conflicts.is_some_and(|conflicts| conflicts != full.conflicts());
    if !is_complete || value.as_ref() != shown.value || has_other_conflicts {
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
    target: &Target,
    replicas: &[(usize, Seen)],
    heads: &[ChangeHash],
    unplaced: &[Unplaced],
) {
    let Some((first, reference)) = replicas.first() else { return };
    for (node, other) in replicas {
        phantom::check_phantoms(cx, *node, target, other);
        acknowledged::check_seen(cx, edits, *node, target, other);
        convergence::check_equal(cx, target, (*first, reference), (*node, other));
    }

    let facts = cx.facts;
    let document = FinalDocument::new(facts, edits, target, reference, heads, unplaced);
    if let Some(write) = document.resurrected_write(replicas) {
        let write = facts.describe(write);
        cx.report(Invariant::DeletedStaysDeleted, *first, || format!("{write} was purged and is back"));
    }

    let acknowledged = facts.ledger.writes_to(target).filter(|write| must_be_kept(write));
    let kept: Vec<_> =
        acknowledged.map(|write| (write.operation.id, document.keeps(edits, &write.operation))).collect();
    if let Some((write, _)) = kept.iter().find(|(_, is_kept)| !is_kept) {
        let write = facts.describe(*write);
        cx.report(Invariant::AcknowledgedKept, *first, || format!("{write} is neither kept nor listed"));
    }
    accounting.record_kept(kept);
}

/// What has become of a document's changes by the end of the run.
struct FinalDocument<'a> {
    facts: &'a Facts,
    /// The changes of its final state.
    present: BTreeSet<ChangeNo>,
    /// The writes visible in its final value.
    fields: Vec<u32>,
    conflicts: &'a [Conflict],
    /// The changes that a later put or delete has seen, or that led to a value that the cluster also wrote.
    overwritten: BTreeSet<ChangeNo>,
    /// The changes of its final state that no delete of that state has seen.
    undeleted: BTreeSet<ChangeNo>,
    /// All its changes but the deletes.
    non_deletes: Vec<ChangeNo>,
    /// The changes in which a server replayed earlier edits.
    replays: Vec<ChangeNo>,
    unplaced: Vec<&'a Unplaced>,
}

impl<'a> FinalDocument<'a> {
    fn new(
        facts: &'a Facts,
        edits: &Edits,
        target: &Target,
        seen: &'a Seen,
        heads: &[ChangeHash],
        unplaced: &'a [Unplaced],
    ) -> Self {
        let present = facts.tap.ancestry(heads);
        let mut overwritten_heads = edits
            .changes_with_same_value(|hash| facts.tap.number_of(hash).is_some_and(|number| present.contains(&number)));

        let mut final_deletes = Vec::new();
        let mut non_deletes = Vec::new();
        let mut replays = Vec::new();
        for (number, change) in facts.tap.changes() {
            let Some(write) = change.write.and_then(|id| facts.ledger.get(id)) else { continue };
            if write.operation.target != *target {
                continue;
            }

            if change.is_delete || write.operation.action == Action::Put {
                overwritten_heads.extend(&change.deps);
            }
            if !change.is_delete {
                non_deletes.push(number);
            } else if present.contains(&number) {
                final_deletes.push(change.hash);
            }
            if facts.tap.number_of_write(write.operation.id) != Some(number) {
                replays.push(number);
            }
        }

        let id = target.id();
        Self {
            facts,
            undeleted: &present - &facts.tap.ancestry(&final_deletes),
            present,
            fields: seen.value.iter().flat_map(written_fields).collect(),
            conflicts: &seen.conflicts,
            overwritten: facts.tap.ancestry(overwritten_heads),
            non_deletes,
            replays,
            unplaced: unplaced.iter().filter(|entry| entry.document == id).collect(),
        }
    }

    /// A write that one of the replicas has purged, but that is in the final value or history.
    fn resurrected_write(&self, replicas: &[(usize, Seen)]) -> Option<u32> {
        let trimmed = self.facts.trimmed.as_ref()?;
        let purged_heads = replicas.iter().filter_map(|(node, _)| trimmed.purged.get(node)).flatten();
        let purged = self.facts.tap.ancestry(purged_heads);

        let shown = self.fields.iter().filter_map(|write| self.facts.tap.number_of_write(*write));
        let resurrected = shown.chain(self.present.iter().copied()).find(|number| purged.contains(number))?;
        self.facts.tap.change(resurrected).write
    }

    /// Whether an acknowledged write is accounted for.
    fn keeps(&self, edits: &Edits, write: &Operation) -> bool {
        let tap = &self.facts.tap;
        let Some(number) = tap.number_of_write(write.id) else { return false };
        if self.survives(write, number) {
            return true;
        }

        // A delete has done its job if nothing that it deleted is left, also if another delete has removed that.
        let change = tap.change(number);
        let ancestors = self.facts.tap.ancestry(&change.deps);
        if change.is_delete && ancestors.is_disjoint(&self.undeleted) {
            return true;
        }
        if self.is_redundant_creation(edits, number, &ancestors) {
            return true;
        }

        // A member's change is replaced only if it builds on a tombstone that a peer purges at that moment.
        let may_be_late = self.facts.has_outsider() || ancestors.iter().any(|earlier| tap.change(*earlier).is_delete);
        may_be_late && self.is_replayed_or_unplaced(write, number)
    }

    /// Whether a change that carries `write` is in the final state, or was rightly overwritten.
    fn survives(&self, write: &Operation, number: ChangeNo) -> bool {
        let lacks_field = has_field(write) && write.target.only_grows() && !self.fields.contains(&write.id);
        let is_present = self.present.contains(&number) && !lacks_field;
        is_present || self.overwritten.contains(&number)
    }

    /// An empty creation adds nothing to a document that the cluster has created too.
    fn is_redundant_creation(&self, edits: &Edits, number: ChangeNo, ancestors: &BTreeSet<ChangeNo>) -> bool {
        let tap = &self.facts.tap;
        let change = tap.change(number);
        let mut parents = change.deps.iter().filter_map(|dep| tap.number_of(dep));
        let is_creation = !change.is_delete && parents.all(|parent| tap.change(parent).is_delete);
        if !is_creation || !edits.is_empty_after(change.hash) {
            return false;
        }

        self.non_deletes.iter().any(|other| *other != number && !ancestors.contains(other))
    }

    /// Whether a surviving replay or an unplaced edit carries `write`, whose own change is `number`.
    fn is_replayed_or_unplaced(&self, write: &Operation, number: ChangeNo) -> bool {
        let mut replays =
            self.replays.iter().copied().filter(|&replay| replay > number && self.survives(write, replay));
        if !has_field(write) {
            // No value identifies this write, so any replay or entry of its document counts.
            return replays.next().is_some() || !self.unplaced.is_empty();
        }

        let mut listed = self.unplaced.iter().flat_map(|entry| &entry.value).flat_map(written_fields);
        listed.any(|id| id == write.id) || replays.any(|replay| self.carries(replay, write))
    }

    /// Whether a replay has the field of `write`. Its bytes do not show an edit that it has turned into a conflict.
    fn carries(&self, replay: ChangeNo, write: &Operation) -> bool {
        let change = self.facts.tap.change(replay);
        let name = field(write.id);
        if contains(&change.bytes, name.as_bytes()) {
            return true;
        }

        let is_conflict = self.conflicts.iter().any(|conflict| conflict.pointer.strip_prefix('/') == Some(&name));
        change.write == Some(write.id) && (is_conflict || self.overwritten.contains(&replay))
    }
}

/// Whether a write sets a field that is named after its id.
fn has_field(write: &Operation) -> bool {
    !matches!(write.action, Action::Patch | Action::Increment | Action::Delete)
}
