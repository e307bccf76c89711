//! The faults that a scenario can inject.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::is_default;

/// The supervisor's restart delay.
pub(crate) const RESTART_AFTER: Duration = Duration::from_millis(500);

/// A scheduled fault.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The start of the first occurrence, counted from the start of the run.
    pub at_ms: u64,
    /// `None` if permanent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_ms: Option<u64>,
    /// The repeat interval; zero for once.
    #[serde(default, skip_serializing_if = "is_default")]
    pub every_ms: u64,
    /// Total occurrences of a repeating fault.
    #[serde(default, skip_serializing_if = "is_default")]
    pub times: u64,
    /// What goes wrong, and where.
    #[serde(flatten)]
    pub kind: FaultKind,
}

/// The effect of a fault. Servers are indices into the scenario's `nodes`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum FaultKind {
    /// Blocks `left` to `right`, and the reverse unless `one_way`.
    Partition {
        /// The servers on one side.
        left: Vec<usize>,
        /// The servers on the other side. Servers in neither list reach both sides.
        right: Vec<usize>,
        /// Lets `right` still send to `left`.
        #[serde(default)]
        one_way: bool,
    },
    /// Blocks UDP only.
    DatagramsBlocked {
        /// The servers on one side.
        left: Vec<usize>,
        /// The servers on the other side. Both directions are blocked.
        right: Vec<usize>,
    },
    /// A slow, lossy link.
    Gray {
        /// The servers on one side.
        left: Vec<usize>,
        /// The servers on the other side.
        right: Vec<usize>,
        /// Affects only `left` to `right`.
        #[serde(default)]
        one_way: bool,
        /// Added to the latency.
        extra_ms: u64,
        /// The share of packets that are lost.
        loss_per_mille: u64,
    },
    /// Drops datagrams, and delays streams by retransmissions.
    Loss(Packets),
    /// Delivers datagrams twice.
    Duplicate(Packets),
    /// Delays datagrams, so that later ones overtake them.
    Reorder(Packets),
    /// Flips a bit in datagrams. Requires `sealed`.
    Corrupt(Packets),
    /// Delays all packets to and from a server.
    Lag {
        /// The affected server.
        node: usize,
        /// Added to the latency in each direction.
        extra_ms: u64,
    },
    /// Limits a server's send rate; datagrams that overflow the queue are dropped.
    Throttle {
        /// The index of the affected server.
        node: usize,
        /// The rate of the uplink.
        bytes_per_s: u64,
        /// How much may wait for the uplink.
        queue_bytes: u64,
    },
    /// Drops a server's datagrams above this size.
    Mtu {
        /// The affected server.
        node: usize,
        /// The largest payload that passes.
        bytes: usize,
    },
    /// Resets all streams of a server.
    Reset {
        /// The index of the affected server.
        node: usize,
    },
    /// A middlebox drops a server's streams without notifying either end.
    HalfOpen {
        /// The index of the affected server.
        node: usize,
    },
    /// Stalls a server's streams; datagrams pass.
    StreamsStall {
        /// The index of the affected server.
        node: usize,
    },
    /// Limits the read rate of each stream.
    SlowReader {
        /// The server that reads slowly.
        node: usize,
        /// The rate for each of its streams.
        bytes_per_s: u64,
    },
    /// Kills the process and restarts it when the fault ends.
    Crash {
        /// The server that crashes.
        node: usize,
        /// A power cut: unsynced data is lost and connections time out.
        #[serde(default)]
        power: bool,
        /// Restarts at a new address.
        #[serde(default)]
        moves: bool,
    },
    /// Crashes when a commit is requested, or just before its completion is reported.
    CrashAtStorage {
        /// The server that crashes.
        node: usize,
        /// Which storage operation after the fault starts, counted from 1.
        operation: u64,
        /// Whether the machine also loses power, and with it unsynced data.
        #[serde(default)]
        power: bool,
    },
    /// A graceful leave and restart.
    Stop {
        /// The server that stops.
        node: usize,
        /// Restarts at a new address.
        #[serde(default)]
        moves: bool,
    },
    /// Takes a backup at the start. At the end, cuts power and restarts from the backup.
    Restore {
        /// The server that is backed up and restored.
        node: usize,
        /// The time between the power cut and the restart.
        down_ms: u64,
    },
    /// Destroys the machine. At the end, an empty server takes its name and address.
    DiskLost {
        /// The index of the affected server.
        node: usize,
    },
    /// Runs a copy of `node`'s data folder and key on `to`, which gets its own folder back at the end.
    Clone {
        /// The server that is copied.
        node: usize,
        /// The machine that runs the copy.
        to: usize,
    },
    /// Evicts a server and readmits it at the end.
    Evict {
        /// The server that is evicted.
        node: usize,
        /// The server that takes the request; if it is down, the first running one.
        by: usize,
    },
    /// Suspends the process.
    Pause {
        /// The server that is suspended.
        node: usize,
    },
    /// Adds processing time to every event.
    SlowCpu {
        /// The server that is slowed.
        node: usize,
        /// The time that each event takes.
        event_us: u64,
    },
    /// Shifts the wall clock.
    Clock {
        /// The index of the affected server.
        node: usize,
        /// Added at the start of the fault, and subtracted at its end.
        offset_s: i64,
    },
    /// A sync fails, leaving data readable but not durable. The process restarts.
    FsyncFails {
        /// The index of the affected server.
        node: usize,
        /// Whether the machine loses power at the end.
        #[serde(default)]
        power: bool,
    },
    /// Reads from the disk fail.
    ReadFails {
        /// The index of the affected server.
        node: usize,
    },
    /// The disk refuses commits for lack of space.
    DiskFull {
        /// The index of the affected server.
        node: usize,
    },
    /// Commits take longer.
    SlowDisk {
        /// The index of the affected server.
        node: usize,
        /// Added to the time of each commit.
        commit_ms: u64,
    },
    /// Cuts power and flips bits in the files. Level 2 only.
    BitRot {
        /// The index of the affected server.
        node: usize,
        /// How many bits are flipped.
        bits: u64,
    },
    /// A write lands at the wrong offset; power is cut at the end. Level 2 only.
    MisdirectedWrite {
        /// The index of the affected server.
        node: usize,
    },
}

