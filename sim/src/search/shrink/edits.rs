//! Edits that remove time or servers from a run.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::scenario::{Scenario, Tuning};
use crate::search::input::Input;

/// What remains of the time between two events, once its gap is closed.
const PAUSE_MS: u64 = 1_000;

/// The earliest time of a fault or a request.
pub(super) fn begin_ms(input: &Input) -> u64 {
    match input {
        Input::Plain { .. } => 0,
        #[cfg(feature = "l2")]
        Input::Swarm { .. } => crate::swarm::scenario::SET_UP_MS,
    }
}

pub(super) fn drop_events_after(scenario: &mut Scenario, at_us: u64) {
    scenario.operations.retain(|operation| operation.at_us <= at_us);
    scenario.faults.retain(|fault| fault.at_ms * 1_000 <= at_us);
}

/// Moves `quiet_at_ms` forward to just after the last event, but not before `begin_ms`.
pub(super) fn end_at_last_event(scenario: &mut Scenario, begin_ms: u64) {
    let last_ms = event_times_ms(scenario).last().map_or(begin_ms, |last_ms| begin_ms.max(last_ms + 1));
    scenario.quiet_at_ms = scenario.quiet_at_ms.min(last_ms);
}

/// When servers start, operations arrive, and faults begin and end.
fn event_times_ms(scenario: &Scenario) -> BTreeSet<u64> {
    let mut times: BTreeSet<u64> = scenario.nodes.iter().map(|node| node.start_at_ms).collect();
    times.extend(scenario.operations.iter().map(|operation| operation.at_us / 1_000));
    for fault in &scenario.faults {
        times.insert(fault.at_ms);
        times.extend(fault.ends_at_ms());
    }
    times
}

/// The stretches of time, in milliseconds, that have no event and follow the last one by at least [`PAUSE_MS`].
pub(super) fn gaps(input: &Input) -> Vec<Range<u64>> {
    let scenario = input.flattened();
    // The occurrences of a repeating fault cannot move one by one.
    if scenario.faults.iter().any(|fault| fault.every_ms != 0) {
        return Vec::new();
    }

    let mut times = event_times_ms(&scenario);
    times.insert(scenario.quiet_at_ms);

    let mut gaps = Vec::new();
    let mut previous_ms = begin_ms(input);
    for at_ms in times.split_off(&previous_ms) {
        if at_ms - previous_ms >= 2 * PAUSE_MS {
            gaps.push(previous_ms + PAUSE_MS..at_ms);
        }
        previous_ms = at_ms;
    }
    gaps
}

/// Removes these [`gaps`], so that all later events come earlier.
pub(super) fn close_gaps(input: &mut Input, gaps: &[&Range<u64>]) {
    let closed_before_ms =
        |at_ms: u64| -> u64 { gaps.iter().filter(|gap| gap.end <= at_ms).map(|gap| gap.end - gap.start).sum() };
    let moved = |at_ms: u64| at_ms - closed_before_ms(at_ms);

    let old_tuning = std::mem::take(input.tuning_mut());
    let mut tuning = Tuning::default();
    tuning.knobs = old_tuning.knobs.clone();

    input.edit_flattened(|scenario| {
        scenario.quiet_at_ms = moved(scenario.quiet_at_ms);
        for node in &mut scenario.nodes {
            node.start_at_ms = moved(node.start_at_ms);
        }
        for operation in &mut scenario.operations {
            operation.at_us -= closed_before_ms(operation.at_us / 1_000) * 1_000;
        }
        for fault in &mut scenario.faults {
            let options = old_tuning.options(fault).clone();
            fault.for_ms = fault.ends_at_ms().map(|ends_ms| moved(ends_ms) - moved(fault.at_ms));
            fault.at_ms = moved(fault.at_ms);
            tuning.set_options(fault, options);
        }
    });
    *input.tuning_mut() = tuning;
}

/// Removes server `gone` with its operations and faults, and renumbers the servers after it.
pub(super) fn remove_server(scenario: &mut Scenario, gone: usize) {
    // Logs and violations call a server by its index. Generated names do too, and must follow it.
    let has_generated_names = scenario.nodes.iter().enumerate().all(|(index, node)| node.name == format!("n{index}"));
    let zone = scenario.nodes.remove(gone).zone;
    if has_generated_names {
        for (index, node) in scenario.nodes.iter_mut().enumerate() {
            node.name = format!("n{index}");
        }
    }

    scenario.faults.retain_mut(|fault| fault.kind.remove_server(gone));
    scenario.operations.retain(|operation| operation.node != gone);
    scenario.core.retain(|node| *node != gone);
    let asked_nodes = scenario.operations.iter_mut().map(|operation| &mut operation.node);
    for node in asked_nodes.chain(&mut scenario.core) {
        if *node > gone {
            *node -= 1;
        }
    }

    // A zone disappears with its last server.
    if !scenario.nodes.iter().any(|node| node.zone == zone) {
        scenario.network.links.retain(|link| !link.between.contains(&zone));
        scenario.operations.retain(|operation| operation.target.zone.as_ref() != Some(&zone));
    }
}
