//! The faults and the actions of the operator that the preset `incidents` overlaps. Chances are per mille.

use std::ops::Range;

use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind, Target};
use crate::swarm::draw::credentials::add_leaf_token;
use crate::swarm::draw::faults::{is_compatible, isolation};
use crate::swarm::draw::requests::global;
use crate::swarm::scenario::{JOBS, Right, SET_UP_MS, Step, Swarm, Verb};

/// The operator's actions of two incidents begin at least this far apart.
pub(super) const ACTIONS_APART_MS: u64 = 120;
/// How long a machine is down for a plain restart.
const RESTART_MS: u64 = 100;
const RECREATIONS: u64 = 12;
const RECREATION_COMMIT_MS: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Isolation,
    /// A partition between two groups of servers. The leaves reach both.
    Split,
    /// Both sides of a partition force-leave each other.
    MutualRemoval,
    Outage,
    /// The machine restarts behind a partition or on a full disk.
    HinderedRestart,
    /// The machine is partitioned, and has another fault while it catches up.
    HinderedReturn,
    /// Clients create deleted documents again while a slow disk stores their purge.
    Recreations,
    /// The machine is down, and returns only after the other servers have gone down.
    Relay,
    /// Several brief outages.
    Flapping,
    /// All servers are down at once.
    Blackout,
    DiskFull,
    /// The machine awaits the confirmation of a write that no other server can store.
    Unconfirmed,
    /// The disk, the link or the process is slow.
    Delay,
    WrongClock,
    /// One server gets the new cluster key as its first, long before the others.
    Rotation,
    Damage,
    OldDisk,
    /// The machine is down, and returns with an empty disk or from a backup.
    Replacement,
    /// One or two servers leave gracefully, or one tries to while it has no peer.
    Leave,
    ClusterRestore,
    LostRight,
    /// A leaf must turn to a server that is partitioned from its previous one.
    Failover,
    /// A leaf drops a collection, and adds it again.
    Deselection,
    TokenExpiry,
}

/// Each kind with its weight.
const SERVER_KINDS: [(Kind, usize); 17] = [
    (Kind::Isolation, 6),
    (Kind::Split, 3),
    (Kind::MutualRemoval, 2),
    (Kind::Outage, 3),
    (Kind::HinderedRestart, 4),
    (Kind::Relay, 2),
    (Kind::Flapping, 1),
    (Kind::Blackout, 1),
    (Kind::DiskFull, 3),
    (Kind::Unconfirmed, 1),
    (Kind::Delay, 3),
    (Kind::WrongClock, 1),
    (Kind::Rotation, 1),
    (Kind::Damage, 1),
    (Kind::OldDisk, 2),
    (Kind::Replacement, 2),
    (Kind::Leave, 2),
];
const TRIMMING_KINDS: [(Kind, usize); 4] =
    [(Kind::Isolation, 5), (Kind::HinderedReturn, 6), (Kind::MutualRemoval, 3), (Kind::Recreations, 2)];
const LEAF_KINDS: [(Kind, usize); 6] = [
    (Kind::OldDisk, 4),
    (Kind::ClusterRestore, 6),
    (Kind::LostRight, 16),
    (Kind::Failover, 5),
    (Kind::Deselection, 2),
    (Kind::TokenExpiry, 2),
];
/// A right that is listed twice is lost twice as often.
const RIGHTS: [Right; 9] = [
    Right::Edit,
    Right::Edit,
    Right::Read,
    Right::Read,
    Right::Account,
    Right::Account,
    Right::LeafTokens,
    Right::Password,
    Right::Sessions,
];

