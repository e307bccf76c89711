//! Connects to members, with backoff, and looks for better routes to connected ones.
//!
//! The [`Mesh`] chooses the members to keep a session with. A member lists its addresses best first, so a route is
//! better if it uses an earlier address, or replaces a circuit.
//!
//! Each member has one `Timer::Connect`. It first says when to dial, and then when the attempt times out:
//!
//! ```text
//! schedule_connect --> on_connect_due --> on_session_opened --> schedule_route_upgrade
//!        ^                   |
//!        '-------------------'  failure or timeout: back off, and take the next address
//! ```

use std::time::Duration;

use super::Status;
use super::action::{Action, Closed};
use super::attempts::{ATTEMPTS_MAX, Attempts};
use super::core::{Core, Timer};
use super::entry::Entry;
use super::mesh::Mesh;
use crate::faults::planted;
use crate::identity::{Address, NodeId};
use crate::sometimes;
use crate::time::Instant;

/// How often a backoff can double.
const DOUBLINGS_MAX: u32 = 8;

/// When [`schedule_connect`] should dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DialTime {
    Now,
    AfterBackoff,
}

/// Owns the attempts in progress. The time of a member's next attempt is its [`Timer::Connect`].
#[derive(Clone, Debug, Default)]
pub(super) struct Dialer {
    attempts: Attempts,
}

impl Dialer {
    /// Makes one attempt to connect to a member, unless connected or connecting.
    pub(super) fn dial_once(&self, core: &mut Core, mesh: &mut Mesh, node: NodeId, now: Instant) {
        let Some(entry) = core.table.get(&node) else { return };
        if !can_connect(core, entry) || self.attempts.is_connecting(&node) {
            return;
        }

        if mesh.request_session(node) {
            core.timers.arm_by(Timer::Connect(node), now);
        }
    }

    pub(super) fn on_session_opened(&mut self, core: &mut Core, mesh: &mut Mesh, peer: NodeId, now: Instant) {
        core.timers.disarm(&Timer::Connect(peer));
        schedule_route_upgrade(core, peer, now);
        mesh.clear_session_request(&peer);
        self.attempts.abandon(&peer, &[]);
    }

    /// Returns the member if it is live and has refused the connection.
    pub(super) fn on_connect_failed(
        &mut self,
        core: &mut Core,
        mesh: &mut Mesh,
        address: &Address,
        why: Closed,
        now: Instant,
    ) -> Option<NodeId> {
        let (node, boot) = self.attempts.end(address)?;
        // A refusal says nothing about a process that has started since the attempt began.
        let is_same_boot = core.table.get(&node).is_some_and(|entry| entry.record().boot == boot);
        let refused = why == Closed::Refused && is_same_boot;

        let live_member_refused = on_attempt_failed(core, mesh, node, refused, now);
        live_member_refused.then_some(node)
    }

    /// Starts the next attempt to reach `node`, or ends one that the driver has not reported on in time.
    pub(super) fn on_connect_due(&mut self, core: &mut Core, mesh: &mut Mesh, node: NodeId, now: Instant) {
        let Some(entry) = core.table.get(&node).filter(|entry| should_dial(core, mesh, entry)) else {
            mesh.clear_session_request(&node);
            return;
        };

        let timeout = core.config.connect_timeout;
        if self.attempts.expire(&node, timeout, now) {
            sometimes!("attempt unanswered");
            on_attempt_failed(core, mesh, node, false, now);
            return;
        }

        if let Some(address) = next_address(entry)
            && self.attempts.may_begin(&node)
        {
            self.attempts.begin(address.clone(), node, entry.record().boot, now);
            core.act(Action::Connect { address, peer: Some(node) });
            // Retry if the driver never reports back.
            core.timers.arm(Timer::Connect(node), now + timeout);
        } else if entry.is_open() {
            schedule_route_upgrade(core, node, now);
        } else {
            // Poll less often when many members compete for attempts.
            let crowded = core.table.len() > ATTEMPTS_MAX;
            let wait = if crowded { core.config.connect_retry_max } else { core.config.connect_retry_min };
            core.timers.arm(Timer::Connect(node), now + wait);
        }
    }

    /// Abandons attempts at former addresses, which would block until they time out.
    pub(super) fn on_address_change(&mut self, core: &mut Core, node: NodeId, now: Instant) {
        let Some(entry) = core.table.get(&node) else { return };
        if self.attempts.abandon(&node, &entry.record().addresses) {
            core.timers.arm(Timer::Connect(node), now);
        }
    }
}

/// Chooses the neighbours again, and connects to them.
pub(super) fn on_mesh_due(core: &mut Core, mesh: &mut Mesh, now: Instant) {
    for node in mesh.choose(core) {
        if !core.timers.is_armed(&Timer::Connect(node)) {
            schedule_route_upgrade(core, node, now);
            schedule_connect(core, mesh, node, DialTime::AfterBackoff, now);
        }
    }
}

