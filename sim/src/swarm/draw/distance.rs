//! Adds up to three things to a generated run, a `Swarm`: automatic retirement of absent members, a bandwidth cap on
//! repairs, and a fault of a server that may connect its zone to the others.
//!
//! Chances are in thousandths.

use super::faults::{LONG_MS, is_compatible};
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::scenario::{SET_UP_MS, Swarm};

/// When the operator force-leaves a member in a run with `retire_after`. The servers retire it earlier by themselves.
const OPERATOR_AFTER_MS: u64 = 5_000;

pub(super) fn add_zone_settings_and_faults(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm distance");
    maybe_retire_automatically(swarm, draw);

    let zone = &swarm.scenario.nodes[0].zone;
    let (in_zone, elsewhere): (Vec<_>, Vec<_>) =
        swarm.servers().partition(|node| swarm.scenario.nodes[*node].zone == *zone);
    let has_other_zones = !elsewhere.is_empty();

    // Capped servers have the lowest `catch_up_kbps` that the configuration allows.
    swarm.settings.capped = has_other_zones && draw.chance(300);

    if in_zone.len() > 1 && has_other_zones && draw.chance(500) {
        // Node ids decide which server passes pushes on to its zone, and which fetches repairs for it. A random pick
        // hits such a server in up to half of these runs.
        let node = *draw.pick(&in_zone);
        add_gateway_fault(swarm, draw, node, elsewhere);
    }
}

/// In some runs whose operator force-leaves absent members, sets `retire_after` so that the servers do it first.
fn maybe_retire_automatically(swarm: &mut Swarm, draw: &mut Draw) {
    if swarm.scenario.bounds.force_leave_after_ms.is_some() && draw.chance(300) {
        swarm.settings.retires = true;
        swarm.scenario.bounds.force_leave_after_ms = Some(OPERATOR_AFTER_MS);
    }
}

/// Adds a long fault that keeps `node` from forwarding to the servers of the other zones.
fn add_gateway_fault(swarm: &mut Swarm, draw: &mut Draw, node: usize, elsewhere: Vec<usize>) {
    let for_ms = draw.between(LONG_MS.start, LONG_MS.end);
    let kind = match draw.index(3) {
        0 => FaultKind::StreamsStall { node },
        1 => FaultKind::Crash { node, power: true, moves: false },
        _ => FaultKind::Partition { left: vec![node], right: elsewhere, one_way: false },
    };

    let fault = Fault::new(draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - for_ms), Some(for_ms), kind);
    if is_compatible(&swarm.scenario.faults, &fault) {
        swarm.scenario.faults.push(fault);
    }
}
