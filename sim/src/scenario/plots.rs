//! Plots: correlated fault sequences that independent random faults rarely produce.

use super::{Action, Bounds, ClientSpec, Fault, FaultKind, NodeSpec};
use crate::draw::Draw;
use crate::scenario::SEEDS;

/// The share of seeds with each plot.
const DEGRADES_PER_MILLE: u64 = 200;
const CRASH_LOOP_PER_MILLE: u64 = 100;
const HALF_CUT_PER_MILLE: u64 = 60;
const UNHEARD_PER_MILLE: u64 = 60;
const NEARLY_FULL_PER_MILLE: u64 = 60;
const COPIED_PER_MILLE: u64 = 150;
const EVICTED_PER_MILLE: u64 = 120;
/// The shortest eviction and the time left after readmission, in `unit_ms`.
const EVICTED_MIN: u64 = 4;
const READMITTED: u64 = 20;
/// With fewer servers, too few peers remain to expose a duplicate.
const COPIED_AMONG: usize = 4;
/// The share of plots that cancel all overlapping and later faults.
const ALONE_PER_MILLE: u64 = 700;

/// The share of seeds with each [`Alone`] variant.
const ENDS_PER_MILLE: u64 = 120;
const DENIALS_MISSED_PER_MILLE: u64 = 60;
const NOTHING_PER_MILLE: u64 = 40;
const PUSHES_LOST_PER_MILLE: u64 = 40;
const DENIALS_MISSED_UP_TO: u64 = ENDS_PER_MILLE + DENIALS_MISSED_PER_MILLE;
const NOTHING_UP_TO: u64 = DENIALS_MISSED_UP_TO + NOTHING_PER_MILLE;
const PUSHES_LOST_UP_TO: u64 = NOTHING_UP_TO + PUSHES_LOST_PER_MILLE;
/// The shortest fault phase for an isolated plot.
const ALONE_MIN_MS: u64 = 30_000;
const ONE_EVERY_MS: u64 = 24_000;

const PARTED_PER_MILLE: u64 = 70;
/// Some servers must be known only through gossip.
const PARTED_AMONG: usize = SEEDS + 2;
/// Streams break after 30 s, and each reconnect takes 5 s plus backoff.
const PARTED_MIN_MS: u64 = 95_000;
/// The share of long partitions without a relay.
const PARTED_WHOLLY_PER_MILLE: u64 = 250;

/// The share of restart plots with a short member retention.
const FORGETS_PER_MILLE: u64 = 600;
const RETENTION_MIN_S: u64 = 6;
/// Long enough for a peer to restart, and so reset its timer, before the member expires.
const LONG_RETENTION_S: u64 = 52;
const LONG_GONE_MS: u64 = 110_000;
/// The share of restart plots in which a separately created server joins.
const JOINS_LATE_PER_MILLE: u64 = 300;

const REFILLS_PER_MILLE: u64 = 15;
const REFILL_MIN_MS: u64 = 14_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub(super) begin_ms: u64,
    pub(super) quiet_at_ms: u64,
    /// Roughly one probe cycle.
    pub(super) unit_ms: u64,
}

type Plot = fn(&mut Draw, &[NodeSpec], Times) -> Vec<Fault>;

/// A plot that runs alone on a healthy network, so that timing bounds apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Alone {
    /// Servers restart one by one.
    Ends,
    /// A partition of minutes.
    Partitioned,
    /// Servers miss refutations.
    RefutationsMissed,
    /// Steady writes without faults.
    Nothing,
    /// Steady writes while stalled streams overflow their queues.
    PushesLost,
}

pub(super) fn alone(seed: u64, partitioned: bool, times: Times) -> Option<Alone> {
    if partitioned {
        return Some(Alone::Partitioned);
    }
    if times.quiet_at_ms - times.begin_ms < ALONE_MIN_MS {
        return None;
    }
    match Draw::new(seed, "alone").between(0, 1_000) {
        0..ENDS_PER_MILLE => Some(Alone::Ends),
        ENDS_PER_MILLE..DENIALS_MISSED_UP_TO => Some(Alone::RefutationsMissed),
        DENIALS_MISSED_UP_TO..NOTHING_UP_TO => Some(Alone::Nothing),
        NOTHING_UP_TO..PUSHES_LOST_UP_TO => Some(Alone::PushesLost),
        _ => None,
    }
}

