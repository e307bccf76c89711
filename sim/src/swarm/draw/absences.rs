//! Absences: what operators do to machines that stay away for longer than the retention.

use std::ops::Range;

use serde::Serialize;

use super::faults::isolation;
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind};
use crate::swarm::scenario::{SET_UP_MS, Step, Swarm, Verb};

/// An absence lasts longer than the retention and the five rounds of a purge.
const AWAY_MS: Range<u64> = 6_000..9_000;
/// The time between two actions of the operator.
const PAUSE_MS: u64 = 1_500;
/// How long a machine runs after a return. It suffices to delete most short-lived documents and to purge them.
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
    /// The machines that are away.
    pub(super) absent: Vec<usize>,
    pub(super) away_ms: Range<u64>,
    /// The periods between a return and the next restore of the same disk.
    pub(super) returned: Vec<Range<u64>>,
    /// When the partition and the operator's steps are over.
    pub(super) ends_ms: u64,
}

impl Episode {
    fn new(absent: Vec<usize>, away_ms: Range<u64>) -> Self {
        Self { absent, ends_ms: away_ms.end, away_ms, returned: Vec::new() }
    }
}

/// Draws an absence for this number of servers, and of machines in all.
pub(super) fn absence(draw: &mut Draw, servers: usize, machines: usize) -> Absence {
    let server = draw.index(servers);
    let away_ms = draw.between(AWAY_MS.start, AWAY_MS.end);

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

/// Adds a random absence, in place of the evictions and of the faults that lose data.
pub(super) fn add_one(swarm: &mut Swarm, draw: &mut Draw) {
    let absence = match absence(draw, swarm.servers().count(), swarm.machines().end) {
        Absence::Partitioned { machine, for_ms, restores } => {
            Absence::Partitioned { machine, for_ms, restores: restores.min(1) }
        }
        // A scenario with grants may not restore the cluster.
        Absence::ClusterRestored { .. } if swarm.settings.grants => return,
        other @ (Absence::Replaced { .. } | Absence::ClusterRestored { .. }) => other,
    };

    swarm.scenario.faults.retain(|fault| !fault.may_lose_data() && !matches!(fault.kind, FaultKind::Evict { .. }));
    add(swarm, &absence, SET_UP_MS + draw.between(1_000, 8_000));
}

/// Adds the faults and the operator's steps of an absence that begins at `at_ms`.
pub(super) fn add(swarm: &mut Swarm, absence: &Absence, at_ms: u64) -> Episode {
    match *absence {
        Absence::Replaced { ref servers, backup_of, isolated_ms } => {
            add_replacement(swarm, at_ms, servers, backup_of, isolated_ms)
        }
        Absence::Partitioned { machine, for_ms, restores } => add_partition(swarm, at_ms, machine, for_ms, restores),
        Absence::ClusterRestored { backup_of, backup_age_ms, loses_tokens } => {
            let mut episode = add_cluster_restore(swarm, at_ms..at_ms + backup_age_ms, backup_of);
            if loses_tokens {
                add_reconnects(swarm, &mut episode);
            }
            episode
        }
    }
}

fn add_replacement(
    swarm: &mut Swarm,
    at_ms: u64,
    servers: &[usize],
    backup_of: Option<usize>,
    isolated_ms: u64,
) -> Episode {
    if let Some(source) = backup_of {
        swarm.steps.push(Step::new(at_ms, source, Verb::BackUp));
    }

    let replaced_ms = at_ms + PAUSE_MS;
    let verb = if backup_of.is_some() { Verb::RestoreServer } else { Verb::Replace };
    swarm.steps.extend(servers.iter().map(|server| Step::new(replaced_ms, *server, verb)));

    let right = swarm.servers().filter(|server| !servers.contains(server)).collect();
    let partition = FaultKind::Partition { left: servers.to_vec(), right, one_way: false };
    swarm.scenario.faults.push(Fault::new(replaced_ms, Some(isolated_ms), partition));
    Episode::new(servers.to_vec(), replaced_ms..replaced_ms + isolated_ms)
}

fn add_partition(swarm: &mut Swarm, at_ms: u64, machine: usize, for_ms: u64, restores: usize) -> Episode {
    swarm.scenario.faults.push(Fault::new(at_ms, Some(for_ms), isolation(swarm, machine)));
    if !swarm.is_leaf(machine) {
        swarm.steps.push(Step::new(at_ms + 100, machine, Verb::ForceLeave));
    }

    // The copy holds the late edits, so each restore brings them back once more.
    let mut returns_ms = at_ms + for_ms;
    swarm.steps.push(Step::new(returns_ms - 100, machine, Verb::CopyDisk));

    let mut episode = Episode::new(vec![machine], at_ms..returns_ms);
    for _ in 0..restores {
        let restored_ms = returns_ms + RETURNED_MS;
        swarm.steps.push(Step::new(restored_ms, machine, Verb::RestoreDisk));
        episode.returned.push(returns_ms..restored_ms);
        episode.ends_ms = restored_ms;
        returns_ms = restored_ms + PAUSE_MS;
    }
    episode
}

/// Backs a server up at the start of the period, and restores the cluster from that backup at its end.
fn add_cluster_restore(swarm: &mut Swarm, period_ms: Range<u64>, backup_of: usize) -> Episode {
    swarm.steps.push(Step::new(period_ms.start, backup_of, Verb::BackUp));
    swarm.steps.push(Step::new(period_ms.end, backup_of, Verb::RestoreCluster));
    Episode::new(Vec::new(), period_ms)
}

/// Gives each leaf a token that the backup lacks, and another one after the restore.
fn add_reconnects(swarm: &mut Swarm, episode: &mut Episode) {
    let after_backup_ms = episode.away_ms.start + PAUSE_MS;
    let after_restore_ms = episode.away_ms.end + 4 * PAUSE_MS;
    for leaf in swarm.leaves().collect::<Vec<_>>() {
        swarm.steps.push(Step::new(after_backup_ms, leaf, Verb::Reconnect));
        swarm.steps.push(Step::new(after_restore_ms, leaf, Verb::Reconnect));
        episode.ends_ms = after_restore_ms;
    }
}
