//! A change is durable before it is acknowledged or sent, and is never stored without its dependencies.
//!
//! The evidence comes from the *tap*, which records for each disk the changes that were submitted, are in flight and
//! are durable. *Forged* changes are those that the simulator injects for a hostile member, so no author has stored
//! them.

use std::collections::BTreeSet;

use bytes::Bytes;
use knot_engine::{Edited, NodeId};

use super::identity::Identity;
use super::{Context, Facts, Invariant, phantom};
use crate::models::tap::ChangeNo;
use crate::models::wire;

/// Checks the changes that a server submits to its disk. Call it before the tap records them for that server.
pub(crate) fn check_stored(cx: &mut Context<'_>, identity: &mut Identity, node: usize, changes: &[ChangeNo]) {
    for &number in changes {
        identity.check_identity(cx, node, number);
        phantom::check_requested(cx, node, number);
        check_durable_at_author(cx, node, number);
    }
}

/// A change may reach another server's disk only after it was durable at its author.
fn check_durable_at_author(cx: &mut Context<'_>, node: usize, number: ChangeNo) {
    let Facts { tap, machines, .. } = cx.facts;
    let change = tap.change(number);
    if change.is_forged {
        return;
    }
    let Some(author) = change.author.and_then(|id| machines.node_of(id)) else { return };

    let is_author = |id: &NodeId| machines.node_of(*id) == Some(author);
    if is_author(&machines.server_on(node)) {
        return;
    }

    // The author may have used a disk that has since been replaced, or a copy on another machine.
    let was_durable =
        tap.nodes[author].ever_durable.contains(&number) || machines.ever_had(tap, number).iter().any(is_author);
    if !was_durable {
        cx.report(Invariant::DurableBeforeSent, author, || {
            format!("n{node} stores {}, which is not durable at its author n{author}", change.hash)
        });
    }
}

/// A server must submit a change's dependencies no later than the change. A genesis change need not be stored.
pub(crate) fn check_dependencies(cx: &mut Context<'_>, node: usize, number: ChangeNo) {
    let change = cx.facts.tap.change(number);
    let missing = change.deps.iter().copied().find(|dep| {
        let held = cx.facts.tap.number_of(dep);
        !cx.facts.genesis.contains(dep) && held.is_none_or(|dep| !cx.facts.tap.nodes[node].submitted.contains(&dep))
    });
    if let Some(missing) = missing {
        let hash = change.hash;
        cx.report(Invariant::LogClosed, node, || format!("{hash} is stored without {missing}, which it depends on"));
    }
}

/// A frame must not contain a change that is still on its way to the sender's disk.
pub(crate) fn check_sent(cx: &mut Context<'_>, node: usize, frame: &Bytes) {
    let held = &cx.facts.tap.nodes[node];
    let is_push = matches!(wire::frame(frame), "push" | "relay");
    let here = cx.facts.machines.server_on(node);

    let early = held.in_flight.keys().copied().find(|&number| {
        let change = cx.facts.tap.change(number);
        // A server passes on the push of another author at once. That author has been checked.
        let is_passed_on = is_push && (change.is_forged || change.author != Some(here));
        !is_passed_on && change.bytes.len() <= frame.len() && contains(frame, &change.bytes)
    });
    if let Some(number) = early {
        let hash = cx.facts.tap.change(number).hash;
        cx.report(Invariant::DurableBeforeSent, node, || format!("a frame holds {hash}, which is not durable here"));
    }
}

/// The change must be durable here and on as many peers as the answer claims.
pub(crate) fn check_acknowledged(cx: &mut Context<'_>, node: usize, id: u32, edited: &Edited) {
    if !edited.changed {
        return;
    }

    let Some(number) = change_of_write(cx.facts, node, id) else {
        let write = cx.facts.describe(id);
        cx.report(Invariant::DurableBeforeAcknowledged, node, || format!("{write} is not durable here"));
        return;
    };

    let here = cx.facts.machines.server_on(node);
    let carriers = replays_after(cx.facts, node, number).chain([number]);
    let mut holders: BTreeSet<_> = carriers.flat_map(|it| cx.facts.machines.ever_had(&cx.facts.tap, it)).collect();
    holders.remove(&here);
    let asked = cx.facts.ledger.get(id).map_or(0, |write| write.operation.replicas);
    let claimed = if edited.replicated { edited.held_by.max(asked) } else { edited.held_by };
    if holders.len() < claimed && cx.facts.tap.change(number).is_delete {
        holders.extend(purgers(cx.facts, number).filter(|peer| *peer != here));
    }

    let peers = holders.len();
    if peers < claimed {
        let write = cx.facts.describe(id);
        cx.report(Invariant::DurableBeforeAcknowledged, node, || {
            format!("{write} claims {claimed} replicas but has {peers}")
        });
    }
}

/// The servers that have purged the document which `delete` ends. They never store a late delete, but have its effect
/// for good.
fn purgers(facts: &Facts, delete: ChangeNo) -> impl Iterator<Item = NodeId> {
    let deleted = facts.tap.ancestry([&facts.tap.change(delete).hash]);
    let purged = facts.trimmed.iter().flat_map(|trimmed| &trimmed.purged);
    let of_document = purged.filter(move |(_, heads)| !facts.tap.ancestry(*heads).is_disjoint(&deleted));
    of_document.map(|(node, _)| facts.machines.server_on(*node))
}

/// The later changes in which this server has replayed edits of the same document. If the change `number` was late, the
/// peers get such a replay in its place.
fn replays_after(facts: &Facts, node: usize, number: ChangeNo) -> impl Iterator<Item = ChangeNo> {
    let write_of = |number| facts.tap.change(number).write.and_then(|id| facts.ledger.get(id));
    let target = write_of(number).map(|write| &write.operation.target);
    let here = facts.machines.server_on(node);

    facts.tap.nodes[node].durable.range(number..).copied().filter(move |&later| {
        let Some(write) = write_of(later) else { return false };
        let is_replay = facts.tap.number_of_write(write.operation.id) != Some(later);
        is_replay && facts.tap.change(later).author == Some(here) && Some(&write.operation.target) == target
    })
}

/// The change of write `id`, if it is durable on this server.
fn change_of_write(facts: &Facts, node: usize, id: u32) -> Option<ChangeNo> {
    // Search the newest changes first.
    let mut durable = facts.tap.nodes[node].durable.iter().rev().copied();
    durable.find(|&number| facts.tap.change(number).write == Some(id))
}

/// Whether `needle` occurs in `haystack`.
pub(super) fn contains(haystack: &[u8], needle: &[u8]) -> bool {
    memchr::memmem::find(haystack, needle).is_some()
}
