//! *Plots*, or scripted sequences of faults, that test how fast the cluster reacts.
//!
//! The checkers' timing bounds hold only while nothing else is wrong. Each of these plots therefore replaces all other
//! faults, and runs on a network without loss.

use super::{FaultPhase, draw_other, missed_refutation};
use crate::draw::Draw;
use crate::scenario::{Action, Bounds, ClientSpec, Fault, FaultKind, NodeSpec, SEEDS, Scenario};

/// The share of seeds with each [`TimedPlot`].
const RESTARTS_PER_MILLE: u64 = 120;
const REFUTATIONS_MISSED_PER_MILLE: u64 = 60;
const NO_FAULTS_PER_MILLE: u64 = 40;
const PUSHES_LOST_PER_MILLE: u64 = 40;
const REFUTATIONS_MISSED_UP_TO: u64 = RESTARTS_PER_MILLE + REFUTATIONS_MISSED_PER_MILLE;
const NO_FAULTS_UP_TO: u64 = REFUTATIONS_MISSED_UP_TO + NO_FAULTS_PER_MILLE;
const PUSHES_LOST_UP_TO: u64 = NO_FAULTS_UP_TO + PUSHES_LOST_PER_MILLE;
/// The shortest fault phase that has a timed plot.
const PHASE_MIN_MS: u64 = 30_000;
/// The time that the cluster gets to settle between two faults.
const SETTLE_MS: u64 = 24_000;

/// The share of seeds with a long partition.
const PARTITION_PER_MILLE: u64 = 70;
/// A long partition needs more servers than the seed servers, so that some are known only through gossip.
const PARTITION_NODES_MIN: usize = SEEDS + 2;
/// Streams break after 30 s, and each reconnect takes 5 s plus backoff.
const PARTITION_MIN_MS: u64 = 95_000;
/// The share of long partitions without a relay.
const TOTAL_PARTITION_PER_MILLE: u64 = 250;

/// The share of restart plots with a short member retention.
const SHORT_RETENTION_PER_MILLE: u64 = 600;
const RETENTION_MIN_S: u64 = 6;
/// Long enough for a peer to restart, and so reset its timer, before the member expires.
const LONG_RETENTION_S: u64 = 52;
const LONG_GONE_MS: u64 = 110_000;
/// The share of restart plots in which a separately created server joins.
const JOINS_LATE_PER_MILLE: u64 = 300;

/// A plot that runs alone on a healthy network, so that timing bounds apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TimedPlot {
    /// Servers restart one by one.
    Restarts,
    /// A partition of minutes.
    LongPartition,
    /// Servers miss refutations.
    RefutationsMissed,
    /// Steady writes without faults.
    NoFaults,
    /// Steady writes while stalled streams overflow their queues.
    PushesLost,
}

impl TimedPlot {
    /// Draws one of the plots that suit any cluster. Most seeds have none.
    pub(super) fn choose(seed: u64, phase: FaultPhase) -> Option<Self> {
        if phase.quiet_at_ms - phase.begin_ms < PHASE_MIN_MS {
            return None;
        }
        match Draw::new(seed, "alone").between(0, 1_000) {
            0..RESTARTS_PER_MILLE => Some(Self::Restarts),
            RESTARTS_PER_MILLE..REFUTATIONS_MISSED_UP_TO => Some(Self::RefutationsMissed),
            REFUTATIONS_MISSED_UP_TO..NO_FAULTS_UP_TO => Some(Self::NoFaults),
            NO_FAULTS_UP_TO..PUSHES_LOST_UP_TO => Some(Self::PushesLost),
            _ => None,
        }
    }

    /// Replaces the scenario's faults with those of the plot, and removes the settings that void timing bounds.
    pub(super) fn apply(self, scenario: &mut Scenario, phase: FaultPhase) {
        let seed = scenario.seed;
        scenario.network.remove_noise();
        for node in &mut scenario.nodes {
            node.remove_noise();
        }

        match self {
            Self::Restarts => {
                scenario.faults = restarts(seed, &scenario.nodes, phase);
                if let Some(retention_s) = maybe_expire_members(seed, &scenario.nodes, phase, &mut scenario.faults) {
                    scenario.bounds.retention_s = retention_s;
                }
                maybe_join_late(seed, &mut scenario.nodes);
            }
            Self::LongPartition => {
                scenario.faults = long_partition(seed, scenario.nodes.len(), phase);
                scenario.bounds = Bounds::default();
            }
            Self::RefutationsMissed => scenario.faults = refutations_missed(seed, &scenario.nodes, phase),
            Self::NoFaults => {
                scenario.clients.push(steady_client(seed, phase));
                scenario.faults.clear();
                scenario.bounds = Bounds::default();
            }
            Self::PushesLost => {
                scenario.clients.push(steady_client(seed, phase));
                scenario.faults = stalls(seed, &scenario.nodes, phase);
                scenario.bounds = Bounds::with_narrow_queues();
            }
        }
    }
}

