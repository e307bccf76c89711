//! The machines come into sync no slower than their work and their pending timeouts allow.
//!
//! After the faults, the audit polls until nothing is left, and records each [`Lag`] that it sees. Servers and leaves
//! have separate allowances, so a leaf's long backoff cannot hide a slow repair. Leases and leaves can give the servers
//! new work at any time, so only a lag without a break counts.

use std::time::Duration;

use knot_engine::Instant;

use super::{Promise, Verdicts, at_ms};
use crate::swarm::history::{History, Lag};
use crate::swarm::scenario::Swarm;

/// The waits that can precede a repair: a pull expires, its backoff passes, and it yields to a nearer server.
const REPAIR_BEGINS_WITHIN: Duration = Duration::from_secs(12);
/// After a fault, a dead stream breaks (20 s), and an attempt to connect times out (5 s) and backs off (5 s).
const SERVER_RECONNECTS_WITHIN: Duration = Duration::from_secs(30);
/// A leaf retries a document at this interval at most.
const LEAF_RETRIES_WITHIN: Duration = Duration::from_secs(15);
/// After a fault, a leaf gives up a silent connection (45 s), and backs off (30 s).
const LEAF_RECONNECTS_WITHIN: Duration = Duration::from_secs(75);
/// A leaf waits this long before it concludes that the cluster has lost changes.
const LEAF_AWAITS_LOST_CHANGES: Duration = Duration::from_secs(30);
/// A restarted server turns leaves away for this time at most.
const SERVER_AWAITS_MAJORITY: Duration = Duration::from_secs(60);

/// What a write stores beyond a large value, and what its repair costs.
const WRITE_BYTES: u64 = 300;
/// The rate of repairs with `capped`.
const CAPPED_BYTES_PER_S: u64 = 8_000;
/// A repair gets no slower on other links, even with small windows.
const BYTES_PER_S: u64 = 50_000;
/// The size of a small change once a leaf has replayed it several times.
const REPLAYED_CHANGE_BYTES: u32 = 1_000;
/// A leaf needs up to three round trips for each window that it pushes.
const LEAF_WINDOW_TAKES: Duration = Duration::from_millis(300);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    if history.settled().is_none() {
        return;
    }
    let transfer = transfer_time(swarm, history) + small_windows_time(swarm, history);

    let mut is_in_time = true;
    let is_same_lag =
        |one: &Lag, next: &Lag| one.poll + 1 == next.poll && swarm.is_leaf(one.node) == swarm.is_leaf(next.node);
    for lags in history.lags.chunk_by(is_same_lag) {
        let (first, last) = (&lags[0], &lags[lags.len() - 1]);
        let waits = if swarm.is_leaf(first.node) {
            leaf_waits(swarm, history, first.at)
        } else {
            server_waits(swarm, history, first.at)
        };

        let took = last.at.since(first.at);
        if took > waits + transfer {
            is_in_time = false;
            let what = format!("after {took:?}, where {:?} suffice: {}", waits + transfer, last.why);
            verdicts.breach(Promise::SettlesInTime, last.at, last.node, &what);
        }
    }
    if is_in_time {
        verdicts.hold(Promise::SettlesInTime);
    }
}

/// The time to send all that the run has written. No machine can lack more.
fn transfer_time(swarm: &Swarm, history: &History) -> Duration {
    let values: usize = history.writes.iter().map(|write| write.step.bytes).sum();
    let bytes = values as u64 + WRITE_BYTES * (history.writes.len() + history.secrets.len()) as u64;

    let usual = if swarm.settings.capped { CAPPED_BYTES_PER_S } else { BYTES_PER_S };
    let links = swarm.scenario.network.links.iter().filter_map(|link| link.bytes_per_s);
    Duration::from_millis(bytes * 1_000 / links.fold(usual, u64::min).max(1))
}

/// The time in which the busiest leaf pushes all its writes, if a knob has made its windows small.
///
/// The servers get this time too: the audit reads one after the other, so they seem to differ while changes arrive.
fn small_windows_time(swarm: &Swarm, history: &History) -> Duration {
    let Some(window_bytes) = swarm.tuning.knobs.get("leaf_window_bytes") else { return Duration::ZERO };
    let writes_of = |leaf: usize| history.writes.iter().filter(|write| write.step.node == leaf).count();
    let writes = swarm.leaves().map(writes_of).max().unwrap_or(0);

    // A further change closes each slice of a replay.
    let changes = if swarm.settings.slice_increments.is_some() { 2 * writes } else { writes };
    // A window ends with the change that exceeds it.
    let changes_per_window = window_bytes / REPLAYED_CHANGE_BYTES + 1;
    LEAF_WINDOW_TAKES.saturating_mul(u32::try_from(changes).unwrap_or(u32::MAX).div_ceil(changes_per_window))
}

fn server_waits(swarm: &Swarm, history: &History, at: Instant) -> Duration {
    REPAIR_BEGINS_WITHIN + SERVER_RECONNECTS_WITHIN.saturating_sub(calm_for(swarm, history, at))
}

fn leaf_waits(swarm: &Swarm, history: &History, at: Instant) -> Duration {
    let mut waits = LEAF_RETRIES_WITHIN + LEAF_RECONNECTS_WITHIN.saturating_sub(calm_for(swarm, history, at));
    if !history.losses.is_empty() {
        waits += LEAF_AWAITS_LOST_CHANGES;
    }
    // Only a replaced member can keep a majority away after the faults.
    if swarm.servers().any(|server| swarm.replaces(server)) {
        waits = waits.max(SERVER_AWAITS_MAJORITY + LEAF_RETRIES_WITHIN);
    }
    waits
}

/// The time since a fault, an operator or a change of rights has last disturbed the machines.
fn calm_for(swarm: &Swarm, history: &History, at: Instant) -> Duration {
    let faults = swarm.scenario.faults.iter().map(|fault| fault.ends_at_ms().map_or(at, at_ms));
    let actions = history.operator_actions.iter().map(|action| action.at);
    let rights = history.rights.iter().map(|change| change.sent);
    let losses = history.losses.iter().map(|loss| loss.until);
    let starts = swarm.scenario.nodes.iter().map(|node| at_ms(node.start_at_ms));
    let latest = faults.chain(starts).chain(actions).chain(rights).chain(losses).max();
    at.since(latest.unwrap_or_default().min(at))
}
