//! Connects to members, with backoff, and looks for better routes to connected ones.

use std::time::Duration;

use super::action::{Action, Closed};
use super::attempts::{ATTEMPTS_MAX, Attempts};
use super::core::{Core, Timer};
use super::mesh::Mesh;
use super::table::Entry;
use super::{Record, Status};
use crate::faults::planted;
use crate::identity::{Address, NodeId};
use crate::sometimes;
use crate::time::Instant;

const DOUBLINGS_MAX: u32 = 8;

/// Owns the attempts in progress. The time of a member's next attempt is its [`Timer::Connect`].
#[derive(Clone, Debug, Default)]
pub(super) struct Dialer {
    attempts: Attempts,
}

impl Dialer {
    /// Makes one attempt to connect to a member, unless connected or connecting.
    pub(super) fn call(&self, core: &mut Core, mesh: &mut Mesh, node: NodeId, now: Instant) {
        let Some(entry) = core.table.get(&node) else { return };
        let is_possible = !entry.is_open() && entry.status != Status::Left && core.is_running();
        if is_possible && !self.attempts.is_connecting(&node) && mesh.request_stream(node) {
            core.timers.arm_by(Timer::Connect(node), now);
        }
    }

    pub(super) fn on_session_opened(&mut self, core: &mut Core, mesh: &mut Mesh, peer: NodeId, now: Instant) {
        core.timers.disarm(&Timer::Connect(peer));
        schedule_route_upgrade(core, peer, now);
        mesh.clear_stream_request(&peer);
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
        let is_same_boot = core.table.get(&node).is_some_and(|entry| entry.record().boot == boot);
        connect_failed(core, mesh, node, why == Closed::Refused && is_same_boot, now).then_some(node)
    }

    pub(super) fn on_connect_due(&mut self, core: &mut Core, mesh: &mut Mesh, node: NodeId, now: Instant) {
        let is_possible =
            |entry: &&Entry| entry.status != Status::Left && (!entry.is_open() || entry.better_addresses() > 0);
        let wanted = core.is_running() && mesh.wants_stream(&node);
        let Some(entry) = core.table.get(&node).filter(is_possible).filter(|_| wanted) else {
            mesh.clear_stream_request(&node);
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
        let guard = core.config.connect_timeout;
        if self.attempts.expire(&node, guard, now) {
            sometimes!("attempt unanswered");
            connect_failed(core, mesh, node, false, now);
            return;
        }
        let is_open = entry.is_open();
        let Some(address) = address.filter(|_| self.attempts.may_begin(&node)) else {
            if is_open {
                schedule_route_upgrade(core, node, now);
                return;
            }
            // Poll less often when many members compete for attempts.
            let crowded = core.table.len() > ATTEMPTS_MAX;
            let wait = if crowded { core.config.connect_retry_max } else { core.config.connect_retry_min };
            core.timers.arm(Timer::Connect(node), now + wait);
            return;
        };
        let boot = entry.record().boot;
        self.attempts.begin(address.clone(), node, boot, now);
        core.act(Action::Connect { address, peer: Some(node) });
        // Retry if the driver never reports back.
        core.timers.arm(Timer::Connect(node), now + guard);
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
            schedule_connect(core, mesh, node, false, now);
        }
    }
}

pub(super) fn schedule_connect(core: &mut Core, mesh: &Mesh, node: NodeId, immediate: bool, now: Instant) {
    let me = core.me.record.node;
    let Some(entry) = core.table.get(&node) else {
        return;
    };
    let is_possible = !entry.is_open() && entry.status != Status::Left && core.is_running();
    if !is_possible || !mesh.is_neighbour(&node) {
        return;
    }
    let failed_for = now.since(entry.since);
    let given_up = entry.status == Status::Failed && failed_for > core.config.failed_patience;
    let failures = entry.link().failures;
    let timer = Timer::Connect(node);
    planted!(core.faults, ConnectGivesUp if failures > DOUBLINGS_MAX, return core.timers.disarm(&timer));
    let wait = if given_up {
        core.config.failed_retry
    } else if immediate {
        Duration::ZERO
    } else if failures > 0 {
        let doubled = core.config.connect_retry_min * (1 << failures.min(DOUBLINGS_MAX));
        doubled.min(core.config.connect_retry_max)
    } else if me < node || !mesh.is_full() {
        Duration::ZERO
    } else {
        core.config.connect_courtesy
    };
    let early = core.jitter(wait / 2);
    core.timers.arm(timer, now + wait.saturating_sub(early));
}

fn schedule_route_upgrade(core: &mut Core, node: NodeId, now: Instant) {
    let Some(entry) = core.table.get(&node).filter(|entry| entry.is_open() && entry.better_addresses() > 0) else {
        return;
    };
    planted!(core.faults, BetterUnsought, return);
    if core.is_running() {
        let doubled = core.config.connect_retry_max * (1 << entry.link().upgrade_failures.min(DOUBLINGS_MAX));
        let wait = doubled.min(core.config.better_retry);
        let early = core.jitter(wait / 2);
        core.timers.arm(Timer::Connect(node), now + wait.saturating_sub(early));
    }
}

/// Returns whether a live member has refused the connection.
fn connect_failed(core: &mut Core, mesh: &mut Mesh, node: NodeId, refused: bool, now: Instant) -> bool {
    let Some(entry) = core.table.get_mut(&node) else {
        return false;
    };
    if entry.is_open() {
        entry.link_mut().upgrade_failures = entry.link().upgrade_failures.saturating_add(1);
        schedule_route_upgrade(core, node, now);
        return false;
    }
    entry.link_mut().failures = entry.link().failures.saturating_add(1);
    entry.link_mut().refused = refused;
    let live = entry.is_live() && !entry.restored;
    let failures = usize::try_from(entry.link().failures).unwrap_or(usize::MAX);
    let all_tried = failures >= entry.record().addresses.len();
    mesh.clear_stream_request(&node);
    schedule_connect(core, mesh, node, false, now);
    if live && all_tried && core.is_running() && mesh.is_neighbour(&node) {
        core.act(Action::Detour { peer: node });
    }
    let is_refused = refused && live;
    if is_refused {
        sometimes!("connection refused");
    }
    is_refused
}
