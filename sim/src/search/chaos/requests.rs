//! Reshapes the requests of a drawn scenario: fewer documents, in bursts, or all waiting for a peer.
//!
//! Chances are per mille.

use std::collections::BTreeMap;

use crate::draw::Draw;
use crate::scenario::{Action, Scenario};
use crate::search::input::Input;
use crate::swarm::scenario::{COLLECTIONS, LEASES, SET_UP_MS, Step, Swarm, Verb};

/// The share of the documents that keep their requests. Requests take most of the time of a run, and documents hardly
/// affect each other. Fewer of them therefore buy more runs, each with other faults and settings.
const KEPT_PER_MILLE: [u64; 4] = [250, 400, 600, 1_000];
/// In a run with bursts, requests arrive only at multiples of one of these times. They then share commits and pushes.
const BURST_EVERY_MS: [u64; 2] = [200, 1_000];
const BURSTS_PER_MILLE: u64 = 300;
const ALL_WAIT_PER_MILLE: u64 = 250;

/// What a run does to its requests.
struct Shape {
    kept_per_mille: u64,
    burst_every_ms: Option<u64>,
    /// Every write waits for at least one peer.
    all_wait: bool,
}

pub(super) fn reshape(input: &mut Input, draw: &mut Draw) {
    let shape = Shape {
        kept_per_mille: *draw.pick(&KEPT_PER_MILLE),
        burst_every_ms: draw.chance(BURSTS_PER_MILLE).then(|| *draw.pick(&BURST_EVERY_MS)),
        all_wait: draw.chance(ALL_WAIT_PER_MILLE),
    };
    match input {
        Input::Plain { scenario, .. } => shape.apply_to_operations(scenario, draw),
        Input::Swarm { swarm, .. } => shape.apply_to_steps(swarm, draw),
    }
}

impl Shape {
    fn apply_to_operations(&self, scenario: &mut Scenario, draw: &mut Draw) {
        let mut is_kept = BTreeMap::new();
        scenario.operations.retain(|operation| {
            *is_kept.entry(operation.target.clone()).or_insert_with(|| draw.chance(self.kept_per_mille))
        });

        for operation in &mut scenario.operations {
            // The requests to a server that joins from a cluster of its own are timed for its handshake.
            if let Some(every_ms) = self.burst_every_ms
                && !scenario.nodes[operation.node].own_cluster
            {
                operation.at_us = operation.at_us.next_multiple_of(every_ms * 1_000).min(scenario.quiet_at_ms * 1_000);
            }
            if self.all_wait && operation.action != Action::Read {
                operation.replicas = operation.replicas.max(1);
            }
        }
        scenario.operations.sort_by_key(|operation| operation.at_us);
    }

    fn apply_to_steps(&self, swarm: &mut Swarm, draw: &mut Draw) {
        let mut is_kept = BTreeMap::new();
        swarm.steps.retain(|step| {
            !has_document(step) || *is_kept.entry(step.target()).or_insert_with(|| draw.chance(self.kept_per_mille))
        });

        // The requests for leases are timed for their deadlines.
        for step in swarm.steps.iter_mut().filter(|step| has_document(step) && step.collection != LEASES) {
            if let Some(every_ms) = self.burst_every_ms {
                step.at_ms = step.at_ms.next_multiple_of(every_ms).clamp(SET_UP_MS, swarm.scenario.quiet_at_ms);
            }
            if self.all_wait && step.action.is_write() {
                step.w = step.w.max(1);
            }
        }
        swarm.steps.sort_by_key(|step| step.at_ms);
    }
}

/// Whether the step concerns one document, and no other step depends on it.
fn has_document(step: &Step) -> bool {
    COLLECTIONS.contains(&step.collection.as_str()) && step.action != Verb::Follow
}
