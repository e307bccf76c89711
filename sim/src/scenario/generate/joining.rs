//! Sends clients to a server in the milliseconds in which it joins the cluster.
//!
//! The server starts as a cluster of its own. Its first write decides whether it can still adopt the others'.

use crate::draw::Draw;
use crate::scenario::{Action, GROWING, Operation, SEEDS, Scenario, Target};

/// One seed in 16 has such a server. No recorded seed of a planted bug has this remainder.
const SEEDS_EVERY: u64 = 16;
const REMAINDER: u64 = 14;
/// The first requests of the new server. The pause between two of them doubles each time.
const ACTIONS: [Action; 6] =
    [Action::Merge, Action::Read, Action::Merge, Action::Increment, Action::Read, Action::Merge];

/// In a few seeds, lets the last server start late as a cluster of its own, and take requests at once.
pub(super) fn maybe_write_while_joining(scenario: &mut Scenario, begin_ms: u64) {
    if scenario.seed % SEEDS_EVERY != REMAINDER || scenario.nodes.len() < 3 {
        return;
    }

    let mut draw = Draw::new(scenario.seed, "writes while joining");
    let node = scenario.nodes.len() - 1;
    let start_at_ms = draw.between(begin_ms, scenario.quiet_at_ms);
    scenario.nodes[node].own_cluster = true;
    scenario.nodes[node].start_at_ms = start_at_ms;

    // The server greets its nearest seed after two one-way trips, and has the answer after four.
    let trip_us = (0..node.min(SEEDS)).map(|seed| latency_us(scenario, node, seed)).min().unwrap_or_default();
    let mut at_us = start_at_ms * 1_000 + draw.between(trip_us + 1, 5 * trip_us + scenario.disk.commit_max_us + 2);
    let mut pause_us = trip_us + 1;

    let first_id = scenario.operations.iter().map(|operation| operation.id + 1).max().unwrap_or_default();
    for (id, action) in (first_id..).zip(ACTIONS) {
        if at_us >= scenario.quiet_at_ms * 1_000 {
            break;
        }
        let target = Target { zone: None, collection: GROWING.to_owned(), key: "k0".to_owned() };
        scenario.operations.push(Operation { id, at_us, node, target, action, replicas: 0 });
        at_us += pause_us;
        pause_us *= 2;
    }
    scenario.operations.sort_by_key(|operation| operation.at_us);
}

/// The time of a one-way trip between two servers, without jitter.
fn latency_us(scenario: &Scenario, one: usize, other: usize) -> u64 {
    let network = &scenario.network;
    let [one, other] = [one, other].map(|node| &scenario.nodes[node].zone);
    for link in &network.links {
        let [first, second] = &link.between;
        if (first, second) == (one, other) || (first, second) == (other, one) {
            return link.one_way_us;
        }
    }
    if one == other { network.near_us } else { network.far_us }
}
