//! Answers one question for every caller: does this node hold all that its cluster has written to a scope?
//!
//! The answer is a [`Completeness`]. It rests on how far this node has synced with each member that could have written.
//! Time alone never makes a node complete, and an incomplete node still reads and writes.
//!
//! A node first passes through these [stages](Stage):
//!
//! | Stage | The node | Decided by |
//! |---|---|---|
//! | `FirstSync` | is new and fetches its peers' data, or is a restored member that has not met its cluster | [`joining`](super::joining) |
//! | `Joining` | is new, and has not met most of its seeds | the same |
//! | `Returning` | has restarted, and waits to sync with a majority | [`returning`](super::returning) |
//! | `Serving` | has synced, or has given up waiting | |
//!
//! In every stage, it can have a [`Gap`] for each member whose writes it may lack. A member that is down leaves none if
//! this node holds its [last writes](super::last_writes). An open [move](super::moves) out of the zone is a gap too.
//! The ordinary lag behind a connected peer is none, unless the disk is full.
//!
//! A leaf has no members. It is complete while it follows a server of its cluster, and otherwise cannot tell.
//!
//! # Example
//!
//! A and B are the servers of a zone, and C is in another zone. A stops, B takes writes and fails, and A returns.
//!
//! 1. A has not seen B go down, so it has an `Unconfirmed` gap in both scopes.
//! 2. C has, and A syncs with C. That closes the gap in the global scope.
//! 3. No server of the zone can do the same for the zone, so A is `Behind` there.
//! 4. It stays until B returns and A has fetched from it, or until an operator retires B.

use super::context::{ZONE_SCOPE, context, scope_index};
use super::repair::CatchUp;
use super::{Engine, moves, rumours};
use crate::documents::{Document, Scope};
use crate::identity::{NodeId, Span};
use crate::membership::{Member, Record, Status};
use crate::replication::{MemberRun, Newcomer, ZoneHash};
use crate::time::Instant;

/// What a node knows about the writes to one scope that it may lack. It is complete, behind, or else unknown.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Completeness {
    stage: Stage,
    gaps: Vec<Gap>,
    /// Every member is alive, and this node holds what each has last reported.
    holds_last_reports: bool,
    /// The node is a leaf that is offline, or has yet to catch up in its session.
    is_detached_leaf: bool,
}

/// How far a node has come since its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    FirstSync,
    Joining {
        is_empty: bool,
    },
    Returning,
    /// The earlier stages ended at this sequence number.
    Serving {
        from: u64,
    },
}

/// A member whose writes this node may lack.
#[derive(Clone, Copy, Debug)]
struct Gap {
    member: NodeId,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    /// Nothing tells whether the member has run without this node.
    Unconfirmed,
    /// The member has run without this node.
    Behind,
}

impl Completeness {
    /// Whether the node holds every write that it could know of, apart from the lag behind connected peers.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.serving_from().is_some() && self.gaps.is_empty() && !self.is_detached_leaf
    }

    /// Whether the node knows that another server has run without it, and has not fetched that server's writes. A
    /// reader must then not take the absence of a document for a fact.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_in_first_sync() || self.behind().next().is_some()
    }

    /// Whether the node is neither complete nor known to be behind.
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        !self.is_complete() && !self.is_behind()
    }

    /// Whether the cluster lacks whatever this node lacks: there is not even a known lag. Ask this before you delete
    /// something because another document is absent.
    #[must_use]
    pub fn is_current(&self) -> bool {
        self.has_met_cluster() && self.gaps.is_empty() && self.holds_last_reports
    }

    /// Whether the node is past its first sync, and knows its cluster.
    #[must_use]
    pub const fn has_met_cluster(&self) -> bool {
        self.stage.has_met_cluster()
    }

    /// Whether the node is new or restored, and its cluster holds data that it has yet to fetch.
    #[must_use]
    pub fn is_in_first_sync(&self) -> bool {
        self.stage == Stage::FirstSync
    }

    /// Whether the node expects a sync with its peers soon, so that a caller should ask again.
    #[must_use]
    pub const fn awaits_peers(&self) -> bool {
        matches!(self.stage, Stage::FirstSync | Stage::Returning)
    }

    /// The sequence number at which the node had met its cluster, and stopped waiting for its peers.
    #[must_use]
    pub const fn serving_from(&self) -> Option<u64> {
        if let Stage::Serving { from } = self.stage { Some(from) } else { None }
    }

    /// The members that have run without this node.
    pub fn behind(&self) -> impl Iterator<Item = NodeId> {
        self.gaps.iter().filter(|gap| gap.cause == Cause::Behind).map(|gap| gap.member)
    }

    /// The members that may have done so.
    pub fn unconfirmed(&self) -> impl Iterator<Item = NodeId> {
        self.gaps.iter().filter(|gap| gap.cause == Cause::Unconfirmed).map(|gap| gap.member)
    }
}

