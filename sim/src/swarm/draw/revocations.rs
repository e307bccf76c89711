//! The workload in which rights are given on some servers and revoked on others.

use clap::ValueEnum;

use crate::draw::Draw;
use crate::swarm::scenario::{RIGHTS, Revocable, SET_UP_MS, Step, Swarm, Verb};

const SEEDS_PER_MILLE: u64 = 400;
const KINDS: usize = 6;
const EARLIER_STEPS_MAX: u64 = 5;
const PAUSE_MS_MAX: u64 = 900;

/// Adds the workload to some seeds.
pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm revocations");
    if !draw.chance(SEEDS_PER_MILLE) {
        return;
    }

    let mut kinds = Revocable::value_variants().to_vec();
    draw.shuffle(&mut kinds);
    for kind in kinds.into_iter().take(KINDS) {
        add_steps(swarm, kind, draw);
    }
}

/// The steps begin with a fault, so that they are often concurrent. They end with a revocation, since the checker
/// cannot tell whether a later grant has seen one.
fn add_steps(swarm: &mut Swarm, kind: Revocable, draw: &mut Draw) {
    let servers: Vec<usize> = swarm.servers().collect();
    let starts: Vec<u64> = swarm.scenario.faults.iter().map(|fault| fault.at_ms).chain([SET_UP_MS]).collect();
    let mut at_ms = SET_UP_MS.max(*draw.pick(&starts[..]));

    let usual = if kind == Revocable::Password { Verb::LogIn } else { Verb::Give };
    for left in (0..=draw.between(1, EARLIER_STEPS_MAX)).rev() {
        at_ms += draw.between(1, PAUSE_MS_MAX);
        let verb = if left == 0 { Verb::Revoke } else { *draw.pick(&[usual, usual, Verb::Give, Verb::Revoke]) };
        let step = Step::new(at_ms, *draw.pick(&servers[..]), verb);
        let mark = *draw.pick(&[0, 1, 2, 3]);
        swarm.steps.push(Step { collection: RIGHTS.to_owned(), key: kind.name(), mark, ..step });
    }
}
