//! Raises, confirms and expires suspicions.

use std::time::Duration;

use super::Membership;
use crate::faults::planted;
use crate::identity::NodeId;
use crate::membership::Status;
use crate::membership::core::Timer;
use crate::membership::message::Standing;
use crate::membership::probe::Contested;
use crate::membership::suspicion::{Suspicion, max_timeout};
use crate::membership::table::Entry;
use crate::sometimes;
use crate::time::Instant;

/// If this many members of a zone, and over a fifth, are suspect at once, a partition is likelier than crashes.
const MASS_MIN: usize = 5;
const MASS_FRACTION: usize = 5;
/// Recheck interval of a deferred failure.
const HOLD_STEP: Duration = Duration::from_secs(1);
/// Granted once to a suspect that has sent a message since.
const EXTENSION: Duration = Duration::from_secs(4);
const RECENT_CONTACT: Duration = Duration::from_secs(30);

impl Membership {
    /// Raises or confirms a suspicion.
    pub(super) fn suspect(&mut self, node: NodeId, refused: bool, now: Instant) {
        let Some(entry) = self.core.table.get(&node).filter(|entry| entry.is_live() && !entry.restored) else {
            return;
        };
        if !self.core.is_running() {
            return;
        }
        let standing =
            Standing { status: Status::Suspect, refused, accuser: Some(self.core.me.record.node), ..Standing::ALIVE };
        if entry.status == Status::Suspect {
            self.add_accuser(node, &standing, now);
            return;
        }
        let mut state = entry.state();
        state.status = Status::Suspect;
        sometimes!("member suspected");
        self.core.stats.suspicions += 1;
        self.install(state, standing, now);
        self.core.timers.arm_by(Timer::Gossip, now);
        self.fail_if_refused(node, now);
    }

    pub(super) fn begin_suspicion(&mut self, node: NodeId, standing: &Standing, now: Instant) {
        let Some(entry) = self.core.table.get(&node) else {
            return;
        };
        let version = entry.version();
        let is_known = self.suspicions.get(&node).is_some_and(|suspicion| suspicion.version == version);
        planted!(self.core.faults, SuspicionCarriedOver, let is_known = self.suspicions.contains_key(&node));
        if is_known {
            self.add_accuser(node, standing, now);
            return;
        }
        self.suspicions.insert(node, Suspicion::new(version, now));
        self.send_status(node, now);
        self.add_accuser(node, standing, now);
        // A few random nodes probe too, to confirm or refute quickly.
        let elsewhere = standing.accuser != Some(self.core.me.record.node);
        let among = u64::try_from(self.core.live()).unwrap_or(u64::MAX);
        let wanted = u64::try_from(2 * self.core.config.suspicion_confirmations).unwrap_or(u64::MAX);
        if elsewhere && self.core.random.below(among) < wanted {
            self.with_prober(|prober, cx| prober.probe(cx, node, false, None, now));
        }
    }

    pub(super) fn add_accuser(&mut self, node: NodeId, standing: &Standing, now: Instant) {
        let live = self.core.live();
        let Some(suspicion) = self.suspicions.get_mut(&node) else {
            return;
        };
        let Some(accuser) = standing.accuser else {
            let deadline = suspicion.deadline(&self.core.config, live);
            self.core.timers.arm_by(Timer::Suspicion(node), deadline);
            return;
        };
        let confirmed = suspicion.accusers.len() > self.core.config.suspicion_confirmations;
        if !suspicion.accuse(accuser, standing.refused) {
            return;
        }
        let most = self.core.config.suspicion_confirmations;
        sometimes!("suspicion confirmed", suspicion.accusers.len() > most);
        let deadline = suspicion.deadline(&self.core.config, live);
        self.core.timers.arm(Timer::Suspicion(node), deadline);
        if !confirmed && let Some(entry) = self.core.table.get_mut(&node) {
            entry.accuse(Some(accuser), standing.refused);
            self.gossip.push(node, false);
            self.core.timers.arm_by(Timer::Gossip, now);
        }
        self.fail_if_refused(node, now);
    }

