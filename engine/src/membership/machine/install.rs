//! Applies a member's new state and its side effects.

use std::sync::Arc;
use std::time::Duration;

use super::Membership;
use crate::faults::planted;
use crate::identity::NodeId;
use crate::membership::action::Action;
use crate::membership::core::Timer;
use crate::membership::dialer;
use crate::membership::evidence::{Before, Evidence, evidence};
use crate::membership::message::Standing;
use crate::membership::table::{Entry, MemberState};
use crate::membership::{MEMBERS_MAX, Record, Status};
use crate::sometimes;
use crate::time::Instant;

const NAME_CONFLICTS_MAX: usize = 8;

impl Membership {
    /// The status comes from `state`; `standing` supplies only accuser, refusal and age.
    pub(super) fn install(&mut self, state: MemberState, standing: Standing, now: Instant) {
        let node = state.record.node;
        let old = self.core.table.remove(&node);
        if old.is_none() && self.core.table.len() >= MEMBERS_MAX && !self.make_room(&node) {
            self.core.stats.table_full += 1;
            return;
        }
        let from = old.as_ref().map(|entry| entry.status);
        let timeout = self.core.config.cross_zone_timeout_max;
        let state = MemberState { record: self.core.config.records.share(state.record), ..state };
        let stuck = old.as_ref().is_some_and(|entry| entry.is_stream_stuck(timeout, now));
        let version = (state.record.incarnation, state.record.boot);
        let before = old.as_ref().map(|entry| Arc::clone(entry.record()));
        let new_boot = before.as_ref().is_none_or(|before| before.boot != state.record.boot);
        let moved = before.as_ref().filter(|before| before.addresses != state.record.addresses);
        let renamed = before.as_ref().is_none_or(|before| before.name != state.record.name);
        let restored = old.as_ref().is_some_and(|entry| entry.restored);
        let full = new_boot || restored || moved.is_some() || renamed;
        let record = Arc::clone(&state.record);
        let mut entry = old.unwrap_or_else(|| self.newcomer(&state, now));
        let is_link_stale = new_boot;
        planted!(self.core.faults, LinkOutlivesBoot, let is_link_stale = false);
        if is_link_stale {
            entry.reset_link();
        }
        entry.set_record(state.record);
        planted!(
            self.core.faults,
            AddressKept,
            moved.into_iter().for_each(|before| keep_addresses(&mut entry, before))
        );
        entry.is_expected = !state.retired;
        entry.restored = false;
        planted!(self.core.faults, RestoredKept, entry.restored = restored);
        if from != Some(state.status) {
            entry.status = state.status;
            entry.since = seconds_before(now, standing.age_s);
        }
        entry.accuse(standing.accuser, standing.refused);
        self.core.table.insert(entry);
        self.dirty = true;
        self.gossip.push(node, full);
        self.core.timers.arm_by(Timer::Gossip, now + self.core.config.gossip_interval / 4);
        if let (Some(from), true) = (moved, state.status == Status::Alive) {
            sometimes!("address moved");
            let (from, to) = (from.addresses.clone(), record.addresses.clone());
            self.core.act(Action::AddressMoved { node, from, to });
        }
        if from != Some(state.status) {
            let evidence = evidence(
                &self.core,
                self.suspicions.get(&node),
                &node,
                Before { status: from, restored, new_boot },
                &standing,
                now,
            );
            self.core.act(Action::Changed { node, from, to: state.status, incarnation: version.0, evidence });
        }
        if stuck && state.status == Status::Alive {
            sometimes!("stuck stream closed");
            self.core.act(Action::Disconnect { peer: node });
        }
        if from != Some(state.status) {
            self.mesh.update(&mut self.core, now);
        }
        if let Some(from) = moved {
            self.departures.note_move(&from.addresses, &record.addresses);
        }
        self.update_departures(&node, seconds_before(now, standing.age_s), now);
        self.on_status_change(node, from, state.status, new_boot, &standing, now);
        if moved.is_some() {
            self.dialer.on_address_change(&mut self.core, node, now);
        }
        let has_rejoined = from.is_none_or(|from| from > Status::Suspect) || renamed;
        if state.status == Status::Alive && has_rejoined {
            self.check_name(&record.name);
        }
    }