/// Schedules the next attempt to reach a neighbour that has no session.
pub(super) fn schedule_connect(core: &mut Core, mesh: &Mesh, node: NodeId, time: DialTime, now: Instant) {
    let Some(entry) = core.table.get(&node) else {
        return;
    };
    if !can_connect(core, entry) || !mesh.is_neighbour(&node) {
        return;
    }

    let failures = entry.link().connect_failures;
    planted!(core.faults, ConnectGivesUp if failures > DOUBLINGS_MAX, return core.timers.disarm(&Timer::Connect(node)));

    let has_long_failed = entry.status == Status::Failed && now.since(entry.since) > core.config.failed_patience;
    let wait = if has_long_failed {
        core.config.failed_retry
    } else if time == DialTime::Now {
        Duration::ZERO
    } else if failures > 0 {
        backoff(core.config.connect_retry_min, failures).min(core.config.connect_retry_max)
    } else if core.me.record.node < node || !mesh.is_full() {
        Duration::ZERO
    } else {
        // In a full mesh both sides want the session, so the lower id dials first.
        core.config.connect_courtesy
    };
    arm_with_jitter(core, node, wait, now);
}

/// Schedules an attempt at a better address of a connected member, if it has one.
fn schedule_route_upgrade(core: &mut Core, node: NodeId, now: Instant) {
    let Some(entry) = core.table.get(&node).filter(|entry| entry.is_open() && entry.better_addresses() > 0) else {
        return;
    };
    planted!(core.faults, BetterUnsought, return);

    if core.is_running() {
        let wait = backoff(core.config.connect_retry_max, entry.link().upgrade_failures).min(core.config.better_retry);
        arm_with_jitter(core, node, wait, now);
    }
}

/// Counts a failed attempt and schedules the next. Returns whether a live member has refused the connection.
fn on_attempt_failed(core: &mut Core, mesh: &mut Mesh, node: NodeId, refused: bool, now: Instant) -> bool {
    let Some(entry) = core.table.get_mut(&node) else {
        return false;
    };
    if entry.is_open() {
        entry.link_mut().upgrade_failures = entry.link().upgrade_failures.saturating_add(1);
        schedule_route_upgrade(core, node, now);
        return false;
    }

    let link = entry.link_mut();
    link.connect_failures = link.connect_failures.saturating_add(1);
    link.refused = refused;
    let failures = usize::try_from(link.connect_failures).unwrap_or(usize::MAX);
    let has_tried_all_addresses = failures >= entry.record().addresses.len();
    // A restored entry comes from this node's previous run, and nothing has confirmed it yet.
    let is_live = entry.is_live() && !entry.restored;

    mesh.clear_session_request(&node);
    schedule_connect(core, mesh, node, DialTime::AfterBackoff, now);
    if is_live && has_tried_all_addresses && core.is_running() && mesh.is_neighbour(&node) {
        // Ask for a circuit through a relay. The direct attempts continue.
        core.act(Action::Detour { peer: node });
    }

    sometimes!("connection refused", refused && is_live);
    refused && is_live
}

/// Whether the member has no session, and could get one.
fn can_connect(core: &Core, entry: &Entry) -> bool {
    !entry.is_open() && entry.status != Status::Left && core.is_running()
}

/// Whether this node wants a session to the member, and has none or could have a better one.
fn should_dial(core: &Core, mesh: &Mesh, entry: &Entry) -> bool {
    let is_wanted = core.is_running() && mesh.wants_session(&entry.node()) && entry.status != Status::Left;
    is_wanted && (!entry.is_open() || entry.better_addresses() > 0)
}

/// Each failure moves on to the member's next address. While a session is open, only better addresses take part.
fn next_address(entry: &Entry) -> Option<Address> {
    let addresses = &entry.record().addresses;
    let candidates = if entry.is_open() { entry.better_addresses() } else { addresses.len() };
    let failures = if entry.is_open() { entry.link().upgrade_failures } else { entry.link().connect_failures };

    let index = usize::try_from(failures).unwrap_or(0).checked_rem(candidates).unwrap_or(0);
    addresses.get(index).cloned()
}

fn backoff(base: Duration, failures: u32) -> Duration {
    base * (1 << failures.min(DOUBLINGS_MAX))
}

/// Schedules an attempt at a random time in the second half of `wait`.
fn arm_with_jitter(core: &mut Core, node: NodeId, wait: Duration, now: Instant) {
    let early = core.jitter(wait / 2);
    core.timers.arm(Timer::Connect(node), now + wait.saturating_sub(early));
}
