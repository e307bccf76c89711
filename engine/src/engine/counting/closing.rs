//! Decides when a run has ended without saying so, and when its missing writes are given up.
//!
//! | The run | Effect |
//! |---|---|
//! | is an earlier one of this node | This node closes it, unless lost commits may have held more of its writes. |
//! | has fallen silent while this node was in contact | This node closes it, unless it may be partitioned itself. |
//! | belongs to a retired member | This node closes it. Its count drops to the most that any node holds, once every node can say. |
//! | belongs to a zone that this node has left and abandoned | The same. |

use std::collections::BTreeSet;
use std::time::Duration;

use super::contact::Contact;
use super::gaps::Survey;
use super::run::{FIRST_INCARNATION, LAG_MAX, News, Run, first_run, uncounted};
use super::table::Table;
use crate::api::MemberChange;
use crate::documents::{Document, Scope};
use crate::engine::context::{Context, ZONE_SCOPE};
use crate::engine::releases::Abilities;
use crate::engine::repair::Repair;
use crate::faults::planted;
use crate::membership::{EndedRun, Membership, Record, Status};
use crate::time::Instant;
use crate::wire::counts::{Finality, Ranges, RunTag, Statement, ZoneHash};

/// The first messages after an absence may have waited in a buffer for this long.
const BUFFERED_FOR: Duration = Duration::from_secs(2);
/// A member that was heard this recently has sent its goodbye itself.
const GOODBYE_WITHIN: Duration = Duration::from_secs(1);

/// Enters the ends of runs into the table, for one event.
pub(super) struct RunCloser<'a, 'c, D> {
    pub(super) cx: &'a Context<'c, D>,
    pub(super) repair: &'a Repair,
    pub(super) table: &'a mut Table,
    pub(super) contact: &'a Contact,
    /// The former zones of this node whose missing writes are given up.
    pub(super) abandoned: &'a BTreeSet<ZoneHash>,
    pub(super) now: Instant,
}

impl<D: Document> RunCloser<'_, '_, D> {
    pub(super) fn handle_member_change(&mut self, change: &MemberChange) {
        let was_live = change.from.is_some_and(|status| status <= Status::Suspect);
        let member = self.cx.membership.member(&change.node).filter(|member| member.status > Status::Suspect);
        let Some(member) = member.filter(|member| was_live && member.is_expected()) else { return };

        let tag = self.enter_run(&member.record);
        if let Some(run) = self.table.get_mut(tag) {
            run.last_seen = member.last_seen;
        }
        if member.status == Status::Left && member.last_seen.is_some_and(|at| self.now.since(at) <= GOODBYE_WITHIN) {
            self.take_uncounted_goodbye(tag);
        }
    }

    /// Handles a member that has appeared with another run.
    pub(super) fn handle_ended_run(&mut self, ended: &EndedRun) {
        let previous = &ended.record;
        let has_moved = self.cx.membership.record(&previous.node).is_some_and(|record| record.zone != previous.zone);
        let is_counted = self.contact.is_counting() && Abilities::of_member(previous, self.cx.faults).counts_writes;
        if !is_counted && has_moved {
            // Only its peers know that the member has been in another zone.
            let run = uncounted(previous.node, ZoneHash::new(&previous.zone), previous.incarnation, Finality::Final);
            self.table.learn(&run, self.now);
        }

        // The next run usually replaces this one. After lost commits, it needs a peer to close it.
        let is_replaced = self.table.of_member(previous.node).any(|run| run.continues_after(previous.incarnation));
        let is_known = self.table.get(RunTag::of_boot(previous.boot)).is_some();
        let is_first = previous.incarnation.starts == FIRST_INCARNATION.starts && !is_replaced;
        if is_counted && ended.was_heard && (is_known || is_first) {
            let tag = self.enter_run(previous);
            if let Some(run) = self.table.get_mut(tag) {
                // The last contact with the member may already be with its new run.
                run.last_seen = Some(self.now.minus(LAG_MAX));
            }
        }
    }

    /// Applies the rules of the module doc to all runs.
    pub(super) fn review(&mut self) {
        let cx = self.cx;
        for missing in cx.membership.departures().missing() {
            if !cx.membership.evicted().contains(&missing.record.node) {
                self.enter_run(&missing.record);
            }
        }
        planted!(cx.faults, AbsentServerVouches, self.assume_all_held());

        for (tag, finality) in self.due_closings() {
            if let Some(run) = self.table.get_mut(tag) {
                run.statement.finality = finality;
            }
            self.table.note(tag, News::State);
        }

        let mut unwanted = Vec::new();
        for run in self.table.others() {
            let is_retired = is_retired(cx.membership, &run.statement);
            for scope in (0..2).filter(|scope| run.statement.counts[*scope].given_up == 0) {
                if (is_retired && !self.may_be_with_absent_member(run, scope))
                    || (scope == ZONE_SCOPE && is_abandoned(cx, run, self.abandoned))
                {
                    unwanted.push((run.statement.run, scope));
                }
            }
        }
        for (tag, scope) in unwanted {
            self.table.give_up(tag, scope);
        }
    }

    /// Whether a member that is down may hold writes of the run that this node lacks. Giving those up would let an
    /// operator remove their last holder without a warning.
    fn may_be_with_absent_member(&self, run: &Run, scope: usize) -> bool {
        // Nothing tells whether an uncounted run has written.
        if run.is_uncounted() || !run.lacks_any(scope) {
            return false;
        }

        let membership = self.cx.membership;
        let replicates = |record: &Record| scope != ZONE_SCOPE || ZoneHash::new(&record.zone) == run.statement.zone;
        membership.expected_peers().any(|record| replicates(record) && !membership.is_alive(&record.node))
    }

