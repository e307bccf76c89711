//! The workloads of the second factor and of single sign-on.
//!
//! A server takes 120 login attempts a minute from one host. The two workloads together leave room for the operator's
//! logins.
//!
//! These steps name no document. Their `collection` selects the workload, and their `key` is a user with a password or
//! a *subject*, a user of the identity provider. Their `mark` is a random number, from which the client derives details
//! such as the recovery code or the session to use.

use crate::draw::Draw;
use crate::swarm::scenario::{FACTORS, SET_UP_MS, SIGN_ONS, STRICT, Step, Swarm, Verb};

/// A new user of the provider appears this often, so that first logins meet the faults.
const SUBJECT_MS: u64 = 7_000;
/// The share of seeds that have these workloads.
const SEEDS_PER_MILLE: u64 = 400;
/// The share is lower if the cluster trims, because the checker must then excuse more outcomes.
const TRIMMING_SEEDS_PER_MILLE: u64 = 200;
/// The share of steps that concern the second factor. The others concern single sign-on.
const FACTOR_STEPS_PER_MILLE: u64 = 600;
const MARKS: usize = 240;
const PAUSE_MS_MAX: u64 = 700;

/// Adds both workloads to some seeds.
pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm logins");
    if !draw.chance(if swarm.trims() { TRIMMING_SEEDS_PER_MILLE } else { SEEDS_PER_MILLE }) {
        return;
    }

    let servers = swarm.servers().collect::<Vec<_>>();
    let mut at_ms = SET_UP_MS;
    while at_ms < swarm.scenario.quiet_at_ms {
        let collection = if draw.chance(FACTOR_STEPS_PER_MILLE) { FACTORS } else { SIGN_ONS };
        let (key, verb) = if collection == FACTORS { factor_action(draw) } else { sign_on_action(draw, at_ms) };
        let node = *draw.pick(&servers[..]);
        let mark = u32::try_from(draw.index(MARKS)).expect("it is small");
        swarm.steps.push(Step { collection: collection.to_owned(), key, mark, ..Step::new(at_ms, node, verb) });
        at_ms += draw.between(1, PAUSE_MS_MAX);
    }
}

/// Draws the name of a user with a password, and an action. The role of the user `STRICT` requires a factor.
fn factor_action(draw: &mut Draw) -> (String, Verb) {
    let user = *draw.pick(&["ann", "ann", "bob", "bob", STRICT]);
    let verb = match draw.index(14) {
        0 | 1 => Verb::Enrol,
        // The checker cannot judge most logins after a reset, so one user never has one.
        2 if user != "ann" => Verb::ResetFactor,
        3 => Verb::SetPassword,
        4 | 5 => Verb::LogIn,
        6..9 => Verb::Resume,
        _ => Verb::Recover,
    };
    (user.to_owned(), verb)
}

/// Draws a subject of the provider, and an action.
fn sign_on_action(draw: &mut Draw, at_ms: u64) -> (String, Verb) {
    let verb = match draw.index(14) {
        0 => Verb::Block,
        1 => Verb::DeleteUser,
        2..5 => Verb::Resume,
        _ => Verb::SignOn,
    };
    (format!("s{}", at_ms / SUBJECT_MS + draw.between(0, 2)), verb)
}
