//! Formats faults, times and rates for reports.

use super::{Action, Damage, Fault, FaultKind, FaultOptions, NodeSpec, Packets, Tuning};

/// Describes a fault and how often it recurs, such as "the disk of n1 is full; 3 times, every 2 s".
#[must_use]
pub(crate) fn fault(fault: &Fault, nodes: &[NodeSpec], tuning: &Tuning) -> String {
    let options = tuning.options(fault);
    let text = Describer { nodes, options }.kind(&fault.kind);
    if let Some(mark) = &options.at_mark {
        return format!("{text}, from hit {} of the mark {mark:?} on", options.hit.unwrap_or(1));
    }

    match (fault.every_ms, fault.times) {
        (0, _) => text,
        (every, times) => format!("{text}; {times} times, every {}", millis(every)),
    }
}

/// The action's name in scenario files.
#[must_use]
pub(crate) fn action(action: Action) -> String {
    let value = serde_json::to_value(action).unwrap_or_default();
    value.as_str().unwrap_or_default().to_owned()
}

/// Describes faults with the names of their servers.
struct Describer<'a> {
    nodes: &'a [NodeSpec],
    options: &'a FaultOptions,
}

impl Describer<'_> {
    fn kind(&self, kind: &FaultKind) -> String {
        match kind {
            // Faults of packets.
            FaultKind::Partition { left, right, one_way: true } => {
                format!("nothing passes from {} to {}", self.side(left), self.side(right))
            }
            FaultKind::Partition { left, right, one_way: false } => {
                format!("nothing passes between {}", self.between(left, right))
            }
            FaultKind::DatagramsBlocked { left, right } => {
                format!("no datagram passes between {}", self.between(left, right))
            }
            FaultKind::Gray { left, right, one_way, extra_ms, loss_per_mille } => {
                let between = self.directions(left, right, *one_way);
                let extra = millis(*extra_ms);
                let lost = percent(*loss_per_mille);
                format!("packets {between} take {extra} longer, and {lost} of them are lost")
            }
            FaultKind::Loss(packets) => format!("{} are lost", self.packets(packets, "packets")),
            FaultKind::Duplicate(packets) => format!("{} arrive twice", self.packets(packets, "datagrams")),
            FaultKind::Reorder(packets) => format!("{} are reordered", self.packets(packets, "datagrams")),
            FaultKind::Corrupt(packets) => {
                format!("{} arrive with a flipped bit", self.packets(packets, "datagrams"))
            }
            FaultKind::Lag { node, extra_ms } => {
                format!("packets to and from {} take {} longer", self.name(*node), millis(*extra_ms))
            }
            FaultKind::Throttle { node, bytes_per_s, .. } => {
                format!("{} can send no more than {bytes_per_s} B/s", self.name(*node))
            }
            FaultKind::Mtu { node, bytes } => {
                format!("datagrams of {} longer than {bytes} B are dropped", self.name(*node))
            }

            // Faults of streams.
            FaultKind::Reset { node } => format!("every stream of {} is reset", self.name(*node)),
            FaultKind::HalfOpen { node } => {
                format!("every stream of {} becomes half-open", self.name(*node))
            }
            FaultKind::StreamsStall { node } => {
                format!("the streams of {} make no progress; its datagrams pass", self.name(*node))
            }
            FaultKind::SlowReader { node, bytes_per_s } => {
                format!("{} reads its streams at {bytes_per_s} B/s", self.name(*node))
            }

            // Faults of processes and machines.
            FaultKind::Crash { node, power: true, moves } => {
                format!("{} loses power and unsynced data{}", self.name(*node), restart_suffix(*moves))
            }
            FaultKind::Crash { node, power: false, moves } => {
                format!("{} is killed{}", self.name(*node), restart_suffix(*moves))
            }
            FaultKind::CrashAtStorage { node, operation, .. } => {
                format!("{} dies at its storage operation number {operation}", self.name(*node))
            }
            FaultKind::Stop { node, moves } => {
                format!("{} shuts down gracefully{}", self.name(*node), restart_suffix(*moves))
            }
            FaultKind::Restore { node, down_ms } => format!(
                "the disk of {} is copied; at the end it is down for {} and starts from that copy",
                self.name(*node),
                millis(*down_ms)
            ),
            FaultKind::DiskLost { node } => {
                format!("{} is lost with its disk; another starts empty in its place", self.name(*node))
            }
            FaultKind::Clone { node, to } => format!(
                "the data folder of {} is copied with its key and runs on the machine of {} too; then that copy is deleted",
                self.name(*node),
                self.name(*to)
            ),
            FaultKind::Evict { node, by } => {
                format!("{} is evicted through {}, and readmitted at the end", self.name(*node), self.name(*by))
            }
            FaultKind::Pause { node } => format!("{} is paused", self.name(*node)),
            FaultKind::SlowCpu { node, event_us } => format!("each event takes {} {event_us} us", self.name(*node)),
            FaultKind::Clock { node, offset_s } => {
                format!("the wall clock of {} is off by {offset_s} s", self.name(*node))
            }

            // Faults of disks.
            FaultKind::FsyncFails { node, power } => {
                let after = if *power { "; at the end it loses power" } else { "" };
                format!("a sync of {} fails, and it restarts{after}", self.name(*node))
            }
            FaultKind::ReadFails { node } => format!("{} cannot read its disk", self.name(*node)),
            FaultKind::DiskFull { node } => self.full_disk(*node),
            FaultKind::SlowDisk { node, commit_ms } => {
                format!("a commit of {} takes {}", self.name(*node), millis(*commit_ms))
            }
            FaultKind::BitRot { node, bits } => self.damaged_files(*node, *bits),
            FaultKind::MisdirectedWrite { node } => self.misdirection(*node),
        }
    }

    fn full_disk(&self, node: usize) -> String {
        match self.options.room_bytes {
            Some(bytes) => format!("the disk of {} has room for only {bytes} B more", self.name(node)),
            None => format!("the disk of {} is full", self.name(node)),
        }
    }

    fn damaged_files(&self, node: usize, count: u64) -> String {
        let damage = match self.options.damage {
            Damage::Flipped => format!("{count} bits of its files flip"),
            Damage::Truncated => format!("up to {count} of its files are truncated"),
            Damage::Missing => format!("up to {count} of its files are deleted"),
        };
        format!("{} is without power, and {damage}", self.name(node))
    }

    fn misdirection(&self, node: usize) -> String {
        let name = self.name(node);
        if self.options.reads {
            format!("a read of {name} returns the bytes of another offset; at the end it loses power")
        } else {
            format!("a write of {name} lands at the wrong offset; at the end it loses power")
        }
    }

    fn name(&self, node: usize) -> String {
        self.nodes.get(node).map_or_else(|| format!("n{node}"), |spec| spec.name.clone())
    }

    /// Names a whole zone as such; otherwise lists the servers.
    fn side(&self, side: &[usize]) -> String {
        if let Some(zone) = self.whole_zone(side) {
            return format!("zone {zone}");
        }
        let names: Vec<String> = side.iter().map(|node| self.name(*node)).collect();
        names.join(", ")
    }

    /// The zone that consists of exactly these servers, if there is one.
    fn whole_zone(&self, side: &[usize]) -> Option<&str> {
        let zone = self.nodes.get(*side.first()?)?.zone.as_str();
        let members: Vec<usize> = (0..self.nodes.len()).filter(|node| self.nodes[*node].zone == zone).collect();
        let mut sorted = side.to_vec();
        sorted.sort_unstable();
        (sorted == members).then_some(zone)
    }

    fn packets(&self, packets: &Packets, what: &str) -> String {
        let some = percent(packets.per_mille);
        if packets.is_everywhere() {
            format!("{some} more of all {what}")
        } else {
            format!("{some} more of the {what} {}", self.directions(&packets.left, &packets.right, packets.one_way))
        }
    }

    fn directions(&self, left: &[usize], right: &[usize], one_way: bool) -> String {
        if one_way {
            format!("from {} to {}", self.side(left), self.side(right))
        } else {
            format!("between {}", self.between(left, right))
        }
    }

    fn between(&self, left: &[usize], right: &[usize]) -> String {
        format!("{} and {}", self.side(left), self.side(right))
    }
}

