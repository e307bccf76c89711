//! Creates several jobs in one request, beside the other edits and deletes of the same jobs. Chances are per mille.

use super::requests::{Requests, global};
use crate::draw::Draw;
use crate::swarm::scenario::{JOBS, LONG_TTL_S, Step, Swarm, Verb};

/// The other workloads use at most the first 24 jobs, so some names are always new.
const KEYS: [usize; 3] = [6, 30, 60];

pub(super) fn add(swarm: &mut Swarm) {
    let has_jobs = swarm.steps.iter().any(|step| step.collection == JOBS);
    if !has_jobs || !Draw::new(swarm.scenario.seed, "swarm has imports").chance(500) {
        return;
    }

    let mut requests = Requests::after_others(swarm, "swarm imports");
    let keys = *requests.draw.pick(&KEYS);
    for (import, at_ms) in (1..).zip(requests.times(3_000)) {
        let node = requests.machine(&global(JOBS, 0));
        let w = *requests.draw.pick(&[0, 0, 0, 1]);
        let ttl_s = requests.draw.chance(200).then_some(LONG_TTL_S);
        for _ in 0..requests.draw.between(3, 8) {
            let job = global(JOBS, requests.draw.index(keys));
            requests.add_marked(Step { import, w, ttl_s, ..Step::new(at_ms, node, Verb::Create).on(&job) });

            // This request can arrive while the creation waits for the disk.
            if requests.draw.chance(200) {
                let verb = *requests.draw.pick(&[Verb::Set, Verb::Read, Verb::Delete]);
                let at_ms = at_ms + requests.draw.between(0, 5);
                requests.add(Step::new(at_ms, node, verb).on(&job));
            }
        }
    }

    let steps = requests.finish();
    swarm.steps.extend(steps);
}
