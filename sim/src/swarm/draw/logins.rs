//! The workloads of the second factor and of single sign-on.
//!
//! A server takes 120 login attempts a minute from one host. The two workloads together leave room for the operator's
//! logins.
//!
//! Here a step's *mark* is any number, which selects among the choices of its action.

use crate::draw::Draw;
use crate::swarm::scenario::{FACTORS, SET_UP_MS, SIGN_ONS, STRICT, Step, Swarm, Verb};

/// A new user of the provider appears this often, so that first logins meet the faults.
const SUBJECT_MS: u64 = 7_000;

/// Adds both workloads to some seeds.
pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm logins");
    // The checker excuses more if the cluster trims.
    if !draw.chance(if swarm.trims() { 200 } else { 400 }) {
        return;
    }

    let servers = swarm.servers().collect::<Vec<_>>();
    let mut at_ms = SET_UP_MS;
    while at_ms < swarm.scenario.quiet_at_ms {
        let collection = if draw.chance(600) { FACTORS } else { SIGN_ONS };
        let (key, verb) = if collection == FACTORS { factor_action(draw) } else { sign_on_action(draw, at_ms) };
        let node = *draw.pick(&servers[..]);
        let mark = u32::try_from(draw.index(240)).expect("it is small");
        swarm.steps.push(Step { collection: collection.to_owned(), key, mark, ..Step::new(at_ms, node, verb) });
        at_ms += draw.between(1, 700);
    }
}

/// Draws the name of a user with a password, and an action.
fn factor_action(draw: &mut Draw) -> (String, Verb) {
    let user = *draw.pick(&["ann", "ann", "bob", "bob", STRICT]);
    let verb = match draw.index(14) {
        0 | 1 => Verb::Enrol,
        // A reset excuses most logins after it, so one user never has one.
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
