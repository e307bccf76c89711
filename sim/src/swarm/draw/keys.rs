//! The operator rotates the cluster key while the faults last. Chances are per mille.
//!
//! The operator completes each stage on every server before the next, as the manual says. Some rotations stop halfway,
//! and some leave out one server.

use crate::draw::Draw;
use crate::swarm::scenario::{SET_UP_MS, Step, Swarm, Verb};

const SEEDS_PER_MILLE: u64 = 200;
const STAGES: [Verb; 3] = [Verb::AddKey, Verb::PromoteKey, Verb::RemoveKey];
/// A whole rotation takes at most this long.
const ROTATION_MS: u64 = 14_000;
const PROBES: u64 = 3;

pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm keys");
    if !draw.chance(SEEDS_PER_MILLE) || !swarm.allows_promotion() {
        return;
    }

    let mut servers: Vec<usize> = swarm.servers().collect();
    draw.shuffle(&mut servers);
    let left_out = if draw.chance(400) { servers.pop() } else { None };

    let mut steps = rotation(draw, servers);
    match left_out {
        Some(node) => add_return(&mut steps, draw, swarm, node),
        None if draw.chance(300) => steps.truncate(1 + draw.index(steps.len())),
        None => {}
    }
    swarm.steps.extend(steps);
}

fn rotation(draw: &mut Draw, mut servers: Vec<usize>) -> Vec<Step> {
    let restart_per_mille = *draw.pick(&[0, 0, 300, 1_000]);
    let pause_ms_max = ROTATION_MS / (STAGES.len() * servers.len()) as u64;

    let mut steps = Vec::new();
    let mut at_ms = SET_UP_MS + draw.between(0, 6_000);
    for verb in STAGES {
        draw.shuffle(&mut servers);
        for &node in &servers {
            steps.push(Step { restart: draw.chance(restart_per_mille), ..Step::new(at_ms, node, verb) });
            at_ms += draw.between(20, pause_ms_max);
        }
    }
    steps
}

/// Probes in both directions while one server has only the removed key, and then gives it the new one.
fn add_return(steps: &mut Vec<Step>, draw: &mut Draw, swarm: &Swarm, left_out: usize) {
    let Some(&Step { at_ms: rotated_ms, node: other, .. }) = steps.last() else { return };
    for probe in 0..PROBES {
        let at_ms = rotated_ms + 200 + probe * 1_000;
        steps.extend([left_out, other].map(|node| Step::new(at_ms, node, Verb::Probe)));
    }

    let at_ms = draw.between(rotated_ms + 5_000, swarm.scenario.quiet_at_ms);
    steps.push(Step { restart: draw.chance(500), ..Step::new(at_ms, left_out, Verb::RemoveKey) });
}