pub(super) fn steady(seed: u64, times: Times) -> ClientSpec {
    let mut draw = Draw::new(seed, "steady");
    ClientSpec {
        nodes: Vec::new(),
        from_ms: times.begin_ms,
        until_ms: None,
        every_ms: draw.between(150, 600),
        actions: vec![Action::Put, Action::Merge],
        zone: None,
        collection: "steady".to_owned(),
        keys: draw.between(5, 200),
        key_bytes: 0,
        replicas: 0,
    }
}

/// Briefly stalls one server's streams at a time.
pub(super) fn stalls(seed: u64, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "stalls");
    let mut faults = Vec::new();
    let mut at_ms = times.begin_ms + draw.between(1_000, 5_000);
    while at_ms + ONE_EVERY_MS <= times.quiet_at_ms {
        let lasting_ms = draw.between(500, 6_000);
        faults.push(Fault::new(at_ms, Some(lasting_ms), FaultKind::StreamsStall { node: draw.index(nodes.len()) }));
        at_ms += lasting_ms + draw.between(ONE_EVERY_MS, 2 * ONE_EVERY_MS);
    }
    faults
}

/// Stops one server at a time and lets the cluster settle in between.
pub(super) fn one_by_one(seed: u64, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "one by one");
    let Times { begin_ms, quiet_at_ms, .. } = times;
    let mut faults = Vec::new();
    let mut at_ms = begin_ms + draw.between(ONE_EVERY_MS, ONE_EVERY_MS + 5_000);
    while at_ms < quiet_at_ms {
        let node = draw.index(nodes.len());
        let moves = draw.chance(300);
        let kind = match draw.between(0, 4) {
            0 => FaultKind::Stop { node, moves },
            1 => FaultKind::Crash { node, power: false, moves },
            _ => FaultKind::Crash { node, power: true, moves },
        };
        let lasting_ms = *draw.pick(&[500, 3_000, ONE_EVERY_MS, 2 * ONE_EVERY_MS]);
        let is_last = at_ms + lasting_ms >= quiet_at_ms;
        faults.push(Fault::new(at_ms, (!is_last).then_some(lasting_ms), kind));
        at_ms += lasting_ms + draw.between(ONE_EVERY_MS, 2 * ONE_EVERY_MS);
    }
    faults
}

/// The cluster size, if this seed has a long partition.
pub(super) fn partitioned_among(seed: u64, count: Option<usize>) -> Option<usize> {
    let is_parted =
        count.is_none_or(|count| count >= PARTED_AMONG) && Draw::new(seed, "parted").chance(PARTED_PER_MILLE);
    is_parted.then(|| count.unwrap_or_else(|| PARTED_AMONG + Draw::new(seed, "parted among").index(3)))
}

/// A partition of minutes, usually with servers that reach both sides.
pub(super) fn partitioned(seed: u64, count: usize, times: Times) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "who is parted");
    let Times { begin_ms, quiet_at_ms, .. } = times;
    let mut left: Vec<usize> = (0..count).collect();
    draw.shuffle(&mut left);
    let mut right = left.split_off(1 + draw.index(2));
    if !draw.chance(PARTED_WHOLLY_PER_MILLE) {
        right.truncate(1 + draw.index(2));
    }
    let lasting_ms = draw.between(PARTED_MIN_MS, quiet_at_ms - begin_ms + 1);
    let kind = FaultKind::Partition { left, right, one_way: false };
    vec![Fault::new(quiet_at_ms - lasting_ms, Some(lasting_ms), kind)]
}

pub(super) fn refutations_missed(seed: u64, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "denials missed");
    let mut faults = Vec::new();
    let mut begin_ms = times.begin_ms;
    while begin_ms + ONE_EVERY_MS <= times.quiet_at_ms {
        let quiet_at_ms = begin_ms + ONE_EVERY_MS;
        faults.extend(unheard(&mut draw, nodes, Times { begin_ms, quiet_at_ms, ..times }));
        begin_ms = quiet_at_ms;
    }
    faults
}

