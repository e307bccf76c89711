//! Connects to seeds and members, with backoff.

use std::time::Duration;

use super::action::{Action, Closed};
use super::attempts::ATTEMPTS_MAX;
use super::machine::{Membership, Timer};
use super::route::Route;
use super::table::Entry;
use super::{Record, Status};
use crate::faults::planted;
use crate::identity::{Address, NodeId};
use crate::sometimes;
use crate::time::Instant;

/// Further seeds are ignored.
pub const SEEDS_MAX: usize = 64;
/// A shorter session counts as a failed attempt, so that incompatible peers back off.
const SHORT_SESSION: Duration = Duration::from_secs(5);
const DOUBLINGS_MAX: u32 = 8;

#[derive(Clone, Debug)]
pub(super) struct Seeds {
    addresses: Vec<Address>,
    isolated_since: Instant,
}

impl Seeds {
    pub(super) const fn new(now: Instant) -> Self {
        Self { addresses: Vec::new(), isolated_since: now }
    }
}

impl Membership {
    /// Joins through up to [`SEEDS_MAX`] seeds. Retries often while isolated, rarely afterwards.
    pub fn join(&mut self, seeds: Vec<Address>, now: Instant) {
        self.seeds.addresses = seeds;
        self.seeds.addresses.truncate(SEEDS_MAX);
        if self.is_running() && !self.seeds.addresses.is_empty() {
            self.timers.arm(Timer::Seeds, now);
        }
    }

    pub(super) fn on_seeds_due(&mut self, now: Instant) {
        let wait = if self.streams.reaches_a_member() {
            self.refresh_one_seed();
            self.config.seed_refresh * self.retry_slowdown()
        } else {
            sometimes!("isolated");
            for address in self.seeds.addresses.clone() {
                self.act(Action::Connect { address, peer: None });
            }
            let patient = now.since(self.seeds.isolated_since) < self.config.seed_patience;
            if patient { self.config.seed_retry } else { self.config.seed_retry_slow }
        };
        let early = self.jitter(wait / 8);
        self.timers.arm(Timer::Seeds, now + wait.saturating_sub(early));
    }

    /// An unconnected seed may lead to servers that joined during a partition.
    fn refresh_one_seed(&mut self) {
        let known = |address: &Address| {
            let open = self.table.iter().filter(|entry| entry.is_open());
            self.me.record.addresses.contains(address)
                || open.into_iter().any(|entry| entry.record().addresses.contains(address))
        };
        let unknown: Vec<_> = self.seeds.addresses.iter().filter(|address| !known(address)).cloned().collect();
        let pick = self.random.index(unknown.len());
        if let Some(address) = unknown.get(pick) {
            sometimes!("seed asked again");
            self.act(Action::Connect { address: address.clone(), peer: None });
        }
    }

    /// Reports a new session. Attempts at better routes continue. The peer's record follows in its first message.
    pub fn on_session_opened(&mut self, peer: NodeId, route: Route, now: Instant) {
        // A seed may resolve to this node itself.
        if peer == self.me.record.node {
            return;
        }
        let was_open = self.table.get_mut(&peer).map(|entry| {
            let link = entry.link_mut();
            link.refused = false;
            link.challenged = None;
            link.route = route.clone();
            link.upgrade_failures = 0;
            link.open.replace(now).is_some()
        });
        match was_open {
            Some(true) => {}
            Some(false) => self.streams.open_to_member(),
            None => self.streams.open_to_stranger(peer, route),
        }
        self.timers.disarm(&Timer::Connect(peer));
        self.schedule_route_upgrade(peer, now);
        self.clear_stream_request(&peer);
        self.attempts.abandon(&peer, &[]);
        if self.is_running() {
            let answer = self.me.record.node < peer;
            self.send_digest(peer, answer, now);
            self.probe_by_stream(peer, now);
        }
    }

    /// Reports that the last session with `peer` closed.
    pub fn on_session_closed(&mut self, peer: NodeId, why: Closed, now: Instant) {
        if self.streams.close_to_stranger(&peer) {
            self.note_session_gone(now);
            return;
        }
        let Some(entry) = self.table.get_mut(&peer) else {
            return;
        };
        let Some(opened) = entry.link_mut().open.take() else {
            return;
        };
        let short = now.since(opened) < SHORT_SESSION;
        entry.link_mut().failures = if short { entry.link().failures.saturating_add(1) } else { 0 };
        let live = entry.is_live();
        self.streams.close_to_member();
        self.note_session_gone(now);
        if !self.is_running() {
            return;
        }
        let broken = match why {
            Closed::Eof | Closed::Reset | Closed::Refused | Closed::Timeout => true,
            Closed::Local => false,
        };
        if live && broken {
            sometimes!("probed at once");
            self.probe(peer, true, None, now);
        }
        self.schedule_connect(peer, broken && !short, now);
    }

    fn note_session_gone(&mut self, now: Instant) {
        if self.isolated() && !self.seeds.addresses.is_empty() && self.is_running() {
            self.seeds.isolated_since = now;
            self.timers.arm_by(Timer::Seeds, now + self.config.seed_retry);
        }
    }

    /// Reports a failed [`Action::Connect`].
    pub fn on_connect_failed(&mut self, address: &Address, why: Closed, now: Instant) {
        let Some((node, boot)) = self.attempts.end(address) else {
            return;
        };
        let is_same_boot = self.table.get(&node).is_some_and(|entry| entry.record().boot == boot);
        self.connect_failed(node, why == Closed::Refused && is_same_boot, now);
    }

