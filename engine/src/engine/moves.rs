//! Tells the servers of a zone about the members that have left it for another zone.
//!
//! A member that changes its zone keeps the old zone's documents on disk, and no longer serves them. It may have the
//! only copy of its [last writes](super::last_writes) there. Its *move* is then *open*: the zone's servers are not
//! [complete](super::completeness), and the member retires only if an operator confirms that.
//!
//! The member opens its move when it starts. An earlier release does not, so every node that sees a member's zone change
//! opens the move too. Nodes store the moves that they know, and name them in their global [reports](super::retention).
//! A move is open until one of these happens:
//!
//! | Event | Effect |
//! |---|---|
//! | A server of the zone was in sync with the member, and has heard its goodbye. | It closes the move in advance. |
//! | An operator *abandons* the zone's documents on the member. | The member closes the move. |
//! | The member hears of the move, and has no documents of the zone. | The same. |
//! | The member is back in the zone. | The move no longer counts, and ordinary repair fetches the writes. |
//! | The member is retired. | The move no longer counts. |
//!
//! A failure closes no move, because the member may have gone on behind a partition.

use super::claims::{Claim, Mention};
use super::context::Context;
use crate::documents::Document;
use crate::identity::NodeId;
use crate::membership::{Membership, Record};
use crate::replication::{Move, MoveMap, Replica, RoundList, ZoneHash};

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
    {
        let zone = ZoneHash::new(&zone);
        moves.known.insert((node, zone), Move { last_start: previous_start(cx), is_closed: !has_documents(cx, zone) });
    }
    cx.replica.set_moves(moves);
}

/// Opens the move of a member that has appeared in another zone than that of its `previous` record.
///
/// The move names the last run that this node has seen there, so it yields to any node that knows of a later one.
pub(super) fn note_zone_change(cx: &mut Context<'_, impl Document>, previous: &Record) {
    let open = Move { last_start: previous.incarnation.starts, is_closed: false };
    store(cx, previous.node, &previous.zone, open);
}

/// Gives up the writes to a former zone of this node that no other server holds. Returns whether that is news.
pub(super) fn abandon(cx: &mut Context<'_, impl Document>, zone: &str) -> bool {
    // This covers all earlier runs, because only the peers know of a move under an earlier release.
    let closed = Move { last_start: previous_start(cx), is_closed: true };
    store(cx, cx.node, zone, closed)
}

/// Notes that this node holds all that a member of its zone has written up to its goodbye. If the member then starts in
/// another zone, that move is closed.
pub(super) fn close_in_advance(cx: &mut Context<'_, impl Document>, member: &Record) {
    let closed = Move { last_start: member.incarnation.starts, is_closed: true };
    store(cx, member.node, &member.zone, closed);
}

/// Undoes [`close_in_advance`] for a member that is still down. No report has named that move yet.
pub(super) fn reopen(cx: &mut Context<'_, impl Document>, member: &Record) {
    let mut moves = cx.replica.moves().clone();
    if let Some(known) = moves.known.get_mut(&(member.node, ZoneHash::new(&member.zone)))
        && known.last_start == member.incarnation.starts
    {
        known.is_closed = false;
        cx.replica.set_moves(moves);
    }
}

/// The claims that this node adds to its global report.
pub(super) fn claims<'a>(
    membership: &'a Membership,
    replica: &'a Replica<impl Document>,
) -> impl Iterator<Item = (NodeId, u64)> {
    counting(membership, &replica.moves().known).flat_map(|((member, zone), known)| {
        let number = u64::from(known.last_start) << 1 | u64::from(known.is_closed);
        Claim::HasMoved.mention(Mention { member, zone, number })
    })
}

/// Takes a peer's global report. Returns whether the peers need a report in turn: it had news, or it was outdated.
pub(super) fn handle_report(cx: &mut Context<'_, impl Document>, report: &RoundList) -> bool {
    let mentions = Claim::HasMoved.mentions(report);
    if mentions.is_empty() {
        return false;
    }

    let mut moves = cx.replica.moves().clone();
    let mut is_outdated = false;
    for Mention { member, zone, number } in mentions.into_iter().take(MOVES_MAX) {
        let Ok(last_start) = u32::try_from(number >> 1) else { continue };
        let told = Move { last_start, is_closed: number & 1 == 1 };
        is_outdated |= moves.known.get(&(member, zone)) > Some(&told);

        let is_closed = told.is_closed || (member == cx.node && !has_documents(cx, zone));
        merge(cx.membership, &mut moves.known, (member, zone), Move { last_start, is_closed });
    }

    let has_news = cx.replica.set_moves(moves);
    has_news || is_outdated
}

/// The open moves, each with its member and the zone that it has left.
pub(super) fn open<'a>(
    membership: &'a Membership,
    replica: &'a Replica<impl Document>,
) -> impl Iterator<Item = (NodeId, ZoneHash)> {
    let unclosed = replica.moves().known.iter().filter(|(_, known)| !known.is_closed).map(|(key, _)| *key);
    unclosed.filter(|(member, zone)| counts(membership, member, *zone))
}

/// This node's count of starts in its previous run.
fn previous_start(cx: &Context<'_, impl Document>) -> u32 {
    cx.membership.me().record.incarnation.starts.saturating_sub(1)
}

/// Whether this node has documents of a zone on disk. Deleted ones count, because the zone may lack the delete.
fn has_documents(cx: &Context<'_, impl Document>, zone: ZoneHash) -> bool {
    let scopes = cx.replica.index().scopes();
    scopes.iter().any(|status| zone.is_zone_of(&status.scope) && status.documents + status.deleted > 0)
}

/// Merges one move into the stored ones. Returns whether it was news.
fn store(cx: &mut Context<'_, impl Document>, member: NodeId, zone: &str, new: Move) -> bool {
    let mut moves = cx.replica.moves().clone();
    merge(cx.membership, &mut moves.known, (member, ZoneHash::new(zone)), new);
    cx.replica.set_moves(moves)
}

/// Adds a move, unless a later version is known or there is no room.
fn merge(membership: &Membership, moves: &mut MoveMap, key: (NodeId, ZoneHash), new: Move) {
    if let Some(known) = moves.get_mut(&key) {
        *known = new.max(*known);
        return;
    }

    // A move can precede its member's record, so the moves that do not count go only when there is no room.
    if moves.len() >= MOVES_MAX {
        *moves = counting(membership, moves).collect();
    }
    if moves.len() < MOVES_MAX {
        moves.insert(key, new);
    }
}

/// The moves that [count](counts).
fn counting<'a>(membership: &'a Membership, moves: &'a MoveMap) -> impl Iterator<Item = ((NodeId, ZoneHash), Move)> {
    moves.iter().map(|(key, known)| (*key, *known)).filter(|((member, zone), _)| counts(membership, member, *zone))
}

/// A move counts while its member is still expected, and still in another zone.
fn counts(membership: &Membership, member: &NodeId, left: ZoneHash) -> bool {
    membership.expected_record(member).is_some_and(|record| ZoneHash::new(&record.zone) != left)
}
