//! Reads include the server's acknowledged writes and only durable data.
//!
//! A write sets a field named after its id, so a value shows which writes it contains. The *ledger* lists the clients'
//! writes with their answers, and the *tap* lists the changes on each disk.

use std::collections::BTreeSet;

use knot_engine::{HistoryEntry, Instant, Wall};
use serde_json::Value;

use super::account::Accounting;
use super::phantom::written_fields;
use super::{Context, Invariant, causal, phantom};
use crate::models::ledger::{Outcome, ReadStart, Write};
use crate::models::workload;
use crate::scenario::{Action, Target};

/// Checks a client's read of a value. `since` is when the server's disk was last restored.
pub(crate) fn check_read(
    cx: &mut Context<'_>,
    accounting: &mut Accounting,
    node: usize,
    since: Instant,
    target: &Target,
    value: Option<&Value>,
    start: ReadStart,
) {
    if let Some(value) = value {
        phantom::check_fields(cx, node, target, value);
        check_durable(cx, node, target, value);
    }

    // In other documents, a later write may have removed a field.
    if !target.only_grows() {
        return;
    }
    let shown: BTreeSet<u32> = value.map(written_fields).unwrap_or_default().into_iter().collect();
    causal::check_causes(cx, node, target, &shown);
    accounting.count_read(cx.facts, target, &shown, start.at);
    check_own_writes(cx, (node, since), target, &shown, start);
}

/// Checks a client's read of a history like [`check_read`]. A history must also be in causal order.
pub(crate) fn check_read_history(
    cx: &mut Context<'_>,
    node: usize,
    since: Instant,
    target: &Target,
    history: &[HistoryEntry],
    start: ReadStart,
) {
    let mut listed = BTreeSet::new();
    for entry in history {
        let HistoryEntry { hash, deps, .. } = entry;
        let number = hash.parse().ok().and_then(|hash| cx.facts.tap.number_of(&hash));
        if number.is_none_or(|number| !cx.facts.tap.nodes[node].durable.contains(&number)) {
            cx.report(Invariant::DurableBeforeShown, node, || {
                format!("the history of {} has {hash}, which is not durable here", target.id())
            });
        }

        if let Some(cause) = deps.iter().find(|cause| !listed.contains(cause)) {
            cx.report(Invariant::CausalReads, node, || {
                format!("the history of {} has {hash} before its dependency {cause}", target.id())
            });
        }
        listed.insert(hash);
    }

    let writes = history.iter().filter_map(|entry| workload::write_of(Wall(entry.time))).collect();
    check_own_writes(cx, (node, since), target, &writes, start);
}

/// A read must show the writes that its server acknowledged before its start. Writes up to `since` are exempt,
/// because a restore may have removed them.
pub(crate) fn check_own_writes(
    cx: &mut Context<'_>,
    (node, since): (usize, Instant),
    target: &Target,
    shown: &BTreeSet<u32>,
    start: ReadStart,
) {
    let acknowledged = |write: &&Write| {
        write.operation.node == node
            && write.operation.action != Action::Increment
            && matches!(write.outcome, Outcome::Acknowledged { at, changed: true } if at > since)
            && write.is_answered_before(start)
    };

    let missing =
        cx.facts.ledger.writes_to(target).filter(acknowledged).find(|write| !shown.contains(&write.operation.id));
    if let Some(missing) = missing {
        let write = cx.facts.describe(missing.operation.id);
        cx.report(Invariant::ReadsOwnWrites, node, || format!("a read started at {} does not show {write}", start.at));
    }
}

/// Every write that a value shows must be durable on the server that returns it.
fn check_durable(cx: &mut Context<'_>, node: usize, target: &Target, value: &Value) {
    let durable = cx.facts.tap.nodes[node].durable.iter();
    let durable: BTreeSet<u32> = durable.filter_map(|&number| cx.facts.tap.change(number).write).collect();
    let early = written_fields(value).into_iter().find(|id| !durable.contains(id));
    if let Some(early) = early {
        cx.report(Invariant::DurableBeforeShown, node, || {
            format!("{} shows w{early}, which is not durable here", target.id())
        });
    }
}
