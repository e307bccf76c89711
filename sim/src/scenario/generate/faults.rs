//! Draws faults that are independent of each other.
//!
//! By default, half of the seeds use swarm testing (Groce et al., 2012): they enable a random subset of the fault
//! classes, because faults can mask each other. The rest enable all classes.
//!
//! A *gray* link is slow and lossy. `chance(n)` is true `n` times in a thousand.

use super::topology::clock_offset_s;
use super::{FAULTS_BEGIN_MS, Profile};
use crate::draw::Draw;
use crate::scenario::plots::isolate;
use crate::scenario::{Fault, FaultKind, NodeSpec, Packets, Scenario};

/// A family of faults that a seed enables as a whole. Most correspond to one [`FaultKind`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    Partition,
    /// A partition or a gray link that comes and goes.
    Flap,
    /// Several servers are isolated one by one, and reconnected in a random order.
    Swizzle,
    Gray,
    DatagramsBlocked,
    /// Packets are lost, duplicated or reordered.
    Packets,
    Corrupt,
    Lag,
    Throttle,
    Mtu,
    Reset,
    HalfOpen,
    StreamsStall,
    SlowReader,
    Crash,
    PowerCut,
    CrashAtStorage,
    Stop,
    Restore,
    DiskLost,
    Pause,
    SlowCpu,
    Clock,
    Fsync,
    ReadFails,
    DiskFull,
    SlowDisk,
}

const CLASSES: [Class; 27] = [
    Class::Partition,
    Class::Flap,
    Class::Swizzle,
    Class::Gray,
    Class::DatagramsBlocked,
    Class::Packets,
    Class::Corrupt,
    Class::Lag,
    Class::Throttle,
    Class::Mtu,
    Class::Reset,
    Class::HalfOpen,
    Class::StreamsStall,
    Class::SlowReader,
    Class::Crash,
    Class::PowerCut,
    Class::CrashAtStorage,
    Class::Stop,
    Class::Restore,
    Class::DiskLost,
    Class::Pause,
    Class::SlowCpu,
    Class::Clock,
    Class::Fsync,
    Class::ReadFails,
    Class::DiskFull,
    Class::SlowDisk,
];

/// The share of packet faults limited to two sides.
const PACKETS_BETWEEN_PER_MILLE: u64 = 300;

/// How often faults begin.
#[derive(Clone, Copy)]
pub(super) struct Pace {
    /// Typical gaps between two faults. Each seed uses one of them.
    pub(super) gaps_ms: [u64; 3],
    /// The time at the end of the fault phase that is reserved for the last fault to end.
    pub(super) reserve_ms: u64,
}

/// Draws the faults of one scenario.
pub(super) struct FaultGenerator<'a> {
    draw: Draw,
    /// The stream that chooses which links a packet fault affects.
    packet_sides: Draw,
    /// The enabled classes. A class that is listed twice is twice as likely.
    pub(super) classes: Vec<Class>,
    nodes: &'a [NodeSpec],
    quiet_at_ms: u64,
    /// Whether faults may outlast `quiet_at_ms`.
    may_outlast_phase: bool,
}

impl<'a> FaultGenerator<'a> {
    /// Enables the classes that `profile` asks for.
    pub(super) fn new(scenario: &'a Scenario, profile: Profile) -> Self {
        let mut classes = if profile == Profile::Calm { Vec::new() } else { CLASSES.to_vec() };
        // Servers detect corruption only in sealed datagrams.
        if !scenario.sealed {
            classes.retain(|class| *class != Class::Corrupt);
        }

        let mut draw = Draw::new(scenario.seed, "faults");
        let uses_subset = match profile {
            Profile::Mixed => scenario.seed.is_multiple_of(2),
            Profile::Swarm => true,
            Profile::All | Profile::Calm | Profile::Trimming => false,
        };
        if uses_subset {
            draw.shuffle(&mut classes);
            let kept = 1 + draw.index(5);
            classes.truncate(kept);
        }

        Self {
            draw,
            packet_sides: Draw::new(scenario.seed, "whose packets"),
            classes,
            nodes: &scenario.nodes,
            quiet_at_ms: scenario.quiet_at_ms,
            may_outlast_phase: !scenario.core.is_empty(),
        }
    }

    /// Draws the faults from `begin_ms` to the end of the fault phase.
    pub(super) fn generate(mut self, begin_ms: u64, pace: Pace) -> Vec<Fault> {
        let mut faults = Vec::new();
        if self.classes.is_empty() {
            return faults;
        }

        let gap_ms = *self.draw.pick(&pace.gaps_ms);
        let mut at_ms = begin_ms;
        loop {
            at_ms += self.draw.between(gap_ms / 4, gap_ms * 2);
            if at_ms + pace.reserve_ms >= self.quiet_at_ms {
                break;
            }
            let class = *self.draw.pick(&self.classes);
            if class == Class::Swizzle {
                self.swizzle(at_ms, &mut faults);
            } else {
                faults.push(self.fault(class, at_ms));
            }
        }

        self.maybe_add_permanent_crash(&mut faults);
        faults
    }

