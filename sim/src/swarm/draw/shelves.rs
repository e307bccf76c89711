//! The workload of a collection with a schema and a quota.
//!
//! Its documents are called *shelves*. From the end of the setup until the faults end, random machines write to random
//! shelves with the step `stock`. The schema or the quota may forbid such a write.

use std::ops::Range;

use super::requests::Requests;
use crate::draw::Draw;
use crate::swarm::scenario::{SET_UP_MS, SHELVES, Step, Swarm, Verb};

const KEYS: usize = 5;
const SEEDS_PER_MILLE: u64 = 250;
/// A step's *mark* is below this. Its last digit chooses the kind of edit, and its first the number in that edit.
const MARKS: usize = 80;
const PAUSE_MS_MAX: u64 = 700;

/// Adds the workload to a quarter of the seeds.
pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm shelves");
    if !draw.chance(SEEDS_PER_MILLE) {
        return;
    }
    swarm.settings.collections.push(SHELVES.to_owned());

    let mut at_ms = SET_UP_MS;
    while at_ms < swarm.scenario.quiet_at_ms {
        let node = draw.index(swarm.machines().end);
        swarm.steps.push(stock(draw, at_ms, node));
        at_ms += draw.between(1, PAUSE_MS_MAX);
    }
}

/// In each period, one machine writes a few shelves at the same moment.
pub(super) fn add_brief(requests: &mut Requests<'_>, periods_ms: &[Range<u64>]) {
    for period_ms in periods_ms {
        let at_ms = requests.draw.between(period_ms.start, period_ms.end);
        let node = requests.draw.index(requests.swarm.machines().end);
        for _ in 0..requests.draw.index(5) {
            let step = stock(&mut requests.draw, at_ms, node);
            requests.add_plain(step);
        }
    }
}

fn stock(draw: &mut Draw, at_ms: u64, node: usize) -> Step {
    let key = format!("k{}", draw.index(KEYS));
    let mark = u32::try_from(draw.index(MARKS)).expect("it is small");
    Step { collection: SHELVES.to_owned(), key, mark, ..Step::new(at_ms, node, Verb::Stock) }
}
