//! Plots: correlated fault sequences that independent random faults rarely produce.
//!
//! A generated scenario has at most one. For example, [`crash_loop`] crashes one server repeatedly, and may then
//! restore a backup from its first crash. `chance(n)` is true `n` times in a thousand.

mod timed;

use std::ops::Range;

use self::timed::TimedPlot;
pub(super) use self::timed::{has_long_partition, long_partition_nodes};
use super::{Bounds, Fault, FaultKind, NodeSpec, Scenario};
use crate::draw::Draw;

/// The share of seeds with each plot.
const DEGRADES_PER_MILLE: u64 = 200;
const CRASH_LOOP_PER_MILLE: u64 = 100;
const PARTITIONED_RESTART_PER_MILLE: u64 = 60;
const MISSED_REFUTATION_PER_MILLE: u64 = 60;
const NEARLY_FULL_PER_MILLE: u64 = 60;
const CLONED_PER_MILLE: u64 = 150;
const EVICTED_PER_MILLE: u64 = 120;
/// The shortest eviction, in [`FaultPhase::unit_ms`].
const EVICTED_MIN_UNITS: u64 = 4;
/// The time that a readmitted server gets to rejoin, in the same unit.
const REJOIN_UNITS: u64 = 20;
/// With fewer servers, too few peers remain to expose a duplicate.
const CLONED_NODES_MIN: usize = 4;
/// The share of plots that cancel all overlapping and later faults.
const CANCELS_OTHERS_PER_MILLE: u64 = 700;

/// The share of seeds with a [`Plot::Refill`].
const REFILLS_PER_MILLE: u64 = 15;
/// The shortest fault phase that has a refill.
const REFILL_MIN_MS: u64 = 14_000;

/// The part of a run in which faults occur.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultPhase {
    pub(super) begin_ms: u64,
    pub(super) quiet_at_ms: u64,
    /// Roughly one probe cycle.
    pub(super) unit_ms: u64,
}

impl FaultPhase {
    /// Draws a duration from a range that is given in tenths of [`Self::unit_ms`].
    fn draw_ms(self, draw: &mut Draw, tenths: Range<u64>) -> u64 {
        draw.between(tenths.start, tenths.end) * self.unit_ms / 10
    }

    /// Draws the start of a plot that takes `lasting_ms`. Returns `None` if the phase is too short for it.
    fn draw_start_ms(self, draw: &mut Draw, lasting_ms: u64) -> Option<u64> {
        let latest_ms = self.quiet_at_ms.saturating_sub(lasting_ms);
        if latest_ms <= self.begin_ms {
            return None;
        }
        Some(draw.between(self.begin_ms, latest_ms))
    }
}

/// The kind of plot that a seed has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Plot {
    /// The plot replaces all other faults, so that timing bounds apply.
    Timed(TimedPlot),
    /// A server loses its disk after a bulk load, and must fetch everything again.
    Refill,
    /// A plot may be added to the independent faults.
    Added,
}

impl Plot {
    /// Draws the kind of plot. The caller decides on a long partition beforehand, with [`has_long_partition`].
    pub(super) fn choose(scenario: &Scenario, has_long_partition: bool, phase: FaultPhase) -> Self {
        if has_long_partition {
            return Self::Timed(TimedPlot::LongPartition);
        }
        // A `hasty` scenario has faster membership timers.
        if !scenario.hasty
            && let Some(plot) = TimedPlot::choose(scenario.seed, phase)
        {
            return Self::Timed(plot);
        }
        if has_refill(scenario.seed, &scenario.bounds, phase) { Self::Refill } else { Self::Added }
    }

    /// Writes the plot into a scenario that already has its independent faults.
    pub(super) fn apply(self, scenario: &mut Scenario, phase: FaultPhase) {
        match self {
            Self::Timed(plot) => plot.apply(scenario, phase),
            Self::Refill => refill(scenario.seed, phase, &mut scenario.faults),
            Self::Added => add(scenario.seed, &scenario.nodes, phase, &mut scenario.faults),
        }
    }
}

/// Draws the faults of one plot. It returns none if the cluster is too small or the fault phase too short.
type DrawPlot = fn(&mut Draw, &[NodeSpec], FaultPhase) -> Vec<Fault>;

