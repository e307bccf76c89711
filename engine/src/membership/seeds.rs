//! Connects to seeds: often while this node is isolated, and rarely afterwards.
//!
//! A *seed* is a configured address through which a node joins its cluster. A node is isolated while it has no session
//! with a member.

use super::action::Action;
use super::core::{Core, Timer};
use super::sessions::OpenSessions;
use crate::identity::Address;
use crate::sometimes;
use crate::time::Instant;

/// Further seeds are ignored.
pub const SEEDS_MAX: usize = 64;

#[derive(Clone, Debug)]
pub(super) struct Seeds {
    addresses: Vec<Address>,
    isolated_since: Instant,
}

impl Seeds {
    pub(super) const fn new(now: Instant) -> Self {
        Self { addresses: Vec::new(), isolated_since: now }
    }

    pub(super) fn join(&mut self, core: &mut Core, seeds: Vec<Address>, now: Instant) {
        self.addresses = seeds;
        self.addresses.truncate(SEEDS_MAX);
        if core.is_running() && !self.addresses.is_empty() {
            core.timers.arm(Timer::Seeds, now);
        }
    }

    pub(super) fn on_due(&mut self, core: &mut Core, sessions: &OpenSessions, now: Instant) {
        let wait = if sessions.reaches_a_member() {
            self.refresh_one(core);
            core.config.seed_refresh * core.retry_slowdown()
        } else {
            sometimes!("isolated");
            for address in self.addresses.clone() {
                core.act(Action::Connect { address, peer: None });
            }
            let patient = now.since(self.isolated_since) < core.config.seed_patience;
            if patient { core.config.seed_retry } else { core.config.seed_retry_slow }
        };

        let early = core.jitter(wait / 8);
        core.timers.arm(Timer::Seeds, now + wait.saturating_sub(early));
    }

    /// An unconnected seed may lead to servers that joined during a partition.
    fn refresh_one(&self, core: &mut Core) {
        let is_connected = |address: &Address| {
            core.me.record.addresses.contains(address)
                || core.table.iter().any(|entry| entry.is_open() && entry.record().addresses.contains(address))
        };
        let unconnected: Vec<_> = self.addresses.iter().filter(|address| !is_connected(address)).cloned().collect();

        let pick = core.random.index(unconnected.len());
        if let Some(address) = unconnected.get(pick) {
            sometimes!("seed asked again");
            core.act(Action::Connect { address: address.clone(), peer: None });
        }
    }

    pub(super) fn on_session_closed(&mut self, core: &mut Core, sessions: &OpenSessions, now: Instant) {
        if sessions.is_empty() && !self.addresses.is_empty() && core.is_running() {
            self.isolated_since = now;
            core.timers.arm_by(Timer::Seeds, now + core.config.seed_retry);
        }
    }
}
