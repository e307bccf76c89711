//! A server that has not met its peers is not the cluster.
//!
//! A new or restored server knows no members, so it looks like a cluster of one. If it acted as one, it would purge
//! documents that the cluster has created again, and its bases would outrank the cluster's. So it stays in
//! [round](crate::replication::Report) 0, where nothing expires, until one of these holds:
//!
//! - It has synced with a member that has left round 0. That member vouches for the list of members.
//! - It has met most of the servers that its seeds name. This is how a new cluster begins. A replacement knows that the
//!   cluster exists already, so it must meet them all.
//!
//! A server whose list of members is lost to damage has left round 0 long ago, and waits for its seeds all the same.
//!
//! Its [`Phase`] tells clients whether it may still lack what its peers hold:
//!
//! ```text
//!            the seeds have                a peer has other data
//!   Dialing ---- answered ----> Waiting ------------------------> Fetching
//!                                  |    <------------------------
//!                                  v        synced with all peers
//!                                 Done, once it has synced or trims, and is no longer joining
//! ```
//!
//! `Fetching` survives a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::repair::{CatchUp, Repair};
use super::retention::expected_members;
use crate::documents::{Document, Scope};
use crate::identity::{Address, NodeId};
use crate::membership::{Membership, Record, SEEDS_MAX, Status};
use crate::replication::{Newcomer, Replica};
use crate::time::Instant;

