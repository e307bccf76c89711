//! Absences: what operators do to machines that stay away for longer than the retention.

use std::ops::Range;

use serde::Serialize;

use super::faults::isolation;
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::scenario::{SET_UP_MS, Step, Swarm, Verb};

/// Longer than the retention and the five rounds of a purge.
const AWAY_MS: (u64, u64) = (6_000, 9_000);
/// Between two actions.
const PAUSE_MS: u64 = 1_500;
/// After a return, long enough to delete most jobs and to purge them.
const RETURNED_MS: u64 = 9_000;

/// A fault that outlasts the retention. Machines 0 to 2 are servers, and 3 and 4 are leaves.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Absence {
    /// Servers are destroyed. Their replacements start partitioned from the cluster.
    Replaced {
        /// The machine numbers of the destroyed servers.
        servers: Vec<usize>,
        /// They start from this server's backup, as with `--same-cluster`, or else empty.
        backup_of: Option<usize>,
        /// How long the replacements stay partitioned.
        isolated_ms: u64,
    },
    /// A machine is partitioned, and force-left if it is a server. It then returns with late edits.
    Partitioned {
        /// The number of the server or leaf.
        machine: usize,
        /// How long the partition lasts.
        for_ms: u64,
        /// How often the machine returns again, from a copy of the disk that it first returned with.
        restores: usize,
    },
    /// All servers are replaced by a new cluster from one server's backup, while the leaves keep running.
    ClusterRestored {
        /// The server whose backup starts the new cluster.
        backup_of: usize,
        /// How long the old cluster keeps running after the backup.
        backup_age_ms: u64,
        /// The leaves got their tokens after the backup.
        loses_tokens: bool,
    },
}

/// When an absence takes place.
pub(super) struct Episode {
    /// The machines that are away, and when.
    pub(super) away: (Vec<usize>, Range<u64>),
    /// The periods before each second return.
    pub(super) returned: Vec<Range<u64>>,
    pub(super) ends_ms: u64,
}

pub(super) fn absence(draw: &mut Draw, servers: usize, machines: usize) -> Absence {
    let (server, away_ms) = (draw.index(servers), draw.between(AWAY_MS.0, AWAY_MS.1));
    match draw.index(6) {
        0 | 1 => {
            let is_pair = draw.chance(200) && servers > 2;
            let backup_of = draw.chance(500).then(|| draw.index(servers));
            // Two empty servers of three would found a new cluster.
            let second = (is_pair && backup_of.is_some()).then_some((server + 1) % servers);
            Absence::Replaced { servers: [server].into_iter().chain(second).collect(), backup_of, isolated_ms: away_ms }
        }
        2..=4 => Absence::Partitioned { machine: draw.index(machines), for_ms: away_ms, restores: draw.index(3) },
        _ => Absence::ClusterRestored { backup_of: server, backup_age_ms: away_ms, loses_tokens: draw.chance(500) },
    }
}

/// Adds an absence in place of the faults that take a disk away.
pub(super) fn add_one(swarm: &mut Swarm, draw: &mut Draw) {
    let absence = match absence(draw, swarm.servers().count(), swarm.machines().end) {
        Absence::Partitioned { machine, for_ms, restores } => {
            Absence::Partitioned { machine, for_ms, restores: restores.min(1) }
        }
        Absence::ClusterRestored { .. } if swarm.settings.grants => return,
        other @ (Absence::Replaced { .. } | Absence::ClusterRestored { .. }) => other,
    };
    swarm.stage.faults.retain(|fault| !fault.takes_disk_away() && !matches!(fault.kind, FaultKind::Evict { .. }));
    add(swarm, &absence, SET_UP_MS + draw.between(1_000, 8_000));
}

pub(super) fn add(swarm: &mut Swarm, absence: &Absence, at_ms: u64) -> Episode {
    let (mut steps, mut returned) = (Vec::new(), Vec::new());
    let (machines, period_ms) = match *absence {
        Absence::Replaced { ref servers, backup_of, isolated_ms } => {
            let verb = if backup_of.is_some() { Verb::RestoreServer } else { Verb::Replace };
            steps.extend(backup_of.map(|source| Step::new(at_ms, source, Verb::BackUp)));
            steps.extend(servers.iter().map(|server| Step::new(at_ms + PAUSE_MS, *server, verb)));
            let right = swarm.servers().filter(|server| !servers.contains(server)).collect();
            let partition = FaultKind::Partition { left: servers.clone(), right, one_way: false };
            swarm.stage.faults.push(Fault::new(at_ms + PAUSE_MS, Some(isolated_ms), partition));
            (servers.clone(), at_ms + PAUSE_MS..at_ms + PAUSE_MS + isolated_ms)
        }
        Absence::Partitioned { machine, for_ms, restores } => {
            swarm.stage.faults.push(Fault::new(at_ms, Some(for_ms), isolation(swarm, machine)));
            steps.extend((!swarm.is_leaf(machine)).then(|| Step::new(at_ms + 100, machine, Verb::ForceLeave)));
            steps.push(Step::new(at_ms + for_ms - 100, machine, Verb::CopyDisk));
            for begins_ms in (0..).map(|turn| at_ms + for_ms + turn * (RETURNED_MS + PAUSE_MS)).take(restores) {
                returned.push(begins_ms..begins_ms + RETURNED_MS);
                steps.push(Step::new(begins_ms + RETURNED_MS, machine, Verb::RestoreDisk));
            }
            (vec![machine], at_ms..at_ms + for_ms)
        }
        Absence::ClusterRestored { backup_of, backup_age_ms, loses_tokens } => {
            let restored_ms = at_ms + backup_age_ms;
            steps.push(Step::new(at_ms, backup_of, Verb::BackUp));
            steps.push(Step::new(restored_ms, backup_of, Verb::RestoreCluster));
            for leaf in swarm.leaves().filter(|_| loses_tokens) {
                steps.extend(
                    [at_ms + PAUSE_MS, restored_ms + 4 * PAUSE_MS].map(|at| Step::new(at, leaf, Verb::Reconnect)),
                );
            }
            (Vec::new(), at_ms..restored_ms)
        }
    };
    let ends_ms = steps.iter().map(|step| step.at_ms).fold(period_ms.end, u64::max);
    swarm.steps.extend(steps);
    Episode { away: (machines, period_ms), returned, ends_ms }
}
