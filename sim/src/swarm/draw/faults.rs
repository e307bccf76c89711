//! Draws the faults. They know nothing of the requests. Chances are per mille.

use std::ops::Range;

use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind, Packets};
use crate::swarm::scenario::{SET_UP_MS, Swarm};

const FAULTS_MAX: u64 = 5;
const BRIEF_MS: Range<u64> = 200..2_000;
/// A long fault leaves time for a force-leave, a trim and a purge.
pub(super) const LONG_MS: Range<u64> = 5_000..14_000;
/// How long a machine is down while its disk is restored.
const DOWN_MS: u64 = 200;
/// How long a machine can take to catch up after a fault.
pub(super) const CATCH_UP_MS: u64 = 6_000;

/// Draws the faults of a mixed scenario.
pub(super) fn faults(swarm: &Swarm) -> Vec<Fault> {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm faults");
    let mut faults = Vec::new();
    for _ in 0..draw.between(1, FAULTS_MAX + 1) {
        add_fault(&mut faults, draw, swarm);
    }

    // Only beyond a full mesh can a live server be out of touch with another one.
    let servers = swarm.servers().count();
    if servers > swarm.scenario.bounds.full_mesh && draw.chance(600) {
        let for_ms = draw.between(LONG_MS.start, LONG_MS.end);
        let node = draw.index(servers);
        let at_ms = draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - for_ms);
        faults.push(Fault::new(at_ms, Some(for_ms), FaultKind::StreamsStall { node }));
    }
    faults
}

/// Pauses one or two machines in a quarter of the seeds.
pub(super) fn add_pauses(swarm: &mut Swarm) {
    let draw = &mut Draw::new(swarm.scenario.seed, "swarm pauses");
    if !draw.chance(250) {
        return;
    }

    for _ in 0..draw.between(1, 3) {
        let lengths_ms = if draw.chance(500) { LONG_MS } else { BRIEF_MS };
        let for_ms = draw.between(lengths_ms.start, lengths_ms.end);
        let at_ms = draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - for_ms);
        let fault = Fault::new(at_ms, Some(for_ms), FaultKind::Pause { node: draw.index(swarm.machines().end) });
        if is_compatible(&swarm.scenario.faults, &fault) {
            swarm.scenario.faults.push(fault);
        }
    }
}

/// Adds a random fault if it is compatible with the others, and often a second one that hinders the recovery.
fn add_fault(faults: &mut Vec<Fault>, draw: &mut Draw, swarm: &Swarm) {
    let lengths_ms = if draw.chance(700) { LONG_MS } else { BRIEF_MS };
    let for_ms = draw.between(lengths_ms.start, lengths_ms.end);
    let at_ms = draw.between(SET_UP_MS, swarm.scenario.quiet_at_ms - for_ms);
    let node = draw.index(swarm.machines().end);
    let fault = Fault::new(at_ms, Some(for_ms), kind(draw, swarm, node));
    if !is_compatible(faults, &fault) {
        return;
    }

    let ends_ms = at_ms + for_ms;
    let remaining_ms = swarm.scenario.quiet_at_ms - ends_ms;

    // An old disk does most harm if it takes writes before it meets the cluster.
    if fault.may_lose_data() && draw.chance(600) {
        let alone_ms = draw.between(1_000, 6_000).min(remaining_ms);
        faults.push(Fault::new(ends_ms, Some(alone_ms), isolation(swarm, node)));
    }

    // On a slow link, requests can meet a machine that is catching up.
    if matches!(fault.kind, FaultKind::Partition { .. }) && draw.chance(400) {
        let lag = Fault::new(ends_ms, Some(CATCH_UP_MS.min(remaining_ms)), FaultKind::Lag { node, extra_ms: 300 });
        if is_compatible(faults, &lag) {
            faults.push(lag);
        }
    }

    faults.push(fault);
}