    /// A connected peer displaces a member known only from gossip.
    fn make_room(&mut self, newcomer: &NodeId) -> bool {
        let is_gossip_only = |entry: &Entry| entry.contact().last_seen.is_none() && !entry.is_open() && !entry.restored;
        if !self.streams.is_stranger(newcomer) {
            return false;
        }
        let Some(node) = self.core.table.next_after(newcomer, is_gossip_only) else {
            return false;
        };
        if let Some(entry) = self.core.table.remove(&node) {
            self.core.act(Action::Reaped { record: Arc::clone(entry.record()), durable: entry.is_expected });
        }
        self.suspicions.remove(&node);
        self.mesh.clear_stream_request(&node);
        for timer in [Timer::Connect(node), Timer::Suspicion(node), Timer::Reap(node)] {
            self.core.timers.disarm(&timer);
        }
        self.core.stats.table_full += 1;
        true
    }

    fn newcomer(&mut self, state: &MemberState, now: Instant) -> Entry {
        let mut entry = Entry::new(state.clone(), now);
        if let Some(route) = self.streams.introduce(&state.record.node) {
            sometimes!("stranger introduced");
            entry.contact_mut().last_seen = Some(now);
            let link = entry.link_mut();
            (link.open, link.route) = (Some(now), route);
        }
        entry
    }

    fn on_status_change(
        &mut self,
        node: NodeId,
        from: Option<Status>,
        to: Status,
        new_boot: bool,
        standing: &Standing,
        now: Instant,
    ) {
        let changed = from != Some(to);
        sometimes!("failed member back", from == Some(Status::Failed) && to == Status::Alive);
        sometimes!("left member back", from == Some(Status::Left) && to == Status::Alive);
        sometimes!("member left", changed && to == Status::Left);
        match to {
            Status::Alive => {
                self.core.timers.disarm(&Timer::Reap(node));
                if changed || new_boot {
                    self.with_prober(|prober, cx| prober.enter_rotation(cx, node));
                    let immediate = from.is_some_and(|from| from > Status::Suspect) || new_boot && from.is_some();
                    dialer::schedule_connect(&mut self.core, &self.mesh, node, immediate, now);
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
                    dialer::schedule_connect(&mut self.core, &self.mesh, node, true, now);
                }
                self.schedule_failed_ping(now);
            }
            Status::Left => {
                if changed {
                    self.schedule_reap(node, self.core.config.left_retention, standing, now);
                    self.core.timers.disarm(&Timer::Connect(node));
                    self.mesh.clear_stream_request(&node);
                }
            }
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
        if let Some(entry) = self.core.table.remove(&node) {
            sometimes!("member forgotten");
            self.reaped.push(node, entry.version());
            self.suspicions.remove(&node);
            self.core.timers.disarm(&Timer::Connect(node));
            self.mesh.clear_stream_request(&node);
            self.core.timers.disarm(&Timer::Suspicion(node));
            self.core.timers.disarm(&Timer::Reap(node));
            if entry.is_open() {
                self.streams.estrange(node, entry.link().route.clone());
            }
            self.dirty = true;
            self.core.act(Action::Reaped { record: Arc::clone(entry.record()), durable: entry.is_expected });
        }
    }

    fn check_name(&mut self, name: &str) {
        let me = Some(self.core.me.record.node).filter(|_| self.core.me.record.name == name);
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
fn keep_addresses(entry: &mut Entry, before: &Record) {
    entry.set_record(Arc::new(Record { addresses: before.addresses.clone(), ..Record::clone(entry.record()) }));
}
