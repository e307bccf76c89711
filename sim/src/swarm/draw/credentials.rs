//! Tokens and sessions that expire within the run, for clients and for leaves. Chances are per mille.

use super::faults::LONG_MS;
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::scenario::{CREDENTIALS, SESSION_S, SET_UP_MS, Step, Swarm, Verb};

const SEEDS_PER_MILLE: u64 = 200;
/// How long clients go on using a credential after its expiry.
const USED_AFTER_MS: u64 = 3_000;
/// Within and beyond the minute by which clocks may differ, and beyond the lifetime of any session.
const OFFSETS_S: [i64; 6] = [3, -3, 100, -100, -3_600, 31_536_000];

pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm credentials");
    if !draw.chance(SEEDS_PER_MILLE) {
        return;
    }

    // Short sessions would also be those of the other workloads that use the provider.
    let sessions_per_mille = if swarm.has_provider() { 0 } else { 400 };
    for number in 0..draw.between(2, 6) {
        let ttl_s = if draw.chance(sessions_per_mille) { None } else { Some(draw.between(2, 9)) };
        add_credential(swarm, draw, &format!("c{number}"), ttl_s);
    }

    // With grants, the oracle of rights knows only the first token of a leaf.
    for leaf in swarm.leaves().collect::<Vec<_>>() {
        if !swarm.settings.grants && draw.chance(700) {
            let issued_ms = draw.between(SET_UP_MS, SET_UP_MS + 12_000);
            add_leaf_token(swarm, draw, leaf, issued_ms);
        }
    }
    if draw.chance(400) {
        add_wrong_clock(swarm, draw);
    }
}

/// Issues a token, or without `ttl_s` a session, and uses it on all servers until some time after its expiry.
fn add_credential(swarm: &mut Swarm, draw: &mut Draw, key: &str, ttl_s: Option<u64>) {
    let servers: Vec<usize> = swarm.servers().collect();
    let issued_ms = draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - 8_000);
    swarm.steps.push(Step { ttl_s, ..step(issued_ms, *draw.pick(&servers), Verb::Issue, key) });

    let until_ms = issued_ms + ttl_s.unwrap_or(SESSION_S) * 1_000 + USED_AFTER_MS;
    let mut at_ms = issued_ms + 200;
    while at_ms < until_ms {
        let verb = if draw.chance(120) { Verb::Listen } else { Verb::Present };
        swarm.steps.push(step(at_ms, *draw.pick(&servers), verb, key));
        at_ms += draw.between(50, 800);
    }
}

/// Gives a leaf a token that expires. Sometimes the next token comes before the faults end.
pub(super) fn add_leaf_token(swarm: &mut Swarm, draw: &mut Draw, leaf: usize, issued_ms: u64) {
    let ttl_s = draw.between(3, 9);
    swarm.steps.push(Step { ttl_s: Some(ttl_s), ..Step::new(issued_ms, leaf, Verb::Reconnect) });
    for second in 1..=ttl_s {
        swarm.steps.push(step(issued_ms + second * 1_000 - 100, leaf, Verb::Present, "own"));
    }

    if draw.chance(500) {
        let at_ms = issued_ms + ttl_s * 1_000 + draw.between(USED_AFTER_MS, 9_000);
        swarm.steps.push(Step::new(at_ms, leaf, Verb::Reconnect));
    }
}

fn add_wrong_clock(swarm: &mut Swarm, draw: &mut Draw) {
    let for_ms = draw.between(LONG_MS.start, LONG_MS.end);
    let at_ms = draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - for_ms);
    let kind = FaultKind::Clock { node: draw.index(swarm.machines().end), offset_s: *draw.pick(&OFFSETS_S) };
    swarm.scenario.faults.push(Fault::new(at_ms, Some(for_ms), kind));
}

fn step(at_ms: u64, node: usize, verb: Verb, key: &str) -> Step {
    Step { collection: CREDENTIALS.to_owned(), key: key.to_owned(), ..Step::new(at_ms, node, verb) }
}
