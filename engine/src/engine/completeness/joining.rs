//! Decides two things for a new server: when it may drop history, and when it has fetched its peers' data.
//!
//! # Joining
//!
//! A new or restored server knows no members, so it looks like a cluster of one. If it acted as one, it would purge
//! documents that the cluster has created again, and its base snapshots would replace the cluster's. So it is
//! *joining*, and stays in stability [round](crate::replication::Report) 0, where no history is dropped, until one of
//! these holds:
//!
//! - It has synced with a member that has left round 0. That member vouches for the list of members. A server counts as
//!   established once it has left round 0, or has synced with such a member.
//! - It has met most of the servers that its seeds name. This is how a new cluster begins. A member that is restored
//!   from a backup knows that the cluster exists already, so it must meet them all, and sync.
//!
//! A server whose list of members is lost to damage has left round 0 long ago, and waits for its seeds all the same.
//!
//! # The first sync
//!
//! In its *first sync*, a new server fetches its peers' data. Its [`JoinPhase`] tells clients whether it may still lack
//! what its peers hold:
//!
//! ```text
//!            the seeds have                a peer has other data
//!   Dialing ---- answered ----> Waiting ------------------------> Fetching
//!                                  |    <------------------------
//!                                  v        synced with all peers
//!                                 Done, once it is established, or has synced and met its seeds
//! ```
//!
//! The sync counts as pending only in `Dialing` and `Fetching`, so a server that reaches no peer still becomes ready.
//! `Fetching` survives a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::documents::{Document, Scope};
use crate::engine::context::Context;
use crate::engine::counting::Counting;
use crate::engine::repair::{CatchUp, Repair};
use crate::engine::retention::expected_members;
use crate::identity::{Address, NodeId};
use crate::marks::upkeep;
use crate::membership::{Membership, Record, SEEDS_MAX, Status};
use crate::replication::{Newcomer, Replica};
use crate::time::Instant;

/// A seed that neither answers nor refuses delays readiness this long.
const DIALING_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(in crate::engine) struct Joining {
    /// `None` on a standalone server.
    seeds: Option<BTreeMap<Address, SeedStatus>>,
    phase: JoinPhase,
    /// The index position at the end of [`JoinPhase::Fetching`].
    fetched_position: u64,
    /// The node has had a list of members, which damage may have taken.
    has_lost_members: bool,
}

/// What this node has found at a seed's address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SeedStatus {
    Untried,
    Unreached,
    Reached(NodeId),
}

/// The progress of the first sync. The module doc draws the transitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum JoinPhase {
    /// Gives the seeds a moment to answer.
    Dialing { until: Instant },
    /// Knows of nothing to fetch, but may yet meet a peer with more data.
    Waiting,
    /// Is catching up with a peer.
    Fetching,
    #[default]
    Done,
}

impl Joining {
    pub(in crate::engine) fn new(has_lost_members: bool) -> Self {
        Self { has_lost_members, ..Self::default() }
    }

    /// Call once, at the start. Returns whether damage may be the reason why the node knows no members.
    pub(in crate::engine) fn suspect_loss(&mut self, knows_members: bool, replica: &Replica<impl Document>) -> bool {
        // If the disk has lost the latest list of members, the node may have read the empty one of its first start.
        let is_damaged = self.has_lost_members || replica.has_lost_commits(&Scope::Global);
        self.has_lost_members = is_damaged && !knows_members && replica.is_established();
        self.has_lost_members
    }

    pub(in crate::engine) fn begin_first_sync(&mut self, was_fetching: bool, now: Instant) {
        self.phase = if was_fetching { JoinPhase::Fetching } else { JoinPhase::Dialing { until: now + DIALING_MAX } };
    }

    pub(in crate::engine) fn set_seeds(&mut self, seeds: &[Address]) {
        let known = self.seeds.take().unwrap_or_default();
        let seed = |address: &Address| (address.clone(), known.get(address).copied().unwrap_or(SeedStatus::Untried));
        self.seeds = Some(seeds.iter().take(SEEDS_MAX).map(seed).collect());
    }