    /// Skips the timeout if two members get "connection refused": the process is gone.
    fn fail_if_refused(&mut self, node: NodeId, now: Instant) {
        let Some(entry) = self.core.table.get(&node) else {
            return;
        };
        let Some(suspicion) = self.suspicions.get(&node) else {
            return;
        };
        let own = suspicion.refused.contains(&self.core.me.record.node) && entry.link().refused;
        let second = suspicion.refused.len() >= 2 || self.core.live() <= 2;
        if entry.status == Status::Suspect && own && second {
            sometimes!("refused by two");
            self.declare_failed(node, true, now);
        }
    }

    pub(super) fn on_suspicion_timeout(&mut self, node: NodeId, now: Instant) {
        if !self.core.is_running() {
            return;
        }
        if self.core.table.get(&node).is_some_and(|entry| entry.restored) {
            self.fail_restored(node, now);
            return;
        }
        let Some(suspicion) = self.suspicions.get_mut(&node) else {
            return;
        };
        let Some(entry) = self.core.table.get(&node) else {
            return;
        };
        let is_current = entry.status == Status::Suspect && entry.version() == suspicion.version;
        sometimes!("suspicion overtaken", !is_current);
        planted!(self.core.faults, SuspicionUnchecked if !is_current, return self.declare_failed(node, false, now));
        if !is_current {
            self.suspicions.remove(&node);
            return;
        }
        let heard = entry.contact().last_seen.is_some_and(|seen| seen > suspicion.since);
        if heard && !suspicion.extended {
            sometimes!("suspicion drawn out");
            suspicion.extended = true;
            planted!(self.core.faults, SuspicionDrawnOut, suspicion.extended = false);
            self.core.timers.arm(Timer::Suspicion(node), now + EXTENSION);
            self.send_status(node, now);
            self.with_prober(|prober, cx| prober.probe(cx, node, true, None, now));
            return;
        }
        let (since, refused) = (suspicion.since, !suspicion.refused.is_empty());
        let held = !refused && (self.health.seems_partitioned(now) || self.is_zone_suspect(&entry.record().zone));
        sometimes!("cut off", self.health.seems_partitioned(now));
        sometimes!("zone suspect at once", self.is_zone_suspect(&entry.record().zone));
        if held && now.since(since) < self.longest_hold() {
            self.core.timers.arm(Timer::Suspicion(node), now + HOLD_STEP);
            return;
        }
        self.declare_failed(node, false, now);
    }

    fn longest_hold(&self) -> Duration {
        max_timeout(&self.core.config, self.core.live()) + self.core.config.cut_off_hold
    }

    fn is_zone_suspect(&self, zone: &str) -> bool {
        let suspects = self.core.table.suspect_in(zone);
        suspects >= MASS_MIN && suspects * MASS_FRACTION > self.core.table.live_in(zone)
    }

    pub(super) fn declare_failed(&mut self, node: NodeId, refused: bool, now: Instant) {
        sometimes!("member failed");
        let accuser = Some(self.core.me.record.node);
        self.fail(node, &Standing { refused, accuser, ..Standing::ALIVE }, now);
    }

    pub(super) fn fail(&mut self, node: NodeId, standing: &Standing, now: Instant) {
        let Some(entry) = self.core.table.get(&node).filter(|entry| entry.is_live()) else {
            return;
        };
        let mut state = entry.state();
        state.status = Status::Failed;
        self.core.timers.disarm(&Timer::Suspicion(node));
        // `install` reads the accusers, so the suspicion is removed afterwards.
        self.install(state, *standing, now);
        self.suspicions.remove(&node);
    }

    pub(super) fn has_direct_contact(&self, entry: &Entry, now: Instant) -> bool {
        let recently = |seen: Instant| now.since(seen) <= RECENT_CONTACT;
        entry.is_open() || !self.is_full_mesh() && entry.contact().last_seen.is_some_and(recently)
    }

    /// Verifies a reported failure with a probe. After a partition, each side receives stale failures from the other.
    pub(super) fn contest(&mut self, node: NodeId, standing: &Standing, now: Instant) {
        let Some(entry) = self.core.table.get(&node) else {
            return;
        };
        let version = entry.version();
        if entry.status == Status::Alive {
            let mut state = entry.state();
            state.status = Status::Suspect;
            self.install(state, *standing, now);
        }
        sometimes!("failure contested");
        self.with_prober(|prober, cx| {
            prober.probe(cx, node, true, Some(Contested { standing: *standing, version }), now)
        });
    }
}
