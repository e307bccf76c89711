//! Applies faults to links.
//!
//! Faults may overlap. So a fault adds its amount when it starts (`on`), and subtracts it when it ends.

use std::time::Duration;

use super::{Links, Uplink};
use crate::scenario::{FaultKind, Packets};

/// Packet fault rates, per thousand.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PacketFaults {
    pub(super) loss: u64,
    pub(super) duplicate: u64,
    pub(super) reorder: u64,
    pub(super) corrupt: u64,
}

impl PacketFaults {
    /// The combined rates of two sets of faults.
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
                each_pair(left, right, *one_way, |from, to| adjust_count(&mut self.link(from, to).blocked, on));
            }
            FaultKind::DatagramsBlocked { left, right } => {
                each_pair(left, right, false, |from, to| adjust_count(&mut self.link(from, to).datagrams_blocked, on));
            }
            FaultKind::Gray { left, right, one_way, extra_ms, loss_per_mille } => {
                let extra = Duration::from_millis(*extra_ms);
                each_pair(left, right, *one_way, |from, to| {
                    let link = self.link(from, to);
                    adjust_lag(&mut link.lag, extra, on);
                    adjust_rate(&mut link.faults.loss, *loss_per_mille, on);
                });
            }

            FaultKind::Loss(packets) => self.set_packet_fault(packets, on, |faults| &mut faults.loss),
            FaultKind::Duplicate(packets) => self.set_packet_fault(packets, on, |faults| &mut faults.duplicate),
            FaultKind::Reorder(packets) => self.set_packet_fault(packets, on, |faults| &mut faults.reorder),
            FaultKind::Corrupt(packets) => self.set_packet_fault(packets, on, |faults| &mut faults.corrupt),

            FaultKind::Lag { node, extra_ms } => {
                adjust_lag(&mut self.uplinks[*node].lag, Duration::from_millis(*extra_ms), on);
            }
            FaultKind::Throttle { node, bytes_per_s, queue_bytes } => {
                self.uplinks[*node].rates.set(*bytes_per_s, on);
                self.uplinks[*node].queues.set(*queue_bytes, on);
            }
            FaultKind::Mtu { node, bytes } => self.uplinks[*node].mtus.set(*bytes as u64, on),
            FaultKind::StreamsStall { node } => adjust_count(&mut self.uplinks[*node].streams_stalled, on),
            FaultKind::SlowReader { node, bytes_per_s } => self.uplinks[*node].reads.set(*bytes_per_s, on),
            _ => {}
        }
    }

    /// Starts or ends a packet fault. `part` selects the rate that it changes.
    fn set_packet_fault(&mut self, packets: &Packets, on: bool, part: fn(&mut PacketFaults) -> &mut u64) {
        if packets.is_everywhere() {
            adjust_rate(part(&mut self.faults), packets.per_mille, on);
        }
        each_pair(&packets.left, &packets.right, packets.one_way, |from, to| {
            adjust_rate(part(&mut self.link(from, to).faults), packets.per_mille, on);
        });
    }

    /// Clears global faults and all faults within `core`.
    pub(crate) fn heal(&mut self, core: &[usize]) {
        self.faults = PacketFaults::default();
        for &from in core {
            let uplink = &mut self.uplinks[from];
            *uplink = Uplink { busy_until: uplink.busy_until, ..Uplink::default() };
            for &to in core {
                if let Some(link) = self.links[from].get_mut(&to) {
                    link.blocked = 0;
                    link.datagrams_blocked = 0;
                    link.lag = Duration::ZERO;
                    link.faults = PacketFaults::default();
                }
            }
        }
    }
}

/// Calls `set` for each link from `left` to `right`, and for the reverse links unless `one_way`.
fn each_pair(left: &[usize], right: &[usize], one_way: bool, mut set: impl FnMut(usize, usize)) {
    for &one in left {
        for &other in right {
            set(one, other);
            if !one_way {
                set(other, one);
            }
        }
    }
}

fn adjust_count(number: &mut u32, on: bool) {
    *number = if on { *number + 1 } else { number.saturating_sub(1) };
}

fn adjust_rate(sum: &mut u64, by: u64, on: bool) {
    *sum = if on { *sum + by } else { sum.saturating_sub(by) };
}

fn adjust_lag(sum: &mut Duration, extra: Duration, on: bool) {
    *sum = if on { *sum + extra } else { sum.saturating_sub(extra) };
}
