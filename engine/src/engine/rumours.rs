//! Tells a new node of the members that its cluster expects, and that gossip no longer names.
//!
//! Gossip omits a member that a node knows only from its previous run, or that has been down for too long. A node that
//! joins then would never hear of that member, and would take itself for [complete](super::completeness).
//!
//! So each global [report](super::retention) names such members. One that the receiver does not know is a *rumoured*
//! member there, and leaves a gap. The gap closes when the receiver has collected the report of a peer that holds the
//! member's [last writes](super::last_writes). The rumour ends when the member appears, or no peer expects it any more.

use std::collections::{BTreeMap, BTreeSet};

use super::claims::Claim;
use super::context::{Context, ZONE_SCOPE};
use crate::documents::{Document, Scope};
use crate::identity::NodeId;
use crate::membership::Membership;
use crate::replication::{RoundList, Rumour};

/// A report names no more members, and a node remembers no more.
const RUMOURS_MAX: usize = 256;
/// The claims are about this reserved id, because the receiver does not know which member to look for.
const SOMEBODY: NodeId = NodeId([0xfc; 16]);

/// The claims that this node adds to its global report: for each member, the halves of its id, and its zone.
pub(super) fn claims(membership: &Membership) -> RoundList {
    let mut claims = RoundList::new();
    for member in membership.ungossiped().take(RUMOURS_MAX) {
        let (halves, _) = member.node.0.as_chunks();
        let numbers = halves.iter().copied().map(u64::from_be_bytes).chain([zone_number(&member.zone)]);
        claims.extend(numbers.map(|number| Claim::Expects.entry(SOMEBODY, number)));
    }
    claims
}

/// Takes a peer's global report. Returns whether the rumours have changed.
pub(super) fn handle_report(cx: &mut Context<'_, impl Document>, from: NodeId, report: &RoundList) -> bool {
    let mut named = named_in(report);
    named.retain(|member, _| !is_known(cx, member));

    let mut rumours = cx.replica.rumours().clone();
    for (_, rumour) in rumours.iter_mut().filter(|(member, _)| !named.contains_key(member)) {
        rumour.told_by.remove(&from);
    }

    for (member, zone) in named {
        if rumours.len() < RUMOURS_MAX || rumours.contains_key(&member) {
            rumours.entry(member).or_insert_with(|| new_rumour(cx, zone)).told_by.insert(from);
        }
    }
    store(cx, rumours)
}

/// Forgets the rumours that have ended by a change of the members.
pub(super) fn refresh(cx: &mut Context<'_, impl Document>) {
    let rumours = cx.replica.rumours().clone();
    store(cx, rumours);
}

/// Whether collecting the report would close a gap.
pub(super) fn is_news(cx: &Context<'_, impl Document>, scope: &Scope, report: &RoundList) -> bool {
    let mut rumours = cx.replica.rumours().iter();
    rumours.any(|(member, rumour)| rumour.lacked.contains(scope) && holds_last_writes(report, *member))
}

/// This node must hold everything that the peer held when it sent the report.
pub(super) fn collect(cx: &mut Context<'_, impl Document>, scope: &Scope, report: &RoundList) {
    let mut rumours = cx.replica.rumours().clone();
    for (_, rumour) in rumours.iter_mut().filter(|(member, _)| holds_last_writes(report, **member)) {
        rumour.lacked.remove(scope);
    }
    store(cx, rumours);
}

/// The members of a report's [`claims`], each with the number of its zone.
fn named_in(report: &RoundList) -> BTreeMap<NodeId, u64> {
    let numbers: Vec<u64> = Claim::Expects.numbers(SOMEBODY, report).collect();
    let (members, _) = numbers.as_chunks();
    let named = members.iter().map(|&[high, low, zone]| {
        let id = u128::from(high) << u64::BITS | u128::from(low);
        (NodeId(id.to_be_bytes()), zone)
    });
    named.collect()
}

fn new_rumour(cx: &Context<'_, impl Document>, zone: u64) -> Rumour {
    let mut lacked = BTreeSet::from([Scope::Global]);
    if zone == zone_number(&cx.config.zone) {
        lacked.insert(cx.scopes[ZONE_SCOPE].clone());
    }
    Rumour { told_by: BTreeSet::new(), lacked }
}

/// Stores the rumours that have not ended. Returns whether they differ from the earlier ones.
fn store(cx: &mut Context<'_, impl Document>, mut rumours: BTreeMap<NodeId, Rumour>) -> bool {
    rumours.retain(|member, rumour| {
        rumour.told_by.retain(|peer| !is_retired(cx, peer));
        !rumour.told_by.is_empty() && !is_known(cx, member)
    });
    cx.replica.set_rumours(rumours)
}

fn is_known(cx: &Context<'_, impl Document>, member: &NodeId) -> bool {
    let membership = cx.membership;
    *member == cx.node
        || membership.record(member).is_some()
        || membership.departures().get(member).is_some()
        || membership.evicted().contains(member)
}

fn is_retired(cx: &Context<'_, impl Document>, peer: &NodeId) -> bool {
    match cx.membership.member(peer) {
        Some(member) => !member.is_expected(),
        // A peer's first reports can precede its member record.
        None => cx.membership.departures().get(peer).is_none() && cx.sessions.of(*peer).is_none(),
    }
}

fn holds_last_writes(report: &RoundList, member: NodeId) -> bool {
    Claim::HoldsLastWrites.find(member, report).is_some()
}

fn zone_number(zone: &str) -> u64 {
    let hash = blake3::hash(zone.as_bytes());
    u64::from_be_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default())
}
