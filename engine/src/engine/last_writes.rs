//! Tracks the members that are down, and whose last writes this node holds.
//!
//! A node vouches only for what it has seen. It holds a member's *last writes* to a scope in two cases:
//!
//! 1. It was *following* the member when that went down: it had caught up with the member in their latest session.
//! 2. It has collected the [report](super::retention) of a peer that holds them.
//!
//! A report has a [`Claim`] for each member that is down, which says whether the sender holds its last writes. That
//! includes [rumoured](super::rumours) members.
//!
//! What the node holds is stored, together with the member's incarnation. A member that runs again has another one.
//!
//! No node can know of the writes that a member takes in its last moments, or behind a partition that still lasts.
//!
//! # Absences
//!
//! A node was *away* if it was suspended, or if its peers have accused it. It learns that only afterwards, and until
//! then takes itself for a follower. So case 1 also needs contact with the member after the node's last absence.
//!
//! # Partitions
//!
//! A member that seems to have failed may be running behind a partition, and fail there much later. So a node *doubts*
//! the members that fell silent at the time of a partition. It has three signs of one:
//!
//! - Another member that fell silent then turns out to have run all along.
//! - Several members fell silent together, and the node has no majority left.
//! - The node hears that it was declared failed itself.
//!
//! Only a peer that has connected since can have been on the other side, so only such a peer can end the doubt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::absences::is_majority_alive;
use super::claims::Claim;
use super::context::{Context, scope_index};
use super::repair::{CatchUp, Repair};
use super::{moves, rumours};
use crate::api::MemberChange;
use crate::documents::{Document, Scope};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::membership::{Evidence, Status};
use crate::replication::{MemberRun, RoundList};
use crate::time::Instant;

/// A suspended node hears of its own failure, and of the failures that it has missed, within this time of each other.
const NEWS_WITHIN: Duration = Duration::from_secs(2);
/// A member that went down this long before this node hears an accusation may have done so while the node was away.
const ACCUSATION_WITHIN: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct LastWrites {
    /// One for the global scope, and one for that of the zone.
    scopes: [ScopeWrites; 2],
    /// The members that this node has seen fail or stop in this run, and that are still down.
    silences: BTreeMap<NodeId, Silence>,
    /// When the latest session of each peer has opened.
    connected_at: BTreeMap<NodeId, Instant>,
    /// The count of changes to the departures at the last [`LastWrites::refresh`]. `None` forces the next one.
    refreshed_at: Option<u64>,
}

#[derive(Debug, Default)]
struct ScopeWrites {
    /// The peers that this node was following when their session closed.
    followed: BTreeSet<NodeId>,
    /// The members that are down and whose last writes this node lacks, by the id of the entry that would supply them.
    lacked: BTreeMap<NodeId, MemberRun>,
    /// The members whose last writes this node lacked when they returned, until it has caught up with them.
    owed: BTreeSet<NodeId>,
    /// What this node's reports say about the members that are down.
    entries: RoundList,
}

/// The time in which a member was silent, and not yet known to be down.
#[derive(Clone, Copy, Debug)]
struct Silence {
    last_seen: Instant,
    declared: Instant,
    cause: SilenceCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SilenceCause {
    /// The member has said goodbye.
    Stopped,
    Failed,
    /// It may be a partition.
    Doubted,
}

impl LastWrites {
    pub(super) fn handle_session_opened(&mut self, peer: NodeId, now: Instant) {
        self.connected_at.insert(peer, now);
    }

    /// Call it before repair forgets the session.
    pub(super) fn handle_session_closed(&mut self, cx: &Context<'_, impl Document>, repair: &Repair, peer: NodeId) {
        if cx.membership.record(&peer).is_none() {
            self.connected_at.remove(&peer);
            return;
        }

        for scope in cx.scopes {
            let is_following = self.is_following(repair, peer, scope);
            let writes = &mut self.scopes[scope_index(scope)];
            if is_following {
                writes.followed.insert(peer);
                writes.owed.remove(&peer);
            } else {
                writes.followed.remove(&peer);
            }
        }
    }

    pub(super) fn handle_member_change(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        repair: &Repair,
        change: &MemberChange,
    ) {
        let was_live = change.from.is_some_and(|status| status <= Status::Suspect);
        let is_live = change.to <= Status::Suspect;
        self.refreshed_at = None;

        if was_live && !is_live {
            self.on_member_down(cx, repair, change);
        } else if is_live && !was_live {
            self.on_member_up(cx, change);
        }
    }

