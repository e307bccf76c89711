//! Scenario generation for level 2.

use crate::draw::Draw;
use crate::scenario::level::Level;
use crate::scenario::{Action, DocumentKind, Fault, FaultKind, Profile, Scenario, Shape};

const DAMAGED_PER_MILLE: u64 = 400;

/// Operations are expensive here, and level 1 covers high rates.
const PER_SECOND_MAX: u64 = 10;

/// Level 1's scenario without unsupported faults, with fewer operations and with disk corruption.
pub(crate) fn generate(seed: u64, shape: &Shape) -> Scenario {
    let drawn = Scenario::generate(seed, &Shape { document: DocumentKind::Automerge, ..*shape });
    let mut scenario = Level::Servers.adapt(drawn);

    let kept_per_mille = PER_SECOND_MAX * scenario.quiet_at_ms / scenario.operations.len().max(1) as u64;
    let mut kept = Draw::new(seed, "kept operations");
    // Patches are rare and come in concurrent pairs, so keep them all.
    scenario.operations.retain(|operation| kept.chance(kept_per_mille) || operation.action == Action::Patch);

    let mut draw = Draw::new(seed, "damage");
    if shape.profile != Profile::Calm && draw.chance(DAMAGED_PER_MILLE) {
        let damage = damage(&mut draw, &scenario);
        scenario.faults.push(damage);
    }
    scenario.loss_allowed = scenario.may_lose_writes();
    scenario
}

/// Draws bit rot or a misdirected write, which begins in the middle half of the faults' period.
fn damage(draw: &mut Draw, scenario: &Scenario) -> Fault {
    let begins_ms = draw.between(scenario.quiet_at_ms / 4, scenario.quiet_at_ms * 3 / 4);
    let lasts_ms = draw.between(100, scenario.quiet_at_ms - begins_ms);

    // After a wipe, such a server would found its own cluster again.
    let nodes: Vec<usize> = (0..scenario.nodes.len()).filter(|node| !scenario.nodes[*node].own_cluster).collect();
    let node = *draw.pick(&nodes);
    let kind = if draw.chance(500) {
        FaultKind::BitRot { node, bits: *draw.pick(&[1, 4, 64]) }
    } else {
        FaultKind::MisdirectedWrite { node }
    };
    Fault::new(begins_ms, Some(lasts_ms), kind)
}