    /// Records which node, if any, answered at an address that this node has dialed.
    pub(in crate::engine) fn on_dialed(&mut self, address: &Address, node: Option<NodeId>) {
        let Some(seeds) = &mut self.seeds else { return };
        let Some(status) = seeds.get_mut(address) else { return };

        if let Some(node) = node {
            *status = SeedStatus::Reached(node);
        } else if *status == SeedStatus::Untried {
            *status = SeedStatus::Unreached;
        }
    }

    pub(in crate::engine) fn is_joining(&self, membership: &Membership, replica: &Replica<impl Document>) -> bool {
        let Some(seeds) = &self.seeds else { return false };
        if self.is_established(replica) {
            return false;
        }

        // A replacement lacks the writes since its backup until it has synced. Without seeds, it waits to be dialed.
        let me = Some(membership.me().record.node);
        let is_only_server = !seeds.is_empty() && self.members_at_seeds(membership).all(|(_, node)| node == me);
        let awaits_sync = replica.newcomer() == Some(Newcomer::Replacement) && !is_only_server;
        awaits_sync || !self.has_met_seeds(membership, replica.newcomer())
    }

    /// Whether the node has left round 0, and can trust its list of members.
    fn is_established(&self, replica: &Replica<impl Document>) -> bool {
        replica.is_established() && (!self.has_lost_members || self.phase == JoinPhase::Done)
    }

    pub(in crate::engine) fn unmet_seeds(&self, membership: &Membership) -> Vec<Address> {
        self.members_at_seeds(membership)
            .filter(|(_, node)| node.is_none())
            .map(|(address, _)| address.clone())
            .collect()
    }

    /// Whether the node has met most of the servers that its seeds name, or as a replacement all of them.
    fn has_met_seeds(&self, membership: &Membership, newcomer: Option<Newcomer>) -> bool {
        // Several seeds may lead to one server, which counts once.
        let mut met = BTreeSet::from([membership.me().record.node]);
        let mut unmet = 0;
        for (_, node) in self.members_at_seeds(membership) {
            if let Some(node) = node {
                met.insert(node);
            } else {
                unmet += 1;
            }
        }

        if newcomer == Some(Newcomer::Replacement) { unmet == 0 } else { unmet < met.len() }
    }