/// Picks a short member retention. If time allows, one server expires just after another restarts.
pub(super) fn forget(seed: u64, nodes: &[NodeSpec], times: Times, faults: &mut Vec<Fault>) -> Option<u64> {
    let mut draw = Draw::new(seed, "retention");
    if !draw.chance(FORGETS_PER_MILLE) {
        return None;
    }
    let at_ms = times.begin_ms + ONE_EVERY_MS;
    if times.quiet_at_ms < at_ms + LONG_GONE_MS || nodes.len() < 3 {
        return Some(draw.between(RETENTION_MIN_S, 2 * RETENTION_MIN_S));
    }
    let gone = draw.index(nodes.len());
    let other = (gone + 1 + draw.index(nodes.len() - 1)) % nodes.len();
    let again_ms = at_ms + LONG_RETENTION_S * 1_000 - draw.between(0, 6_000);
    *faults = vec![
        Fault::new(at_ms, Some(LONG_GONE_MS), FaultKind::Crash { node: gone, power: draw.chance(500), moves: false }),
        Fault::new(again_ms, Some(500), FaultKind::Stop { node: other, moves: false }),
    ];
    Some(LONG_RETENTION_S)
}

pub(super) fn join_late(seed: u64, nodes: &mut [NodeSpec]) {
    let mut draw = Draw::new(seed, "joins late");
    if draw.chance(JOINS_LATE_PER_MILLE)
        && let Some(last) = nodes.last_mut()
    {
        (last.own_cluster, last.start_at_ms) = (true, draw.between(3_000, 12_000));
    }
}

/// Adds at most one plot.
pub(super) fn add(seed: u64, nodes: &[NodeSpec], times: Times, faults: &mut Vec<Fault>) {
    let mut draw = Draw::new(seed, "plots");
    let plots = [
        (DEGRADES_PER_MILLE, degrades as Plot),
        (CRASH_LOOP_PER_MILLE, crash_loop),
        (HALF_CUT_PER_MILLE, half_cut),
        (UNHEARD_PER_MILLE, unheard),
        (NEARLY_FULL_PER_MILLE, nearly_full),
        (COPIED_PER_MILLE, copied),
        (EVICTED_PER_MILLE, evicted),
    ];
    for (per_mille, plot) in plots {
        if !draw.chance(per_mille) {
            continue;
        }
        let plot = plot(&mut draw, nodes, times);
        let Some(begins_ms) = plot.iter().map(|fault| fault.at_ms).min() else { continue };
        if draw.chance(ALONE_PER_MILLE) {
            faults.retain(|fault| fault.ends_at_ms().is_some_and(|ends_ms| ends_ms <= begins_ms));
        }
        faults.retain(|fault| !plot.iter().any(|other| fault.contends_with(other)));
        faults.extend(plot);
        return;
    }
}

/// Whether this seed refills an empty server after a bulk load.
pub(super) fn refills(seed: u64, bounds: &Bounds, times: Times) -> bool {
    let long = times.quiet_at_ms - times.begin_ms >= REFILL_MIN_MS;
    Draw::new(seed, "refill").chance(REFILLS_PER_MILLE) && bounds.bulk().is_some() && long
}

/// Replaces a disk; the new one is intermittently full during the repair.
pub(super) fn refill(seed: u64, times: Times, faults: &mut Vec<Fault>) {
    let mut draw = Draw::new(seed, "refill");
    let node = 1;
    let at_ms = times.begin_ms + draw.between(3_000, 5_000);
    let every_ms = draw.between(150, 600);
    let nearly_full = Fault {
        at_ms: at_ms + 1_000,
        for_ms: Some(draw.between(5, 60)),
        every_ms,
        times: (times.quiet_at_ms - at_ms - 1_000) / every_ms,
        kind: FaultKind::DiskFull { node },
    };
    *faults = vec![Fault::new(at_ms, Some(500), FaultKind::DiskLost { node }), nearly_full];
}

