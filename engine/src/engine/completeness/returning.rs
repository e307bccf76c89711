//! Tells whether a node has fetched what its cluster wrote while it was down.
//!
//! A restarted node serves its old state at once. That is right for a single read, but a reader that replaces its copy
//! of a collection with that state would lose documents. So the node says until when it may lack them.

use std::time::Duration;

use crate::documents::{Document, Scope};
use crate::engine::context::Context;
use crate::engine::counting::Counting;
use crate::engine::repair::{CatchUp, Repair};
use crate::engine::retention::expected_members;
use crate::identity::NodeId;
use crate::time::Instant;

/// After this time, unreachable members count as a partition, in which a node serves what it has. That ends the wait,
/// but not the node's [gaps](crate::engine::completeness).
const AWAITS_MEMBERS_FOR: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(in crate::engine) struct Returning {
    awaits_until: Instant,
    /// The index position at which this run had caught up.
    caught_up_at: Option<u64>,
}

impl Returning {
    pub(in crate::engine) fn new(now: Instant) -> Self {
        Self { awaits_until: now + AWAITS_MEMBERS_FOR, caught_up_at: None }
    }

    pub(in crate::engine) const fn caught_up_at(&self) -> Option<u64> {
        self.caught_up_at
    }

    /// Call after every event. The node must have synced with all connected peers, and with them be a majority.
    pub(in crate::engine) fn settle(
        &mut self,
        cx: &Context<'_, impl Document>,
        repair: &Repair,
        counting: &Counting,
        now: Instant,
    ) {
        if self.caught_up_at.is_some() {
            return;
        }
        if !cx.sessions.peers().all(|(peer, _)| has_synced_with(cx, repair, peer)) {
            return;
        }

        if self.awaits_until <= now || cx.scopes.iter().all(|scope| has_enough_peers(cx, repair, counting, scope)) {
            self.caught_up_at = Some(cx.replica.index().sequence());
        }
    }
}

/// Whether this node has fetched every scope that it shares with `peer`. Only the peer's record tells which those are.
fn has_synced_with(cx: &Context<'_, impl Document>, repair: &Repair, peer: NodeId) -> bool {
    if cx.membership.record(&peer).is_none() {
        return false;
    }

    let mut shared = cx.scopes.iter().filter(|scope| cx.shares(peer, scope));
    shared.all(|scope| repair.catch_up(peer, scope) == CatchUp::Done)
}

/// Whether the connected peers can stand for all replicas of the scope.
fn has_enough_peers(cx: &Context<'_, impl Document>, repair: &Repair, counting: &Counting, scope: &Scope) -> bool {
    let connected = cx.holders(scope).len();

    // Beyond a full mesh, a node has sessions only to some members.
    if !cx.membership.is_full_mesh() {
        return connected > 0 || *scope != Scope::Global;
    }

    let mut members = expected_members(cx.membership, cx.faults, scope);
    if *scope != Scope::Global {
        // Some server has seen such a member go down, and the majority of the global scope would know if it had run
        // again. If this node lacks the member's writes, that is a gap, which waiting does not close.
        let down = cx.membership.departures().missing().map(|missing| &missing.record);
        for member in down.filter(|record| counting.has_ended(cx.peers(repair), record)) {
            members.remove(&member.node);
        }
    }
    2 * (connected + 1) > members.len() + 1
}
