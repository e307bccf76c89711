//! Finds the missing writes: it compares the counts that members have stated with the writes that are stored here.

use std::time::Duration;

use super::AbsentMember;
use super::contact::Contact;
use super::run::{FIRST_INCARNATION, LAG_MAX, Run, uncounted};
use super::table::Table;
use crate::api::InSync;
use crate::documents::Scope;
use crate::engine::context::{ZONE_SCOPE, scope_index};
use crate::engine::releases::Abilities;
use crate::engine::repair::{CatchUp, Repair};
use crate::engine::sessions::Sessions;
use crate::faults::Faults;
use crate::identity::NodeId;
use crate::membership::{Membership, Record, Status};
use crate::time::{Instant, Wall};
use crate::wire::counts::{Finality, RunTag, Statement, ZoneHash};

/// Without counts, a peer's root that this node has not reached after this time may stand for missing writes.
const ROOT_LAG_MAX: Duration = Duration::from_secs(5);
/// This long after an upgrade, the members have proved the data that they have brought along.
const PROVED_AFTER_UPGRADE: Duration = Duration::from_secs(15);

/// The writes of one member that are missing here, or may be.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) struct Gap {
    pub(in crate::engine) member: NodeId,
    /// This node knows that the member has writes which it lacks. Otherwise it cannot tell.
    pub(in crate::engine) is_certain: bool,
    /// The writes of which this node has heard, and has no proof that it holds them.
    pub(in crate::engine) missing: u64,
    /// The oldest of them is no younger than this.
    pub(in crate::engine) oldest: Option<Wall>,
}

/// The parts of a node that tell how it stands with the other members.
#[derive(Clone, Copy)]
pub(in crate::engine) struct Peers<'a> {
    pub(in crate::engine) membership: &'a Membership,
    pub(in crate::engine) sessions: &'a Sessions,
    pub(in crate::engine) repair: &'a Repair,
    pub(in crate::engine) faults: Faults,
}

/// Answers questions about the table of runs.
pub(super) struct Survey<'a> {
    peers: Peers<'a>,
    table: &'a Table,
    contact: &'a Contact,
}

impl Gap {
    /// What this node lacks of a run. An uncounted run has no figures.
    fn of_run(table: &Table, run: &Run, scope: usize) -> Self {
        let unproved = if run.is_uncounted() { 0 } else { run.count_missing(scope) };
        let missing = unproved.saturating_sub(table.count_copied(run, scope));
        let oldest = run.writes[scope].first_lacked().map(|(_, at)| at);
        Self { member: run.statement.node, is_certain: missing > 0, missing, oldest }
    }

    pub(in crate::engine) const fn unconfirmed(member: NodeId) -> Self {
        Self { member, is_certain: false, missing: 0, oldest: None }
    }
}

impl<'a> Survey<'a> {
    pub(super) const fn new(peers: Peers<'a>, table: &'a Table, contact: &'a Contact) -> Self {
        Self { peers, table, contact }
    }

    /// The gaps in a scope that this node replicates. A member can have several.
    pub(super) fn gaps(&self, scope: &Scope, now: Instant) -> Vec<Gap> {
        let membership = self.peers.membership;
        // No other server could supply anything.
        if membership.expected_peers().next().is_none() {
            return Vec::new();
        }

        let index = scope_index(scope);
        let runs = self.table.others().filter(|run| self.table.replicates(&run.statement, index));
        let mut gaps: Vec<Gap> = runs.filter_map(|run| self.gap_to_run(run, index, now)).collect();

        // At the upgrade of the last earlier release, each member counts the data that it has as one write.
        let is_mixed = self.is_mixed();
        let upgraded_at = if self.table.was_mixed && !is_mixed { Some(now) } else { self.table.upgraded_at };
        let is_just_upgraded = upgraded_at.is_some_and(|at| now.since(at) < PROVED_AFTER_UPGRADE);
        let may_lack_only_proof = !gaps.is_empty() && self.may_lack_only_proof(scope, now);
        for gap in gaps.iter_mut().filter(|gap| gap.missing > 0) {
            let awaits_upgraded_data = (is_just_upgraded && self.is_live(gap.member))
                || ((is_mixed || is_just_upgraded) && self.has_restarted_unseen(gap.member));
            gap.is_certain = !(may_lack_only_proof || awaits_upgraded_data);
        }
        self.discount_unnumbered(&mut gaps, index);

        let would_hear_news = self.would_hear_news(now);
        let silence_max = self.contact.member_silence_max(membership.known() - 1);
        for record in membership.expected_peers().filter(|record| scope.is_held_in(&record.zone)) {
            let lags =
                is_mixed && !self.has_ended(record) && self.lags_behind_neighbour(record, scope, silence_max, now);
            if !would_hear_news || lags || !self.has_current_counts(record, now) {
                gaps.push(Gap::unconfirmed(record.node));
            }
        }
        gaps
    }