/// The packets that a fault affects.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Packets {
    /// The share of packets that are affected.
    pub per_mille: u64,
    /// Leave both sides empty for all links.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left: Vec<usize>,
    /// The servers on the other side from `left`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub right: Vec<usize>,
    /// Affects only `left` to `right`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub one_way: bool,
}

impl Packets {
    /// That share of the packets on all links.
    #[must_use]
    pub fn everywhere(per_mille: u64) -> Self {
        Self { per_mille, left: Vec::new(), right: Vec::new(), one_way: false }
    }

    /// Whether no sides are given, so that all links are affected.
    #[must_use]
    pub fn is_everywhere(&self) -> bool {
        self.left.is_empty() && self.right.is_empty()
    }
}

impl Fault {
    /// A fault that occurs once.
    #[must_use]
    pub fn new(at_ms: u64, for_ms: Option<u64>, kind: FaultKind) -> Self {
        Self { at_ms, for_ms, every_ms: 0, times: 0, kind }
    }

    /// The end of the last occurrence.
    #[must_use]
    pub fn ends_at_ms(&self) -> Option<u64> {
        self.for_ms.map(|lasting| self.last_start_ms().saturating_add(lasting))
    }

    /// Whether stored data may become permanently unavailable.
    #[must_use]
    pub(crate) fn may_lose_data(&self) -> bool {
        let is_lost = matches!(
            self.kind,
            FaultKind::Restore { .. }
                | FaultKind::DiskLost { .. }
                | FaultKind::Clone { .. }
                | FaultKind::BitRot { .. }
                | FaultKind::MisdirectedWrite { .. }
        );
        is_lost || self.for_ms.is_none()
    }

    /// Whether a clone overlaps another fault that replaces the same disk.
    #[must_use]
    pub(crate) fn contends_with(&self, other: &Self) -> bool {
        if !self.is_clone() && !other.is_clone() {
            return false;
        }
        self.replaces_disk() && other.replaces_disk() && self.shares_server_with(other) && self.overlaps(other)
    }

    fn is_clone(&self) -> bool {
        matches!(self.kind, FaultKind::Clone { .. })
    }