/// Returns the machine and the time at which each incident ends.
pub(super) fn add(swarm: &mut Swarm, draw: &mut Draw, slots: &[Range<u64>], usual_node: usize) -> Vec<(usize, u64)> {
    let mut weighted = SERVER_KINDS.to_vec();
    if swarm.has_leaves() {
        weighted.extend(LEAF_KINDS);
    }
    if swarm.trims() {
        weighted.extend(TRIMMING_KINDS);
    }
    if swarm.settings.retires {
        weighted.extend([(Kind::Flapping, 12), (Kind::Split, 6)]);
    }
    let all_kinds: Vec<Kind> = weighted.into_iter().flat_map(|(kind, weight)| [kind].repeat(weight)).collect();

    let mut ends = Vec::new();
    for number in 0..*draw.pick(&[1, 2, 2, 3, 3, 4, 5]) {
        // The first slot has no incident, so that the documents exist everywhere.
        let first = 1 + draw.index(slots.len() - 2);
        let last = (first + draw.pick(&[1, 1, 2, 2, 3, 4])).min(slots.len() - 1);
        let offset_ms = number * ACTIONS_APART_MS / 2;
        let incident = Incident {
            node: if draw.chance(500) { usual_node } else { draw.index(swarm.machines().end) },
            period_ms: slots[first].start + offset_ms..slots[last].start + offset_ms,
        };

        let before = swarm.clone();
        incident.add(swarm, *draw.pick(&all_kinds), draw);
        if swarm.check().is_err() {
            *swarm = before;
        }
        ends.push((incident.node, incident.period_ms.end));
    }
    ends
}

/// Restarts all machines just before the faults end, so that the final state is what their disks hold.
pub(super) fn add_last_restart(swarm: &mut Swarm, draw: &mut Draw) {
    let ends_ms = swarm.scenario.quiet_at_ms;
    for node in swarm.machines() {
        Incident { node, period_ms: ends_ms - RESTART_MS..ends_ms }.add_fault(swarm, outage(node, draw));
    }
}

/// Replaces a server with a fresh backup of itself just before the faults end, so that the backup must hold everything.
pub(super) fn add_last_restore(swarm: &mut Swarm, node: usize) {
    if !loses_data(swarm) && !swarm.is_leaf(node) && !swarm.has_step(|verb| verb == Verb::PromoteKey) {
        let ends_ms = swarm.scenario.quiet_at_ms - ACTIONS_APART_MS;
        let incident = Incident { node, period_ms: ends_ms - ACTIONS_APART_MS..ends_ms };
        incident.add_actions(swarm, node, [Verb::BackUp, Verb::RestoreServer]);
    }
}

struct Incident {
    node: usize,
    period_ms: Range<u64>,
}

impl Incident {
    fn add(&self, swarm: &mut Swarm, kind: Kind, draw: &mut Draw) {
        let node = self.node;
        let server = if swarm.is_leaf(node) { draw.index(swarm.servers().count()) } else { node };
        match kind {
            Kind::Isolation => self.add_fault(swarm, isolation(swarm, node)),
            Kind::Split => self.add_split(swarm, server),
            Kind::MutualRemoval => self.add_mutual_removal(swarm, server),
            Kind::Outage => self.add_fault(swarm, outage(node, draw)),
            Kind::HinderedRestart => self.add_hindered_restart(swarm, draw),
            Kind::HinderedReturn => self.add_hindered_return(swarm, draw),
            Kind::Recreations => self.add_recreations(swarm, server),
            Kind::Relay => self.add_relay(swarm, server, draw),
            Kind::Flapping => self.add_flapping(swarm, draw),
            Kind::Blackout => {
                for server in swarm.servers().collect::<Vec<_>>() {
                    self.add_fault(swarm, outage(server, draw));
                }
            }
            Kind::DiskFull => self.add_fault(swarm, FaultKind::DiskFull { node }),
            Kind::Unconfirmed => self.add_unconfirmed(swarm),
            Kind::Delay => self.add_fault(swarm, delay(node, draw)),
            Kind::WrongClock => {
                self.add_fault(swarm, FaultKind::Clock { node, offset_s: *draw.pick(&[-3_600, -40, 40, 3_600]) });
            }
            Kind::Rotation => self.add_rotation(swarm, server),
            Kind::LostRight => self.add_lost_right(swarm, server, draw),
            Kind::TokenExpiry => add_leaf_token(swarm, draw, swarm.machines().end - 1, self.period_ms.start),
            Kind::Failover => self.add_failover(swarm, server),
            Kind::Deselection => {
                let leaf = swarm.machines().end - 1;
                self.add_actions(swarm, leaf, [Verb::Deselect, Verb::Reconnect]);
            }

            // The checkers cannot judge every combination of lost disks.
            Kind::Damage | Kind::OldDisk | Kind::Replacement | Kind::Leave | Kind::ClusterRestore
                if loses_data(swarm) => {}
            Kind::Damage => self.add_fault(swarm, FaultKind::BitRot { node, bits: *draw.pick(&[1, 4, 64]) }),
            Kind::OldDisk => {
                let node = if draw.chance(500) { server } else { node };
                self.add_fault(swarm, FaultKind::Restore { node, down_ms: 200 });
                self.add_outdated_state(swarm, server, draw);
            }
            Kind::Replacement if swarm.is_leaf(node) || draw.chance(500) => {
                self.add_fault(swarm, FaultKind::DiskLost { node })
            }
            Kind::Replacement | Kind::Leave if swarm.servers().count() == 1 => {}
            Kind::Replacement => self.add_actions(swarm, server, [Verb::BackUp, Verb::RestoreServer]),
            Kind::Leave => self.add_leave(swarm, server, draw),
            Kind::ClusterRestore => self.add_cluster_restore(swarm, server, draw),
        }
    }

