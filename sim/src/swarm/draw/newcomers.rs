//! Lets a server start late, and sends requests to each empty server from its first moment. Chances are per mille.

use super::requests::{Requests, global};
use crate::draw::Draw;
use crate::scenario::FaultKind;
use crate::swarm::scenario::{JOBS, LEDGERS, SET_UP_MS, Step, Swarm, Verb};

/// How long the operator needs to start a replacement.
const REPLACEMENT_MS: u64 = 60;
/// A server has met its cluster and fetched its data within this time, unless a fault hinders it.
const JOINS_WITHIN_MS: u64 = 1_500;
const LEDGER_VERBS: [Verb; 6] = [Verb::Set, Verb::Increment, Verb::Append, Verb::Read, Verb::Read, Verb::Status];
const JOB_VERBS: [Verb; 4] = [Verb::Create, Verb::Delete, Verb::Set, Verb::Read];

pub(super) fn add(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm newcomers");
    if draw.chance(350) {
        start_one_late(swarm, draw);
    }
    if !draw.chance(750) {
        return;
    }

    let mut requests = Requests::after_others(swarm, "swarm first requests");
    for (node, start_ms) in empty_starts(swarm) {
        add_first_requests(&mut requests, node, start_ms);
    }
    let steps = requests.finish();
    swarm.steps.extend(steps);
}

/// Lets the last server start late, if the others can found the cluster and keep their disks.
fn start_one_late(swarm: &mut Swarm, draw: &mut Draw) {
    let servers: Vec<usize> = swarm.servers().collect();
    let [ref others @ .., last] = servers[..] else { return };

    let nodes = &swarm.scenario.nodes;
    let has_founders = others.len() >= 2 && others.iter().any(|other| nodes[*other].zone == nodes[last].zone);
    if has_founders && !others.iter().any(|other| swarm.may_start_empty(*other)) {
        swarm.scenario.nodes[last].start_at_ms = draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - 10_000);
    }
}

/// Each server that starts with an empty disk, with the time of that start.
fn empty_starts(swarm: &Swarm) -> Vec<(usize, u64)> {
    let mut starts = Vec::new();
    for node in swarm.servers().filter(|node| swarm.starts_late(*node)) {
        starts.push((node, swarm.scenario.nodes[node].start_at_ms));
    }
    for fault in &swarm.scenario.faults {
        if let FaultKind::DiskLost { node } = fault.kind {
            starts.extend(fault.ends_at_ms().map(|ends_ms| (node, ends_ms)));
        }
    }
    for step in swarm.steps.iter().filter(|step| step.action == Verb::Replace) {
        starts.push((step.node, step.at_ms + REPLACEMENT_MS));
    }
    starts
}

/// Adds requests for the documents of the other workloads. They begin at once, and become rarer.
fn add_first_requests(requests: &mut Requests<'_>, node: usize, start_ms: u64) {
    let mut after_ms = 0;
    while after_ms < JOINS_WITHIN_MS {
        let draw = &mut requests.draw;
        let (verb, target) = if draw.chance(700) {
            (*draw.pick(&LEDGER_VERBS), global(LEDGERS, 0))
        } else {
            (*draw.pick(&JOB_VERBS), global(JOBS, draw.index(2)))
        };

        requests.add(Step::new(start_ms + after_ms, node, verb).on(&target));
        after_ms += requests.draw.between(5, 20 + after_ms / 2);
    }
}