/// Draws a kind of fault. The width of each range is its weight.
fn kind(draw: &mut Draw, swarm: &Swarm, node: usize) -> FaultKind {
    match draw.index(27) {
        0..4 => isolation(swarm, node),
        4 | 5 => split(draw, swarm),
        6..10 => FaultKind::Restore { node, down_ms: DOWN_MS },
        10 => FaultKind::DiskLost { node },
        11 | 12 => FaultKind::Crash { node, power: draw.chance(500), moves: false },
        13 => FaultKind::Stop { node, moves: false },
        14 => FaultKind::CrashAtStorage { node, operation: draw.between(1, 20), power: draw.chance(500) },
        15 => FaultKind::StreamsStall { node },
        16 if draw.chance(500) => FaultKind::Reset { node },
        16 => FaultKind::HalfOpen { node },
        17 => FaultKind::Loss(Packets::everywhere(*draw.pick(&[20, 200]))),
        18 => FaultKind::Lag { node, extra_ms: draw.between(100, 600) },
        19 => FaultKind::Clock { node, offset_s: *draw.pick(&[40, 3_600, -3_600, 31_536_000]) },
        20 => FaultKind::DiskFull { node },
        21 => FaultKind::SlowDisk { node, commit_ms: draw.between(50, 400) },
        22 => FaultKind::FsyncFails { node, power: draw.chance(500) },
        23 => FaultKind::BitRot { node, bits: *draw.pick(&[1, 4, 64]) },
        _ => rare_kind(draw, swarm, node),
    }
}

fn rare_kind(draw: &mut Draw, swarm: &Swarm, node: usize) -> FaultKind {
    let left = vec![node];
    let right = swarm.machines().filter(|other| *other != node).collect::<Vec<_>>();
    let other = *draw.pick(&right);
    let has_leaves = swarm.has_leaves();
    let is_same_zone = swarm.scenario.nodes[node].zone == swarm.scenario.nodes[other].zone;

    match draw.index(14) {
        0 => FaultKind::DatagramsBlocked { left, right },
        1 => FaultKind::Gray { left, right, one_way: draw.chance(500), extra_ms: 200, loss_per_mille: 300 },
        2 => FaultKind::Duplicate(Packets::everywhere(200)),
        3 => FaultKind::Reorder(Packets::everywhere(200)),
        4 => FaultKind::Corrupt(Packets::everywhere(50)),
        5 => FaultKind::Throttle { node, bytes_per_s: 20_000, queue_bytes: 20_000 },
        6 => FaultKind::Mtu { node, bytes: 600 },
        7 => FaultKind::SlowReader { node, bytes_per_s: 5_000 },
        8 => FaultKind::ReadFails { node },
        9 => FaultKind::MisdirectedWrite { node },
        10 => FaultKind::Crash { node, power: true, moves: true },
        11 if !has_leaves => FaultKind::Evict { node, by: other },
        12 if !has_leaves && is_same_zone => FaultKind::Clone { node, to: other },
        _ => FaultKind::Partition { left, right, one_way: true },
    }
}

/// A partition between one machine and all others.
pub(super) fn isolation(swarm: &Swarm, node: usize) -> FaultKind {
    let right = swarm.machines().filter(|other| *other != node).collect();
    FaultKind::Partition { left: vec![node], right, one_way: false }
}

/// A partition between two random groups of machines.
fn split(draw: &mut Draw, swarm: &Swarm) -> FaultKind {
    let mut left: Vec<usize> = swarm.machines().collect();
    draw.shuffle(&mut left);
    let right = left.split_off(1 + draw.index(left.len() - 1));
    FaultKind::Partition { left, right, one_way: false }
}

/// Whether a scenario with the `earlier` faults can also have this one.
pub(super) fn is_compatible(earlier: &[Fault], fault: &Fault) -> bool {
    !earlier.iter().any(|other| are_incompatible(other, fault))
}

fn are_incompatible(one: &Fault, other: &Fault) -> bool {
    // Several new servers could found a cluster of their own.
    if destroys_disk(one) && destroys_disk(other) {
        return true;
    }

    // A machine has one copy of its disk at a time.
    let shares_disk = one.may_lose_data() && other.may_lose_data() && one.kind.nodes() == other.kind.nodes();
    let overlaps = lasts_until(one, other.at_ms) && lasts_until(other, one.at_ms);
    one.contends_with(other) || other.contends_with(one) || (shares_disk && overlaps)
}

/// Whether the fault damages or replaces a disk. A restore only rolls it back.
fn destroys_disk(fault: &Fault) -> bool {
    fault.kind.damages().is_some() || (fault.may_lose_data() && !matches!(fault.kind, FaultKind::Restore { .. }))
}

/// Whether the fault and the restart after it end at `at_ms` or later.
fn lasts_until(fault: &Fault, at_ms: u64) -> bool {
    fault.ends_at_ms().is_some_and(|ends_ms| at_ms <= ends_ms + DOWN_MS)
}