    fn replaces_disk(&self) -> bool {
        matches!(self.kind, FaultKind::Clone { .. } | FaultKind::Restore { .. } | FaultKind::DiskLost { .. })
    }

    fn shares_server_with(&self, other: &Self) -> bool {
        let theirs = other.kind.nodes();
        self.kind.nodes().iter().any(|node| theirs.contains(node))
    }

    /// Whether each of the two faults begins before the other has ended for the last time.
    fn overlaps(&self, other: &Self) -> bool {
        self.at_ms <= other.ends_at_ms().unwrap_or(u64::MAX) && other.at_ms <= self.ends_at_ms().unwrap_or(u64::MAX)
    }

    fn last_start_ms(&self) -> u64 {
        self.at_ms.saturating_add(self.every_ms.saturating_mul(self.times.saturating_sub(1)))
    }

    /// The start of each occurrence.
    pub fn begins_at_ms(&self) -> impl Iterator<Item = u64> + '_ {
        let times = if self.every_ms == 0 { 1 } else { self.times.max(1) };
        (0..times).map(|time| self.at_ms + time * self.every_ms)
    }
}

impl FaultKind {
    /// Whether level 3 can inject the fault. It cannot control the kernel, clock, disk or CPU.
    pub(crate) const fn suits_processes(&self) -> bool {
        match self {
            Self::Partition { .. }
            | Self::DatagramsBlocked { .. }
            | Self::Gray { .. }
            | Self::Loss(_)
            | Self::Duplicate(_)
            | Self::Reorder(_)
            | Self::Corrupt(_)
            | Self::Lag { .. }
            | Self::Throttle { .. }
            | Self::Mtu { .. }
            | Self::Reset { .. }
            | Self::HalfOpen { .. }
            | Self::StreamsStall { .. }
            | Self::Restore { .. }
            | Self::DiskLost { .. }
            | Self::Evict { .. }
            | Self::Clone { .. }
            | Self::Pause { .. } => true,
            Self::Crash { moves, .. } | Self::Stop { moves, .. } => !*moves,
            Self::SlowReader { .. }
            | Self::CrashAtStorage { .. }
            | Self::SlowCpu { .. }
            | Self::Clock { .. }
            | Self::FsyncFails { .. }
            | Self::ReadFails { .. }
            | Self::DiskFull { .. }
            | Self::SlowDisk { .. }
            | Self::BitRot { .. }
            | Self::MisdirectedWrite { .. } => false,
        }
    }

    /// The server that the fault leaves with corrupt data.
    #[cfg(any(feature = "l2", feature = "l3"))]
    pub(crate) const fn damages(&self) -> Option<usize> {
        if let Self::BitRot { node, .. } | Self::MisdirectedWrite { node } = self { Some(*node) } else { None }
    }

