//! Applies a member's new state and its side effects.
//!
//! The callers have decided that the state replaces the one in the member table.

use std::sync::Arc;
use std::time::Duration;

use super::{EndedRun, Membership};
use crate::faults::planted;
use crate::identity::NodeId;
use crate::membership::action::Action;
use crate::membership::core::Timer;
use crate::membership::dialer::{self, DialTime};
use crate::membership::entry::{Detail, Entry, MemberState};
use crate::membership::evidence::{Evidence, Transition, evidence};
use crate::membership::message::Standing;
use crate::membership::{MEMBERS_MAX, Record, Status};
use crate::sometimes;
use crate::time::Instant;

/// How many members one [`Action::NameTaken`] lists.
const NAME_CONFLICTS_MAX: usize = 8;

/// How a member's new state differs from its entry in the table.
struct EntryDifference {
    transition: Transition,
    /// The previous record, if it has other addresses.
    moved_from: Option<Arc<Record>>,
    has_new_name: bool,
}

impl EntryDifference {
    fn between(old: Option<&Entry>, new: &MemberState) -> Self {
        let old_record = old.map(Entry::record);
        Self {
            transition: Transition {
                from: old.map(|entry| entry.status),
                to: new.status,
                was_restored: old.is_some_and(|entry| entry.restored),
                is_new_boot: old_record.is_none_or(|record| record.boot != new.record.boot),
            },
            moved_from: old_record.filter(|record| record.addresses != new.record.addresses).cloned(),
            has_new_name: old_record.is_none_or(|record| record.name != new.record.name),
        }
    }

    /// Gossip carries the whole record if other members may lack it.
    fn gossip_detail(&self) -> Detail {
        let is_new_record = self.transition.is_new_boot || self.moved_from.is_some() || self.has_new_name;
        if is_new_record || self.transition.was_restored { Detail::Full } else { Detail::Brief }
    }
}

impl Membership {
    /// Stores a member's new state, gossips it, and tells the engine and the other parts.
    ///
    /// `standing` is the claim that has led to `state`. Its own status is ignored. It tells which node has accused the
    /// member, whether that node's connection was refused, and how old the status is.
    pub(super) fn install(&mut self, state: MemberState, standing: Standing, now: Instant) {
        let node = state.record.node;
        if let Some(previous) = self.expected_record(&node)
            && previous.boot != state.record.boot
        {
            let was_heard = self.core.table.get(&node).is_some_and(|entry| entry.is_live() && !entry.restored);
            self.ended_runs.insert(node, EndedRun { record: previous.clone(), was_heard });
        }

        let old = self.core.table.remove(&node);
        if old.is_none() && self.core.table.len() >= MEMBERS_MAX && !self.make_room(&node) {
            self.core.stats.table_full += 1;
            return;
        }

        let state = MemberState { record: self.core.config.records.share(state.record), ..state };
        let record = Arc::clone(&state.record);
        let difference = EntryDifference::between(old.as_ref(), &state);
        let transition = difference.transition;
        let timeout = self.core.config.cross_zone_timeout_max;
        let is_session_stuck = old.as_ref().is_some_and(|entry| entry.is_session_stuck(timeout, now));

        let entry = old.unwrap_or_else(|| self.newcomer(&state, now));
        self.store(entry, state, &difference, &standing, now);
        self.gossip.push(node, difference.gossip_detail());
        self.core.timers.arm_by(Timer::Gossip, now + self.core.config.gossip_interval / 4);

        self.report(&record, &difference, &standing, now);

        // The member is alive, yet its session was silent throughout the suspicion. Retransmission backoff can stall a
        // session long after a partition, so close it.
        if is_session_stuck && transition.to == Status::Alive {
            sometimes!("stuck stream closed");
            self.core.act(Action::Disconnect { peer: node });
        }

        self.update_parts(&record, &difference, &standing, now);

        let claims_name = difference.has_new_name || transition.was_gone();
        if transition.to == Status::Alive && claims_name {
            self.check_name(&record.name);
        }
    }

