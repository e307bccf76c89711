//! Draws the workloads of accounts and of spaces. Chances are per mille, and a number beside an action is its weight.

use crate::draw::Draw;
use crate::swarm::scenario::{ACCOUNTS, SET_UP_MS, SPACES, Step, Swarm, Verb};

const ACCOUNT_STEPS: usize = 40;
const ACCOUNT_ACTIONS: [(Verb, usize); 7] = [
    (Verb::CreateUser, 4),
    (Verb::ChangeUser, 3),
    (Verb::DeleteUser, 1),
    (Verb::Demote, 1),
    (Verb::CreateToken, 2),
    (Verb::UseToken, 2),
    (Verb::RevokeToken, 1),
];
const ADMINISTRATORS: [&str; 2] = ["root0", "root1"];
/// The names of new users. There are few, so that they collide. No other workload uses them.
const NAMES: [&str; 4] = ["eve", "ian", "joe", "zoe"];

const SPACE_STEPS: usize = 85;
const SPACE_ACTIONS: [(Verb, usize); 6] = [
    (Verb::CreateSpace, 2),
    (Verb::StartSpace, 5),
    (Verb::StopSpace, 2),
    (Verb::DeleteSpace, 1),
    (Verb::RemoveContainer, 2),
    (Verb::SetAudience, 5),
];

/// The time that the first steps get to create what the others need.
const PREPARATION_MS: u64 = 500;
/// A step's mark is below this. It selects among the choices of the action, such as the server of a start.
const MARKS: usize = 120_000;

/// Adds each workload to some seeds.
pub(super) fn add(swarm: &mut Swarm) {
    let mut draw = Draw::new(swarm.scenario.seed, "swarm administration");
    if draw.chance(250) {
        add_accounts(swarm, SET_UP_MS);
    }
    // Two processes with one identity would both run its spaces.
    if draw.chance(150) && !swarm.has_clone() {
        add_spaces(swarm, SET_UP_MS);
    }
}

/// Creates two administrators at `from_ms`, and then changes users and tokens until the faults end.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rest concern tokens")]
pub(super) fn add_accounts(swarm: &mut Swarm, from_ms: u64) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm accounts");
    let first = random_step(swarm, draw, from_ms, Verb::CreateAdmin);
    for name in ADMINISTRATORS {
        swarm.steps.push(named(first.clone(), ACCOUNTS, name));
    }

    let mut created = Vec::new();
    for step in random_steps(swarm, draw, from_ms, ACCOUNT_STEPS, &ACCOUNT_ACTIONS) {
        let name = match step.action {
            Verb::CreateUser => {
                let name = *draw.pick(&NAMES);
                created.push(name);
                name
            }
            Verb::ChangeUser | Verb::DeleteUser if created.is_empty() => continue,
            Verb::ChangeUser | Verb::DeleteUser => created[draw.index(created.len())],
            Verb::Demote => *draw.pick(&ADMINISTRATORS),
            _ => ADMINISTRATORS[0],
        };
        swarm.steps.push(named(step, ACCOUNTS, name));
    }
}

/// Creates an owner and a template at `from_ms`, and then changes spaces until the faults end.
pub(super) fn add_spaces(swarm: &mut Swarm, from_ms: u64) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm spaces");
    let first = random_step(swarm, draw, from_ms, Verb::PrepareSpaces);
    swarm.steps.push(named(first, SPACES, "tenant"));

    let mut created = 0;
    for mut step in random_steps(swarm, draw, from_ms, SPACE_STEPS, &SPACE_ACTIONS) {
        let number = if created == 0 || step.action == Verb::CreateSpace {
            step.action = Verb::CreateSpace;
            created += 1;
            created
        } else {
            1 + draw.index(created)
        };
        swarm.steps.push(named(step, SPACES, &format!("s{number}")));
    }
}

/// Draws steps without keys, in time order.
fn random_steps(swarm: &Swarm, draw: &mut Draw, from_ms: u64, count: usize, actions: &[(Verb, usize)]) -> Vec<Step> {
    let verbs: Vec<Verb> = actions.iter().flat_map(|&(verb, weight)| std::iter::repeat_n(verb, weight)).collect();
    let mut steps = Vec::new();
    for _ in 0..count {
        let at_ms = draw.between(from_ms + PREPARATION_MS, swarm.scenario.quiet_at_ms);
        let verb = *draw.pick(&verbs);
        steps.push(random_step(swarm, draw, at_ms, verb));
    }

    steps.sort_by_key(|step| step.at_ms);
    steps
}

fn random_step(swarm: &Swarm, draw: &mut Draw, at_ms: u64, verb: Verb) -> Step {
    let servers: Vec<usize> = swarm.servers().collect();
    let node = *draw.pick(&servers);
    let mark = u32::try_from(draw.index(MARKS)).expect("it is small");
    Step { mark, ..Step::new(at_ms, node, verb) }
}

fn named(step: Step, collection: &str, key: &str) -> Step {
    Step { collection: collection.to_owned(), key: key.to_owned(), ..step }
}