/// Adds at most one plot to the independent `faults`.
fn add(seed: u64, nodes: &[NodeSpec], phase: FaultPhase, faults: &mut Vec<Fault>) {
    let mut draw = Draw::new(seed, "plots");
    let plots = [
        (DEGRADES_PER_MILLE, degrades as DrawPlot),
        (CRASH_LOOP_PER_MILLE, crash_loop),
        (PARTITIONED_RESTART_PER_MILLE, partitioned_restart),
        (MISSED_REFUTATION_PER_MILLE, missed_refutation),
        (NEARLY_FULL_PER_MILLE, nearly_full),
        (CLONED_PER_MILLE, cloned),
        (EVICTED_PER_MILLE, evicted),
    ];

    for (per_mille, draw_plot) in plots {
        if !draw.chance(per_mille) {
            continue;
        }
        let plot = draw_plot(&mut draw, nodes, phase);
        let Some(begins_ms) = plot.iter().map(|fault| fault.at_ms).min() else { continue };

        if draw.chance(CANCELS_OTHERS_PER_MILLE) {
            faults.retain(|fault| fault.ends_at_ms().is_some_and(|ends_ms| ends_ms <= begins_ms));
        }
        faults.retain(|fault| !plot.iter().any(|other| fault.contends_with(other)));
        faults.extend(plot);
        return;
    }
}

/// Whether this seed refills an empty server after a bulk load.
fn has_refill(seed: u64, bounds: &Bounds, phase: FaultPhase) -> bool {
    let is_long_enough = phase.quiet_at_ms - phase.begin_ms >= REFILL_MIN_MS;
    Draw::new(seed, "refill").chance(REFILLS_PER_MILLE) && bounds.large_load_documents().is_some() && is_long_enough
}

/// Replaces a disk; the new one is intermittently full during the repair.
fn refill(seed: u64, phase: FaultPhase, faults: &mut Vec<Fault>) {
    let mut draw = Draw::new(seed, "refill");
    let node = 1;
    let at_ms = phase.begin_ms + draw.between(3_000, 5_000);
    let every_ms = draw.between(150, 600);
    let nearly_full = Fault {
        at_ms: at_ms + 1_000,
        for_ms: Some(draw.between(5, 60)),
        every_ms,
        times: (phase.quiet_at_ms - at_ms - 1_000) / every_ms,
        kind: FaultKind::DiskFull { node },
    };
    *faults = vec![Fault::new(at_ms, Some(500), FaultKind::DiskLost { node }), nearly_full];
}

/// A machine pauses or goes deaf, which means that it receives nothing. Then it dies permanently.
fn degrades(draw: &mut Draw, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let FaultPhase { begin_ms, quiet_at_ms, unit_ms } = phase;
    let is_deaf = draw.chance(400);
    let degraded_ms = phase.draw_ms(draw, if is_deaf { 60..200 } else { 15..90 });
    let healthy_ms = if is_deaf { 0 } else { phase.draw_ms(draw, 3..40) };
    let dies_ms = quiet_at_ms.saturating_sub(1 + phase.draw_ms(draw, 0..60));
    let at_ms = dies_ms.saturating_sub(degraded_ms + healthy_ms);
    if at_ms <= begin_ms {
        return Vec::new();
    }

    let node = draw.index(nodes.len());
    let others: Vec<usize> = (0..nodes.len()).filter(|other| *other != node).collect();
    let degradation = if is_deaf {
        let kind = FaultKind::Partition { left: others.clone(), right: vec![node], one_way: true };
        Fault::new(at_ms, Some(quiet_at_ms - at_ms), kind)
    } else {
        Fault::new(at_ms, Some(degraded_ms), FaultKind::Pause { node })
    };
    let death = match draw.between(0, 10) {
        // A deaf server's death must be detectable only by timeout.
        _ if is_deaf => FaultKind::Crash { node, power: true, moves: false },
        0 => FaultKind::Crash { node, power: false, moves: false },
        1..4 => FaultKind::Stop { node, moves: false },
        _ => FaultKind::Crash { node, power: true, moves: false },
    };
    let mut plot = vec![degradation, Fault::new(dies_ms, None, death)];

    // A peer may be partitioned just before the pause ends, so that it misses the brief recovery.
    let resumes_ms = at_ms + degraded_ms;
    let partition_ms = phase.draw_ms(draw, 10..160).min(quiet_at_ms - resumes_ms);
    if !is_deaf && draw.chance(500) && partition_ms > 0 {
        let peer = *draw.pick(&others);
        plot.push(Fault::new(resumes_ms - unit_ms / 4, Some(partition_ms), isolate(peer, nodes.len())));
    }
    plot
}