/// A machine pauses or stops receiving, then dies permanently. A partitioned peer may miss its brief recovery.
fn degrades(draw: &mut Draw, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let count = nodes.len();
    let Times { begin_ms, quiet_at_ms, unit_ms } = times;
    let tenths = |draw: &mut Draw, from: u64, to: u64| draw.between(from, to) * unit_ms / 10;
    let is_deaf = draw.chance(400);
    let degraded_ms = if is_deaf { tenths(draw, 60, 200) } else { tenths(draw, 15, 90) };
    let healthy_ms = if is_deaf { 0 } else { tenths(draw, 3, 40) };
    let dies_ms = quiet_at_ms.saturating_sub(1 + tenths(draw, 0, 60));
    let Some(at_ms) = dies_ms.checked_sub(degraded_ms + healthy_ms).filter(|at_ms| *at_ms > begin_ms) else {
        return Vec::new();
    };
    let node = draw.index(count);
    let others: Vec<usize> = (0..count).filter(|other| *other != node).collect();
    let degradation = if is_deaf {
        FaultKind::Partition { left: others.clone(), right: vec![node], one_way: true }
    } else {
        FaultKind::Pause { node }
    };
    // A deaf server's death must be detectable only by timeout.
    let end = match draw.between(0, 10) {
        _ if is_deaf => FaultKind::Crash { node, power: true, moves: false },
        0 => FaultKind::Crash { node, power: false, moves: false },
        1..4 => FaultKind::Stop { node, moves: false },
        _ => FaultKind::Crash { node, power: true, moves: false },
    };
    let until_ms = if is_deaf { quiet_at_ms - at_ms } else { degraded_ms };
    let mut plot = vec![Fault::new(at_ms, Some(until_ms), degradation), Fault::new(dies_ms, None, end)];
    let back_ms = at_ms + degraded_ms;
    let lasting_ms = tenths(draw, 10, 160).min(quiet_at_ms - back_ms);
    if !is_deaf && draw.chance(500) && lasting_ms > 0 {
        let cut = *draw.pick(&others);
        let right = (0..count).filter(|other| *other != cut).collect();
        let kind = FaultKind::Partition { left: vec![cut], right, one_way: false };
        plot.push(Fault::new(back_ms - unit_ms / 4, Some(lasting_ms), kind));
    }
    plot
}

/// A crash loop, sometimes followed by a restore from backup.
fn crash_loop(draw: &mut Draw, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let count = nodes.len();
    let Times { begin_ms, quiet_at_ms, .. } = times;
    let every_ms = draw.between(600, 4_000);
    let for_ms = draw.between(50, every_ms.min(1_000));
    let room = quiet_at_ms.saturating_sub(begin_ms + for_ms) / every_ms;
    if room == 0 {
        return Vec::new();
    }
    let times = 1 + draw.between(0, room.min(8));
    let at_ms = draw.between(begin_ms, quiet_at_ms - for_ms - (times - 1) * every_ms);
    let node = draw.index(count);
    let kind = FaultKind::Crash { node, power: draw.chance(600), moves: false };
    let mut plot = vec![Fault { at_ms, for_ms: Some(for_ms), every_ms, times, kind }];
    // After a reset, peers have opened the server's streams.
    if draw.chance(400) {
        plot.push(Fault::new(at_ms - draw.between(300, 3_000).min(at_ms), Some(1), FaultKind::Reset { node }));
    }
    if draw.chance(400) {
        let restore = FaultKind::Restore { node, down_ms: draw.between(50, 1_000) };
        let ends_ms = (at_ms + (times - 1) * every_ms + for_ms + draw.between(100, 2_000)).min(quiet_at_ms);
        plot.push(Fault::new(at_ms, Some(ends_ms - at_ms), restore));
    }
    plot
}

/// A server restarts while partitioned from two of its peers.
fn half_cut(draw: &mut Draw, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let count = nodes.len();
    let Times { begin_ms, quiet_at_ms, unit_ms } = times;
    let down_ms = draw.between(800, 3_000);
    let cut_ms = draw.between(5, 25) * unit_ms;
    let Some(latest_ms) = quiet_at_ms.checked_sub(down_ms + cut_ms).filter(|latest_ms| *latest_ms > begin_ms) else {
        return Vec::new();
    };
    if count < 4 {
        return Vec::new();
    }
    let at_ms = draw.between(begin_ms, latest_ms);
    let mut order: Vec<usize> = (0..count).collect();
    draw.shuffle(&mut order);
    let (node, left) = (order[0], order[1..3].to_vec());
    let crash = FaultKind::Crash { node, power: false, moves: false };
    let cut = FaultKind::Partition { left, right: vec![node], one_way: false };
    // Time enough for the last refusal to arrive.
    let cut_at_ms = at_ms + down_ms - draw.between(500, down_ms);
    vec![Fault::new(at_ms, Some(down_ms), crash), Fault::new(cut_at_ms, Some(cut_ms), cut)]
}

