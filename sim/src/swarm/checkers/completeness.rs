//! A server that calls itself complete has the writes that were acknowledged while it was down, if its cluster could
//! know of them.
//!
//! The cluster could know of a write if its author was undisturbed around that time, and the other servers have been
//! undisturbed since. They have then seen the author run without the absent server.

use super::{Excuse, LOST_DISK, Promise, Verdicts, at_ms, reads};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::{AllClear, History, Write};
use crate::swarm::scenario::{Swarm, Verb};

/// Servers have found each other again this long after a fault.
const RECOVERY_MS: u64 = 10_000;
/// A write has reached the author's peers this long after it was sent.
const SPREAD_MS: u64 = 3_000;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for all_clear in &history.all_clears {
        let Ok(state) = &all_clear.lookup.state else { continue };

        for write in history.writes_to(&all_clear.step).filter(|write| was_missed(swarm, write, all_clear)) {
            match excuse(swarm, history, write, all_clear) {
                Some(why) if !state.shows(write.step.mark) => verdicts.excuse(Promise::Complete, why),
                _ => reads::check_shown(swarm, history, Promise::Complete, write, &all_clear.lookup, verdicts),
            }
        }
    }
}

/// Whether another server has taken the write while the server of the all-clear was down.
fn was_missed(swarm: &Swarm, write: &Write, all_clear: &AllClear) -> bool {
    let absent = all_clear.step.node;
    if write.step.node == absent || swarm.is_leaf(write.step.node) {
        return false;
    }

    swarm.scenario.faults.iter().any(|fault| {
        let stops_server =
            matches!(fault.kind, FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. } if node == absent);
        let Some(down_ms) = fault.for_ms else { return false };
        let return_ms = fault.at_ms + down_ms;

        stops_server
            && at_ms(fault.at_ms) <= write.sent
            && write.has_changed_before(at_ms(return_ms.saturating_sub(SPREAD_MS)))
            && at_ms(return_ms) <= all_clear.at
    })
}

fn excuse(swarm: &Swarm, history: &History, write: &Write, all_clear: &AllClear) -> Excuse {
    if !history.losses.is_empty() {
        return Some(LOST_DISK);
    }
    if history.force_leaves > 0 || swarm.has_step(|verb| verb == Verb::ForceLeave) {
        return Some("an operator may have given the write up");
    }

    let author = write.step.node;
    let acknowledged = write.acknowledged()?.at;
    let may_still_matter = |fault: &&Fault| fault.ends_at_ms().is_none_or(|end| write.sent <= at_ms(end + RECOVERY_MS));
    for fault in swarm.scenario.faults.iter().filter(may_still_matter) {
        let nodes = fault.kind.nodes();
        if nodes.contains(&author) && at_ms(fault.at_ms.saturating_sub(SPREAD_MS)) <= acknowledged {
            return Some("the author had a fault at the time");
        }

        let is_bystander = |node: &usize| *node != author && *node != all_clear.step.node && !swarm.is_leaf(*node);
        if (nodes.is_empty() || nodes.iter().any(is_bystander)) && at_ms(fault.at_ms) <= all_clear.at {
            return Some("the other servers had a fault since");
        }
    }
    None
}