    /// Some runs end with a server down, which the rest must detect.
    fn maybe_add_permanent_crash(&mut self, faults: &mut Vec<Fault>) {
        let may_crash = self.classes.contains(&Class::Crash) || self.classes.contains(&Class::PowerCut);
        if self.nodes.len() < 4 || !may_crash || !self.draw.chance(300) {
            return;
        }

        let at_ms = self.draw.between(FAULTS_BEGIN_MS.min(self.quiet_at_ms - 1), self.quiet_at_ms);
        let node = self.draw.index(self.nodes.len());
        let power = self.draw.chance(500);
        faults.push(Fault::new(at_ms, None, FaultKind::Crash { node, power, moves: false }));
    }

    fn fault(&mut self, class: Class, at_ms: u64) -> Fault {
        let lasting_ms = self.lasting_ms();
        let lasting_ms = if self.may_outlast_phase { lasting_ms } else { lasting_ms.min(self.quiet_at_ms - at_ms) };
        let node = self.draw.index(self.nodes.len());
        let moves = self.draw.chance(150);

        let kind = match class {
            Class::Flap => return self.flap(at_ms, lasting_ms),
            Class::Partition | Class::Swizzle => self.partition(),
            Class::Gray => self.gray(),
            Class::DatagramsBlocked => {
                let (left, right) = sides(&mut self.draw, self.nodes);
                FaultKind::DatagramsBlocked { left, right }
            }
            Class::Packets => self.packets(),
            Class::Corrupt => FaultKind::Corrupt(self.some_packets(10, 300)),
            Class::Lag => FaultKind::Lag { node, extra_ms: self.draw.between(10, 900) },
            Class::Throttle => FaultKind::Throttle {
                node,
                bytes_per_s: *self.draw.pick(&[4_000, 30_000, 250_000]),
                queue_bytes: *self.draw.pick(&[2_000, 20_000]),
            },
            Class::Mtu => FaultKind::Mtu { node, bytes: *self.draw.pick(&[200, 600, 1_000]) },
            Class::Reset => FaultKind::Reset { node },
            Class::HalfOpen => FaultKind::HalfOpen { node },
            Class::StreamsStall => FaultKind::StreamsStall { node },
            Class::SlowReader => {
                FaultKind::SlowReader { node, bytes_per_s: *self.draw.pick(&[1_000, 20_000, 300_000]) }
            }
            Class::Crash => FaultKind::Crash { node, power: false, moves },
            Class::PowerCut => FaultKind::Crash { node, power: true, moves },
            Class::CrashAtStorage => {
                let operation = 1 + self.draw.between(0, 12);
                let power = self.draw.chance(500);
                FaultKind::CrashAtStorage { node, operation, power }
            }
            Class::Stop => FaultKind::Stop { node, moves },
            Class::Restore => FaultKind::Restore { node, down_ms: self.draw.between(50, 1_500) },
            Class::DiskLost => FaultKind::DiskLost { node },
            Class::Pause => FaultKind::Pause { node },
            Class::SlowCpu => FaultKind::SlowCpu { node, event_us: *self.draw.pick(&[50, 500, 3_000]) },
            Class::Clock => FaultKind::Clock { node, offset_s: clock_offset_s(&mut self.draw) },
            Class::Fsync => FaultKind::FsyncFails { node, power: self.draw.chance(700) },
            Class::ReadFails => FaultKind::ReadFails { node },
            Class::DiskFull if self.draw.chance(300) => return self.nearly_full(at_ms, lasting_ms, node),
            Class::DiskFull => FaultKind::DiskFull { node },
            Class::SlowDisk => FaultKind::SlowDisk { node, commit_ms: self.draw.between(5, 400) },
        };
        Fault::new(at_ms, Some(lasting_ms), kind)
    }

    fn flap(&mut self, at_ms: u64, lasting_ms: u64) -> Fault {
        let every_ms = self.draw.between(200, 4_000);
        let for_ms = 1 + every_ms * self.draw.between(100, 900) / 1_000;
        let times = (lasting_ms / every_ms).max(1);
        let kind = if self.draw.chance(300) { self.gray() } else { self.partition() };
        Fault { at_ms, for_ms: Some(for_ms.min(lasting_ms)), every_ms, times, kind }
    }