    /// The `kind` in scenario files.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Partition { .. } => "partition",
            Self::DatagramsBlocked { .. } => "datagrams_blocked",
            Self::Gray { .. } => "gray",
            Self::Loss(_) => "loss",
            Self::Duplicate(_) => "duplicate",
            Self::Reorder(_) => "reorder",
            Self::Corrupt(_) => "corrupt",
            Self::Lag { .. } => "lag",
            Self::Throttle { .. } => "throttle",
            Self::Mtu { .. } => "mtu",
            Self::Reset { .. } => "reset",
            Self::HalfOpen { .. } => "half_open",
            Self::StreamsStall { .. } => "streams_stall",
            Self::SlowReader { .. } => "slow_reader",
            Self::Crash { .. } => "crash",
            Self::CrashAtStorage { .. } => "crash_at_storage",
            Self::Stop { .. } => "stop",
            Self::Restore { .. } => "restore",
            Self::DiskLost { .. } => "disk_lost",
            Self::Clone { .. } => "clone",
            Self::Evict { .. } => "evict",
            Self::Pause { .. } => "pause",
            Self::SlowCpu { .. } => "slow_cpu",
            Self::Clock { .. } => "clock",
            Self::FsyncFails { .. } => "fsync_fails",
            Self::ReadFails { .. } => "read_fails",
            Self::DiskFull { .. } => "disk_full",
            Self::SlowDisk { .. } => "slow_disk",
            Self::BitRot { .. } => "bit_rot",
            Self::MisdirectedWrite { .. } => "misdirected_write",
        }
    }

    /// Keys that serialization omits at their defaults.
    pub(super) fn optional_keys(&self) -> &'static [&'static str] {
        let has_packets = matches!(self, Self::Loss(_) | Self::Duplicate(_) | Self::Reorder(_) | Self::Corrupt(_));
        if has_packets { &["left", "right", "one_way"] } else { &[] }
    }

    /// The servers involved.
    #[must_use]
    pub fn nodes(&self) -> Vec<usize> {
        match self.clone().affected_mut() {
            Affected::Everywhere => Vec::new(),
            Affected::Server(node) => vec![*node],
            Affected::Servers(nodes) => nodes.into_iter().map(|node| *node).collect(),
            Affected::Between([left, right]) => left.iter().chain(right.iter()).copied().collect(),
        }
    }

    /// The two groups of servers, if the fault affects the links between them.
    #[must_use]
    pub(crate) fn sides(&self) -> Option<[Vec<usize>; 2]> {
        match self.clone().affected_mut() {
            Affected::Between(sides) => Some(sides.map(std::mem::take)),
            Affected::Everywhere | Affected::Server(_) | Affected::Servers(_) => None,
        }
    }

    /// Removes server `gone` and renumbers the rest. False if the fault no longer applies.
    #[must_use]
    pub(crate) fn remove_server(&mut self, gone: usize) -> bool {
        let renumber = |node: &mut usize| *node -= usize::from(*node > gone);
        match self.affected_mut() {
            Affected::Everywhere => true,
            Affected::Server(node) => {
                let still_applies = *node != gone;
                renumber(node);
                still_applies
            }
            Affected::Servers([one, other]) => {
                let still_applies = *one != gone && *other != gone;
                renumber(one);
                renumber(other);
                still_applies
            }
            Affected::Between(sides) => {
                for side in sides {
                    side.retain(|node| *node != gone);
                    if side.is_empty() {
                        return false;
                    }
                    side.iter_mut().for_each(renumber);
                }
                true
            }
        }
    }

    fn affected_mut(&mut self) -> Affected<'_> {
        match self {
            Self::Partition { left, right, .. }
            | Self::DatagramsBlocked { left, right }
            | Self::Gray { left, right, .. } => Affected::Between([left, right]),
            Self::Loss(packets) | Self::Duplicate(packets) | Self::Reorder(packets) | Self::Corrupt(packets) => {
                if packets.is_everywhere() {
                    Affected::Everywhere
                } else {
                    Affected::Between([&mut packets.left, &mut packets.right])
                }
            }
            Self::Lag { node, .. }
            | Self::Throttle { node, .. }
            | Self::Mtu { node, .. }
            | Self::Reset { node }
            | Self::HalfOpen { node }
            | Self::StreamsStall { node }
            | Self::SlowReader { node, .. }
            | Self::Crash { node, .. }
            | Self::CrashAtStorage { node, .. }
            | Self::Stop { node, .. }
            | Self::Restore { node, .. }
            | Self::DiskLost { node }
            | Self::Pause { node }
            | Self::SlowCpu { node, .. }
            | Self::Clock { node, .. }
            | Self::FsyncFails { node, .. }
            | Self::ReadFails { node }
            | Self::DiskFull { node }
            | Self::SlowDisk { node, .. }
            | Self::BitRot { node, .. }
            | Self::MisdirectedWrite { node } => Affected::Server(node),
            Self::Clone { node, to } | Self::Evict { node, by: to } => Affected::Servers([node, to]),
        }
    }
}

/// The fields of a fault that name servers. They are mutable, so that shrinking can renumber the servers.
enum Affected<'a> {
    /// The fault affects all links.
    Everywhere,
    Server(&'a mut usize),
    Servers([&'a mut usize; 2]),
    /// The fault affects the links between two groups of servers.
    Between([&'a mut Vec<usize>; 2]),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clone_needs_both_machines() {
        let without = |gone| {
            let mut kind = FaultKind::Clone { node: 3, to: 1 };
            (kind.remove_server(gone), kind.nodes())
        };
        assert_eq!(without(2), (true, vec![2, 1]));
        assert!(!without(3).0 && !without(1).0);
    }
}
