//! Applies faults to links.

use std::time::Duration;

use super::{Access, Links};
use crate::scenario::{FaultKind, Packets};

/// Packet fault rates, per thousand.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Weather {
    pub(super) loss: u64,
    pub(super) duplicate: u64,
    pub(super) reorder: u64,
    pub(super) corrupt: u64,
}

impl Weather {
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            loss: self.loss + other.loss,
            duplicate: self.duplicate + other.duplicate,
            reorder: self.reorder + other.reorder,
            corrupt: self.corrupt + other.corrupt,
        }
    }
}

impl Links {
    /// Starts or ends a network fault; ignores other kinds.
    #[expect(clippy::wildcard_enum_match_arm, reason = "processes, disks and clocks are not the network's")]
    pub(crate) fn set(&mut self, kind: &FaultKind, on: bool) {
        match kind {
            FaultKind::Partition { left, right, one_way } => {
                each_pair(left, right, *one_way, |from, to| count(&mut self.link(from, to).blocked, on));
            }
            FaultKind::DatagramsBlocked { left, right } => {
                each_pair(left, right, false, |from, to| count(&mut self.link(from, to).datagrams_blocked, on));
            }
            FaultKind::Gray { left, right, one_way, extra_ms, loss_per_mille } => {
                let extra = Duration::from_millis(*extra_ms);
                each_pair(left, right, *one_way, |from, to| {
                    let link = self.link(from, to);
                    add(&mut link.lag, extra, on);
                    adjust(&mut link.faults.loss, *loss_per_mille, on);
                });
            }
            FaultKind::Loss(packets) => self.change(packets, on, |faults| &mut faults.loss),
            FaultKind::Duplicate(packets) => self.change(packets, on, |faults| &mut faults.duplicate),
            FaultKind::Reorder(packets) => self.change(packets, on, |faults| &mut faults.reorder),
            FaultKind::Corrupt(packets) => self.change(packets, on, |faults| &mut faults.corrupt),
            FaultKind::Lag { node, extra_ms } => {
                add(&mut self.access[*node].lag, Duration::from_millis(*extra_ms), on);
            }
            FaultKind::Throttle { node, bytes_per_s, queue_bytes } => {
                self.access[*node].rates.add(*bytes_per_s, on);
                self.access[*node].queues.add(*queue_bytes, on);
            }
            FaultKind::Mtu { node, bytes } => self.access[*node].mtus.add(*bytes as u64, on),
            FaultKind::StreamsStall { node } => count(&mut self.access[*node].streams_stalled, on),
            FaultKind::SlowReader { node, bytes_per_s } => self.access[*node].reads.add(*bytes_per_s, on),
            _ => {}
        }
    }

    fn change(&mut self, packets: &Packets, on: bool, part: fn(&mut Weather) -> &mut u64) {
        if packets.is_everywhere() {
            adjust(part(&mut self.faults), packets.per_mille, on);
        }
        each_pair(&packets.left, &packets.right, packets.one_way, |from, to| {
            adjust(part(&mut self.link(from, to).faults), packets.per_mille, on);
        });
    }

    /// Clears global faults and all faults within `core`.
    pub(crate) fn heal(&mut self, core: &[usize]) {
        self.faults = Weather::default();
        for &from in core {
            let access = &mut self.access[from];
            *access = Access { busy_until: access.busy_until, ..Access::default() };
            for &to in core {
                if let Some(link) = self.links[from].get_mut(&to) {
                    (link.blocked, link.datagrams_blocked, link.lag) = (0, 0, Duration::ZERO);
                    link.faults = Weather::default();
                }
            }
        }
    }
}

fn each_pair(left: &[usize], right: &[usize], one_way: bool, mut set: impl FnMut(usize, usize)) {
    for (&one, &other) in left.iter().flat_map(|one| right.iter().map(move |other| (one, other))) {
        set(one, other);
        if !one_way {
            set(other, one);
        }
    }
}

fn count(number: &mut u32, on: bool) {
    *number = if on { *number + 1 } else { number.saturating_sub(1) };
}

fn adjust(sum: &mut u64, by: u64, on: bool) {
    *sum = if on { *sum + by } else { sum.saturating_sub(by) };
}

fn add(sum: &mut Duration, extra: Duration, on: bool) {
    *sum = if on { *sum + extra } else { sum.saturating_sub(extra) };
}
