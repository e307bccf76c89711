//! The absences of a seed.

use serde::Serialize;

use super::{MACHINES, SERVERS};
use crate::draw::Draw;

const ABSENCES: usize = 3;
/// Longer than the retention and the five rounds of a purge.
const AWAY_MS: (u64, u64) = (6_000, 9_000);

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

/// The absences of a seed, in order.
#[must_use]
pub fn absences(seed: u64) -> Vec<Absence> {
    let draw = &mut Draw::new(seed, "absences");
    (0..ABSENCES).map(|_| absence(draw)).collect()
}

fn absence(draw: &mut Draw) -> Absence {
    let (server, away_ms) = (draw.index(SERVERS.end), draw.between(AWAY_MS.0, AWAY_MS.1));
    match draw.index(6) {
        0 | 1 => {
            let is_pair = draw.chance(200);
            let backup_of = draw.chance(500).then(|| draw.index(SERVERS.end));
            // Two empty servers of three would found a new cluster.
            let second = (is_pair && backup_of.is_some()).then_some((server + 1) % SERVERS.end);
            Absence::Replaced { servers: [server].into_iter().chain(second).collect(), backup_of, isolated_ms: away_ms }
        }
        2..=4 => Absence::Partitioned { machine: draw.index(MACHINES.end), for_ms: away_ms, restores: draw.index(3) },
        _ => Absence::ClusterRestored { backup_of: server, backup_age_ms: away_ms, loses_tokens: draw.chance(500) },
    }
}