    /// Each seed with the member that answers there or advertises it. That can be this node.
    fn members_at_seeds<'a>(
        &'a self,
        membership: &'a Membership,
    ) -> impl Iterator<Item = (&'a Address, Option<NodeId>)> {
        self.seeds.iter().flatten().map(|(address, seed)| {
            let is_there =
                |record: &Arc<Record>| *seed == SeedStatus::Reached(record.node) || record.addresses.contains(address);
            let record = membership.members().map(|member| member.record).find(is_there);
            (address, record.map(|record| record.node))
        })
    }

    /// The index position at which the first sync ended. `None` while it is pending.
    pub(in crate::engine) fn first_sync(&self, now: Instant) -> Option<u64> {
        let is_pending = match self.phase {
            JoinPhase::Dialing { until } => now < until && self.seeds.as_ref().is_some_and(|seeds| !seeds.is_empty()),
            JoinPhase::Fetching => true,
            JoinPhase::Waiting | JoinPhase::Done => false,
        };
        (!is_pending).then_some(self.fetched_position)
    }

    /// Advances the [`JoinPhase`]. Call it after every event.
    pub(in crate::engine) fn settle(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        counting: &Counting,
        now: Instant,
    ) {
        if self.phase == JoinPhase::Done {
            return;
        }

        let peers = PeerSurvey::new(cx, repair);
        // An ordinary repair omits the documents that have just changed, so only the counts tell when it has all.
        let lacks_counted_writes = self.phase == JoinPhase::Fetching && counting.is_fetching(cx.peers(repair));
        if peers.has(CatchUp::Behind) || lacks_counted_writes {
            self.enter(cx, JoinPhase::Fetching);
            return;
        }
        if self.must_stay_in_phase(cx, &peers, now) {
            return;
        }
        self.enter(cx, JoinPhase::Waiting);

        if self.is_first_sync_done(cx, &peers) {
            upkeep!("first sync ended");
            self.phase = JoinPhase::Done;
            // Save the members first. After a restart without them, this node would begin another first sync.
            cx.replica.save_members(&cx.membership.persistent(), cx.membership.departures());
            cx.replica.end_first_sync();
        }
    }

    /// Whether the node still expects a peer with more data, although no connected peer has reported any.
    fn must_stay_in_phase(&self, cx: &Context<'_, impl Document>, peers: &PeerSurvey, now: Instant) -> bool {
        match self.phase {
            JoinPhase::Dialing { until } => now < until && (peers.awaits_report() || self.has_untried_seed()),
            JoinPhase::Fetching => !peers.is_complete(cx),
            JoinPhase::Waiting | JoinPhase::Done => false,
        }
    }

    fn has_untried_seed(&self) -> bool {
        self.seeds.iter().flatten().any(|(_, status)| *status == SeedStatus::Untried)
    }

    /// Sets the phase, and stores the beginning and the end of [`JoinPhase::Fetching`].
    fn enter(&mut self, cx: &mut Context<'_, impl Document>, phase: JoinPhase) {
        assert!(self.phase != JoinPhase::Done, "a first sync that has ended does not resume");

        let was_fetching = self.phase == JoinPhase::Fetching;
        let is_fetching = phase == JoinPhase::Fetching;
        self.phase = phase;

        if was_fetching {
            self.fetched_position = cx.replica.index().sequence();
        }
        if was_fetching != is_fetching {
            upkeep!("first fetch begun", is_fetching);
            // After a restart, the stored members tell this node which servers it still waits for.
            cx.replica.save_members(&cx.membership.persistent(), cx.membership.departures());
            cx.replica.set_fetching(is_fetching);
        }
    }

    /// Whether a node in [`JoinPhase::Waiting`] is done with its first sync.
    fn is_first_sync_done(&self, cx: &Context<'_, impl Document>, peers: &PeerSurvey) -> bool {
        if self.is_established(cx.replica) && !peers.awaits_report() {
            return true;
        }

        let has_synced = peers.has(CatchUp::Done) && peers.is_complete(cx);
        has_synced && self.has_met_seeds(cx.membership, cx.replica.newcomer())
    }
}

/// How far this node has caught up with each connected peer.
struct PeerSurvey {
    /// For each of [`Context::scopes`], the states of the peers that replicate it.
    by_scope: [Vec<CatchUp>; 2],
    /// A connected peer has no member record yet, so it may share the zone.
    has_unknown_peer: bool,
}

impl PeerSurvey {
    fn new(cx: &Context<'_, impl Document>, repair: &Repair) -> Self {
        let by_scope: [Vec<CatchUp>; 2] = cx.scopes.each_ref().map(|scope| {
            let holders = cx.holders(scope);
            holders.into_iter().map(|(peer, _)| repair.catch_up(peer, scope)).collect()
        });

        let [global, _] = &by_scope;
        let has_unknown_peer = cx.sessions.peers().count() > global.len();
        Self { by_scope, has_unknown_peer }
    }

    fn has(&self, state: CatchUp) -> bool {
        self.by_scope.iter().any(|states| states.contains(&state))
    }

    /// Whether a connected peer may hold data that it has not reported yet.
    fn awaits_report(&self) -> bool {
        self.has(CatchUp::Unreported) || self.has_unknown_peer
    }

    /// Whether all connected peers have reported, and each scope that needs a peer to fetch from has one.
    fn is_complete(&self, cx: &Context<'_, impl Document>) -> bool {
        if self.awaits_report() {
            return false;
        }
        cx.scopes.iter().zip(&self.by_scope).all(|(scope, states)| !states.is_empty() || !needs_source(cx, scope))
    }
}

/// Whether the first sync must wait for a peer that replicates `scope`.
fn needs_source(cx: &Context<'_, impl Document>, scope: &Scope) -> bool {
    let members = expected_members(cx.membership, cx.faults, scope);
    if *scope == Scope::Global {
        return !members.is_empty();
    }

    // A zone may stay without a live server for long, so it does not wait for members that are down.
    members.iter().any(|node| cx.membership.member(node).is_some_and(|member| member.status == Status::Alive))
}
