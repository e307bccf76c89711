//! The workload of a collection with a schema and a quota.
//!
//! Here a step's *mark* is any number, which selects among the choices of its action.
//!
//! The documents called *shelves* have a schema and a quota. The step `stock` writes to a shelf.

use crate::draw::Draw;
use crate::swarm::scenario::{SET_UP_MS, SHELVES, Step, Swarm, Verb};

const KEYS: usize = 5;

/// Adds the workload to a quarter of the seeds.
pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm shelves");
    if !draw.chance(250) {
        return;
    }
    swarm.settings.collections.push(SHELVES.to_owned());

    let mut at_ms = SET_UP_MS;
    while at_ms < swarm.scenario.quiet_at_ms {
        let node = draw.index(swarm.machines().end);
        let key = format!("k{}", draw.index(KEYS));
        let mark = u32::try_from(draw.index(80)).expect("it is small");
        swarm.steps.push(Step { collection: SHELVES.to_owned(), key, mark, ..Step::new(at_ms, node, Verb::Stock) });
        at_ms += draw.between(1, 700);
    }
}
