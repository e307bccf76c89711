//! Tells a new node about the expected members that gossip omits.
//!
//! Gossip omits a member that a node knows only from its previous run, or that has been down for too long. A node that
//! joins then would never hear of that member, and would take itself for [complete](super::completeness).
//!
//! So each global [report](super::retention) names such members. One that the receiver does not know is a *rumoured*
//! member there, and the receiver needs its [last writes](super::last_writes) like those of any member that is down.
//! The rumour ends when the member appears, or no peer expects it any more.

use std::collections::{BTreeMap, BTreeSet};

use super::claims::{Claim, Mention, incarnation_from_number, incarnation_to_number};
use super::context::Context;
use crate::documents::{Document, Scope};
use crate::identity::NodeId;
use crate::membership::Membership;
use crate::replication::{MemberRun, Replica, RoundList, Rumour, ZoneHash};

/// A report names no more members, and a node remembers no more.
const RUMOURS_MAX: usize = 256;

/// The claims that this node adds to its global report.
pub(super) fn claims(membership: &Membership) -> impl Iterator<Item = (NodeId, u64)> {
    membership.ungossiped().take(RUMOURS_MAX).flat_map(|record| {
        let number = incarnation_to_number(record.incarnation);
        Claim::Expects.mention(Mention { member: record.node, zone: ZoneHash::new(&record.zone), number })
    })
}

/// Takes a peer's global report.
pub(super) fn handle_report(cx: &mut Context<'_, impl Document>, from: NodeId, report: &RoundList) {
    let mut rumours = cx.replica.rumours().clone();
    for rumour in rumours.values_mut() {
        rumour.told_by.remove(&from);
    }

    for Mention { member, zone, number } in Claim::Expects.mentions(report) {
        let has_room = rumours.len() < RUMOURS_MAX || rumours.contains_key(&member);
        if !has_room || is_known(cx, &member) {
            continue;
        }

        let incarnation = incarnation_from_number(number);
        let rumour = rumours.entry(member).or_insert(Rumour { told_by: BTreeSet::new(), zone, incarnation });
        rumour.told_by.insert(from);
        if rumour.incarnation < incarnation {
            rumour.incarnation = incarnation;
            rumour.zone = zone;
        }
    }
    store(cx, rumours);
}

/// Forgets the rumours that have ended by a change of the members.
pub(super) fn refresh(cx: &mut Context<'_, impl Document>) {
    let rumours = cx.replica.rumours().clone();
    store(cx, rumours);
}

/// The last runs of the rumoured members that replicate the scope.
pub(super) fn runs<'a>(replica: &'a Replica<impl Document>, scope: &'a Scope) -> impl Iterator<Item = MemberRun> {
    let rumours = replica.rumours().iter();
    rumours
        .filter(|(_, rumour)| *scope == Scope::Global || rumour.zone.is_zone_of(scope))
        .map(|(node, rumour)| MemberRun { node: *node, incarnation: rumour.incarnation })
}

/// Stores the rumours that have not ended.
fn store(cx: &mut Context<'_, impl Document>, mut rumours: BTreeMap<NodeId, Rumour>) {
    rumours.retain(|member, rumour| {
        rumour.told_by.retain(|peer| !is_retired(cx, peer));
        !rumour.told_by.is_empty() && !is_known(cx, member)
    });
    cx.replica.set_rumours(rumours);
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
