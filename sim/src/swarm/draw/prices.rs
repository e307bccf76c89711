//! Imports that replace the same few documents, called *prices*, on random servers.

use super::requests::Requests;
use crate::draw::Draw;
use crate::swarm::scenario::{PRICES, Step, Swarm, Verb};

const SEEDS_PER_MILLE: u64 = 200;
/// A step's mark is the seed of its lines. With so few, some imports are repeated.
const MARKS: u64 = 40;

pub(super) fn add(swarm: &mut Swarm) {
    if !Draw::new(swarm.scenario.seed, "swarm has prices").chance(SEEDS_PER_MILLE) {
        return;
    }

    let mut requests = Requests::after_others(swarm, "swarm prices");
    let servers: Vec<usize> = swarm.servers().collect();
    for at_ms in requests.times(1_500) {
        let node = *requests.draw.pick(&servers);
        // A second import can arrive while the first waits for the disk.
        for delay_ms in [0, requests.draw.between(0, 5)].into_iter().take(1 + requests.draw.index(2)) {
            let mark = u32::try_from(requests.draw.between(0, MARKS)).expect("it is small");
            let step = Step::new(at_ms + delay_ms, node, Verb::Import);
            requests.add_plain(Step { collection: PRICES.to_owned(), mark, ..step });
        }
    }

    let steps = requests.finish();
    swarm.steps.extend(steps);
}