/// The end of a sentence about a server that restarts.
fn restart_suffix(moves: bool) -> &'static str {
    if moves { ", and restarts at a new address" } else { "" }
}

/// Formats a share as a percentage, such as "30.5 %".
#[must_use]
pub(crate) fn percent(per_mille: u64) -> String {
    match (per_mille / 10, per_mille % 10) {
        (whole, 0) => format!("{whole} %"),
        (whole, tenth) => format!("{whole}.{tenth} %"),
    }
}

/// Formats a duration, such as "900 ms" or "1.25 s".
#[must_use]
pub(crate) fn millis(millis: u64) -> String {
    if millis < 1_000 {
        return format!("{millis} ms");
    }
    let seconds = format!("{}.{:03}", millis / 1_000, millis % 1_000);
    format!("{} s", seconds.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn say(kind: FaultKind) -> String {
        let nodes = [NodeSpec::new("a", "gb"), NodeSpec::new("b", "gb"), NodeSpec::new("c", "us")];
        fault(&Fault::new(0, Some(1), kind), &nodes, &Tuning::default())
    }

    #[test]
    fn the_options_of_a_fault_are_described() {
        for (keys, expected) in [
            ("kind = 'disk_full', room_bytes = 90", "the disk of a has room for only 90 B more"),
            (
                "kind = 'bit_rot', bits = 2, damage = 'missing'",
                "a is without power, and up to 2 of its files are deleted",
            ),
            ("kind = 'misdirected_write', reads = true", "a read of a returns the bytes of another offset"),
            ("kind = 'crash', at_mark = 'repair started'", "a is killed, from hit 1 of the mark \"repair started\" on"),
        ] {
            let file = "quiet_at_ms = 9\nnodes = [{ name = 'a', zone = 'gb' }]";
            let file = format!("{file}\nfaults = [{{ at_ms = 1, for_ms = 1, node = 0, {keys} }}]");
            let (scenario, tuning) = Tuning::parse(&file).unwrap();
            let text = fault(&scenario.faults[0], &scenario.nodes, &tuning);
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn a_side_that_is_a_zone_is_called_so() {
        let cut = |left: Vec<usize>, one_way| say(FaultKind::Partition { left, right: vec![2], one_way });
        assert_eq!(cut(vec![1, 0], false), "nothing passes between zone gb and zone us");
        assert_eq!(cut(vec![0], true), "nothing passes from a to zone us");
    }

    #[test]
    fn a_copy_names_both_machines() {
        let text = say(FaultKind::Clone { node: 0, to: 1 });
        assert!(text.starts_with("the data folder of a is copied with its key and runs on the machine of b"), "{text}");
    }

    #[test]
    fn numbers_have_the_units_that_people_use() {
        assert_eq!(say(FaultKind::Lag { node: 1, extra_ms: 1_250 }), "packets to and from b take 1.25 s longer");
        assert_eq!(say(FaultKind::Loss(Packets::everywhere(305))), "30.5 % more of all packets are lost");
        assert_eq!([millis(900), millis(60_000), millis(1_001)], ["900 ms", "60 s", "1.001 s"]);
    }
}
