//! A few large writes in a few seeds, with small edits and reads of the same documents around them.

use super::requests::Requests;
use crate::draw::Draw;
use crate::scenario::Target;
use crate::swarm::scenario::{JOBS, LEDGERS, SET_UP_MS, Step, Swarm, Verb};

const SEEDS_PER_MILLE: u64 = 120;
/// Each size is just beyond a limit of the servers: for values that are stored with an edit and with a change, for
/// changes that need no job, for chunks of a response, for parts of a base, and for frames and windows.
const SIZES: [usize; 6] = [5_000, 17_000, 34_000, 67_000, 135_000, 270_000];
/// What one run writes in all. More would make it slow.
const TOTAL_BYTES: usize = 450_000;
/// The same if `catch_up_kbps` is set, which lets a repair fetch only 8 kB a second.
const CAPPED_TOTAL_BYTES: usize = 70_000;
const WRITES_MAX: usize = 4;

pub(super) fn add(swarm: &mut Swarm) {
    if !Draw::new(swarm.scenario.seed, "swarm large values").chance(SEEDS_PER_MILLE) {
        return;
    }

    let mut requests = Requests::after_others(swarm, "swarm large requests");
    let collection = *requests.draw.pick(&[LEDGERS, LEDGERS, JOBS]);
    let target = Target { zone: None, collection: collection.to_owned(), key: "large".to_owned() };
    add_large_writes(&mut requests, &target);

    let verbs: &[Verb] = if collection == JOBS {
        &[Verb::Create, Verb::Set, Verb::Set, Verb::Delete, Verb::Read, Verb::Read, Verb::Read]
    } else {
        &[Verb::Set, Verb::Increment, Verb::Append, Verb::Read, Verb::Read, Verb::Read]
    };
    let times = requests.times(1_200);
    requests.add_mix(verbs, &[target], times);

    let steps = requests.finish();
    swarm.steps.extend(steps);
}

fn add_large_writes(requests: &mut Requests<'_>, target: &Target) {
    let swarm = requests.swarm;
    let verbs = if target.collection == JOBS { [Verb::Set, Verb::Create] } else { [Verb::Set, Verb::Bulk] };
    let mut left_bytes = if swarm.settings.capped { CAPPED_TOTAL_BYTES } else { TOTAL_BYTES };

    for _ in 0..WRITES_MAX {
        let bytes = *requests.draw.pick(&SIZES);
        let Some(rest) = left_bytes.checked_sub(bytes) else { continue };
        left_bytes = rest;

        let at_ms = requests.draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms);
        let verb = *requests.draw.pick(&verbs);
        let node = requests.machine(target);
        requests.add(Step { bytes, ..Step::new(at_ms, node, verb).on(target) });
    }
}
