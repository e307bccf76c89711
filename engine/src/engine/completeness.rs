//! Answers one question for every caller: does this node hold all that its cluster has written to a scope?
//!
//! The answer is a [`Completeness`]. It rests on the [counts](super::counting) of each member's writes. Time alone
//! never makes a node complete, and an incomplete node still reads and writes.
//!
//! A node first passes through these [stages](Stage):
//!
//! | Stage | The node | Decided by |
//! |---|---|---|
//! | `FirstSync` | is new and fetches its peers' data, or is a restored member that has not met its cluster | [`joining`] |
//! | `Joining` | is new, and has not met most of its seeds | the same |
//! | `Returning` | has restarted, and waits to sync with a majority | [`returning`] |
//! | `Serving` | has synced, or has given up waiting | |
//!
//! In every stage, it can have a *gap* for each member whose writes it may lack: a [`Gap`].
//!
//! A leaf has no members. It is complete while it keeps up with a complete server, and otherwise cannot tell.

pub(super) mod joining;
pub(super) mod returning;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Engine;
use super::context::{ZONE_SCOPE, scope_index};
use super::counting::{self, Gap, Peers};
use crate::documents::{Document, Scope};
use crate::identity::{NodeId, Span};
use crate::membership::{Member, Record, Status};
use crate::replication::Newcomer;
use crate::time::{Instant, Wall};

/// What a node knows about the writes to one scope that it may lack. It is complete, behind, or else unknown.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub struct Completeness {
    stage: Stage,
    gaps: Vec<Gap>,
    wall: Option<Wall>,
    /// Every member is alive, and this node holds what each has last reported.
    holds_last_reports: bool,
    /// The node is a leaf that does not keep up with a complete server.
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

/// Writes of one member that a node has heard of, and does not know to hold.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MissingWrites {
    /// The member that has taken the writes.
    pub member: NodeId,
    /// How many they are.
    pub writes: u64,
    /// The oldest of them is at least this old. `None` without a wall clock.
    pub oldest: Option<Duration>,
}

