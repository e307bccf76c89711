//! The edge to earlier releases. No other module knows which releases exist, or how they say things.
//!
//! The protocols ask for [`Abilities`], and send and receive typed reports. For an earlier release, [`reports`]
//! translates those to the form that it knows. [`rows`] reads what such a release has stored about completeness.

pub(super) mod reports;
pub(super) mod rows;

use std::time::Duration;

use super::context::Context;
use crate::documents::Document;
use crate::faults::Faults;
use crate::identity::NodeId;
use crate::membership::{Membership, Record};
use crate::time::Instant;

/// Edits cause a new look at the members' releases at most this often, because it visits each member.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// What a peer can do, or all members of the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each ability stands by itself")]
pub(super) struct Abilities {
    /// Its base snapshots keep the notes of changes, so it takes part in stability rounds and in handovers.
    pub(super) keeps_notes: bool,
    /// It answers [hints](crate::wire::hint).
    pub(super) takes_hints: bool,
    /// It adds up the rounds of a large cluster along a tree.
    pub(super) sends_tallies: bool,
    /// It reports when it lacks writes to its zone.
    pub(super) reports_zone_gaps: bool,
    /// It shows the editor of a change which says that it keeps the deadline.
    pub(super) reads_kept_deadlines: bool,
    /// It recognises by its key an increment that another member has replayed.
    pub(super) replays_by_key: bool,
    /// It numbers its writes, and takes typed reports.
    pub(super) counts_writes: bool,
    /// It sends a scope in the order of its feed.
    pub(super) serves_feed: bool,
}

/// Tells the replica which kinds of change all members understand.
#[derive(Debug, Default)]
pub(super) struct ClusterAbilities {
    /// `None` until [`ClusterAbilities::refresh`] has begun the work.
    looked_at: Option<Instant>,
}

/// The releases that differ in their abilities, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Release {
    V0_1_0,
    V0_1_1,
    /// Also 0.1.3.
    V0_1_2,
    Current,
}

impl Abilities {
    /// The abilities of a peer, if this is the newest wire version that both ends of its session know.
    ///
    /// Two releases have the version 1. The first report of the later one tells them apart.
    pub(super) fn of_session(wire_version: u16) -> Self {
        Self::of_release(Release::of_wire_version(wire_version))
    }

    /// The abilities of a member with which this node need not have a session.
    pub(super) fn of_member(record: &Record, faults: Faults) -> Self {
        let by_version = Self::of_release(match record.version.as_str() {
            "0.1.0" => Release::V0_1_0,
            "0.1.1" => Release::V0_1_1,
            "0.1.2" | "0.1.3" => Release::V0_1_2,
            _ => Release::Current,
        });

        // The simulator lets some nodes speak an earlier wire version.
        let by_wire = Self::of_session(faults.wire_version(record.node));
        Self { counts_writes: by_version.counts_writes && by_wire.counts_writes, ..by_version }
    }

    /// The abilities that all other expected members have. It visits each of them.
    pub(super) fn of_cluster(membership: &Membership, faults: Faults) -> Self {
        let members = membership.expected_peers().map(|record| Self::of_member(record, faults));
        members.fold(Self::of_release(Release::Current), Self::common)
    }

    fn of_release(release: Release) -> Self {
        Self {
            keeps_notes: release >= Release::V0_1_1,
            takes_hints: release >= Release::V0_1_2,
            sends_tallies: release >= Release::V0_1_2,
            reports_zone_gaps: release >= Release::V0_1_2,
            reads_kept_deadlines: release >= Release::V0_1_2,
            replays_by_key: release >= Release::V0_1_2,
            counts_writes: release >= Release::Current,
            serves_feed: release >= Release::Current,
        }
    }

    const fn common(self, other: Self) -> Self {
        Self {
            keeps_notes: self.keeps_notes && other.keeps_notes,
            takes_hints: self.takes_hints && other.takes_hints,
            sends_tallies: self.sends_tallies && other.sends_tallies,
            reports_zone_gaps: self.reports_zone_gaps && other.reports_zone_gaps,
            reads_kept_deadlines: self.reads_kept_deadlines && other.reads_kept_deadlines,
            replays_by_key: self.replays_by_key && other.replays_by_key,
            counts_writes: self.counts_writes && other.counts_writes,
            serves_feed: self.serves_feed && other.serves_feed,
        }
    }
}

impl ClusterAbilities {
    pub(super) fn refresh(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        let cluster = Abilities::of_cluster(cx.membership, cx.faults);
        cx.replica.record_kept_deadlines(cluster.reads_kept_deadlines);
        cx.replica.set_replays_by_key(cluster.replays_by_key);
        self.looked_at = Some(now);
    }

    /// Call before an edit whose change depends on what the members understand.
    pub(super) fn handle_edit(&mut self, cx: &mut Context<'_, impl Document>, now: Instant) {
        if self.looked_at.is_some_and(|at| now.since(at) >= LOOK_INTERVAL) {
            self.refresh(cx, now);
        }
    }

    /// A peer of an earlier release must not wait for the next look.
    pub(super) fn handle_session_opened(&mut self, cx: &mut Context<'_, impl Document>, peer: NodeId, now: Instant) {
        let Some(record) = cx.membership.record(&peer) else { return };
        let abilities = Abilities::of_member(record, cx.faults);
        if self.looked_at.is_some() && !(abilities.reads_kept_deadlines && abilities.replays_by_key) {
            self.refresh(cx, now);
        }
    }
}

impl Release {
    const fn of_wire_version(version: u16) -> Self {
        match version {
            0 | 1 => Self::V0_1_0,
            2 => Self::V0_1_2,
            3.. => Self::Current,
        }
    }
}
