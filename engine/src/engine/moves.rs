//! Tells the servers of a zone about the members that have left it for another zone.
//!
//! A member that changes its zone keeps the old zone's documents on disk, and no longer serves them. For that zone, it
//! is like a member that is down: the zone's servers need its [last writes](super::last_writes) to be
//! [complete](super::completeness). Usually they hold them, because they have seen it go down.
//!
//! Only the member knows of its *move*, so it names the move in its global [reports](super::retention). Every node
//! stores the moves that it hears of, and names them in turn. A move counts until one of these happens:
//!
//! - The member is back in the zone, where ordinary repair fetches its writes.
//! - The member is retired.
//! - An operator *abandons* the zone's documents on that member.

use std::sync::Arc;

use super::claims::{Claim, Mention};
use super::context::Context;
use crate::documents::{Document, Scope};
use crate::identity::{Incarnation, NodeId};
use crate::membership::{Membership, Record};
use crate::replication::{MemberRun, Move, MoveMap, Replica, RoundList, ZoneHash};

/// A node remembers no more moves.
const MOVES_MAX: usize = 256;

/// Stores this node's zone, and its move if its previous run was in another zone. Call it at the start.
pub(super) fn note_own_zone(cx: &mut Context<'_, impl Document>) {
    let mut moves = cx.replica.moves().clone();
    let previous = moves.own_zone.replace((cx.node, cx.config.zone.clone()));

    // Under another id, the data is a copy of some other member's.
    if let Some((node, zone)) = previous
        && node == cx.node
        && zone != cx.config.zone
        && cx.replica.index().root(&Scope::Zone(zone.as_str().into())).count > 0
    {
        let last_start = cx.membership.me().record.incarnation.starts.saturating_sub(1);
        moves.known.insert((node, ZoneHash::new(&zone)), Move { last_start, is_abandoned: false });
    }
    cx.replica.set_moves(moves);
}

/// Gives up the writes to a former zone of this node that no other server holds. Returns whether that is news.
pub(super) fn abandon(cx: &mut Context<'_, impl Document>, zone: &str) -> bool {
    let mut moves = cx.replica.moves().clone();
    if let Some(own) = moves.known.get_mut(&(cx.node, ZoneHash::new(zone))) {
        own.is_abandoned = true;
    }
    cx.replica.set_moves(moves)
}

/// The claims that this node adds to its global report.
pub(super) fn claims<'a>(
    membership: &'a Membership,
    replica: &'a Replica<impl Document>,
) -> impl Iterator<Item = (NodeId, u64)> {
    counting(membership, &replica.moves().known).flat_map(|((member, zone), known)| {
        let number = u64::from(known.last_start) << 1 | u64::from(known.is_abandoned);
        Claim::HasMoved.mention(Mention { member, zone, number })
    })
}

/// Takes a peer's global report. Returns whether it had news.
pub(super) fn handle_report(cx: &mut Context<'_, impl Document>, report: &RoundList) -> bool {
    let mut moves = cx.replica.moves().clone();
    for Mention { member, zone, number } in Claim::HasMoved.mentions(report).into_iter().take(MOVES_MAX) {
        let Ok(last_start) = u32::try_from(number >> 1) else { continue };
        let told = Move { last_start, is_abandoned: number & 1 == 1 };

        if let Some(known) = moves.known.get_mut(&(member, zone)) {
            *known = told.max(*known);
            continue;
        }

        // A move can precede its member's record, so the moves that do not count go only when there is no room.
        if moves.known.len() >= MOVES_MAX {
            moves.known = counting(cx.membership, &moves.known).collect();
        }
        if moves.known.len() < MOVES_MAX {
            moves.known.insert((member, zone), told);
        }
    }
    cx.replica.set_moves(moves)
}

/// The last runs in the scope's zone of the members that have moved away, unless they have abandoned its documents.
pub(super) fn runs<'a>(
    membership: &'a Membership,
    replica: &'a Replica<impl Document>,
    scope: &'a Scope,
) -> impl Iterator<Item = MemberRun> {
    counting(membership, &replica.moves().known)
        .filter(|((_, zone), known)| !known.is_abandoned && zone.is_zone_of(scope))
        .map(|((member, _), known)| last_run(member, known))
}

/// The member's last run in the zone that it has left. Any incarnation of that run counts, because the member does not
/// store its refutations.
const fn last_run(member: NodeId, known: Move) -> MemberRun {
    MemberRun { node: member, incarnation: Incarnation { starts: known.last_start, refutations: 0 } }
}

/// The moves of the members that are still expected, and still in another zone.
fn counting<'a>(membership: &'a Membership, moves: &'a MoveMap) -> impl Iterator<Item = ((NodeId, ZoneHash), Move)> {
    moves.iter().map(|(key, known)| (*key, *known)).filter(|((member, zone), _)| {
        expected_record(membership, member).is_some_and(|record| ZoneHash::new(&record.zone) != *zone)
    })
}

/// The record of a member, unless it is unknown or retired.
fn expected_record(membership: &Membership, node: &NodeId) -> Option<Arc<Record>> {
    match membership.member(node) {
        Some(member) if member.is_expected() => Some(member.record),
        Some(_) => None,
        None => membership.departures().get(node).map(|missing| Arc::clone(&missing.record)),
    }
}
