//! A change is durable before it is acknowledged or sent, and is never stored without its dependencies.

use bytes::Bytes;
use knot_engine::{Edited, NodeId};

use super::identity::Identity;
use super::{Context, Facts, Invariant, phantom};
use crate::models::tap::ChangeNo;
use crate::models::wire;

/// The tap must not have recorded yet that the server stores these changes.
pub(crate) fn check_stored(cx: &mut Context<'_>, identity: &mut Identity, node: usize, changes: &[ChangeNo]) {
    for &number in changes {
        identity.check_identity(cx, node, number);
        phantom::check_traces(cx, node, number);
        check_author_had_it(cx, node, number);
    }
}

fn check_author_had_it(cx: &mut Context<'_>, node: usize, number: ChangeNo) {
    let change = cx.facts.tap.change(number);
    if change.is_forged {
        return;
    }
    let (author, hash) = (change.author, change.hash);
    let Some(author) = author.and_then(|id| cx.facts.machines.node_of(id)) else {
        return;
    };
    let had_it = |machine: usize| cx.facts.tap.nodes[machine].ever_durable.contains(&number);
    let is_author = |id: &NodeId| cx.facts.machines.node_of(*id) == Some(author);
    let is_own = is_author(&cx.facts.machines.server_on(node));
    if !is_own && !had_it(author) && !cx.facts.machines.ever_had(&cx.facts.tap, number).iter().any(is_author) {
        cx.report(Invariant::DurableBeforeSent, author, || {
            format!("n{node} stores {hash}, which is not durable at its author n{author}")
        });
    }
}

pub(crate) fn check_dependencies(cx: &mut Context<'_>, node: usize, number: ChangeNo) {
    let change = cx.facts.tap.change(number);
    let missing = change.deps.iter().copied().find(|dep| {
        let held = cx.facts.tap.number_of(dep);
        !cx.facts.genesis.contains(dep) && held.is_none_or(|dep| !cx.facts.tap.nodes[node].asked.contains(&dep))
    });
    if let Some(missing) = missing {
        let hash = change.hash;
        cx.report(Invariant::LogClosed, node, || format!("{hash} is stored without {missing}, which it depends on"));
    }
}

pub(crate) fn check_sent(cx: &mut Context<'_>, node: usize, frame: &Bytes) {
    let held = &cx.facts.tap.nodes[node];
    // A server passes on the push of another author at once. That author has been checked.
    let (is_push, here) = (matches!(wire::frame(frame), "push" | "relay"), cx.facts.machines.server_on(node));
    let early = held.in_flight.keys().copied().find(|&number| {
        let change = cx.facts.tap.change(number);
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
    let here = change_of_write(cx.facts, node, id);
    let Some(number) = here else {
        let write = cx.facts.describe(id);
        cx.report(Invariant::DurableBeforeAcknowledged, node, || format!("{write} is not durable here"));
        return;
    };
    let here = cx.facts.machines.server_on(node);
    let peers = cx.facts.machines.ever_had(&cx.facts.tap, number).into_iter().filter(|peer| *peer != here).count();
    let asked = cx.facts.ledger.get(id).map_or(0, |write| write.operation.replicas);
    let claimed = if edited.replicated { edited.held_by.max(asked) } else { edited.held_by };
    if peers < claimed {
        let write = cx.facts.describe(id);
        cx.report(Invariant::DurableBeforeAcknowledged, node, || {
            format!("{write} claims {claimed} replicas but has {peers}")
        });
    }
}

fn change_of_write(facts: &Facts, node: usize, id: u32) -> Option<ChangeNo> {
    // Search the newest changes first.
    let durable = facts.tap.nodes[node].durable.iter().rev().copied();
    durable.into_iter().find(|&number| facts.tap.change(number).write == Some(id))
}

pub(super) fn contains(hay: &[u8], needle: &[u8]) -> bool {
    memchr::memmem::find(hay, needle).is_some()
}