/// A crash loop, sometimes followed by a restore from backup.
fn crash_loop(draw: &mut Draw, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let count = nodes.len();
    let FaultPhase { begin_ms, quiet_at_ms, .. } = phase;
    let every_ms = draw.between(600, 4_000);
    let for_ms = draw.between(50, every_ms.min(1_000));
    let times_max = quiet_at_ms.saturating_sub(begin_ms + for_ms) / every_ms;
    if times_max == 0 {
        return Vec::new();
    }

    let times = 1 + draw.between(0, times_max.min(8));
    let at_ms = draw.between(begin_ms, quiet_at_ms - for_ms - (times - 1) * every_ms);
    let node = draw.index(count);
    let kind = FaultKind::Crash { node, power: draw.chance(600), moves: false };
    let mut plot = vec![Fault { at_ms, for_ms: Some(for_ms), every_ms, times, kind }];

    // A reset shortly before the first crash lets the peers open the server's streams.
    if draw.chance(400) {
        plot.push(Fault::new(at_ms - draw.between(300, 3_000).min(at_ms), Some(1), FaultKind::Reset { node }));
    }

    // The backup is taken at the first crash, and restored after the last.
    if draw.chance(400) {
        let restore = FaultKind::Restore { node, down_ms: draw.between(50, 1_000) };
        let ends_ms = (at_ms + (times - 1) * every_ms + for_ms + draw.between(100, 2_000)).min(quiet_at_ms);
        plot.push(Fault::new(at_ms, Some(ends_ms - at_ms), restore));
    }
    plot
}

/// A server restarts while partitioned from two of its peers.
fn partitioned_restart(draw: &mut Draw, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let down_ms = draw.between(800, 3_000);
    let partition_ms = draw.between(5, 25) * phase.unit_ms;
    if nodes.len() < 4 {
        return Vec::new();
    }
    let Some(at_ms) = phase.draw_start_ms(draw, down_ms + partition_ms) else { return Vec::new() };

    let mut order: Vec<usize> = (0..nodes.len()).collect();
    draw.shuffle(&mut order);
    let node = order[0];
    let crash = FaultKind::Crash { node, power: false, moves: false };
    let partition = FaultKind::Partition { left: order[1..3].to_vec(), right: vec![node], one_way: false };

    // The partition begins at least 500 ms before the restart, which lets the last refusal of a connection arrive.
    let partition_at_ms = at_ms + down_ms - draw.between(500, down_ms);
    vec![Fault::new(at_ms, Some(down_ms), crash), Fault::new(partition_at_ms, Some(partition_ms), partition)]
}

/// A server with stalled streams is partitioned while a paused peer refutes a suspicion. Only a repeated datagram can
/// inform it.
fn missed_refutation(draw: &mut Draw, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let pause_ms = phase.draw_ms(draw, 25..70);
    let partition_ms = phase.draw_ms(draw, 5..25);
    let stall_after_ms = phase.draw_ms(draw, 10..150);
    let stall_before_ms = phase.draw_ms(draw, 0..20);
    let stall_ms = stall_before_ms + pause_ms + partition_ms + stall_after_ms;
    let Some(at_ms) = phase.draw_start_ms(draw, stall_ms) else { return Vec::new() };

    let mut order: Vec<usize> = (0..nodes.len()).collect();
    draw.shuffle(&mut order);
    let suspect = order[0];
    let observer = order[1];

    let resumes_ms = at_ms + stall_before_ms + pause_ms;
    vec![
        Fault::new(at_ms, Some(stall_ms), FaultKind::StreamsStall { node: observer }),
        Fault::new(at_ms + stall_before_ms, Some(pause_ms), FaultKind::Pause { node: suspect }),
        Fault::new(resumes_ms - phase.unit_ms / 10, Some(partition_ms), isolate(observer, nodes.len())),
    ]
}

/// A disk is intermittently full throughout the run.
fn nearly_full(draw: &mut Draw, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let count = nodes.len();
    let FaultPhase { begin_ms, quiet_at_ms, .. } = phase;
    let node = draw.index(count);
    let every_ms = draw.between(100, 800);
    let for_ms = draw.between(5, every_ms / 2);
    let times = (quiet_at_ms - begin_ms) / every_ms;
    if times == 0 {
        return Vec::new();
    }
    vec![Fault { at_ms: begin_ms, for_ms: Some(for_ms), every_ms, times, kind: FaultKind::DiskFull { node } }]
}