impl Stage {
    const fn has_met_cluster(self) -> bool {
        matches!(self, Self::Returning | Self::Serving { .. })
    }
}

impl<D: Document> Engine<D> {
    /// What this node may lack of the global scope, or of its zone.
    #[doc(hidden)]
    #[must_use]
    #[inline(never)]
    pub fn completeness(&self, scope: &Scope, now: Instant) -> Completeness {
        let scope = &self.scopes[scope_index(scope)];
        let gaps = self.gaps(scope).collect();
        let is_held = |member: Member| member.status == Status::Alive && self.holds_last_report(&member, scope);
        let holds_last_reports = self.expected_peers_of(scope).all(is_held);

        let is_detached_leaf = *scope == Scope::Global && self.replica.is_leaf() && !self.follows_origin;
        Completeness { stage: self.stage(now), gaps, holds_last_reports, is_detached_leaf }
    }

    /// Whether this node holds all that the members had at a past time. Call [`Engine::confirm_roots`] after that time.
    #[doc(hidden)]
    #[must_use]
    pub fn is_current_as_of(&self, scope: &Scope, at: Instant, now: Instant) -> bool {
        let peers = self.expected_peers_of(scope).map(|member| member.record.node);
        let mut connected = peers.filter(|peer| self.sessions.of(*peer).is_some());
        let completeness = self.completeness(scope, now);
        completeness.is_complete()
            && completeness.is_current()
            && connected.all(|peer| self.confirmed_with(peer, now) >= Some(at))
    }

    /// Whether this node cannot tell if a backup lacks documents that the cluster holds.
    #[doc(hidden)]
    #[must_use]
    pub fn is_unconfirmed(&self, now: Instant) -> bool {
        self.scopes.iter().any(|scope| self.completeness(scope, now).is_unknown())
    }

    /// Whether a backup may lack documents that the cluster holds.
    #[doc(hidden)]
    #[must_use]
    pub fn is_partial(&self, now: Instant) -> bool {
        // An empty node that has not met its seeds has nothing to offer, and may well be a replacement.
        self.stage(now) == Stage::Joining { is_empty: true }
            || self.scopes.iter().any(|scope| self.completeness(scope, now).is_behind())
    }

    /// Whether this node may lack writes of a member, which need not count as down yet.
    #[doc(hidden)]
    #[must_use]
    pub fn may_lack_last_writes(&self, member: &NodeId) -> bool {
        self.scopes.iter().any(|scope| self.gaps(scope).any(|gap| gap.member == *member))
    }

    /// The zone that may lose documents if a member is removed: its present zone, or else a former one. The member may
    /// be this node. A leave, a force-leave and automatic retirement all ask this.
    #[doc(hidden)]
    #[must_use]
    pub fn zone_at_stake(&self, member: &NodeId) -> Option<String> {
        let record = self.membership.expected_record(member)?;

        // This node can count its own documents, and hands them over if its zone has another server.
        let may_have_only_copy = if *member == self.node {
            self.documents_only_here().is_some_and(|documents| documents > 0)
        } else {
            self.is_last_of_zone(record)
        };
        if may_have_only_copy { Some(record.zone.clone()) } else { self.zone_left_behind(member) }
    }

