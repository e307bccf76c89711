//! What a server may take the time to be, when it judges an expiry.
//!
//! The manual says that it goes by the clocks of the majority, and by its own if there is none. Clocks that differ by a
//! minute or less count as equal.

use std::ops::RangeInclusive;

use knot_engine::Instant;

use super::at_ms;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::History;
use crate::swarm::scenario::Swarm;

/// A server may keep its own time if that is off by no more than this.
const TOLERANCE_S: i64 = 61;

/// The lowest and the highest error, in seconds, of the time that the server can have used in this interval.
pub(super) fn errors_s(
    swarm: &Swarm,
    history: &History,
    node: usize,
    from: Instant,
    until: Instant,
) -> RangeInclusive<i64> {
    let mut errors_s = offsets_s(swarm, node, from, until);

    // Two wrong clocks can be a majority of the servers that reach each other, and a server remembers such a vote.
    let is_wrong =
        |server: &usize| offsets_s(swarm, *server, Instant::ZERO, until).iter().any(|offset_s| *offset_s != 0);
    let wrong: Vec<usize> = swarm.servers().filter(is_wrong).collect();
    if wrong.len() > 1 {
        errors_s.extend(wrong.into_iter().flat_map(|server| offsets_s(swarm, server, Instant::ZERO, until)));
    } else if has_majority(swarm, history, node, until) {
        errors_s.retain(|offset_s| offset_s.abs() <= TOLERANCE_S);
    }

    let lowest = errors_s.iter().copied().fold(0, i64::min);
    let highest = errors_s.iter().copied().fold(0, i64::max);
    lowest..=highest
}

/// Whether the server has been in touch with a majority of right clocks from the start, in one process.
fn has_majority(swarm: &Swarm, history: &History, node: usize, until: Instant) -> bool {
    let mut begun = swarm.scenario.faults.iter().filter(|fault| at_ms(fault.at_ms) <= until);
    swarm.servers().count() > 2
        && swarm.scenario.nodes[node].clock_offset_s == 0
        && begun.all(|fault| matches!(fault.kind, FaultKind::Clock { .. }) || swarm.spares_servers(fault))
        && history.losses.iter().all(|loss| until < loss.until)
}

/// The offsets that the server's own clock has had in this interval. Overlapping faults add up.
fn offsets_s(swarm: &Swarm, node: usize, from: Instant, until: Instant) -> Vec<i64> {
    // A fault begins and ends up to a tick late, so each that comes near the interval may or may not count.
    let mut offsets_s = vec![swarm.scenario.nodes[node].clock_offset_s];
    for fault in swarm.scenario.faults.iter().filter(|fault| is_near(fault, from, until)) {
        if let FaultKind::Clock { node: shifted, offset_s } = fault.kind
            && shifted == node
        {
            let with_fault: Vec<i64> = offsets_s.iter().map(|other_s| other_s + offset_s).collect();
            offsets_s.extend(with_fault);
            offsets_s.sort_unstable();
            offsets_s.dedup();
        }
    }
    offsets_s
}

/// Whether the fault can have been active in this interval.
pub(super) fn is_near(fault: &Fault, from: Instant, until: Instant) -> bool {
    const LATE_MS: u64 = 20;
    at_ms(fault.at_ms) <= until && fault.ends_at_ms().is_none_or(|ends_ms| from <= at_ms(ends_ms + LATE_MS))
}
