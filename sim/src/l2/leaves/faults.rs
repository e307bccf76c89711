//! The machines and faults of a seed.

use std::ops::Range;

use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind, LinkSpec, Scenario};

pub(in crate::l2) const SERVERS: Range<usize> = 0..3;
pub(in crate::l2) const LEAVES: Range<usize> = 3..6;
/// This leaf is offline throughout the calm period.
pub(super) const AWAY: usize = 3;

pub(in crate::l2) const LEAVES_START_MS: u64 = 3_000;
const FAULTS_BEGIN_MS: u64 = 9_000;
/// The servers have recovered from their faults.
pub(in crate::l2) const CALM_MS: Range<u64> = 30_000..45_000;
const RECOVERY_MS: u64 = 6_000;

const MACHINES: &str = "
    quiet_at_ms = 55000
    hasty = true
    nodes = [
        { name = 'n0', zone = 'gb' }, { name = 'n1', zone = 'gb' }, { name = 'n2', zone = 'us' },
        { name = 'n3', zone = 'home' }, { name = 'n4', zone = 'train' }, { name = 'n5', zone = 'home' },
    ]
";

/// The network and faults of a seed. Its last three nodes are the leaves.
#[must_use]
pub fn scenario(seed: u64) -> Scenario {
    let mut scenario = Scenario { seed, ..Scenario::from_toml(MACHINES).expect("it is valid") };
    let (draw, end_ms) = (&mut Draw::new(seed, "leaf faults"), scenario.quiet_at_ms);
    if seed % 4 != 3 {
        scenario.bounds.history_ms = Some(*draw.pick(&[2_000, 4_000]));
        scenario.bounds.versions = Some(*draw.pick(&[1, 2, 5]));
    }
    scenario.network.links =
        ["gb", "us"].map(|zone| LinkSpec { loss_per_mille: 20, ..LinkSpec::new("train", zone, 300_000) }).into();
    let faults = &mut scenario.faults;
    for may_restore in [true, false] {
        let kind = server_fault(draw, may_restore);
        faults.push(within(draw, FAULTS_BEGIN_MS..CALM_MS.start - RECOVERY_MS, kind));
    }
    let kind = server_fault(draw, false);
    faults.push(within(draw, CALM_MS.end..end_ms, kind));

    let leaves_at_ms = draw.between(FAULTS_BEGIN_MS, CALM_MS.start);
    faults.push(Fault::new(leaves_at_ms, Some(CALM_MS.end - leaves_at_ms), offline(AWAY)));
    for node in LEAVES {
        scenario.nodes[node].start_at_ms = LEAVES_START_MS;
        let mut at_ms = FAULTS_BEGIN_MS + draw.between(0, 8_000);
        while at_ms < end_ms {
            let for_ms = draw.between(200, 6_000).min(end_ms - at_ms);
            faults.extend(leaf_fault(draw, node).into_iter().map(|kind| Fault::new(at_ms, Some(for_ms), kind)));
            at_ms += for_ms + draw.between(1_000, 14_000);
        }
        if draw.chance(300) {
            faults.push(within(draw, FAULTS_BEGIN_MS..end_ms, FaultKind::Restore { node, down_ms: 200 }));
        }
        if draw.chance(300) {
            // Only a failover lets this leaf converge.
            let kind = FaultKind::Partition { left: vec![node], right: vec![origin(node)], one_way: false };
            faults.push(Fault::new(draw.between(FAULTS_BEGIN_MS, end_ms), None, kind));
        }
    }
    faults.sort_by_key(|fault| fault.at_ms);
    scenario
}

/// The server in a leaf's configuration.
pub(in crate::l2) fn origin(leaf: usize) -> usize {
    leaf - LEAVES.start
}

fn server_fault(draw: &mut Draw, may_restore: bool) -> FaultKind {
    let node = draw.index(SERVERS.end);
    let right = SERVERS.filter(|other| *other != node).collect();
    match draw.index(3 + usize::from(may_restore)) {
        0 => FaultKind::Crash { node, power: draw.chance(500), moves: false },
        1 => FaultKind::Stop { node, moves: false },
        2 => FaultKind::Partition { left: vec![node], right, one_way: false },
        _ => FaultKind::Restore { node, down_ms: 200 },
    }
}

fn leaf_fault(draw: &mut Draw, node: usize) -> Vec<FaultKind> {
    match draw.index(8) {
        0 | 1 => vec![offline(node)],
        // Sleep: connections die silently, and the wall clock jumps ahead at the end. turmoil cannot stop timers.
        2 => vec![offline(node), FaultKind::HalfOpen { node }, FaultKind::Clock { node, offset_s: -3_600 }],
        3 => vec![FaultKind::Reset { node }],
        4 => vec![FaultKind::Crash { node, power: true, moves: true }],
        5 => vec![FaultKind::CrashAtStorage { node, operation: draw.between(1, 20), power: draw.chance(500) }],
        6 => vec![FaultKind::DiskFull { node }],
        _ => vec![FaultKind::Stop { node, moves: false }],
    }
}

fn offline(leaf: usize) -> FaultKind {
    FaultKind::Partition { left: vec![leaf], right: SERVERS.collect(), one_way: false }
}

fn within(draw: &mut Draw, period_ms: Range<u64>, kind: FaultKind) -> Fault {
    let middle_ms = period_ms.start.midpoint(period_ms.end);
    let at_ms = draw.between(period_ms.start, middle_ms);
    Fault::new(at_ms, Some(draw.between(middle_ms, period_ms.end) - at_ms), kind)
}