    /// Whether no other live member is known to hold the documents of that server's zone. A member does not hold them if
    /// it was away while a server of the zone ran, and that server is down.
    #[doc(hidden)]
    #[must_use]
    pub fn is_last_of_zone(&self, server: &Record) -> bool {
        let is_peer_in_zone = server.zone == self.config.zone && server.node != self.node;
        if is_peer_in_zone && !self.lacks_zone() {
            return false;
        }

        // Otherwise the peers' reports decide. A new peer hears of a reaped server only by a rumour, which may not have
        // reached it yet, so its report proves nothing about that server.
        if self.record_and_status(&server.node).is_none() {
            return true;
        }

        !self.live_peers_in(&server.zone).any(|node| node != server.node && self.is_known_to_hold_zone(node))
    }

    /// Whether this node is new or restored, and has not met its cluster yet. It then trims and purges nothing.
    ///
    /// That ends when it has synced with a member that trims, or has met most of the servers that its
    /// [seeds](Engine::join) name. A [replacement](crate::archive::ArchiveEntry::replacement) must meet them all.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        self.joining.is_joining(&self.membership, &self.replica)
    }

    /// The sequence number at which this run's first sync ended, or 0 if it needed none.
    ///
    /// `None` while a new or restored node dials its seeds, or fetches what the peers that it has met hold. Its reads may
    /// then miss documents. Never `None` without [`Engine::retain`].
    #[must_use]
    pub fn first_sync(&self, now: Instant) -> Option<u64> {
        let sequence = self.joining.first_sync(now)?;

        // A peer that has lost commits may hold outdated documents, so it withholds their scope from new nodes.
        // The first sync is then incomplete, unless another server has supplied that scope.
        let is_connected = |peer| self.sessions.of(peer).is_some();
        if self.retainer.witnesses().is_kept_waiting(&self.replica, is_connected) {
            return None;
        }
        Some(sequence)
    }

    /// Whether this node knows that its cluster may hold data which it lacks: its [first sync](Engine::first_sync) is
    /// running, or it is a [replacement](crate::archive::ArchiveEntry::replacement) that has not met the cluster.
    #[must_use]
    pub fn is_catching_up(&self, now: Instant) -> bool {
        self.stage(now) == Stage::FirstSync
    }

    /// True after a restart until this node has synced with a majority, or has waited a minute for one.
    #[must_use]
    pub const fn is_returning(&self) -> bool {
        self.returning.caught_up_at().is_none()
    }

    /// The sequence number from which this node no longer waits for its peers' data. `None` while it
    /// [is joining](Engine::is_joining), during its [first sync](Engine::first_sync), and while it
    /// [is returning](Engine::is_returning).
    #[must_use]
    pub fn complete_from(&self, now: Instant) -> Option<u64> {
        self.completeness(&Scope::Global, now).serving_from()
    }

    /// Whether every expected member's reported global state is present here. Can hold during writes.
    ///
    /// Beyond a full mesh only neighbours report. They stand for the other members while those are alive.
    #[must_use]
    pub fn lacks_nothing(&self) -> bool {
        self.expected_peers_of(&Scope::Global).all(|member| self.holds_last_report(&member, &Scope::Global))
    }

    /// Gives up the writes to a former zone of this node that no other server holds. The zone's servers then no longer
    /// count as behind this node. The documents stay on disk.
    #[doc(hidden)]
    pub fn abandon_zone(&mut self, zone: &str, now: Instant) {
        self.retainer.abandon_zone(&mut context!(self), zone, now);
        self.settle(now);
    }

    pub(super) fn has_met_cluster(&self, now: Instant) -> bool {
        self.stage(now).has_met_cluster()
    }

    /// Keeps what this node reports about its gaps up to date. Call it after every event.
    pub(super) fn settle_completeness(&mut self, now: Instant) {
        if self.retainer.refresh_last_writes(&mut context!(self), now) {
            let lacks_zone = self.lacks_zone();
            self.retainer.set_lacks_zone(lacks_zone);
        }
    }

    /// The other live members of a zone.
    pub(super) fn live_peers_in<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = NodeId> + 'a {
        let whole_ring = Span { from: self.node, to: self.node };
        self.membership.live_in_span(&whole_ring, zone)
    }

    fn stage(&self, now: Instant) -> Stage {
        let Some(first_sync) = self.first_sync(now) else { return Stage::FirstSync };
        if self.is_joining() {
            // A restored member knows that its cluster exists, and has moved on since the backup.
            return match self.replica.newcomer() {
                Some(Newcomer::Replacement) => Stage::FirstSync,
                Some(Newcomer::New) | None => Stage::Joining { is_empty: self.sequence() == 0 },
            };
        }

        match self.returning.caught_up_at() {
            Some(caught_up_at) => Stage::Serving { from: first_sync.max(caught_up_at) },
            None => Stage::Returning,
        }
    }

    /// A zone whose servers may lack the writes that a member took before it moved to another zone.
    fn zone_left_behind(&self, member: &NodeId) -> Option<String> {
        let mut open_moves = moves::open(&self.membership, &self.replica).filter(|(moved, _)| moved == member);

        // A zone without servers was renamed or closed, and no server waits for its documents.
        open_moves.find_map(|(_, left)| {
            let mut zones = self.membership.expected_peers().map(|record| &record.zone).chain([&self.config.zone]);
            zones.find(|zone| ZoneHash::new(zone) == left).cloned()
        })
    }

    /// Whether this node is behind a member of its zone that is down.
    fn lacks_zone(&self) -> bool {
        self.gaps_to_down_members(&self.scopes[ZONE_SCOPE]).any(|gap| gap.cause == Cause::Behind)
    }

    fn gaps<'a>(&'a self, scope: &'a Scope) -> impl Iterator<Item = Gap> {
        let to_live_members = self.expected_peers_of(scope).filter_map(|member| {
            let cause = self.gap_to_live_member(&member, scope)?;
            Some(Gap { member: member.record.node, cause })
        });
        self.gaps_to_down_members(scope).chain(to_live_members)
    }

    /// Whether this node has no stream to a member that answers. Streams outlast a partition for a while.
    fn is_isolated(&self) -> bool {
        !self.sessions.peers().any(|(peer, _)| self.membership.is_alive(&peer))
    }

    fn gaps_to_down_members<'a>(&'a self, scope: &'a Scope) -> impl Iterator<Item = Gap> {
        let missing = self.departures().missing().filter_map(|missing| {
            let cause = self.gap_to_down_member(&missing.record, scope)?;
            Some(Gap { member: missing.record.node, cause })
        });

        // This node has never met a rumoured member. The peer that has may share only the global documents with it.
        let cause = if *scope == Scope::Global { Cause::Unconfirmed } else { Cause::Behind };
        let rumoured = rumours::runs(&self.replica, scope).filter(|run| !self.replica.holds_last_writes(scope, *run));
        let rumoured = rumoured.map(move |run| Gap { member: run.node, cause });

        let moved = moves::open(&self.membership, &self.replica).filter(|(_, zone)| zone.is_zone_of(scope));
        missing.chain(rumoured).chain(moved.map(|(member, _)| Gap { member, cause: Cause::Behind }))
    }

    fn gap_to_down_member(&self, member: &Record, scope: &Scope) -> Option<Cause> {
        if !scope.is_held_in(&member.zone) {
            return None;
        }
        let run = MemberRun::from(member);
        if self.replica.holds_last_writes(scope, run) {
            // Without any peer, this node would not hear that the member is running again.
            return if self.is_isolated() { Some(Cause::Unconfirmed) } else { None };
        }

        // Some server has seen the member go down if this node has its last global writes. So this node was away, and
        // the member was not. If all servers have stopped together, none of them can tell.
        let was_outlived = self.replica.holds_last_writes(&Scope::Global, run);
        let mut others = self.live_peers_in(&member.zone);
        let has_only_copy = was_outlived && others.all(|peer| self.retainer.peer_lacks(peer, scope, run));

        if has_only_copy || self.has_never_fetched(member.node, scope) {
            Some(Cause::Behind)
        } else {
            Some(Cause::Unconfirmed)
        }
    }

    fn gap_to_live_member(&self, member: &Member, scope: &Scope) -> Option<Cause> {
        let node = member.record.node;
        let last_writes = self.retainer.last_writes();
        // Beyond a full mesh, the neighbours stand for the other live members.
        let is_compared = member.status <= Status::Suspect && self.membership.is_neighbour(&node);
        if !is_compared {
            return None;
        }

        // A full disk refuses the peer's changes, so this lag does not end by itself.
        if self.replica.is_full() && self.repair.may_have_more(node, scope) {
            return Some(Cause::Behind);
        }

        let is_unfetched = self.is_new_to(scope) && self.has_never_fetched(node, scope);
        if last_writes.is_following(&self.repair, node, scope) {
            // A copy of a peer that has lost data lacks that data too, and has no report of the damage.
            if is_unfetched && self.retainer.peer_has_losses(node, scope) {
                return Some(Cause::Behind);
            }
            let is_unreachable = member.status == Status::Suspect && self.is_isolated();
            return if is_unreachable { Some(Cause::Unconfirmed) } else { None };
        }
        if last_writes.is_owed(node, scope) {
            // The gap stays open while this node fetches from the member that has returned.
            return Some(if *scope == Scope::Global { Cause::Unconfirmed } else { Cause::Behind });
        }

        let is_connected = self.sessions.of(node).is_some();
        let may_have_more = !is_connected || self.repair.catch_up(node, scope) == CatchUp::Behind;
        if may_have_more && is_unfetched {
            Some(Cause::Behind)
        } else if is_connected {
            None
        } else {
            Some(Cause::Unconfirmed)
        }
    }

    /// Whether this node has no data of its zone from that member, nor from a server that had synced with it. For the
    /// global scope, the first sync answers that.
    fn has_never_fetched(&self, member: NodeId, scope: &Scope) -> bool {
        if *scope == Scope::Global || !self.retainer.is_enabled() {
            return false;
        }
        let Some(state) = self.replica.scope_state(scope) else { return false };

        // A stability round completes only once its members have synced with each other.
        let has_fetched_from_all = !self.is_new_to(scope) && !state.sources().is_empty();
        if has_fetched_from_all || state.sources().contains(&member) {
            return false;
        }

        // An earlier release reports no rounds, so it never becomes a source.
        !self
            .live_peers_in(&self.config.zone)
            .any(|peer| !self.retainer.is_current_release(peer) && self.repair.catch_up(peer, scope) == CatchUp::Done)
    }

    /// Whether neither this node nor a peer that it has synced with has completed a stability round of the scope.
    fn is_new_to(&self, scope: &Scope) -> bool {
        self.replica.scope_state(scope).is_some_and(|state| !state.rounds().has_begun())
    }

    fn holds_last_report(&self, member: &Member, scope: &Scope) -> bool {
        let node = member.record.node;
        let has_no_stream_by_design = member.status == Status::Alive && !self.membership.is_neighbour(&node);
        has_no_stream_by_design || self.repair.has_nothing_new(node, scope)
    }

    fn is_known_to_hold_zone(&self, peer: NodeId) -> bool {
        // A peer reports if it may lack documents of its zone. Earlier releases never do, so their silence proves
        // nothing. They are recognised by not knowing the hints of repair either.
        let would_report_lack = self.sessions.of(peer).is_some_and(|session| self.sessions.takes_hints(session));
        would_report_lack && self.retainer.witnesses().holds_zone(peer)
    }

    /// The other members in the table that replicate the scope, unless they are retired.
    fn expected_peers_of(&self, scope: &Scope) -> impl Iterator<Item = Member> {
        let peers = self.membership.members().filter(|member| member.record.node != self.node);
        peers.filter(|member| member.is_expected() && scope.is_held_in(&member.record.zone))
    }
}
