//! Gives some writes a base, apart from the workloads that have drawn them.

use std::collections::BTreeMap;

use crate::draw::Draw;
use crate::swarm::scenario::{BOARDS, JOBS, LEDGERS, Step, Swarm};

const SEEDS_PER_MILLE: u64 = 350;
const RETRIES_PER_MILLE: u64 = 400;

pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm bases");
    if !draw.chance(SEEDS_PER_MILLE) {
        return;
    }
    let edits_per_mille = *draw.pick(&[200, 500, 900]);

    // All attempts of an edit must agree.
    let mut has_base = BTreeMap::new();
    for mut step in std::mem::take(&mut swarm.steps) {
        if step.action.takes_base() && [LEDGERS, JOBS, BOARDS].contains(&step.collection.as_str()) {
            step.based = *has_base.entry((step.target(), step.mark)).or_insert_with(|| draw.chance(edits_per_mille));
        }

        // With a base, a removal or a delete can be retried too. Only servers take the same credential.
        if step.based && !step.keyed && !swarm.is_leaf(step.node) && draw.chance(RETRIES_PER_MILLE) {
            step.keyed = true;
            let wait_ms = *draw.pick(&[20, 300, 3_000]);
            let at_ms = step.at_ms + draw.between(1, wait_ms);
            let node = *draw.pick(&swarm.holders(&step.target()));
            swarm.steps.push(Step { at_ms, node, ..step.clone() });
        }
        swarm.steps.push(step);
    }
}