    /// Makes sure that the table has the run of a member's record, which is no longer live.
    fn enter_run(&mut self, record: &Record) -> RunTag {
        let survey = self.survey();
        let incarnation = record.incarnation;
        let statement = match survey.run_of(record) {
            Some(run) if run.statement.incarnation >= incarnation => return run.statement.run,
            Some(run) => Statement { incarnation, finality: Finality::Open, ..run.statement.clone() },
            None if survey.counts(record) && incarnation.starts == FIRST_INCARNATION.starts => {
                Statement { incarnation, ..first_run(record) }
            }
            None => uncounted(record.node, ZoneHash::new(&record.zone), incarnation, Finality::Open),
        };
        self.table.learn(&statement, self.now);
        statement.run
    }

    /// Closes the run of a member that tells no counts, at its goodbye. An equal root proves that this node holds it.
    fn take_uncounted_goodbye(&mut self, tag: RunTag) {
        let Some(run) = self.table.get_mut(tag).filter(|run| run.is_uncounted()) else { return };
        run.statement.finality = Finality::Final;
        for (writes, scope) in run.writes.iter_mut().zip(self.cx.scopes) {
            if self.repair.has_nothing_new(run.statement.node, scope) {
                writes.held = Ranges::up_to(1);
            }
        }
        self.table.note(tag, News::State);
    }

    /// Only for the planted bug `AbsentServerVouches`.
    fn assume_all_held(&mut self) {
        for missing in self.cx.membership.departures().missing() {
            if let Some(run) = self.table.get_mut(RunTag::of_boot(missing.record.boot)) {
                for scope in 0..2 {
                    run.writes[scope].held = Ranges::up_to(run.count(scope));
                }
            }
        }
    }

    fn due_closings(&self) -> Vec<(RunTag, Finality)> {
        let survey = self.survey();
        let own = &self.table.own().statement;
        let has_lost_commits = self.cx.scopes.iter().any(|scope| self.cx.replica.has_lost_commits(scope));

        let mut closings = Vec::new();
        let mut has_quorum = None;
        for run in self.table.others().filter(|run| !run.is_closed()) {
            let Statement { node, run: tag, incarnation, .. } = run.statement;
            // A start that a full disk has not recorded leaves its incarnation to the next run.
            if node == own.node && incarnation <= own.incarnation && !has_lost_commits {
                closings.push((tag, Finality::Final));
                continue;
            }

            let has_fallen_silent = !survey.is_running(run, 0)
                && self.has_watched(run)
                && *has_quorum.get_or_insert_with(|| self.has_quorum());
            if has_fallen_silent || is_retired(self.cx.membership, &run.statement) {
                closings.push((tag, Finality::Silent));
            }
        }
        closings
    }

    /// Whether this node would have heard of the run's writes until that fell silent.
    fn has_watched(&self, run: &Run) -> bool {
        planted!(self.cx.faults, AbsentServerVouches, return true);
        let Some(last_seen) = run.last_seen.filter(|_| !run.is_uncounted()) else { return false };
        let was_away =
            self.cx.membership.was_away_at(self.now).is_some_and(|returned| last_seen <= returned + BUFFERED_FOR);
        if was_away || !self.contact.covers(last_seen) || !self.contact.is_informed() {
            return false;
        }

        // If there are other members, one of them must show that this node is not the one that has gone silent.
        let declared_at = self.cx.membership.member(&run.statement.node).map_or(last_seen, |member| member.since);
        self.cx.membership.zones().all(|(_, live)| live == 0) || self.contact.has_heard_after(declared_at)
    }

    /// Whether at most one member is silent, or more members answer than are silent.
    fn has_quorum(&self) -> bool {
        let survey = self.survey();
        let running = self.cx.membership.expected_peers().filter(|record| !survey.has_ended(record));
        let (alive, silent): (Vec<_>, Vec<_>) = running.partition(|record| self.cx.membership.is_alive(&record.node));
        silent.len() <= 1 || alive.len() + 1 > silent.len()
    }

    fn survey(&self) -> Survey<'_> {
        Survey::new(self.cx.peers(self.repair), self.table, self.contact)
    }
}

fn is_retired(membership: &Membership, run: &Statement) -> bool {
    if run.node == membership.me().record.node {
        return false;
    }

    // A statement of a later incarnation shows that the member has returned.
    let has_left = |(record, status): (&Record, Status)| {
        status == Status::Left
            && record.incarnation >= run.incarnation
            && membership.expected_record(&run.node).is_none()
    };
    membership.evicted().contains(&run.node) || membership.record_and_status(&run.node).is_some_and(has_left)
}

/// Whether the run is one of this node in a former zone, and that zone need not wait for it.
fn is_abandoned(cx: &Context<'_, impl Document>, run: &Run, abandoned: &BTreeSet<ZoneHash>) -> bool {
    let Statement { node, zone, .. } = run.statement;
    if node != cx.node || zone == ZoneHash::new(&cx.config.zone) {
        return false;
    }
    if abandoned.contains(&zone) {
        return true;
    }

    // The peers can only assume that an uncounted run has written. Deleted documents count: the zone may lack the
    // delete.
    let is_of_zone = |scope: &Scope| matches!(scope, Scope::Zone(name) if ZoneHash::new(name) == zone);
    let has_documents =
        || cx.replica.index().scopes().iter().any(|it| is_of_zone(&it.scope) && it.documents + it.deleted > 0);
    run.is_uncounted() && !has_documents()
}