    /// Writes `state` into an entry, and puts the entry into the table.
    fn store(
        &mut self,
        mut entry: Entry,
        state: MemberState,
        difference: &EntryDifference,
        standing: &Standing,
        now: Instant,
    ) {
        let transition = difference.transition;
        // The link is the state of the connection to the member, and belongs to one run.
        let is_link_stale = transition.is_new_boot;
        planted!(self.core.faults, LinkOutlivesBoot, let is_link_stale = false);
        if is_link_stale {
            entry.reset_link();
        }

        entry.set_record(state.record);
        planted!(self.core.faults, AddressKept, keep_addresses(&mut entry, difference));
        entry.is_expected = !state.retired;
        entry.restored = false;
        self.restored.remove(&entry.node());
        planted!(self.core.faults, RestoredKept, entry.restored = transition.was_restored);
        if transition.changes_status() {
            entry.status = state.status;
            entry.since = seconds_before(now, standing.age_s);
        }
        entry.accuse(standing.accuser, standing.refused);

        self.core.table.insert(entry);
        self.dirty = true;
    }

    /// Tells the engine about new addresses and a new status.
    fn report(&mut self, record: &Record, difference: &EntryDifference, standing: &Standing, now: Instant) {
        let Record { node, incarnation, .. } = *record;
        let transition = difference.transition;

        if let Some(previous) = &difference.moved_from
            && transition.to == Status::Alive
        {
            sometimes!("address moved");
            self.core.act(Action::AddressMoved {
                node,
                from: previous.addresses.clone(),
                to: record.addresses.clone(),
            });
        }

        if transition.changes_status() {
            let evidence = evidence(&self.core, self.suspicions.get(&node), &node, transition, standing, now);
            self.core.act(Action::Changed { node, from: transition.from, to: transition.to, incarnation, evidence });
        }
    }

    /// Brings the mesh, the departures, the timers and the dialer up to date with the table.
    fn update_parts(&mut self, record: &Record, difference: &EntryDifference, standing: &Standing, now: Instant) {
        let node = record.node;
        if difference.transition.changes_status() {
            self.mesh.update(&mut self.core, now);
        }

        if let Some(previous) = &difference.moved_from {
            self.departures.record_move(&previous.addresses, &record.addresses);
        }
        self.update_departures(&node, seconds_before(now, standing.age_s), now);

        self.on_transition(node, difference.transition, standing, now);
        if difference.moved_from.is_some() {
            self.dialer.on_address_change(&mut self.core, node, now);
        }
    }

    /// In a full table, a connected peer displaces a member known only from gossip. Returns whether there is room now.
    fn make_room(&mut self, newcomer: &NodeId) -> bool {
        let is_gossip_only = |entry: &Entry| entry.contact().last_seen.is_none() && !entry.is_open() && !entry.restored;
        if !self.sessions.is_stranger(newcomer) {
            return false;
        }
        let Some(node) = self.core.table.next_after(newcomer, is_gossip_only) else {
            return false;
        };

        if let Some(entry) = self.core.table.remove(&node) {
            self.core.act(Action::Reaped { record: Arc::clone(entry.record()), durable: entry.is_expected });
        }
        self.cancel_pending_work(node);
        self.core.stats.table_full += 1;
        true
    }

    /// Creates the entry of a new member, with the session that it may have opened as a stranger.
    fn newcomer(&mut self, state: &MemberState, now: Instant) -> Entry {
        let mut entry = Entry::new(state.clone(), now);
        if let Some(route) = self.sessions.introduce(&state.record.node) {
            sometimes!("stranger introduced");
            entry.contact_mut().last_seen = Some(now);
            let link = entry.link_mut();
            link.opened_at = Some(now);
            link.route = route;
        }
        entry
    }

    /// Starts and stops the probes, connection attempts and timers that belong to the member's status.
    fn on_transition(&mut self, node: NodeId, transition: Transition, standing: &Standing, now: Instant) {
        let Transition { from, to, is_new_boot, .. } = transition;
        let changed = transition.changes_status();
        sometimes!("failed member back", from == Some(Status::Failed) && to == Status::Alive);
        sometimes!("left member back", from == Some(Status::Left) && to == Status::Alive);
        sometimes!("member left", changed && to == Status::Left);

        match to {
            Status::Alive => {
                self.core.timers.disarm(&Timer::Reap(node));
                if changed || is_new_boot {
                    self.with_prober(|prober, cx| prober.enter_rotation(cx, node));
                    let has_restarted = is_new_boot && from.is_some();
                    let time =
                        if transition.was_gone() || has_restarted { DialTime::Now } else { DialTime::AfterBackoff };
                    dialer::schedule_connect(&mut self.core, &self.mesh, node, time, now);
                }
            }
            Status::Suspect => {
                self.core.timers.disarm(&Timer::Reap(node));
                self.begin_suspicion(node, standing, now);
                self.schedule_failed_ping(now);
            }
            Status::Failed => {
                if changed {
                    self.schedule_reap(node, self.core.config.failed_retention, standing, now);
                    if self.core.table.get(&node).is_some_and(|entry| entry.is_open()) {
                        self.core.act(Action::Disconnect { peer: node });
                    }
                    dialer::schedule_connect(&mut self.core, &self.mesh, node, DialTime::Now, now);
                }
                self.schedule_failed_ping(now);
            }
            Status::Left => {
                if changed {
                    self.schedule_reap(node, self.core.config.left_retention, standing, now);
                    self.core.timers.disarm(&Timer::Connect(node));
                    self.mesh.clear_session_request(&node);
                    if standing.accuser.is_some() {
                        self.let_refute_removal(node, now);
                    }
                }
            }
        }
    }