    fn add_fault(&self, swarm: &mut Swarm, kind: FaultKind) {
        let fault = Fault::new(self.period_ms.start, Some(self.period_ms.end - self.period_ms.start), kind);
        if is_compatible(&swarm.scenario.faults, &fault) {
            swarm.scenario.faults.push(fault);
        }
    }

    fn add_actions(&self, swarm: &mut Swarm, node: usize, [first, last]: [Verb; 2]) {
        swarm.steps.extend([Step::new(self.period_ms.start, node, first), Step::new(self.period_ms.end, node, last)]);
    }

    /// The part of the incident that begins at this share of its time, in per cent.
    fn rest_from(&self, percent: u64) -> Self {
        let Range { start, end } = self.period_ms;
        Self { node: self.node, period_ms: start + (end - start) * percent / 100..end }
    }

    /// Partitions `server`, or half of four servers, from the other servers.
    fn add_split(&self, swarm: &mut Swarm, server: usize) {
        let count = swarm.servers().count();
        let (left, right): (Vec<usize>, Vec<usize>) =
            swarm.servers().partition(|other| (other + count - server) % count < count / 2);
        if !left.is_empty() {
            self.add_fault(swarm, FaultKind::Partition { left, right, one_way: false });
        }
    }

    fn add_unconfirmed(&self, swarm: &mut Swarm) {
        for node in swarm.servers().filter(|server| *server != self.node).collect::<Vec<_>>() {
            self.add_fault(swarm, FaultKind::DiskFull { node });
        }

        let at_ms = self.period_ms.start + ACTIONS_APART_MS / 2;
        let job = Target { key: format!("awaited{at_ms}"), ..global(JOBS, 0) };
        swarm.steps.push(Step { mark: 1, w: 1, ..Step::new(at_ms, self.node, Verb::Create).on(&job) });
    }

    fn add_failover(&self, swarm: &mut Swarm, server: usize) {
        if swarm.servers().count() > 1 {
            self.add_split(swarm, server);
            let cut = FaultKind::Partition { left: swarm.leaves().collect(), right: vec![server], one_way: false };
            self.rest_from(20).add_fault(swarm, cut);
        }
    }

    fn add_hindered_restart(&self, swarm: &mut Swarm, draw: &mut Draw) {
        let node = self.node;
        self.add_fault(swarm, if draw.chance(650) { isolation(swarm, node) } else { FaultKind::DiskFull { node } });
        let at_ms = self.rest_from(draw.between(0, 70)).period_ms.start;
        Self { node: self.node, period_ms: at_ms..at_ms + RESTART_MS }.add_fault(swarm, outage(self.node, draw));
    }

    fn add_hindered_return(&self, swarm: &mut Swarm, draw: &mut Draw) {
        let node = self.node;
        self.add_fault(swarm, isolation(swarm, node));

        let at_ms = self.period_ms.end + draw.between(0, 2_000);
        let kind = if draw.chance(500) { FaultKind::DiskFull { node } } else { outage(node, draw) };
        Self { node, period_ms: at_ms..at_ms + draw.between(RESTART_MS, 2_000) }.add_fault(swarm, kind);
    }