    /// What this node lacks of the runs that no longer supply a scope, however recent those writes are.
    pub(super) fn lacked_of_ended_runs(&self, scope: usize) -> Vec<Gap> {
        // Nothing tells whether an uncounted run has written, unless it has ended in good order.
        let is_lacked = |run: &&Run| run.lacks_any(scope) && (run.is_closed() || !run.is_uncounted());
        self.gaps_to(self.unsettled_runs(scope).filter(is_lacked), scope)
    }

    /// What this node lacks of these runs, however recent those writes are.
    pub(super) fn gaps_to<'r>(&self, runs: impl Iterator<Item = &'r Run>, scope: usize) -> Vec<Gap> {
        let mut gaps: Vec<Gap> = runs.map(|run| Gap::of_run(self.table, run, scope)).collect();
        self.discount_unnumbered(&mut gaps, scope);
        gaps
    }

    /// Whether the member tells this node its counts.
    pub(super) fn counts(&self, record: &Record) -> bool {
        let Peers { sessions, faults, .. } = self.peers;
        let is_able = match sessions.of(record.node) {
            Some(session) => sessions.abilities(session).counts_writes,
            None => Abilities::of_member(record, faults).counts_writes || self.counted_run(record).is_some(),
        };
        self.contact.is_counting() && is_able
    }

    /// Whether some expected member tells no counts.
    pub(super) fn is_mixed(&self) -> bool {
        self.peers.membership.expected_peers().any(|record| !self.counts(record))
    }

    /// The run that a member's record describes.
    pub(super) fn run_of(&self, record: &Record) -> Option<&Run> {
        let stand_in = || uncounted(record.node, ZoneHash::new(&record.zone), record.incarnation, Finality::Open).run;
        self.counted_run(record).or_else(|| self.table.get(stand_in()))
    }

    /// Whether the run that a member's record describes has ended.
    pub(super) fn has_ended(&self, record: &Record) -> bool {
        self.finality_of(record) != Finality::Open
    }

    /// Whether a live member can supply the run's writes to a scope: it is the member's present run, or stands for one
    /// that has told no counts.
    pub(super) fn is_running(&self, run: &Run, scope: usize) -> bool {
        let Some((record, Status::Alive | Status::Suspect)) =
            self.peers.membership.record_and_status(&run.statement.node)
        else {
            return false;
        };
        if run.is_uncounted() {
            return scope != ZONE_SCOPE || ZoneHash::new(&record.zone) == run.statement.zone;
        }
        RunTag::of_boot(record.boot) == run.statement.run
    }

    /// The live members with which this node keeps a session, and which could send it their tables.
    pub(super) fn counting_neighbours(&self) -> impl Iterator<Item = NodeId> {
        let membership = self.peers.membership;
        let neighbours = membership.expected_peers().filter(|record| membership.is_neighbour(&record.node));
        let running = neighbours.filter(|record| self.is_live(record.node) && !self.has_ended(record));
        running.filter(|record| self.counts(record)).map(|record| record.node)
    }

    /// The runs that no longer supply a scope, unless they are closed and this node holds all their writes to it.
    pub(super) fn unsettled_runs(&self, scope: usize) -> impl Iterator<Item = &Run> {
        let runs = self.table.others().filter(move |run| self.table.replicates(&run.statement, scope));
        runs.filter(move |run| !self.is_running(run, scope) && (run.lacks_any(scope) || !run.is_closed()))
    }

    /// The members that are down, and the zones that members have left.
    pub(super) fn absent_members(&self) -> Vec<AbsentMember> {
        let mut absent = Vec::new();
        for run in self.table.others() {
            let Statement { node, zone, incarnation, .. } = run.statement;
            let Some(record) = self.peers.membership.expected_record(&node) else { continue };
            let has_moved = ZoneHash::new(&record.zone) != zone;
            let is_latest = self.run_of(record).is_some_and(|latest| latest.statement.run == run.statement.run);
            if has_moved || (is_latest && !self.is_live(node)) {
                let is_held = [0, ZONE_SCOPE].map(|scope| run.is_closed() && !run.lacks_any(scope));
                absent.push(AbsentMember { node, incarnation, zone, has_moved, is_held });
            }
        }
        absent
    }

    /// Whether this node has heard what its cluster knows. Peers that tell no counts cannot inform it, so their roots
    /// take that place.
    pub(super) fn is_informed(&self) -> bool {
        let has_only_roots =
            || self.peers.sessions.peers().next().is_some() && self.counting_neighbours().next().is_none();
        self.contact.is_informed() || (self.is_mixed() && has_only_roots())
    }

    fn gap_to_run(&self, run: &Run, scope: usize, now: Instant) -> Option<Gap> {
        let member = run.statement.node;
        if run.is_uncounted() {
            return self.gap_to_uncounted_run(run, scope);
        }

        if run.lacks_due(scope, now) {
            return Some(Gap::of_run(self.table, run, scope));
        }
        if run.is_closed() || self.is_running(run, scope) {
            return None;
        }
        Some(Gap::unconfirmed(member))
    }

    /// Subtracts the changes that have arrived without their numbers. They are among the missing writes, but
    /// nothing tells whose they are.
    fn discount_unnumbered(&self, gaps: &mut [Gap], scope: usize) {
        let unnumbered = self.table.unnumbered(scope);
        let mut lacked = self.table.lacking_any(scope);
        let (Some(only), None) = (lacked.next(), lacked.next()) else { return };
        for gap in gaps.iter_mut().filter(|gap| gap.member == only.statement.node) {
            gap.missing = gap.missing.saturating_sub(unnumbered);
        }
    }

    /// Whether this node may hold all the writes to a scope that are due, and lack only their proof.
    fn may_lack_only_proof(&self, scope: &Scope, now: Instant) -> bool {
        let index = scope_index(scope);
        let count = |run: &Run| run.count_missing_due(index, now).saturating_sub(self.table.count_copied(run, index));
        let missing: u64 = self.table.lacking_any(index).map(count).sum();
        if missing <= self.table.unnumbered(index) {
            return true;
        }

        // An earlier release passes changes on without their numbers, and may have done so before this node's start.
        let mut holders = self.peers.membership.expected_peers().filter(|record| scope.is_held_in(&record.zone));
        holders.any(|record| !self.counts(record) && self.has_caught_up(record.node, scope))
    }

    fn gap_to_uncounted_run(&self, run: &Run, scope: usize) -> Option<Gap> {
        let member = run.statement.node;
        if self.is_running(run, scope) || (run.is_closed() && !run.lacks_any(scope)) {
            return None;
        }

        // After a move to another zone, the member has run unobserved, and no longer serves its old zone.
        let present_zone = self.peers.membership.expected_record(&member).map(|record| ZoneHash::new(&record.zone));
        let has_moved = scope == ZONE_SCOPE && present_zone.is_some_and(|zone| zone != run.statement.zone);
        // A silent run was unobserved too: only other nodes saw it fail.
        Some(Gap { is_certain: has_moved || run.statement.finality == Finality::Silent, ..Gap::unconfirmed(member) })
    }

    /// Whether this node can take the absence of news for the absence of writes.
    fn would_hear_news(&self, now: Instant) -> bool {
        if !self.is_informed() {
            return false;
        }

        // The last running member has no one to hear from.
        let others = || self.peers.membership.expected_peers();
        let has_peer = self.contact.lasts(now) && others().any(|record| self.peers.membership.is_alive(&record.node));
        has_peer || others().all(|record| self.finality_of(record) == Finality::Final)
    }

    /// Whether this node has the counts that the member has stated since it last started or was accused.
    fn has_current_counts(&self, record: &Record, now: Instant) -> bool {
        if self.has_ended(record) {
            return true;
        }
        let Some(member) = self.peers.membership.member(&record.node) else { return false };
        let answers =
            member.status == Status::Alive || (member.status == Status::Suspect && now.since(member.since) <= LAG_MAX);

        let stated_in = self.counted_run(record).map_or(FIRST_INCARNATION, |run| run.statement.incarnation);
        answers && (stated_in >= record.incarnation || !self.counts(record))
    }

    /// Whether a live neighbour may have writes that no run counts.
    fn lags_behind_neighbour(&self, record: &Record, scope: &Scope, silence_max: Duration, now: Instant) -> bool {
        let peer = record.node;
        if !self.is_live(peer) || !self.peers.membership.is_neighbour(&peer) {
            return false;
        }

        // Other members keep it alive if only the link to this node has failed, but they bring none of its roots.
        let last_seen = self.peers.membership.member(&peer).and_then(|member| member.last_seen);
        if !self.counts(record) && last_seen.is_none_or(|at| now.since(at) > silence_max) {
            return true;
        }

        let repair = self.peers.repair;
        let differs_for_long =
            matches!(repair.in_sync_with(peer, scope), Some(InSync::No { since }) if now.since(since) > ROOT_LAG_MAX);
        !self.has_caught_up(peer, scope) || (differs_for_long && repair.may_have_more(peer, scope))
    }

    fn has_caught_up(&self, peer: NodeId, scope: &Scope) -> bool {
        self.peers.repair.catch_up(peer, scope) == CatchUp::Done
    }

    pub(super) fn finality_of(&self, record: &Record) -> Finality {
        let run = self.run_of(record).filter(|run| run.statement.incarnation >= record.incarnation);
        run.map_or(Finality::Open, |run| run.statement.finality)
    }

    fn counted_run(&self, record: &Record) -> Option<&Run> {
        self.table.get(RunTag::of_boot(record.boot))
    }

    /// Whether the counts of a member's new run have arrived before its record.
    fn has_restarted_unseen(&self, node: NodeId) -> bool {
        let Some(record) = self.peers.membership.expected_record(&node) else { return false };
        let is_later = |run: &Run| !run.is_closed() && run.statement.incarnation.starts > record.incarnation.starts;
        self.table.of_member(node).any(is_later)
    }

    fn is_live(&self, node: NodeId) -> bool {
        self.peers.membership.record_and_status(&node).is_some_and(|(_, status)| status <= Status::Suspect)
    }
}