/// A server with stalled streams is partitioned while a paused peer refutes a suspicion. Only a repeated datagram can
/// inform it.
fn unheard(draw: &mut Draw, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let count = nodes.len();
    let Times { begin_ms, quiet_at_ms, unit_ms } = times;
    let still_ms = draw.between(25, 70) * unit_ms / 10;
    let cut_ms = draw.between(5, 25) * unit_ms / 10;
    let stuck_ms = draw.between(10, 150) * unit_ms / 10;
    let before_ms = draw.between(0, 20) * unit_ms / 10;
    let whole_ms = before_ms + still_ms + cut_ms + stuck_ms;
    let Some(latest_ms) = quiet_at_ms.checked_sub(whole_ms).filter(|latest_ms| *latest_ms > begin_ms) else {
        return Vec::new();
    };
    let at_ms = draw.between(begin_ms, latest_ms);
    let mut order: Vec<usize> = (0..count).collect();
    draw.shuffle(&mut order);
    let (node, cut) = (order[0], order[1]);
    let right = (0..count).filter(|other| *other != cut).collect();
    let back_ms = at_ms + before_ms + still_ms;
    vec![
        Fault::new(at_ms, Some(whole_ms), FaultKind::StreamsStall { node: cut }),
        Fault::new(at_ms + before_ms, Some(still_ms), FaultKind::Pause { node }),
        Fault::new(
            back_ms - unit_ms / 10,
            Some(cut_ms),
            FaultKind::Partition { left: vec![cut], right, one_way: false },
        ),
    ]
}

/// A disk is intermittently full throughout the run.
fn nearly_full(draw: &mut Draw, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let count = nodes.len();
    let Times { begin_ms, quiet_at_ms, .. } = times;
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
fn evicted(draw: &mut Draw, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let Times { begin_ms, quiet_at_ms, unit_ms } = times;
    let most_ms = (quiet_at_ms - begin_ms).saturating_sub(READMITTED * unit_ms);
    if nodes.len() < 3 || most_ms < EVICTED_MIN * unit_ms {
        return Vec::new();
    }
    let lasting_ms = draw.between(EVICTED_MIN * unit_ms, most_ms + 1);
    let at_ms = draw.between(begin_ms, begin_ms + most_ms - lasting_ms + 1);
    let node = draw.index(nodes.len());
    let by = (node + 1 + draw.index(nodes.len() - 1)) % nodes.len();
    vec![Fault::new(at_ms, Some(lasting_ms), FaultKind::Evict { node, by })]
}

/// A duplicate process in the same zone. The two may start partitioned, and either may crash.
fn copied(draw: &mut Draw, nodes: &[NodeSpec], times: Times) -> Vec<Fault> {
    let Times { begin_ms, quiet_at_ms, unit_ms } = times;
    let count = nodes.len();
    let zone_of = |node: usize| nodes[node].zone.as_str();
    let pairs: Vec<(usize, usize)> = (0..count)
        .flat_map(|node| (0..count).map(move |to| (node, to)))
        .filter(|(node, to)| node != to && zone_of(*node) == zone_of(*to))
        .collect();
    let most_ms = (quiet_at_ms - begin_ms) * 9 / 10;
    let lasting_ms = if draw.chance(600) { most_ms } else { most_ms.min(draw.between(10, 100) * unit_ms / 10) };
    if count < COPIED_AMONG || pairs.is_empty() {
        return Vec::new();
    }
    let at_ms = draw.between(begin_ms, quiet_at_ms - lasting_ms);
    let (node, to) = *draw.pick(&pairs);
    let mut plot = vec![Fault::new(at_ms, Some(lasting_ms), FaultKind::Clone { node, to })];
    if draw.chance(200) {
        let right = (0..count).filter(|other| *other != to).collect();
        let kind = FaultKind::Partition { left: vec![to], right, one_way: false };
        plot.push(Fault::new(at_ms, Some(1 + draw.between(0, lasting_ms / 2)), kind));
    }
    if draw.chance(200) {
        let after_ms = draw.between(0, lasting_ms);
        let node = if draw.chance(500) { node } else { to };
        let kind = FaultKind::Crash { node, power: draw.chance(500), moves: false };
        plot.push(Fault::new(at_ms + after_ms, Some(1 + draw.between(0, lasting_ms - after_ms)), kind));
    }
    plot
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plots_end_in_time_and_each_comes_up() {
        let nodes: Vec<NodeSpec> = (0..6).map(|index| NodeSpec::new(&format!("n{index}"), "gb")).collect();
        let times = Times { begin_ms: 3_000, quiet_at_ms: 120_000, unit_ms: 1_000 };
        let plot = |seed| {
            let mut faults = Vec::new();
            add(seed, &nodes, times, &mut faults);
            faults
        };
        let faults: Vec<Fault> = (0..500).flat_map(plot).collect();
        for fault in &faults {
            assert!(fault.ends_at_ms().unwrap_or(fault.at_ms) <= times.quiet_at_ms, "{fault:?}");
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
