//! Varies a run that has reached something new.
//!
//! A run repeats exactly until its first change. A fault that waits for one of its marks therefore strikes the very
//! state that made the run interesting. Chances are per mille.

use std::collections::BTreeSet;
use std::ops::Range;

use super::sizes;
use crate::draw::Draw;
use crate::observation::coverage::Sighting;
use crate::scenario::level::Level;
use crate::scenario::{Action, Fault, FaultKind, FaultOptions, Scenario, Target};
use crate::search::input::Input;
use crate::swarm::scenario::{LEDGERS, SET_UP_MS, Step, Swarm, Verb};

/// How long a new fault lasts: less than a restart, less than a failure timeout, and more than a retention.
const LASTING_MS: [(u64, u64); 4] = [(20, 300), (300, 2_000), (300, 2_000), (2_000, 9_000)];
/// After a cut, the requests go on for up to this long beyond the end of the new fault.
const AFTERMATH_MS: u64 = 4_000;
/// A request needs up to this long from its arrival to the mark.
const LEAD_MAX_US: u64 = 3_000;
const READ_TAKES_MS: u64 = 30;
const LEDGERS_READ_MAX: usize = 3;

/// The kinds of fault that the search fires at marks. None of them can lose an acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Strike {
    PowerCut,
    Crash,
    Stop,
    DiskFull,
    FsyncFails,
    SlowDisk,
    Pause,
    Reset,
    StreamsStall,
    Isolation,
    /// The machine still hears the others.
    Mute,
}

impl Strike {
    /// An entry that is listed twice is twice as likely.
    pub(super) const WEIGHTED: [Self; 15] = [
        Self::PowerCut,
        Self::PowerCut,
        Self::PowerCut,
        Self::Crash,
        Self::Stop,
        Self::DiskFull,
        Self::DiskFull,
        Self::FsyncFails,
        Self::SlowDisk,
        Self::Pause,
        Self::Reset,
        Self::StreamsStall,
        Self::Isolation,
        Self::Isolation,
        Self::Mute,
    ];

    fn on(self, node: usize, scenario: &Scenario, draw: &mut Draw) -> FaultKind {
        let others = (0..scenario.nodes.len()).filter(|other| *other != node).collect();
        match self {
            Self::PowerCut => FaultKind::Crash { node, power: true, moves: false },
            Self::Crash => FaultKind::Crash { node, power: false, moves: false },
            Self::Stop => FaultKind::Stop { node, moves: false },
            Self::DiskFull => FaultKind::DiskFull { node },
            Self::FsyncFails => FaultKind::FsyncFails { node, power: draw.chance(500) },
            Self::SlowDisk => FaultKind::SlowDisk { node, commit_ms: draw.between(50, 1_000) },
            Self::Pause => FaultKind::Pause { node },
            Self::Reset => FaultKind::Reset { node },
            Self::StreamsStall => FaultKind::StreamsStall { node },
            Self::Isolation => FaultKind::Partition { left: vec![node], right: others, one_way: false },
            Self::Mute => FaultKind::Partition { left: vec![node], right: others, one_way: true },
        }
    }
}

/// A hit of a mark, and what to do there.
#[derive(Clone, Copy, Debug)]
pub(super) struct Aim {
    pub(super) mark: &'static str,
    pub(super) sighting: Sighting,
    pub(super) strike: Strike,
}

/// When faults can begin. A swarm's setup has none.
pub(super) fn fault_period_ms(input: &Input) -> Range<u64> {
    let begins_ms = if input.is_swarm() { SET_UP_MS } else { 0 };
    begins_ms..input.scenario().quiet_at_ms
}

/// Makes one or two random changes. The result may be invalid.
pub(super) fn vary(input: &mut Input, aim: Aim, draw: &mut Draw) {
    match draw.index(20) {
        0..11 => strike_and_cut(input, aim, draw),
        11 | 12 => strike_peers(input, aim, draw),
        13..16 => request_at(input, aim.sighting, draw),
        16 | 17 => vary_fault(input, draw),
        _ => sizes::draw(input, draw),
    }
    if draw.chance(200) {
        vary_fault(input, draw);
    }
}

/// Adds a fault that begins at the mark. It waits for up to `patience_ms`. Returns when the fault ends.
pub(super) fn strike(input: &mut Input, aim: Aim, patience_ms: u64, draw: &mut Draw) -> u64 {
    let Aim { mark, sighting, strike } = aim;
    let kind = strike.on(sighting.node, input.scenario(), draw);
    let fault = new_fault(input.scenario(), sighting.at_ms, patience_ms + lasting_ms(draw), kind);

    let hit = (sighting.hit > 1).then_some(sighting.hit);
    let options = FaultOptions { at_mark: Some(mark.to_owned()), hit, ..FaultOptions::default() };
    input.tuning_mut().set_options(&fault, options);

    let ends_ms = fault.ends_at_ms().unwrap_or(fault.at_ms);
    input.scenario_mut().faults.push(fault);
    if let Some(swarm) = input.swarm_mut() {
        read_ledgers(swarm, sighting.node, ends_ms);
    }
    ends_ms
}

/// Reads a few ledgers just before a fault ends. It may have kept the machine in a state that is usually brief.
fn read_ledgers(swarm: &mut Swarm, node: usize, ends_ms: u64) {
    let writes =
        swarm.steps.iter().filter(|step| step.collection == LEDGERS && step.zone.is_none() && step.action.is_write());
    let ledgers: BTreeSet<Target> = writes.map(Step::target).collect();

    let at_ms = ends_ms.saturating_sub(READ_TAKES_MS).max(SET_UP_MS);
    swarm
        .steps
        .extend(ledgers.iter().take(LEDGERS_READ_MAX).map(|ledger| Step::new(at_ms, node, Verb::Read).on(ledger)));
    swarm.steps.sort_by_key(|step| step.at_ms);
}