impl Completeness {
    /// Whether the node holds every write that it could know of, apart from those of the last few seconds.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.serving_from().is_some() && self.gaps.is_empty() && !self.is_detached_leaf
    }

    /// Whether the node knows of writes that it lacks. A reader must then not take the absence of a document for a
    /// fact.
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

    /// The members of which this node lacks writes.
    pub fn behind(&self) -> impl Iterator<Item = NodeId> {
        self.members_with_gaps(true).into_iter()
    }

    /// The other members of which it may lack some.
    pub fn unconfirmed(&self) -> impl Iterator<Item = NodeId> {
        let behind = self.members_with_gaps(true);
        self.members_with_gaps(false).into_iter().filter(move |member| !behind.contains(member))
    }

    /// How many writes this node lacks of each member, as far as they are counted.
    #[must_use]
    pub fn missing(&self) -> Vec<MissingWrites> {
        let mut missing = sum_by_member(&self.gaps, self.wall);
        missing.retain(|missing| missing.writes > 0);
        missing
    }

    fn members_with_gaps(&self, are_certain: bool) -> BTreeSet<NodeId> {
        self.gaps.iter().filter(|gap| gap.is_certain == are_certain).map(|gap| gap.member).collect()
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
        let scope = &self.local.scopes[scope_index(scope)];
        let mut gaps = self.gaps(scope, now);
        if let Some(restored) = self.followed_server() {
            // This node waits for the cluster of that server. The live members know no more of it than this node.
            gaps.retain(|gap| gap.is_certain || gap.missing > 0 || !self.membership.is_alive(&gap.member));
            gaps.push(Gap::unconfirmed(restored));
        }

        let is_held = |member: Member| member.status == Status::Alive && self.holds_last_report(&member, scope);
        let holds_last_reports = self.expected_peers_of(scope).all(is_held);

        let keeps_up = self.leaf.keeps_up(now);
        let is_detached_leaf = *scope == Scope::Global && self.replica.is_leaf() && !keeps_up;
        Completeness {
            stage: self.stage(now),
            gaps,
            wall: self.membership.wall(now),
            holds_last_reports,
            is_detached_leaf,
        }
    }

    /// Whether this node holds all that the members had at a past time. Call [`Engine::confirm_roots`] after that time.
    #[doc(hidden)]
    #[must_use]
    pub fn is_current_as_of(&self, scope: &Scope, at: Instant, now: Instant) -> bool {
        let has_all_of = |member: Member| {
            let node = member.record.node;
            // A member that has only failed may have gone on behind a partition.
            if self.counting.has_stopped(self.peers(), &member.record) {
                return true;
            }
            let is_confirmed = self.sessions.of(node).is_none() || self.confirmed_with(node, now) >= Some(at);
            member.status == Status::Alive && self.holds_last_report(&member, scope) && is_confirmed
        };
        self.completeness(scope, now).is_complete() && self.expected_peers_of(scope).all(has_all_of)
    }

    /// Whether waiting would make this node more complete: it has yet to hear from its peers, or is fetching writes.
    #[doc(hidden)]
    #[must_use]
    pub fn expects_writes(&self, now: Instant) -> bool {
        matches!(self.stage(now), Stage::FirstSync | Stage::Returning) || self.counting.expects_writes(self.peers())
    }

    /// Whether this node cannot tell if a backup lacks documents that the cluster holds.
    #[doc(hidden)]
    #[must_use]
    pub fn is_unconfirmed(&self, now: Instant) -> bool {
        self.local.scopes.iter().any(|scope| self.completeness(scope, now).is_unknown())
    }

    /// Whether a backup may lack documents that the cluster holds.
    #[doc(hidden)]
    #[must_use]
    pub fn is_partial(&self, now: Instant) -> bool {
        // An empty node that has not met its seeds has nothing to offer, and may well be a replacement.
        if matches!(self.stage(now), Stage::Joining { is_empty: true } | Stage::FirstSync) {
            return true;
        }

        // A backup reports lost commits as damage, and saves the documents that are intact.
        let mut undamaged = self.local.scopes.iter().filter(|scope| !self.replica.has_lost_commits(scope));
        undamaged.any(|scope| self.completeness(scope, now).is_behind())
    }

    /// Whether this node may lack writes of a member, which need not count as down yet.
    #[doc(hidden)]
    #[must_use]
    pub fn may_lack_last_writes(&self, member: &NodeId, now: Instant) -> bool {
        !self.gaps_to(member, now).is_empty()
    }

    /// The counted writes that this node lacks in all its scopes together, and that may be only on the member's disk.
    #[doc(hidden)]
    #[must_use]
    pub fn writes_at_stake(&self, member: &NodeId, now: Instant) -> Vec<MissingWrites> {
        let mut missing = sum_by_member(&self.gaps_to(member, now), self.membership.wall(now));
        missing.retain(|missing| missing.writes > 0);
        missing
    }

    /// Stops waiting for the writes that this node lacks, unless they belong to a member's present run and that member
    /// is live. Returns them by scope, with a count of 0 for a member of which this node could not tell.
    ///
    /// The cluster keeps whatever some server holds, even if that server returns only later. Returns `None` and changes
    /// nothing while a live peer has missing writes, or while this node has yet to hear from its peers after its start.
    #[doc(hidden)]
    pub fn give_up_missing_writes(&mut self, now: Instant) -> Option<Vec<(Scope, Vec<MissingWrites>)>> {
        let peers =
            Peers { membership: &self.membership, sessions: &self.sessions, repair: &self.repair, faults: self.faults };
        let awaits_counts = self.is_returning() && self.counting.expects_writes(peers);
        if awaits_counts || self.counting.is_fetching(peers) || self.counting.awaits_live_member(peers, now) {
            return None;
        }

        let mut given_up = Vec::new();
        for (scope, gaps) in self.local.scopes.iter().zip(self.counting.give_up(peers)) {
            let missing = sum_by_member(&gaps, self.membership.wall(now));
            if !missing.is_empty() {
                given_up.push((scope.clone(), missing));
            }
        }
        self.settle(now);
        Some(given_up)
    }

    /// The zone that may lose documents if a member is removed: its present zone, or else a former one. The member may
    /// be this node. A leave, a force-leave and automatic retirement all ask this.
    #[doc(hidden)]
    #[must_use]
    pub fn zone_at_stake(&self, member: &NodeId) -> Option<String> {
        let record = self.membership.expected_record(member)?;

        // This node can count its own documents, and hands them over if its zone has another server.
        let may_have_only_copy = if *member == self.local.node {
            self.documents_only_here().is_some_and(|documents| documents > 0)
        } else {
            self.is_last_of_zone(record)
        };
        if may_have_only_copy { Some(record.zone.clone()) } else { self.zone_left_behind(member) }
    }

    /// Whether no other live member is known to hold the documents of that server's zone.
    #[doc(hidden)]
    #[must_use]
    pub fn is_last_of_zone(&self, server: &Record) -> bool {
        !self.is_zone_held(&server.zone, &server.node)
    }

    /// Whether this node is new or restored, and has not met its cluster yet. It then trims and purges nothing.
    ///
    /// That ends when it has synced with a member that trims, or has met most of the servers that its
    /// [seeds](Engine::join) name. A [replacement](crate::archive::ArchiveEntry::replacement) must meet them all.
    #[must_use]
    pub fn is_joining(&self) -> bool {
        // A restored server that has not met its cluster cannot introduce another to it.
        self.followed_server().is_some() || self.joining.is_joining(&self.membership, &self.replica)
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
        self.run_counting(counting::InEvent::AbandonZone(zone), now);
        self.settle(now);
    }

    pub(super) fn has_met_cluster(&self, now: Instant) -> bool {
        self.stage(now).has_met_cluster()
    }

    /// The other live members of a zone.
    pub(super) fn live_peers_in<'a>(&'a self, zone: &'a str) -> impl Iterator<Item = NodeId> + 'a {
        let whole_ring = Span { from: self.local.node, to: self.local.node };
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

    fn followed_server(&self) -> Option<NodeId> {
        self.counting.followed_server(&self.membership, self.replica.is_established())
    }

    /// A zone whose servers may lack the writes that a member took before it moved to another zone.
    fn zone_left_behind(&self, member: &NodeId) -> Option<String> {
        let present = &self.membership.expected_record(member)?.zone;

        // A zone without servers was renamed or closed, and no server waits for its documents.
        let zones = self.membership.expected_peers().map(|record| &record.zone).chain([&self.config.zone]);
        let mut former = zones.collect::<BTreeSet<_>>().into_iter().filter(|zone| *zone != present);
        former.find(|zone| self.counting.has_written_to(*member, zone) && !self.is_zone_held(zone, member)).cloned()
    }

    /// Whether a live server of the zone, other than `except`, is known to lack none of its writes.
    fn is_zone_held(&self, zone: &str, except: &NodeId) -> bool {
        let is_held_here = zone == self.config.zone
            && *except != self.local.node
            && self.counting.gaps_to_ended_runs(self.peers(), &self.local.scopes[ZONE_SCOPE]).is_empty();
        is_held_here || self.live_peers_in(zone).any(|node| node != *except && self.is_known_to_hold_zone(node))
    }

    fn gaps(&self, scope: &Scope, now: Instant) -> Vec<Gap> {
        self.counting.gaps(self.peers(), scope, now)
    }

    /// The gaps that a member may be the last to fill, in all scopes. Once its run has ended, even its latest writes
    /// count.
    fn gaps_to(&self, member: &NodeId, now: Instant) -> Vec<Gap> {
        let mut gaps = Vec::new();
        for scope in &self.local.scopes {
            let ended = self.counting.gaps_to_ended_runs(self.peers(), scope);
            let (mut in_scope, others): (Vec<_>, Vec<_>) = ended.into_iter().partition(|gap| gap.member == *member);
            if in_scope.is_empty() {
                in_scope.extend(self.gaps(scope, now).into_iter().filter(|gap| gap.member == *member));
            }
            gaps.append(&mut in_scope);
            gaps.extend(others.into_iter().filter(|gap| self.may_be_last_holder(member, scope, gap)));
        }
        gaps
    }

    /// Whether a member that is down may hold missing writes of another, which is retired or has come back without them.
    fn may_be_last_holder(&self, member: &NodeId, scope: &Scope, gap: &Gap) -> bool {
        let absent = |node| self.membership.expected_record(node).filter(|_| !self.membership.is_alive(node));
        let is_absent_holder = absent(member).is_some_and(|record| scope.is_held_in(&record.zone));
        gap.missing > 0 && is_absent_holder && absent(&gap.member).is_none()
    }

    pub(super) const fn peers(&self) -> Peers<'_> {
        Peers { membership: &self.membership, sessions: &self.sessions, repair: &self.repair, faults: self.faults }
    }

    fn holds_last_report(&self, member: &Member, scope: &Scope) -> bool {
        let node = member.record.node;
        let has_no_session_by_design = member.status == Status::Alive && !self.membership.is_neighbour(&node);
        has_no_session_by_design || self.repair.has_nothing_new(node, scope)
    }

    fn is_known_to_hold_zone(&self, peer: NodeId) -> bool {
        // A peer reports if it may lack documents of its zone. The silence of a release that cannot proves nothing.
        let would_report_lack = self.sessions.of(peer).is_some_and(|it| self.sessions.abilities(it).reports_zone_gaps);
        would_report_lack && self.retainer.witnesses().holds_zone(peer)
    }

    /// The other members in the table that replicate the scope, unless they are retired.
    fn expected_peers_of(&self, scope: &Scope) -> impl Iterator<Item = Member> {
        let peers = self.membership.members().filter(|member| member.record.node != self.local.node);
        peers.filter(|member| member.is_expected() && scope.is_held_in(&member.record.zone))
    }
}

fn sum_by_member(gaps: &[Gap], now: Option<Wall>) -> Vec<MissingWrites> {
    let mut by_member = BTreeMap::new();
    for &Gap { member, missing, oldest, .. } in gaps {
        let age = oldest.zip(now).map(|(Wall(at), Wall(now))| now.saturating_sub(at).try_into().unwrap_or(0));
        let sum = by_member.entry(member).or_insert(MissingWrites { member, writes: 0, oldest: None });
        sum.writes += missing;
        sum.oldest = sum.oldest.max(age.map(Duration::from_millis));
    }
    by_member.into_values().collect()
}