/// A seed that neither answers nor refuses delays readiness this long.
const DIALING_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Joining {
    /// `None` on a standalone server.
    seeds: Option<BTreeMap<Address, Seed>>,
    phase: Phase,
    /// The index position at the end of [`Phase::Fetching`].
    fetched: u64,
    /// The node has had a list of members, which damage may have taken.
    has_lost_members: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Seed {
    Untried,
    Unreached,
    Reached(NodeId),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    Dialing {
        until: Instant,
    },
    Waiting,
    Fetching,
    #[default]
    Done,
}

impl Joining {
    pub(super) fn new(has_no_members: bool) -> Self {
        Self { has_lost_members: has_no_members, ..Self::default() }
    }

    /// Call once, at the start. Returns whether damage may be the reason why the node knows no members.
    pub(super) fn suspect_loss(&mut self, knows_members: bool, replica: &Replica<impl Document>) -> bool {
        // Lost commits can uncover the empty list of the node's first start.
        self.has_lost_members = (self.has_lost_members || replica.has_lost_commits(&Scope::Global)) && !knows_members;
        self.has_lost_members &= replica.is_established();
        self.has_lost_members
    }

    pub(super) fn begin_first_sync(&mut self, was_fetching: bool, now: Instant) {
        self.phase = if was_fetching { Phase::Fetching } else { Phase::Dialing { until: now + DIALING_MAX } };
    }

    pub(super) fn set_seeds(&mut self, seeds: &[Address]) {
        let known = self.seeds.take().unwrap_or_default();
        let seed = |address: &Address| (address.clone(), known.get(address).copied().unwrap_or(Seed::Untried));
        self.seeds = Some(seeds.iter().take(SEEDS_MAX).map(seed).collect());
    }

    /// Reports who answered at an address that this node has dialed.
    pub(super) fn on_dialed(&mut self, address: &Address, node: Option<NodeId>) {
        match (self.seeds.as_mut().and_then(|seeds| seeds.get_mut(address)), node) {
            (Some(seed), Some(node)) => *seed = Seed::Reached(node),
            (Some(seed @ Seed::Untried), None) => *seed = Seed::Unreached,
            (Some(Seed::Unreached | Seed::Reached(_)) | None, _) => {}
        }
    }

    pub(super) fn is_joining(&self, membership: &Membership, replica: &Replica<impl Document>) -> bool {
        let Some(seeds) = self.seeds.as_ref().filter(|_| !self.is_established(replica)) else { return false };
        // The first server of a cluster often has no seeds, and its replacement waits to be dialed.
        let awaits_call = seeds.is_empty() && replica.newcomer() == Some(Newcomer::Replacement);
        awaits_call || !self.has_met_seeds(membership, replica.newcomer())
    }

    fn is_established(&self, replica: &Replica<impl Document>) -> bool {
        replica.is_established() && (!self.has_lost_members || self.phase == Phase::Done)
    }

    pub(super) fn unmet_seeds(&self, membership: &Membership) -> Vec<Address> {
        self.met(membership).filter(|(_, node)| node.is_none()).map(|(address, _)| address.clone()).collect()
    }

    fn has_met_seeds(&self, membership: &Membership, newcomer: Option<Newcomer>) -> bool {
        let (mut met, mut unmet) = (BTreeSet::from([membership.me().record.node]), 0);
        for (_, node) in self.met(membership) {
            met.extend(node);
            unmet += usize::from(node.is_none());
        }
        if newcomer == Some(Newcomer::Replacement) { unmet == 0 } else { unmet < met.len() }
    }

    /// Each seed with the member that answers there or advertises it. That can be this node.
    fn met<'a>(&'a self, membership: &'a Membership) -> impl Iterator<Item = (&'a Address, Option<NodeId>)> {
        self.seeds.iter().flatten().map(|(address, seed)| {
            let is_there =
                |record: &Arc<Record>| *seed == Seed::Reached(record.node) || record.addresses.contains(address);
            (address, membership.members().map(|member| member.record).find(is_there).map(|record| record.node))
        })
    }

    pub(super) fn first_sync(&self, now: Instant) -> Option<u64> {
        let is_pending = match self.phase {
            Phase::Dialing { until } => now < until && self.seeds.as_ref().is_some_and(|seeds| !seeds.is_empty()),
            Phase::Fetching => true,
            Phase::Waiting | Phase::Done => false,
        };
        (!is_pending).then_some(self.fetched)
    }

    /// Call after every event.
    pub(super) fn settle(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, now: Instant) {
        if self.phase == Phase::Done {
            return;
        }
        let states = |scope: &Scope| -> Vec<CatchUp> {
            cx.holders(scope).into_iter().map(|(peer, _)| repair.catch_up(peer, scope)).collect()
        };
        let states = cx.scopes.each_ref().map(states);
        let has = |state: CatchUp| states.iter().any(|states| states.contains(&state));
        // A peer without a member record may share the zone.
        let is_unclear = has(CatchUp::Unreported) || cx.sessions.peers().count() > states[0].len();
        let has_source = |(scope, states): (&Scope, &Vec<CatchUp>)| {
            let is_alive = |node: &NodeId| cx.membership.member(node).is_some_and(|at| at.status == Status::Alive);
            let members = || expected_members(cx.membership, cx.faults, scope);
            // Only the global scope waits for members that are down. A zone may stay without a live server for long.
            !states.is_empty() || !members().iter().any(|node| *scope == Scope::Global || is_alive(node))
        };
        let is_complete = || !is_unclear && cx.scopes.iter().zip(&states).all(has_source);
        let is_dialing = || is_unclear || self.seeds.iter().flatten().any(|(_, seed)| *seed == Seed::Untried);
        let was_fetching = self.phase == Phase::Fetching;
        self.phase = match self.phase {
            _ if has(CatchUp::Behind) => Phase::Fetching,
            Phase::Dialing { until } if now < until && is_dialing() => return,
            Phase::Fetching if !is_complete() => return,
            Phase::Dialing { .. } | Phase::Waiting | Phase::Fetching | Phase::Done => Phase::Waiting,
        };
        if was_fetching {
            self.fetched = cx.replica.index().sequence();
        }
        if was_fetching != (self.phase == Phase::Fetching) {
            // After a restart, the stored members tell this node whom it still waits for.
            cx.replica.save_members(&cx.membership.persistent());
            cx.replica.set_fetching(!was_fetching);
        }
        let has_synced = || has(CatchUp::Done) && is_complete();
        let has_joined = || has_synced() && self.has_met_seeds(cx.membership, cx.replica.newcomer());
        if self.phase == Phase::Waiting && (self.is_established(cx.replica) && !is_unclear || has_joined()) {
            self.phase = Phase::Done;
            // A node that restarts without members takes itself for a new one.
            cx.replica.save_members(&cx.membership.persistent());
            cx.replica.end_first_sync();
        }
    }
}