/// An eviction, with enough time to rejoin after readmission.
fn evicted(draw: &mut Draw, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let FaultPhase { begin_ms, quiet_at_ms, unit_ms } = phase;
    let lasting_max_ms = (quiet_at_ms - begin_ms).saturating_sub(REJOIN_UNITS * unit_ms);
    if nodes.len() < 3 || lasting_max_ms < EVICTED_MIN_UNITS * unit_ms {
        return Vec::new();
    }

    let lasting_ms = draw.between(EVICTED_MIN_UNITS * unit_ms, lasting_max_ms + 1);
    let at_ms = draw.between(begin_ms, begin_ms + lasting_max_ms - lasting_ms + 1);
    let node = draw.index(nodes.len());
    let by = draw_other(draw, node, nodes.len());
    vec![Fault::new(at_ms, Some(lasting_ms), FaultKind::Evict { node, by })]
}

/// A copy of a server runs on another machine of its zone. The two may start partitioned, and either may crash.
fn cloned(draw: &mut Draw, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let FaultPhase { begin_ms, quiet_at_ms, .. } = phase;
    let count = nodes.len();
    let pairs: Vec<(usize, usize)> = (0..count)
        .flat_map(|node| (0..count).map(move |to| (node, to)))
        .filter(|(node, to)| node != to && nodes[*node].zone == nodes[*to].zone)
        .collect();
    let lasting_max_ms = (quiet_at_ms - begin_ms) * 9 / 10;
    let lasting_ms = if draw.chance(600) { lasting_max_ms } else { lasting_max_ms.min(phase.draw_ms(draw, 10..100)) };
    if count < CLONED_NODES_MIN || pairs.is_empty() {
        return Vec::new();
    }

    let at_ms = draw.between(begin_ms, quiet_at_ms - lasting_ms);
    let (node, to) = *draw.pick(&pairs);
    let mut plot = vec![Fault::new(at_ms, Some(lasting_ms), FaultKind::Clone { node, to })];

    if draw.chance(200) {
        plot.push(Fault::new(at_ms, Some(1 + draw.between(0, lasting_ms / 2)), isolate(to, count)));
    }
    if draw.chance(200) {
        let after_ms = draw.between(0, lasting_ms);
        let node = if draw.chance(500) { node } else { to };
        let kind = FaultKind::Crash { node, power: draw.chance(500), moves: false };
        plot.push(Fault::new(at_ms + after_ms, Some(1 + draw.between(0, lasting_ms - after_ms)), kind));
    }
    plot
}

/// A partition between `node` and all others of `count` servers.
pub(super) fn isolate(node: usize, count: usize) -> FaultKind {
    let right = (0..count).filter(|other| *other != node).collect();
    FaultKind::Partition { left: vec![node], right, one_way: false }
}

/// Draws one of `count` servers, but not `node`.
fn draw_other(draw: &mut Draw, node: usize, count: usize) -> usize {
    (node + 1 + draw.index(count - 1)) % count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plots_end_in_time_and_each_comes_up() {
        let nodes: Vec<NodeSpec> = (0..6).map(|index| NodeSpec::new(&format!("n{index}"), "gb")).collect();
        let phase = FaultPhase { begin_ms: 3_000, quiet_at_ms: 120_000, unit_ms: 1_000 };
        let plot = |seed| {
            let mut faults = Vec::new();
            add(seed, &nodes, phase, &mut faults);
            faults
        };
        let faults: Vec<Fault> = (0..500).flat_map(plot).collect();
        for fault in &faults {
            assert!(fault.ends_at_ms().unwrap_or(fault.at_ms) <= phase.quiet_at_ms, "{fault:?}");
            assert!(fault.every_ms == 0 || fault.for_ms.is_some_and(|lasting| lasting <= fault.every_ms), "{fault:?}");
        }
        let has = |wanted: fn(&Fault) -> bool| faults.iter().any(wanted);
        assert!(has(|fault| matches!(fault.kind, FaultKind::Partition { one_way: true, .. })), "a server is deaf");
        assert!(has(|fault| matches!(fault.kind, FaultKind::Stop { .. }) && fault.for_ms.is_none()), "a server leaves");
        assert!(
            has(|fault| matches!(fault.kind, FaultKind::Crash { .. }) && fault.times > 1),
            "a server crashes again"
        );
        assert!(has(|fault| matches!(fault.kind, FaultKind::Restore { .. })), "a server is restored");
        assert!(has(|fault| matches!(fault.kind, FaultKind::StreamsStall { .. })), "a server does not hear a denial");
        assert!(has(|fault| matches!(fault.kind, FaultKind::Clone { .. })), "a server is duplicated");
        assert!(has(|fault| matches!(fault.kind, FaultKind::Evict { .. })), "a server is evicted");
        assert!(has(|fault| matches!(fault.kind, FaultKind::DiskFull { .. })), "a disk is full to the brim");
    }
}