    /// A disk that is intermittently full.
    fn nearly_full(&mut self, at_ms: u64, lasting_ms: u64, node: usize) -> Fault {
        let every_ms = self.draw.between(20, 600);
        let for_ms = 1 + every_ms * self.draw.between(50, 700) / 1_000;
        let times = (lasting_ms / every_ms).max(1);
        Fault { at_ms, for_ms: Some(for_ms.min(lasting_ms)), every_ms, times, kind: FaultKind::DiskFull { node } }
    }

    /// Isolates servers one by one, then reconnects them in a different order.
    fn swizzle(&mut self, at_ms: u64, faults: &mut Vec<Fault>) {
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        self.draw.shuffle(&mut order);
        let kept = 1 + self.draw.index(order.len());
        order.truncate(kept);

        // The first server reconnects one step after the last was isolated.
        let step_ms = self.draw.between(50, 1_500);
        let count = order.len() as u64;
        let mut reconnects_ms: Vec<u64> = (0..count).map(|turn| at_ms + (count + turn) * step_ms).collect();
        self.draw.shuffle(&mut reconnects_ms);

        for ((turn, node), reconnect_ms) in (0..).zip(order).zip(reconnects_ms) {
            let begin_ms = at_ms + turn * step_ms;
            let end_ms = if self.may_outlast_phase { reconnect_ms } else { reconnect_ms.min(self.quiet_at_ms) };
            if begin_ms < end_ms {
                faults.push(Fault::new(begin_ms, Some(end_ms - begin_ms), isolate(node, self.nodes.len())));
            }
        }
    }

    /// Draws the duration of a fault, from shorter than a probe to longer than every timeout.
    fn lasting_ms(&mut self) -> u64 {
        match self.draw.between(0, 100) {
            0..35 => self.draw.between(50, 1_500),
            35..75 => self.draw.between(1_500, 8_000),
            75..93 => self.draw.between(8_000, 30_000),
            _ => self.draw.between(30_000, 90_000),
        }
    }

    fn partition(&mut self) -> FaultKind {
        let (left, right) = sides(&mut self.draw, self.nodes);
        FaultKind::Partition { left, right, one_way: self.draw.chance(250) }
    }

    fn gray(&mut self) -> FaultKind {
        let (left, right) = sides(&mut self.draw, self.nodes);
        FaultKind::Gray {
            left,
            right,
            one_way: self.draw.chance(400),
            extra_ms: self.draw.between(50, 3_000),
            loss_per_mille: self.draw.between(0, 400),
        }
    }

    fn packets(&mut self) -> FaultKind {
        match self.draw.between(0, 3) {
            0 => FaultKind::Loss(self.some_packets(10, 400)),
            1 => FaultKind::Duplicate(self.some_packets(50, 500)),
            _ => FaultKind::Reorder(self.some_packets(50, 500)),
        }
    }

    /// Draws which packets a fault affects: a share of those on all links, or of those between two sides.
    fn some_packets(&mut self, min_per_mille: u64, max_per_mille: u64) -> Packets {
        let packets = Packets::everywhere(self.draw.between(min_per_mille, max_per_mille));
        if !self.packet_sides.chance(PACKETS_BETWEEN_PER_MILLE) {
            return packets;
        }
        let (left, right) = sides(&mut self.packet_sides, self.nodes);
        Packets { left, right, one_way: self.packet_sides.chance(500), ..packets }
    }
}

/// Which servers a fault separates.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Split {
    /// One zone from the others. With a single zone, this is the same as `Subset`.
    Zone,
    /// One server from the others.
    Server,
    /// A random subset from the others.
    Subset,
    /// Two servers from each other. The others reach both.
    Pair,
}

/// Draws the two groups of servers between which a fault applies.
fn sides(draw: &mut Draw, nodes: &[NodeSpec]) -> (Vec<usize>, Vec<usize>) {
    let split = match draw.between(0, 4) {
        0 => Split::Zone,
        1 => Split::Server,
        2 => Split::Subset,
        _ => Split::Pair,
    };

    if split == Split::Zone {
        let zone = &nodes[draw.index(nodes.len())].zone;
        let (inside, outside): (Vec<usize>, Vec<usize>) =
            (0..nodes.len()).partition(|&index| nodes[index].zone == *zone);
        if !outside.is_empty() {
            return (inside, outside);
        }
    }

    let mut left: Vec<usize> = (0..nodes.len()).collect();
    draw.shuffle(&mut left);
    let left_count = if split == Split::Server { nodes.len() - 1 } else { 1 + draw.index(nodes.len() - 1) };
    let mut right = left.split_off(left_count);
    if split == Split::Pair {
        left.truncate(1);
        right.truncate(1);
    }
    (left, right)
}
