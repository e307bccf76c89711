//! Traffic budgets for fault-free runs: a write costs little more than its size per replica.
//!
//! A *delivery* is one change that reaches one replica other than its author.

use std::time::Duration;

use super::{Context, Facts, Invariant};

/// Overhead per delivered change: envelope, acknowledgement and root announcements. Ten-minute runs of 3 to 30 servers
/// measured up to 93.
pub const ENVELOPE_BYTES_MAX: u64 = 120;

/// One-time membership overhead per ordered pair of servers.
pub const MEETING_BYTES_MAX: u64 = 2_500;

/// The size of a root announcement.
const ROOTS_BYTES: u64 = 30;

/// Servers announce a root to all peers once it has been stable for this time.
pub(crate) const ANNOUNCE_AFTER: Duration = Duration::from_secs(2);

/// A request for 256 sums and its reply.
const COMPARISON_BYTES: u64 = 6_000;

/// Repairs per ordered pair: the global and the zone scope at first contact, each repeated for concurrent writes.
const REPAIRS_AT_MEETING: u64 = 4;

/// One more repair is allowed per this many deliveries, because roots rarely match under steady writes.
const DELIVERIES_PER_REPAIR: u64 = 50;

/// What a run has sent, and the figures that determine its budget.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TrafficUse {
    /// The bytes that all servers sent on streams.
    pub(crate) frame_bytes: u64,
    /// Bytes of changes, counted once per receiving replica.
    pub(crate) needed_bytes: u64,
    /// Necessary deliveries.
    pub(crate) needed: u64,
    /// Write pauses of at least [`ANNOUNCE_AFTER`].
    pub(crate) write_pauses: u64,
    pub(crate) repairs: u64,
    /// The largest change. Concurrent repairs may both fetch it.
    pub(crate) largest_bytes: u64,
}

/// Checks the number of repairs and the bytes sent against their budgets.
pub(crate) fn check_amplification(cx: &mut Context<'_>, spent: TrafficUse) {
    let TrafficUse { frame_bytes, needed_bytes, needed, write_pauses, repairs, largest_bytes } = spent;
    let servers = cx.facts.tap.nodes.len() as u64;
    let pairs = servers * (servers - 1);

    let repairs_max = REPAIRS_AT_MEETING * pairs + needed / DELIVERIES_PER_REPAIR;
    if repairs > repairs_max {
        cx.report(Invariant::Amplification, 0, || {
            format!("{repairs} repairs for {needed} delivered changes; the budget is {repairs_max}")
        });
    }

    let bytes_max = needed_bytes
        + ENVELOPE_BYTES_MAX * needed
        + (MEETING_BYTES_MAX + ROOTS_BYTES * write_pauses) * pairs
        + (COMPARISON_BYTES + largest_bytes) * repairs;
    if frame_bytes > bytes_max {
        cx.report(Invariant::Amplification, 0, || {
            format!(
                "{frame_bytes} bytes were sent for {needed} changes of {needed_bytes} bytes; the budget is {bytes_max}"
            )
        });
    }
}

/// Counts the necessary deliveries from the disks. The caller adds what was actually sent.
pub(crate) fn needed(facts: &Facts) -> TrafficUse {
    let mut traffic = TrafficUse::default();
    for (node, held) in facts.tap.nodes.iter().enumerate() {
        for &number in &held.durable {
            let change = facts.tap.change(number);
            if change.author.and_then(|id| facts.machines.node_of(id)) != Some(node) {
                traffic.needed += 1;
                traffic.needed_bytes += change.bytes.len() as u64;
                traffic.largest_bytes = traffic.largest_bytes.max(change.bytes.len() as u64);
            }
        }
    }
    traffic
}
