//! Gives some scenarios a server that has reason to doubt its zone, and asks it whether it is complete.
//!
//! That takes two servers of one zone, an *author* and its *peer*, and a server elsewhere. Random faults rarely line up
//! on them, so these scenarios get their own. Chances are per mille.

use super::faults::isolation;
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind, Target};
use crate::swarm::scenario::{LEDGERS, SET_UP_MS, Step, Swarm, Verb};

const WRITE_INTERVAL_MS: usize = 700;
const STATUS_INTERVAL_MS: usize = 2_000;

pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm completeness");
    let zone = swarm.scenario.nodes[0].zone.clone();
    let ledger = Target { zone: Some(zone), collection: LEDGERS.to_owned(), key: "watched".to_owned() };
    let mut in_zone = swarm.holders(&ledger);
    draw.shuffle(&mut in_zone);

    let [author, peer, ..] = in_zone[..] else { return };
    let has_operator = swarm.steps.iter().any(|step| is_operators(step.action));
    if in_zone.len() == swarm.servers().count() || has_operator || draw.chance(500) {
        return;
    }

    // A force-leave would give the author's writes up.
    swarm.scenario.bounds.force_leave_after_ms = None;
    swarm.settings.retires = false;
    let begins_ms = SET_UP_MS + draw.between(1_000, 3_000);
    swarm.scenario.faults = faults(swarm, draw, [author, peer], begins_ms);

    let global = Target { zone: None, ..ledger.clone() };
    for (mark, at_ms) in (1..).zip((SET_UP_MS..begins_ms + 6_000).step_by(WRITE_INTERVAL_MS)) {
        let target = if draw.chance(700) { &ledger } else { &global };
        swarm.steps.push(Step { mark, ..Step::new(at_ms, author, Verb::Set).on(target) });
    }
    for at_ms in (begins_ms + 5_000..swarm.scenario.quiet_at_ms).step_by(STATUS_INTERVAL_MS) {
        swarm.steps.push(Step::new(at_ms, peer, Verb::Status).on(&global));
    }
}

const fn is_operators(verb: Verb) -> bool {
    matches!(verb, Verb::Replace | Verb::RestoreServer | Verb::RestoreCluster | Verb::RestoreDisk | Verb::ForceLeave)
}

fn faults(swarm: &Swarm, draw: &mut Draw, [author, peer]: [usize; 2], begins_ms: u64) -> Vec<Fault> {
    let fault = |after_ms: u64, for_ms: u64, kind: FaultKind| Fault::new(begins_ms + after_ms, Some(for_ms), kind);
    let stop = FaultKind::Stop { node: author, moves: false };
    let stall = FaultKind::StreamsStall { node: peer };

    match draw.index(7) {
        // The peer misses the author's last writes, and its end.
        0..4 => vec![fault(0, 9_000, outage(draw, peer)), fault(6_000, 14_000, outage(draw, author))],
        // The peer hears from the author, but gets none of its writes.
        4 => vec![fault(0, 18_000, stall)],
        // The author stops with a backlog.
        5 => vec![fault(0, 9_000, stall), fault(6_000, 14_000, stop)],
        // The peer holds everything when the author stops, and is then briefly partitioned.
        _ => vec![fault(0, 26_000, stop), fault(2_000, draw.between(2_000, 5_000), isolation(swarm, peer))],
    }
}

fn outage(draw: &mut Draw, node: usize) -> FaultKind {
    if draw.chance(500) {
        FaultKind::Stop { node, moves: false }
    } else {
        FaultKind::Crash { node, power: draw.chance(500), moves: false }
    }
}
