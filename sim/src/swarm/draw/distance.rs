//! Draws the settings and faults that concern the links between zones, and machines that come and go.

use super::faults::{LONG_MS, is_compatible};
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::scenario::{SET_UP_MS, Swarm};

/// When the operator force-leaves a member in a run with `retire_after`. The servers retire it earlier by themselves.
const OPERATOR_AFTER_MS: u64 = 5_000;

pub(super) fn add_zone_settings_and_faults(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm distance");
    if swarm.scenario.bounds.force_leave_after_ms.is_some() && draw.chance(300) {
        swarm.settings.retires = true;
        swarm.scenario.bounds.force_leave_after_ms = Some(OPERATOR_AFTER_MS);
    }

    let zone = &swarm.scenario.nodes[0].zone;
    let (near, far): (Vec<_>, Vec<_>) = swarm.servers().partition(|node| swarm.scenario.nodes[*node].zone == *zone);
    // The cap is the lowest `catch_up_kbps`.
    swarm.settings.capped = !far.is_empty() && draw.chance(300);
    if near.len() > 1 && !far.is_empty() && draw.chance(500) {
        // Ids decide which server is the gateway and the head of the zone, so it is hit in up to half of these runs.
        let node = *draw.pick(&near);
        add_gateway_fault(swarm, draw, node, far);
    }
}

/// Adds a long fault that keeps `node` from forwarding to the servers of the other zones.
fn add_gateway_fault(swarm: &mut Swarm, draw: &mut Draw, node: usize, far: Vec<usize>) {
    let for_ms = draw.between(LONG_MS.start, LONG_MS.end);
    let kind = match draw.index(3) {
        0 => FaultKind::StreamsStall { node },
        1 => FaultKind::Crash { node, power: true, moves: false },
        _ => FaultKind::Partition { left: vec![node], right: far, one_way: false },
    };

    let fault = Fault::new(draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - for_ms), Some(for_ms), kind);
    if is_compatible(&swarm.scenario.faults, &fault) {
        swarm.scenario.faults.push(fault);
    }
}