    fn connect_failed(&mut self, node: NodeId, refused: bool, now: Instant) {
        let Some(entry) = self.table.get_mut(&node) else {
            return;
        };
        if entry.is_open() {
            entry.link_mut().upgrade_failures = entry.link().upgrade_failures.saturating_add(1);
            self.schedule_route_upgrade(node, now);
            return;
        }
        entry.link_mut().failures = entry.link().failures.saturating_add(1);
        entry.link_mut().refused = refused;
        let live = entry.is_live() && !entry.restored;
        let failures = usize::try_from(entry.link().failures).unwrap_or(usize::MAX);
        let all_tried = failures >= entry.record().addresses.len();
        self.clear_stream_request(&node);
        self.schedule_connect(node, false, now);
        if live && all_tried && self.is_running() && self.is_neighbour(&node) {
            self.act(Action::Detour { peer: node });
        }
        if refused && live {
            sometimes!("connection refused");
            self.on_refused(node, now);
        }
    }

    /// Reports an authentic datagram from the current boot of `peer`.
    pub fn on_datagram_verified(&mut self, peer: NodeId, _now: Instant) {
        self.note_datagram();
        if let Some(entry) = self.table.get_mut(&peer) {
            entry.link_mut().datagrams = true;
        }
    }

    pub(super) fn schedule_route_upgrade(&mut self, node: NodeId, now: Instant) {
        let Some(entry) = self.table.get(&node).filter(|entry| entry.is_open() && entry.better_addresses() > 0) else {
            return;
        };
        planted!(self.faults, BetterUnsought, return);
        if self.is_running() {
            let doubled = self.config.connect_retry_max * (1 << entry.link().upgrade_failures.min(DOUBLINGS_MAX));
            let wait = doubled.min(self.config.better_retry);
            let early = self.jitter(wait / 2);
            self.timers.arm(Timer::Connect(node), now + wait.saturating_sub(early));
        }
    }

    pub(super) fn schedule_connect(&mut self, node: NodeId, immediate: bool, now: Instant) {
        let me = self.me.record.node;
        let Some(entry) = self.table.get(&node) else {
            return;
        };
        let is_possible = !entry.is_open() && entry.status != Status::Left && self.is_running();
        if !is_possible || !self.is_neighbour(&node) {
            return;
        }
        let failed_for = now.since(entry.since);
        let given_up = entry.status == Status::Failed && failed_for > self.config.failed_patience;
        let failures = entry.link().failures;
        let timer = Timer::Connect(node);
        planted!(self.faults, ConnectGivesUp if failures > DOUBLINGS_MAX, return self.timers.disarm(&timer));
        let wait = if given_up {
            self.config.failed_retry
        } else if immediate {
            Duration::ZERO
        } else if failures > 0 {
            let doubled = self.config.connect_retry_min * (1 << failures.min(DOUBLINGS_MAX));
            doubled.min(self.config.connect_retry_max)
        } else if me < node || !self.is_full_mesh() {
            Duration::ZERO
        } else {
            self.config.connect_courtesy
        };
        let early = self.jitter(wait / 2);
        self.timers.arm(timer, now + wait.saturating_sub(early));
    }

    pub(super) fn on_connect_due(&mut self, node: NodeId, now: Instant) {
        let is_possible =
            |entry: &&Entry| entry.status != Status::Left && (!entry.is_open() || entry.better_addresses() > 0);
        let wanted = self.is_running() && self.wants_stream(&node);
        let Some(entry) = self.table.get(&node).filter(is_possible).filter(|_| wanted) else {
            self.clear_stream_request(&node);
            return;
        };
        let Record { addresses, .. } = &**entry.record();
        let (ways, failures) = if entry.is_open() {
            (entry.better_addresses(), entry.link().upgrade_failures)
        } else {
            (addresses.len(), entry.link().failures)
        };
        let turn = usize::try_from(failures).unwrap_or(0).checked_rem(ways).unwrap_or(0);
        let address = addresses.get(turn).cloned();
        let guard = self.config.connect_timeout;
        if self.attempts.expire(&node, guard, now) {
            sometimes!("attempt unanswered");
            self.connect_failed(node, false, now);
            return;
        }
        let is_open = entry.is_open();
        let Some(address) = address.filter(|_| self.attempts.may_begin(&node)) else {
            if is_open {
                self.schedule_route_upgrade(node, now);
                return;
            }
            // Poll less often when many members compete for attempts.
            let crowded = self.table.len() > ATTEMPTS_MAX;
            let wait = if crowded { self.config.connect_retry_max } else { self.config.connect_retry_min };
            self.timers.arm(Timer::Connect(node), now + wait);
            return;
        };
        let boot = entry.record().boot;
        self.attempts.begin(address.clone(), node, boot, now);
        self.act(Action::Connect { address, peer: Some(node) });
        // Retry if the driver never reports back.
        self.timers.arm(Timer::Connect(node), now + guard);
    }

    /// Abandons attempts at former addresses, which would block until they time out.
    pub(super) fn on_address_change(&mut self, node: NodeId, now: Instant) {
        let Some(entry) = self.table.get(&node) else { return };
        if self.attempts.abandon(&node, &entry.record().addresses) {
            self.timers.arm(Timer::Connect(node), now);
        }
    }
}