    /// One of the creations probably waits for the disk when the purge comes.
    fn add_recreations(&self, swarm: &mut Swarm, server: usize) {
        let deleted_ms = self.period_ms.start;
        let due_ms = deleted_ms + swarm.scenario.bounds.history_ms.unwrap_or_default();
        let slow = Self { node: server, period_ms: due_ms..due_ms + RECREATIONS * RECREATION_COMMIT_MS };
        slow.add_fault(swarm, FaultKind::SlowDisk { node: server, commit_ms: RECREATION_COMMIT_MS });

        for number in 0..RECREATIONS {
            let job = Target { key: format!("again{number}"), ..global(JOBS, 0) };
            add_recreation(swarm, server, &job, deleted_ms..due_ms + number * RECREATION_COMMIT_MS);
        }
    }

    fn add_relay(&self, swarm: &mut Swarm, server: usize, draw: &mut Draw) {
        let returns_ms = self.rest_from(65).period_ms.start;
        Self { node: server, period_ms: self.period_ms.start..returns_ms }.add_fault(swarm, outage(server, draw));

        // If only one other server goes down, a third can relay its writes to the returning one.
        let others = swarm.servers().filter(|other| *other != server);
        for other in others.take(*draw.pick(&[1, 3])).collect::<Vec<_>>() {
            self.rest_from(60).add_fault(swarm, outage(other, draw));
        }
    }

    fn add_rotation(&self, swarm: &mut Swarm, first: usize) {
        if swarm.has_step(|verb| verb == Verb::AddKey) {
            return;
        }
        for server in swarm.servers().collect::<Vec<_>>() {
            let Range { start, end } = self.period_ms;
            let promoted_ms = if server == first { start + 2 * ACTIONS_APART_MS } else { end };
            Self { node: server, period_ms: start..promoted_ms }.add_actions(
                swarm,
                server,
                [Verb::AddKey, Verb::PromoteKey],
            );
        }
    }

    fn add_leave(&self, swarm: &mut Swarm, server: usize, draw: &mut Draw) {
        let at_ms = self.rest_from(70).period_ms.start;
        swarm.steps.push(Step::new(at_ms, server, Verb::Leave));
        match draw.index(3) {
            0 => swarm.steps.push(Step::new(at_ms, (server + 1) % swarm.servers().count(), Verb::Leave)),
            1 => self.add_fault(swarm, isolation(swarm, server)),
            _ => {}
        }
    }

    /// Among more than two servers, a removal is asked of any other, so only the larger side may get its way.
    fn add_mutual_removal(&self, swarm: &mut Swarm, server: usize) {
        let rest = Self { node: server, period_ms: self.period_ms.start..swarm.scenario.quiet_at_ms };
        rest.add_fault(swarm, isolation(swarm, server));

        let removed: Vec<usize> = if swarm.servers().count() == 2 { vec![0, 1] } else { vec![server] };
        let at_ms = self.period_ms.start + ACTIONS_APART_MS;
        swarm.steps.extend(removed.into_iter().map(|node| Step::new(at_ms, node, Verb::ForceLeave)));
    }

    fn add_flapping(&self, swarm: &mut Swarm, draw: &mut Draw) {
        let mut at_ms = self.period_ms.start;
        for _ in 0..draw.between(2, 6) {
            let ends_ms = at_ms + draw.between(200, 900);
            Self { node: self.node, period_ms: at_ms..ends_ms.min(swarm.scenario.quiet_at_ms) }
                .add_fault(swarm, outage(self.node, draw));
            at_ms = ends_ms + draw.between(100, 1_200);
            if at_ms >= swarm.scenario.quiet_at_ms {
                return;
            }
        }
    }