/// Often ends the run soon after the new fault. That saves time, and later writes cannot cover up the damage.
fn strike_and_cut(input: &mut Input, aim: Aim, draw: &mut Draw) {
    let ends_ms = strike(input, aim, 0, draw);
    if draw.chance(500) {
        cut(input, ends_ms + draw.between(0, AFTERMATH_MS));
    }
}

/// Gives one or all of the other machines a fault at the time of the mark.
fn strike_peers(input: &mut Input, aim: Aim, draw: &mut Draw) {
    let mut peers: Vec<usize> = (0..input.scenario().nodes.len()).collect();
    peers.retain(|peer| *peer != aim.sighting.node);
    draw.shuffle(&mut peers);
    if draw.chance(600) {
        peers.truncate(1);
    }

    let for_ms = lasting_ms(draw);
    for peer in peers {
        let kind = aim.strike.on(peer, input.scenario(), draw);
        let fault = new_fault(input.scenario(), aim.sighting.at_ms, for_ms, kind);
        input.scenario_mut().faults.push(fault);
    }
}

/// Moves the next few requests to the machine and the time of the mark, so that they meet its state.
fn request_at(input: &mut Input, sighting: Sighting, draw: &mut Draw) {
    let count = *draw.pick(&[1, 2, 8]);
    if let Some(swarm) = input.swarm_mut() {
        let is_local = |node: usize| node == sighting.node;
        let later = swarm.steps.iter_mut().filter(|step| step.at_ms > sighting.at_ms && is_local(step.node));
        for step in later.filter(|step| !step.action.collections().is_empty()).take(count) {
            step.at_ms = sighting.at_ms;
        }
        swarm.steps.sort_by_key(|step| step.at_ms);
        return;
    }

    // Only level 1 can judge a write that keeps a server in its own cluster.
    if input.level() != Level::Engines && input.scenario().nodes[sighting.node].own_cluster {
        return;
    }

    let scenario = input.scenario_mut();
    let zone = &scenario.nodes[sighting.node].zone;
    let at_us = sighting.at_ms * 1_000;
    let later = scenario.operations.iter_mut().filter(|operation| operation.at_us > at_us);
    let movable = later.filter(|operation| operation.action != Action::Read && operation.target.is_held_in(zone));
    for operation in movable.take(count) {
        operation.node = sighting.node;
        operation.at_us = (at_us + 1_000).saturating_sub(draw.between(0, LEAD_MAX_US));
    }
    scenario.operations.sort_by_key(|operation| operation.at_us);
}

/// Drops, stretches or repeats one fault. The generators keep faults that lose data apart, so those stay as they are.
fn vary_fault(input: &mut Input, draw: &mut Draw) {
    let scenario = input.scenario_mut();
    let is_harmless = |fault: &Fault| !fault.may_lose_data() && !matches!(fault.kind, FaultKind::Evict { .. });
    let harmless: Vec<usize> = (0..scenario.faults.len()).filter(|at| is_harmless(&scenario.faults[*at])).collect();
    if harmless.is_empty() {
        return;
    }

    let index = *draw.pick(&harmless);
    let Fault { at_ms, for_ms, kind, .. } = scenario.faults[index].clone();
    let for_ms = for_ms.unwrap_or_default();
    match draw.index(3) {
        0 => drop(scenario.faults.remove(index)),
        1 => scenario.faults[index] = new_fault(scenario, at_ms, for_ms * draw.between(2, 6), kind),
        _ => {
            // Each occurrence meets the recovery from the one before.
            let mut again_ms = at_ms;
            for _ in 0..*draw.pick(&[1, 1, 5]) {
                again_ms += for_ms + lasting_ms(draw) / 4;
                if again_ms < scenario.quiet_at_ms {
                    scenario.faults.push(new_fault(scenario, again_ms, for_ms, kind.clone()));
                }
            }
        }
    }
}

/// Ends the faults and the requests at `quiet_at_ms`, unless they end earlier anyway.
fn cut(input: &mut Input, quiet_at_ms: u64) {
    let scenario = input.scenario_mut();
    let has_late_start = scenario.nodes.iter().any(|node| node.start_at_ms >= quiet_at_ms);
    let splits_repeats = scenario.faults.iter().any(|fault| fault.every_ms > 0);
    if quiet_at_ms >= scenario.quiet_at_ms || !scenario.core.is_empty() || has_late_start || splits_repeats {
        return;
    }

    scenario.quiet_at_ms = quiet_at_ms;
    scenario.operations.retain(|operation| operation.at_us < quiet_at_ms * 1_000);
    scenario.faults.retain(|fault| fault.at_ms < quiet_at_ms);
    for fault in &mut scenario.faults {
        fault.for_ms = fault.for_ms.map(|for_ms| for_ms.min(quiet_at_ms - fault.at_ms));
    }
    if let Some(swarm) = input.swarm_mut() {
        swarm.steps.retain(|step| step.at_ms <= quiet_at_ms);
    }
}

/// A fault that ends by `quiet_at_ms`.
fn new_fault(scenario: &Scenario, at_ms: u64, for_ms: u64, kind: FaultKind) -> Fault {
    Fault::new(at_ms, Some(for_ms.min(scenario.quiet_at_ms.saturating_sub(at_ms))), kind)
}

fn lasting_ms(draw: &mut Draw) -> u64 {
    let (least, most) = *draw.pick(&LASTING_MS);
    draw.between(least, most)
}