    /// Call it when this node has refuted an accusation.
    pub(super) fn handle_refutation(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        if cx.membership.was_away_at(now) == Some(now) {
            let recent = self.silences.iter().filter(|(_, silence)| now.since(silence.declared) <= ACCUSATION_WITHIN);
            let members = recent.map(|(node, _)| *node).collect();
            self.stop_vouching(cx, &members);
        }
        if cx.membership.declared_down_at() == Some(now) {
            self.doubt(cx, |failure| now.since(failure.declared) <= NEWS_WITHIN);
        }
    }

    /// Whether this node has caught up with a live peer in their latest session.
    pub(super) fn is_following(&self, repair: &Repair, peer: NodeId, scope: &Scope) -> bool {
        match repair.catch_up(peer, scope) {
            CatchUp::Done => true,
            CatchUp::Behind => false,
            CatchUp::Unreported => self.scopes[scope_index(scope)].followed.contains(&peer),
        }
    }

    /// Whether this node lacked the last writes of a peer when that returned.
    pub(super) fn is_owed(&self, peer: NodeId, scope: &Scope) -> bool {
        self.scopes[scope_index(scope)].owed.contains(&peer)
    }

    /// The entries that this node adds to its report.
    pub(super) fn entries(&self, scope: &Scope) -> &RoundList {
        &self.scopes[scope_index(scope)].entries
    }

    /// Whether collecting a peer's report would give this node last writes that it lacks.
    pub(super) fn is_news(&self, scope: &Scope, from: NodeId, report: &RoundList) -> bool {
        self.offered(scope, from, report).next().is_some()
    }

    /// This node must hold everything that the peer held when it sent the report.
    pub(super) fn collect(
        &mut self,
        cx: &mut Context<'_, impl Document>,
        scope: &Scope,
        from: NodeId,
        report: &RoundList,
    ) {
        for run in self.offered(scope, from, report) {
            cx.replica.hold_last_writes(scope, run);
        }
        // The report may also have made the peer a source.
        self.mark_stale();
    }

    /// Makes the next [`LastWrites::refresh`] do its work.
    pub(super) const fn mark_stale(&mut self) {
        self.refreshed_at = None;
    }

    pub(super) fn is_stale(&self, cx: &Context<'_, impl Document>) -> bool {
        self.refreshed_at != Some(cx.membership.departures().changes())
    }

    /// Goes through the members that are down. Returns whether this node's reports have a new entry.
    pub(super) fn refresh(&mut self, cx: &mut Context<'_, impl Document>) -> bool {
        let membership = cx.membership;
        self.refreshed_at = Some(membership.departures().changes());

        let is_known = |node: &NodeId| membership.record(node).is_some() || membership.departures().get(node).is_some();
        self.silences.retain(|node, _| is_known(node));
        self.connected_at.retain(|node, _| is_known(node) || cx.sessions.of(*node).is_some());

        let rumoured: BTreeSet<NodeId> = cx.replica.rumours().keys().copied().collect();
        cx.replica.forget_last_writes(|node| !is_known(node) && !rumoured.contains(node));

        let mut has_new_entry = false;
        for (scope, writes) in cx.scopes.iter().zip(&mut self.scopes) {
            writes.followed.retain(is_known);
            writes.owed.retain(is_known);
            has_new_entry |= writes.refresh(cx, scope);
        }
        has_new_entry
    }

    fn on_member_down(&mut self, cx: &mut Context<'_, impl Document>, repair: &Repair, change: &MemberChange) {
        let node = change.node;
        let now = change.at;
        let last_seen = cx.membership.member(&node).and_then(|member| member.last_seen).unwrap_or(now);

        let cause = if cx.membership.declared_down_at().is_some_and(|at| now.since(at) <= NEWS_WITHIN) {
            SilenceCause::Doubted
        } else if change.to == Status::Failed {
            SilenceCause::Failed
        } else {
            SilenceCause::Stopped
        };
        let latest = Silence { last_seen, declared: now, cause };
        self.silences.insert(node, latest);
        let was_away = cx.membership.was_away_at(now).is_some_and(|at| !self.has_met_since(node, last_seen, at));

        // A retired member is no longer missing.
        let Some(missing) = cx.membership.departures().get(&node) else { return };
        for scope in cx.scopes.iter().filter(|scope| scope.is_held_in(&missing.record.zone)) {
            // A full disk refuses the changes that peers push.
            let has_seen_all = self.is_following(repair, node, scope) && !was_away && !cx.replica.is_full();
            planted!(cx.faults, AbsentServerVouches, let has_seen_all = true);
            if !has_seen_all {
                continue;
            }

            cx.replica.hold_last_writes(scope, MemberRun::from(&*missing.record));
            if missing.stopped && *scope != Scope::Global {
                moves::close_in_advance(cx, &missing.record);
            }
        }

        // This cannot wait for the partition to end, because the node may restart before that.
        let together = self.silences.values().filter(|silence| silence.may_share_partition(&latest));
        if together.count() > 1 && !is_majority_alive(cx.membership) {
            self.doubt(cx, |failure| failure.may_share_partition(&latest));
        }
    }

