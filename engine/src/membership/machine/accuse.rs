//! Raises, confirms and expires suspicions.
//!
//! ```text
//!   alive --a probe fails--> suspect --timeout, or connections refused--> failed
//!     ^                         |
//!     '---the member refutes----'
//! ```
//!
//! Each further node whose probe fails confirms the suspicion, which shortens its timeout.
//!
//! A suspicion passes through these methods:
//!
//! 1. `suspect` handles this node's failed probe. Like gossip, it writes the new status to the table with `install`.
//! 2. `install` leads to `begin_suspicion`, which starts the timeout.
//! 3. `add_accuser` shortens the timeout for each further accuser.
//! 4. `on_suspicion_timeout` fails the member, or defers the failure while a partition seems likely.

use std::time::Duration;

use super::Membership;
use crate::faults::planted;
use crate::identity::NodeId;
use crate::membership::Status;
use crate::membership::core::Timer;
use crate::membership::entry::{Detail, Entry, MemberState};
use crate::membership::message::Standing;
use crate::membership::probe::{Contested, ProbeKind};
use crate::membership::suspicion::{Suspicion, max_timeout};
use crate::sometimes;
use crate::time::Instant;

/// If this many members of a zone, and over a fifth, are suspect at once, a partition is likelier than crashes.
const MASS_MIN: usize = 5;
const MASS_FRACTION: usize = 5;
/// Recheck interval of a deferred failure.
const HOLD_STEP: Duration = Duration::from_secs(1);
/// The extra time that a suspect gets, once, if it has sent a message during the suspicion.
const EXTENSION: Duration = Duration::from_secs(4);
/// In a partial mesh, how long a message counts as direct contact.
const RECENT_CONTACT: Duration = Duration::from_secs(30);

impl Membership {
    /// Raises or confirms a suspicion. `refused` means that the member's host has refused a connection.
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

        let state = MemberState { status: Status::Suspect, ..entry.state() };
        sometimes!("member suspected");
        self.core.stats.suspicions += 1;
        self.install(state, standing, now);
        self.core.timers.arm_by(Timer::Gossip, now);
        self.fail_if_refused(node, now);
    }

    /// Starts the timeout of a member that the table now lists as suspect, and tells the member so that it can refute.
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
        let is_own_suspicion = standing.accuser == Some(self.core.me.record.node);
        let live = u64::try_from(self.core.live()).unwrap_or(u64::MAX);
        let wanted_probers = u64::try_from(2 * self.core.config.suspicion_confirmations).unwrap_or(u64::MAX);
        if !is_own_suspicion && self.core.random.below(live) < wanted_probers {
            self.with_prober(|prober, cx| prober.probe(cx, node, ProbeKind::Routine, now));
        }
    }

    /// Counts an accusation towards a running suspicion, which shortens its timeout.
    pub(super) fn add_accuser(&mut self, node: NodeId, standing: &Standing, now: Instant) {
        let live = self.core.live();
        let Some(suspicion) = self.suspicions.get_mut(&node) else {
            return;
        };
        // A report without an accuser confirms nothing, but the timeout must run.
        let Some(accuser) = standing.accuser else {
            let deadline = suspicion.deadline(&self.core.config, live);
            self.core.timers.arm_by(Timer::Suspicion(node), deadline);
            return;
        };

        let was_confirmed = suspicion.is_confirmed(&self.core.config);
        let is_news = suspicion.accuse(accuser, standing.refused);
        if !is_news {
            return;
        }
        sometimes!("suspicion confirmed", suspicion.is_confirmed(&self.core.config));
        let deadline = suspicion.deadline(&self.core.config, live);
        self.core.timers.arm(Timer::Suspicion(node), deadline);

        // Accusers beyond the needed confirmations shorten no timeout, so they are not worth gossiping.
        if !was_confirmed && let Some(entry) = self.core.table.get_mut(&node) {
            entry.accuse(Some(accuser), standing.refused);
            self.gossip.push(node, Detail::Brief);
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

        let refused_this_node = suspicion.refused.contains(&self.core.me.record.node) && entry.link().refused;
        // A cluster of two has no second witness.
        let has_enough_witnesses = suspicion.refused.len() >= 2 || self.core.live() <= 2;
        if entry.status == Status::Suspect && refused_this_node && has_enough_witnesses {
            sometimes!("refused by two");
            self.declare_failed(node, true, now);
        }
    }

    /// Declares a suspect failed, unless it has refuted, has shown a sign of life, or may only be partitioned.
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
            self.with_prober(|prober, cx| prober.probe(cx, node, ProbeKind::Urgent, now));
            return;
        }

        // A refused connection proves that the suspect's host is reachable.
        let since = suspicion.since;
        let may_be_partition = suspicion.refused.is_empty()
            && (self.health.seems_partitioned(now) || self.is_zone_suspect(&entry.record().zone));
        sometimes!("cut off", self.health.seems_partitioned(now));
        sometimes!("zone suspect at once", self.is_zone_suspect(&entry.record().zone));
        if may_be_partition && now.since(since) < self.longest_suspicion() {
            self.core.timers.arm(Timer::Suspicion(node), now + HOLD_STEP);
            return;
        }

        self.declare_failed(node, false, now);
    }

    /// How long a suspicion can last while a partition seems likely.
    fn longest_suspicion(&self) -> Duration {
        max_timeout(&self.core.config, self.core.live()) + self.core.config.cut_off_hold
    }

    fn is_zone_suspect(&self, zone: &str) -> bool {
        let suspects = self.core.table.suspect_in(zone);
        suspects >= MASS_MIN && suspects * MASS_FRACTION > self.core.table.live_in(zone)
    }

    /// Fails a member with this node as the accuser.
    pub(super) fn declare_failed(&mut self, node: NodeId, refused: bool, now: Instant) {
        sometimes!("member failed");
        let accuser = Some(self.core.me.record.node);
        self.fail(node, &Standing { refused, accuser, ..Standing::ALIVE }, now);
    }

    /// Marks a live member as failed. `standing` describes the accusation, and its status is ignored.
    pub(super) fn fail(&mut self, node: NodeId, standing: &Standing, now: Instant) {
        let Some(entry) = self.core.table.get(&node).filter(|entry| entry.is_live()) else {
            return;
        };

        let state = MemberState { status: Status::Failed, ..entry.state() };
        self.core.timers.disarm(&Timer::Suspicion(node));
        // `install` reads the accusers, so the suspicion is removed afterwards.
        self.install(state, *standing, now);
        self.suspicions.remove(&node);
    }

    /// Whether this node is in touch with the member, and so can verify a report of its failure.
    pub(super) fn has_direct_contact(&self, entry: &Entry, now: Instant) -> bool {
        let recently = |seen: Instant| now.since(seen) <= RECENT_CONTACT;
        entry.is_open() || !self.is_full_mesh() && entry.contact().last_seen.is_some_and(recently)
    }

    /// Verifies a reported failure with a probe. After a partition, each side receives stale failures from the other.
    pub(super) fn contest(&mut self, node: NodeId, standing: &Standing, now: Instant) {
        let Some(entry) = self.core.table.get(&node) else {
            return;
        };
        let contest = ProbeKind::Contest(Contested { standing: *standing, version: entry.version() });

        if entry.status == Status::Alive {
            let state = MemberState { status: Status::Suspect, ..entry.state() };
            self.install(state, *standing, now);
        }

        sometimes!("failure contested");
        self.with_prober(|prober, cx| prober.probe(cx, node, contest, now));
    }
}
