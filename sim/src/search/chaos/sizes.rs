//! Draws sizes and timeouts small, so that a run of seconds does what a cluster does in days.
//!
//! FoundationDB calls this "buggify". Chances are per mille.

use crate::draw::Draw;
use crate::scenario::knobs::{self, Knob};
use crate::scenario::level::Level;
use crate::scenario::operations::BULK;
use crate::search::input::Input;

/// The share of the knobs that a run lowers. One small size can hide the effect of another, so most runs have few.
const LOWERED_PER_MILLE: [u64; 4] = [0, 150, 300, 600];
/// A member that is down is reaped within the run.
const REAPED_AFTER_S: [u64; 2] = [2, 5];

/// Replaces the run's knobs, and may lower its other sizes.
pub(super) fn draw(input: &mut Input, draw: &mut Draw) {
    let per_mille = *draw.pick(&LOWERED_PER_MILLE);
    let relevant = relevant_knobs(input);
    let lowered = &mut input.tuning_mut().knobs;
    lowered.clear();
    for knob in relevant {
        if draw.chance(per_mille) {
            lowered.insert(knob.name.to_owned(), *draw.pick(knob.values));
        }
    }

    let has_knobs = !lowered.is_empty();
    let is_swarm = input.is_swarm();
    let scenario = input.scenario_mut();
    if has_knobs {
        // The knobs take the place of a bulk load, which they would slow down beyond the checkers' deadlines.
        scenario.operations.retain(|operation| operation.target.collection != BULK);
    }

    if draw.chance(per_mille) {
        scenario.bounds.retention_s = *draw.pick(&REAPED_AFTER_S);
    }
    // Level 1 draws these by itself.
    if is_swarm && draw.chance(per_mille) {
        scenario.disk.commit_max_us = *draw.pick(&[5_000, 40_000]);
    }
    if is_swarm && draw.chance(per_mille) {
        scenario.bounds.orphans = 2;
    }
}

fn relevant_knobs(input: &Input) -> Vec<Knob> {
    let mut relevant = knobs::OF_ENGINES.to_vec();
    if input.level() == Level::Servers {
        relevant.extend(knobs::OF_SERVERS);
    }
    if input.swarm().is_some_and(|swarm| swarm.has_leaves()) {
        relevant.extend(knobs::OF_LEAVES);
        // A leaf would need longer for the many parts of a base than the retention leaves it until the next trim.
        relevant.retain(|knob| knob.name != "base_part_bytes");
    }
    relevant
}