    fn add_cluster_restore(&self, swarm: &mut Swarm, server: usize, draw: &mut Draw) {
        self.add_actions(swarm, server, [Verb::BackUp, Verb::RestoreCluster]);
        self.add_outdated_state(swarm, server, draw);

        // The backup then lacks the leaf's token.
        if draw.chance(250) {
            swarm.steps.push(Step::new(self.rest_from(30).period_ms.start, swarm.machines().end - 1, Verb::Reconnect));
        }

        // Otherwise the leaves notice the new cluster only after the faults.
        let at_ms = self.period_ms.end + draw.between(1_000, 3_000);
        if at_ms < swarm.scenario.quiet_at_ms && draw.chance(600) {
            let reconnects: Vec<Step> = swarm.leaves().map(|leaf| Step::new(at_ms, leaf, Verb::Reconnect)).collect();
            swarm.steps.extend(reconnects);
        }
    }

    /// A restore can bring back what clients have undone since the copy: a lost right, or a delete. The leaves may hear
    /// of it only after the retention.
    fn add_outdated_state(&self, swarm: &mut Swarm, server: usize, draw: &mut Draw) {
        let Range { start, end } = self.period_ms;
        let undone_ms = start + 2 * ACTIONS_APART_MS;
        if swarm.has_leaves() && draw.chance(400) {
            Self { node: server, period_ms: start - 2 * ACTIONS_APART_MS..undone_ms }
                .add_lost_right(swarm, server, draw);
        }

        for node in swarm.machines().filter(|_| draw.chance(500)).collect::<Vec<_>>() {
            let job = Target { key: format!("undone{node}"), ..global(JOBS, 0) };
            add_recreation(swarm, node, &job, start - 2 * ACTIONS_APART_MS..undone_ms);
        }

        if swarm.trims() && draw.chance(500) {
            let rest = Self { node: server, period_ms: end..swarm.scenario.quiet_at_ms };
            for leaf in swarm.leaves().collect::<Vec<_>>() {
                rest.add_fault(swarm, isolation(swarm, leaf));
            }
        }
    }

    /// The user of the leaves lacks one right at a time.
    fn add_lost_right(&self, swarm: &mut Swarm, server: usize, draw: &mut Draw) {
        if swarm.has_step(|verb| verb == Verb::Withdraw) {
            return;
        }
        let right = *draw.pick(&RIGHTS);
        let step = |at_ms: u64, verb: Verb| Step { right: Some(right), ..Step::new(at_ms, server, verb) };
        swarm.steps.push(step(self.period_ms.start, Verb::Withdraw));
        // The operator needs the password to connect a leaf.
        if right.can_return() && (right == Right::Password || draw.chance(750)) {
            swarm.steps.push(step(self.period_ms.end, Verb::Return));
        }

        // The leaf then has edits to send when it learns of the change.
        if draw.chance(400) {
            let leaf = swarm.leaves().next().unwrap_or(server);
            let Range { start, end } = self.period_ms;
            let offline = Self { node: leaf, period_ms: start - ACTIONS_APART_MS..start.midpoint(end) };
            offline.add_fault(swarm, isolation(swarm, leaf));
        }
    }
}

/// The machine creates a job that is deleted for this period.
fn add_recreation(swarm: &mut Swarm, node: usize, job: &Target, deleted_ms: Range<u64>) {
    let steps = [(1, SET_UP_MS, Verb::Create), (2, deleted_ms.start, Verb::Delete), (3, deleted_ms.end, Verb::Create)];
    swarm.steps.extend(steps.map(|(mark, at_ms, verb)| Step { mark, ..Step::new(at_ms, node, verb).on(job) }));
}

fn loses_data(swarm: &Swarm) -> bool {
    swarm.scenario.faults.iter().any(Fault::may_lose_data)
        || swarm.has_step(|verb| matches!(verb, Verb::BackUp | Verb::Leave))
}

fn outage(node: usize, draw: &mut Draw) -> FaultKind {
    if draw.chance(300) {
        FaultKind::Stop { node, moves: false }
    } else {
        FaultKind::Crash { node, power: draw.chance(500), moves: false }
    }
}

fn delay(node: usize, draw: &mut Draw) -> FaultKind {
    match draw.index(5) {
        0 => FaultKind::SlowDisk { node, commit_ms: draw.between(50, 400) },
        1 | 2 => FaultKind::Lag { node, extra_ms: draw.between(50, 400) },
        3 => FaultKind::StreamsStall { node },
        _ => FaultKind::Pause { node },
    }
}
