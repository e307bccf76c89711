//! An acknowledged write is never lost.
//!
//! With bare engines (level 1), the audit finds each write in the history of every replica. With whole servers (levels
//! 2 and 3), it looks at the values of *grow-only* documents, to which each write adds a field of its own or an
//! increment of the counter.
//!
//! The *audit* is the final read of every document on every replica. It is compared with the *ledger*, the simulator's
//! list of all client writes and their answers.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use serde_json::Value;

use super::account::Accounting;
use super::convergence::{FinalReads, Seen};
use super::edited::{Edits, Shown};
use super::phantom::written_fields;
use super::{Context, Facts, Invariant, convergence, deleted, phantom};
use crate::models::ledger::{Outcome, Write};
use crate::models::workload::increment_of;
use crate::scenario::{Action, Target};

/// Checks the final state of every replica.
pub(crate) fn audit(cx: &mut Context<'_>, edits: &mut Edits, accounting: &mut Accounting, seen: &FinalReads) {
    let existing: Vec<BTreeSet<Target>> =
        (0..cx.facts.zones.len()).map(|node| deleted::existing(cx.facts, node)).collect();

    for (target, replicas) in seen {
        accounting.count_last_reads(cx, target, replicas);
        let Some((first, reference)) = replicas.first() else {
            continue;
        };
        for (node, replica) in replicas {
            let exists = existing[*node].contains(target);
            deleted::check_deleted(cx, *node, target, replica, exists);
            phantom::check_phantoms(cx, *node, target, replica);
            check_kept(cx, *node, target, replica);
            check_seen(cx, edits, *node, target, replica);
            convergence::check_equal(cx, target, (*first, reference), (*node, replica));
        }
    }
}

/// Passes a final read to the checker of edits, which knows the state that each etag denotes.
pub(super) fn check_seen(cx: &mut Context<'_>, edits: &mut Edits, node: usize, target: &Target, seen: &Seen) {
    let Some(etag) = seen.etag else { return };
    let shown = match &seen.value {
        Some(value) => {
            Shown { etag, value: Some(value), revived: Some(seen.revived), conflicts: Some(&seen.conflicts) }
        }
        None => Shown::deleted(etag),
    };
    edits.check_state(cx, node, target, shown);
}

/// The black-box audit: replicas are equal, and grow-only documents show all acknowledged writes.
pub(crate) fn audit_shown(cx: &mut Context<'_>, edits: &mut Edits, seen: &FinalReads) {
    for (target, replicas) in seen {
        let Some((first, reference)) = replicas.first() else {
            continue;
        };
        let acknowledged = cx.facts.ledger.writes_to(target).filter(|write| must_be_kept(write));
        let kept: BTreeSet<u32> = acknowledged.map(|write| write.operation.id).collect();

        for (node, replica) in replicas {
            phantom::check_phantoms(cx, *node, target, replica);
            check_seen(cx, edits, *node, target, replica);
            if target.only_grows() {
                check_shown(cx, *node, replica, &kept);
                let asked = cx.facts.ledger.writes_to(target).filter(|write| write.may_show_in(target));
                let count = asked.map(incremented).sum();
                check_count(cx, *node, target, replica, 0..=count);
            }
            convergence::check_equal(cx, target, (*first, reference), (*node, replica));
        }
    }
}

/// Checks that a grow-only document has the field of each write in `kept`.
fn check_shown(cx: &mut Context<'_>, node: usize, seen: &Seen, kept: &BTreeSet<u32>) {
    let value = seen.value.as_ref().unwrap_or(&Value::Null);
    let fields: BTreeSet<u32> = written_fields(value).into_iter().collect();
    let is_field = |id: &u32| cx.facts.ledger.get(*id).is_some_and(|write| write.operation.action != Action::Increment);
    let hidden = kept.iter().copied().filter(is_field).find(|id| !fields.contains(id));
    if let Some(id) = hidden {
        let write = cx.facts.describe(id);
        let why = loss_hint(cx.facts, id);
        cx.report(Invariant::AcknowledgedKept, node, || format!("{write} is not shown here{why}"));
    }
}

/// Checks that a replica's history has every acknowledged write.
fn check_kept(cx: &mut Context<'_>, node: usize, target: &Target, seen: &Seen) {
    let history: BTreeSet<u32> = seen.history.iter().copied().collect();
    let lost =
        cx.facts.ledger.writes_to(target).find(|write| must_be_kept(write) && !history.contains(&write.operation.id));
    if let Some(lost) = lost {
        let write = cx.facts.describe(lost.operation.id);
        let why = loss_hint(cx.facts, lost.operation.id);
        cx.report(Invariant::AcknowledgedKept, node, || format!("{write} is not in the history here{why}"));
    }

    if target.only_grows() && cx.facts.has_builtin_workload {
        check_grow_only(cx, node, target, seen, &history);
    }
}

/// A hint to append to the report of a lost write. It may be empty.
fn loss_hint(facts: &Facts, id: u32) -> &'static str {
    if facts.ledger.get(id).is_some_and(|write| write.only_disk_lost) {
        "; its only copy may have been on a lost disk (set loss_allowed = true to accept that)"
    } else {
        ""
    }
}

/// A grow-only document shows every write in its history.
fn check_grow_only(cx: &mut Context<'_>, node: usize, target: &Target, seen: &Seen, history: &BTreeSet<u32>) {
    let value = seen.value.as_ref().unwrap_or(&Value::Null);
    let fields: BTreeSet<u32> = written_fields(value).into_iter().collect();

    let mut count = 0;
    let mut hidden = None;
    for write in cx.facts.ledger.writes_to(target) {
        let id = write.operation.id;
        if !history.contains(&id) {
            continue;
        }
        count += incremented(write);
        if write.operation.action != Action::Increment && !fields.contains(&id) {
            hidden.get_or_insert(id);
        }
    }

    if let Some(id) = hidden {
        let write = cx.facts.describe(id);
        cx.report(Invariant::AcknowledgedKept, node, || format!("{write} is in the history and not in the value"));
    }

    let least = if cx.facts.counters_add_up { count } else { 0 };
    check_count(cx, node, target, seen, least..=count);
}

/// Checks that a document's counter is within `sum`. A missing counter is 0.
fn check_count(cx: &mut Context<'_>, node: usize, target: &Target, seen: &Seen, sum: RangeInclusive<i64>) {
    let value = seen.value.as_ref().unwrap_or(&Value::Null);
    let shown = value.get("count").map_or(Some(0), Value::as_i64);
    if shown.is_none_or(|shown| !sum.contains(&shown)) {
        cx.report(Invariant::NoPhantom, node, || {
            format!("{} counts {shown:?} where its increments add up to {sum:?}", target.id())
        });
    }
}

/// What a write adds to the counter.
fn incremented(write: &Write) -> i64 {
    if write.operation.action == Action::Increment { increment_of(write.operation.id) } else { 0 }
}

/// Whether a write was acknowledged, changed its document and has no excuse for being lost.
pub(super) fn must_be_kept(write: &Write) -> bool {
    matches!(write.outcome, Outcome::Acknowledged { changed: true, .. }) && !write.excused
}