    /// Whether this node has had contact with a member after the absence of which it learned at `returned`.
    fn has_met_since(&self, member: NodeId, last_seen: Instant, returned: Instant) -> bool {
        // The first messages after an absence may have waited in a buffer, unless their session is new.
        let has_new_session = self.connected_at.get(&member).is_some_and(|opened| *opened + NEWS_WITHIN >= returned);
        has_new_session || last_seen > returned + NEWS_WITHIN
    }

    fn on_member_up(&mut self, cx: &mut Context<'_, impl Document>, change: &MemberChange) {
        let node = change.node;
        for writes in &mut self.scopes {
            writes.followed.remove(&node);
            if writes.lacked.values().any(|member| member.node == node) {
                writes.owed.insert(node);
            } else {
                writes.owed.remove(&node);
            }
        }

        // A member that returns without a restart was partitioned.
        if let Some(partition) = self.silences.remove(&node)
            && change.evidence == Evidence::Denied
        {
            self.doubt(cx, |failure| failure.may_share_partition(&partition));
        }
    }

    /// Gives up the last writes of the members whose failure may have been a partition.
    fn doubt(&mut self, cx: &mut Context<'_, impl Document>, is_suspicious: impl Fn(&Silence) -> bool) {
        let mut doubted = BTreeSet::new();
        for (node, silence) in &mut self.silences {
            if silence.cause == SilenceCause::Failed && is_suspicious(silence) {
                silence.cause = SilenceCause::Doubted;
                doubted.insert(*node);
            }
        }

        self.stop_vouching(cx, &doubted);
    }

    fn stop_vouching(&mut self, cx: &mut Context<'_, impl Document>, members: &BTreeSet<NodeId>) {
        cx.replica.forget_last_writes(|node| members.contains(node));
        let departures = cx.membership.departures();
        for missing in members.iter().filter_map(|node| departures.get(node)) {
            moves::reopen(cx, &missing.record);
        }
        self.mark_stale();
    }

    /// The members whose last writes this node lacks, and for which the peer can vouch.
    fn offered<'a>(
        &'a self,
        scope: &Scope,
        from: NodeId,
        report: &'a RoundList,
    ) -> impl Iterator<Item = MemberRun> + use<'a> {
        let lacked = &self.scopes[scope_index(scope)].lacked;
        let claimed = report.iter().filter_map(|(id, _)| lacked.get(id).copied());
        claimed.filter(move |member| match self.silences.get(&member.node) {
            Some(Silence { cause: SilenceCause::Doubted, last_seen, .. }) => {
                self.connected_at.get(&from) > Some(last_seen)
            }
            Some(_) | None => true,
        })
    }
}

impl Silence {
    /// Whether both members fell silent at the same time, without a goodbye.
    fn may_share_partition(&self, other: &Self) -> bool {
        let overlaps = self.last_seen <= other.declared && other.last_seen <= self.declared;
        overlaps && self.cause != SilenceCause::Stopped && other.cause != SilenceCause::Stopped
    }
}

impl ScopeWrites {
    /// Returns whether there is a new entry.
    fn refresh(&mut self, cx: &Context<'_, impl Document>, scope: &Scope) -> bool {
        let earlier = std::mem::take(&mut self.entries);
        self.lacked.clear();

        let missing = cx.membership.departures().missing().filter(|missing| scope.is_held_in(&missing.record.zone));
        let missing = missing.map(|missing| MemberRun::from(&*missing.record));
        for run in missing.chain(rumours::runs(cx.replica, scope)) {
            if cx.replica.holds_last_writes(scope, run) {
                self.entries.push(Claim::HoldsLastWrites.about_run(run));
            } else {
                self.entries.push(Claim::LacksLastWrites.about_run(run));
                let (offer, _) = Claim::HoldsLastWrites.about_run(run);
                self.lacked.insert(offer, run);
            }
        }

        self.entries.sort_unstable();
        self.entries.iter().any(|entry| earlier.binary_search(entry).is_err())
    }
}