/// A client that writes to all servers throughout the fault phase.
fn steady_client(seed: u64, phase: FaultPhase) -> ClientSpec {
    let mut draw = Draw::new(seed, "steady");
    ClientSpec {
        nodes: Vec::new(),
        from_ms: phase.begin_ms,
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
fn stalls(seed: u64, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "stalls");
    let mut faults = Vec::new();
    let mut at_ms = phase.begin_ms + draw.between(1_000, 5_000);
    while at_ms + SETTLE_MS <= phase.quiet_at_ms {
        let lasting_ms = draw.between(500, 6_000);
        faults.push(Fault::new(at_ms, Some(lasting_ms), FaultKind::StreamsStall { node: draw.index(nodes.len()) }));
        at_ms += lasting_ms + draw.between(SETTLE_MS, 2 * SETTLE_MS);
    }
    faults
}

/// Stops one server at a time and lets the cluster settle in between.
fn restarts(seed: u64, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "one by one");
    let FaultPhase { begin_ms, quiet_at_ms, .. } = phase;
    let mut faults = Vec::new();
    let mut at_ms = begin_ms + draw.between(SETTLE_MS, SETTLE_MS + 5_000);
    while at_ms < quiet_at_ms {
        let node = draw.index(nodes.len());
        let moves = draw.chance(300);
        let kind = match draw.between(0, 4) {
            0 => FaultKind::Stop { node, moves },
            1 => FaultKind::Crash { node, power: false, moves },
            _ => FaultKind::Crash { node, power: true, moves },
        };

        // A server that cannot restart within the fault phase stays down.
        let lasting_ms = *draw.pick(&[500, 3_000, SETTLE_MS, 2 * SETTLE_MS]);
        let is_last = at_ms + lasting_ms >= quiet_at_ms;
        faults.push(Fault::new(at_ms, (!is_last).then_some(lasting_ms), kind));
        at_ms += lasting_ms + draw.between(SETTLE_MS, 2 * SETTLE_MS);
    }
    faults
}

/// Whether this seed has a long partition. `count` is the size of the cluster, if that is already fixed.
pub(crate) fn has_long_partition(seed: u64, count: Option<usize>) -> bool {
    count.is_none_or(|count| count >= PARTITION_NODES_MIN) && Draw::new(seed, "parted").chance(PARTITION_PER_MILLE)
}

/// Draws a cluster size that suits a long partition.
pub(crate) fn long_partition_nodes(seed: u64) -> usize {
    PARTITION_NODES_MIN + Draw::new(seed, "parted among").index(3)
}

/// A partition of minutes, usually with servers that reach both sides.
fn long_partition(seed: u64, count: usize, phase: FaultPhase) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "who is parted");
    let FaultPhase { begin_ms, quiet_at_ms, .. } = phase;
    let mut left: Vec<usize> = (0..count).collect();
    draw.shuffle(&mut left);
    let mut right = left.split_off(1 + draw.index(2));
    if !draw.chance(TOTAL_PARTITION_PER_MILLE) {
        right.truncate(1 + draw.index(2));
    }

    let lasting_ms = draw.between(PARTITION_MIN_MS, quiet_at_ms - begin_ms + 1);
    let kind = FaultKind::Partition { left, right, one_way: false };
    vec![Fault::new(quiet_at_ms - lasting_ms, Some(lasting_ms), kind)]
}

/// Repeats [`missed_refutation`] for as long as the fault phase lasts.
fn refutations_missed(seed: u64, nodes: &[NodeSpec], phase: FaultPhase) -> Vec<Fault> {
    let mut draw = Draw::new(seed, "denials missed");
    let mut faults = Vec::new();
    let mut begin_ms = phase.begin_ms;
    while begin_ms + SETTLE_MS <= phase.quiet_at_ms {
        let quiet_at_ms = begin_ms + SETTLE_MS;
        faults.extend(missed_refutation(&mut draw, nodes, FaultPhase { begin_ms, quiet_at_ms, ..phase }));
        begin_ms = quiet_at_ms;
    }
    faults
}

/// Sometimes returns a short member retention, in seconds. If time allows, it also replaces `faults`, so that a crashed
/// member expires just after another server has restarted.
fn maybe_expire_members(seed: u64, nodes: &[NodeSpec], phase: FaultPhase, faults: &mut Vec<Fault>) -> Option<u64> {
    let mut draw = Draw::new(seed, "retention");
    if !draw.chance(SHORT_RETENTION_PER_MILLE) {
        return None;
    }

    let at_ms = phase.begin_ms + SETTLE_MS;
    if phase.quiet_at_ms < at_ms + LONG_GONE_MS || nodes.len() < 3 {
        return Some(draw.between(RETENTION_MIN_S, 2 * RETENTION_MIN_S));
    }

    let gone = draw.index(nodes.len());
    let other = draw_other(&mut draw, gone, nodes.len());
    let restart_ms = at_ms + LONG_RETENTION_S * 1_000 - draw.between(0, 6_000);
    *faults = vec![
        Fault::new(at_ms, Some(LONG_GONE_MS), FaultKind::Crash { node: gone, power: draw.chance(500), moves: false }),
        Fault::new(restart_ms, Some(500), FaultKind::Stop { node: other, moves: false }),
    ];
    Some(LONG_RETENTION_S)
}

/// Sometimes makes the last server start late, as a separate cluster.
fn maybe_join_late(seed: u64, nodes: &mut [NodeSpec]) {
    let mut draw = Draw::new(seed, "joins late");
    if draw.chance(JOINS_LATE_PER_MILLE)
        && let Some(last) = nodes.last_mut()
    {
        last.own_cluster = true;
        last.start_at_ms = draw.between(3_000, 12_000);
    }
}