    /// Tells a connected member that it was removed by force.
    ///
    /// If the member takes this node for removed too, neither probes the other, and their open session keeps both from
    /// dialing. They would never meet again.
    fn let_refute_removal(&mut self, node: NodeId, now: Instant) {
        let is_connected = self.core.table.get(&node).is_some_and(Entry::is_open);
        if is_connected && !self.core.evicted().contains(&node) {
            self.send_digest(node, true, now);
        }
    }

    /// Fails a silent member from the previous run. This is not gossiped, since this node may be the partitioned one.
    pub(super) fn fail_restored(&mut self, node: NodeId, now: Instant) {
        let Some(mut entry) = self.core.table.remove(&node) else {
            return;
        };
        sometimes!("restored member given up");
        let from = Some(std::mem::replace(&mut entry.status, Status::Failed));
        entry.since = now;
        let incarnation = entry.record().incarnation;
        self.core.table.insert(entry);

        self.update_departures(&node, now, now);
        self.core.timers.arm(Timer::Reap(node), now + self.core.config.failed_retention);
        self.core.act(Action::Changed { node, from, to: Status::Failed, incarnation, evidence: Evidence::Unheard });
        self.mesh.update(&mut self.core, now);
        self.schedule_failed_ping(now);
    }

    /// Arms the one timer for pinging failed members, by which this node notices their return.
    fn schedule_failed_ping(&mut self, now: Instant) {
        if !self.core.timers.is_armed(&Timer::Failed) {
            let first = self.core.jitter(self.core.config.failed_probe);
            self.core.timers.arm(Timer::Failed, now + first);
        }
    }

    fn schedule_reap(&mut self, node: NodeId, retention: Duration, standing: &Standing, now: Instant) {
        let age = Duration::from_secs(u64::from(standing.age_s));
        self.core.timers.arm(Timer::Reap(node), now + retention.saturating_sub(age));
    }

    pub(super) fn on_reap(&mut self, node: NodeId) {
        planted!(self.core.faults, GoneKept, return);
        let Some(entry) = self.core.table.remove(&node) else {
            return;
        };
        sometimes!("member forgotten");

        self.reaped.push(node, entry.version());
        self.cancel_pending_work(node);
        if entry.is_open() {
            self.sessions.demote_to_stranger(node, entry.link().route.clone());
        }

        self.dirty = true;
        self.core.act(Action::Reaped { record: Arc::clone(entry.record()), durable: entry.is_expected });
    }

    /// Ends the suspicion, session request and timers of a member that was dropped from the table.
    fn cancel_pending_work(&mut self, node: NodeId) {
        self.suspicions.remove(&node);
        self.mesh.clear_session_request(&node);
        for timer in [Timer::Connect(node), Timer::Suspicion(node), Timer::Reap(node)] {
            self.core.timers.disarm(&timer);
        }
    }

    /// Reports `name` if several live members use it.
    fn check_name(&mut self, name: &str) {
        let own = &self.core.me.record;
        let me = if own.name == name { Some(own.node) } else { None };
        let nodes: Vec<_> = me.into_iter().chain(self.core.table.named(name)).take(NAME_CONFLICTS_MAX).collect();
        if nodes.len() > 1 {
            self.core.act(Action::NameTaken { name: name.to_owned(), nodes });
        }
    }
}

fn seconds_before(now: Instant, seconds: u32) -> Instant {
    Instant::from_micros(now.as_micros().saturating_sub(u64::from(seconds) * 1_000_000))
}

/// Only for a planted bug.
fn keep_addresses(entry: &mut Entry, difference: &EntryDifference) {
    if let Some(previous) = &difference.moved_from {
        entry.set_record(Arc::new(Record { addresses: previous.addresses.clone(), ..Record::clone(entry.record()) }));
    }
}
