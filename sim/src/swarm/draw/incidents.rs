//! The preset `incidents`: a small cluster in which a few faults and restores overlap in any order.
//!
//! Many bugs need three events in the right order, such as a withdrawn right, a backup and a restore. So a run is a row
//! of *slots*, and each *incident* begins and ends between two random ones. Most incidents and many edits
//! concern one machine. Some slots are brief, and some outlast the retention.
//!
//! Each document gets only a few edits, so that later ones rarely cover up a mistake. That also makes a run cheap.
//! Chances are per mille.

use std::ops::Range;

use super::faults::{is_compatible, isolation};
use super::requests::{Requests, global};
use super::{Topology, leases, machines, rights, shorten_retention};
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind, Target};
use crate::swarm::scenario::{
    BOARDS, JOBS, LEDGERS, LONG_TTL_S, NEW_LEDGER, NO_DEADLINE, Right, SET_UP_MS, Step, Swarm, Verb,
};

const BRIEF_SLOT_MS: Range<u64> = 300..1_500;
/// A long slot suffices for a force-leave, a trim and a purge.
const LONG_SLOT_MS: Range<u64> = 5_000..9_000;
/// The operator's actions of two incidents begin at least this far apart.
const ACTIONS_APART_MS: u64 = 120;
const STATUS_BEFORE_MS: u64 = 300;
/// After an incident, its machine gets reads at these times, while it catches up.
const READS_AFTER_MS: [u64; 9] = [30, 60, 100, 150, 250, 400, 700, 1_200, 2_500];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Isolation,
    /// Both sides of a partition force-leave each other.
    MutualRemoval,
    Outage,
    /// Several brief outages.
    Flapping,
    /// All servers are down at once.
    Blackout,
    DiskFull,
    /// The disk, the link or the process is slow.
    Delay,
    OldDisk,
    /// The machine is down, and returns with an empty disk or from a backup.
    Replacement,
    /// One or two servers leave gracefully.
    Leave,
    ClusterRestore,
    LostRight,
    /// A leaf drops a collection, and adds it again.
    Deselection,
}

/// Each kind with its weight.
const SERVER_KINDS: [(Kind, usize); 10] = [
    (Kind::Isolation, 6),
    (Kind::MutualRemoval, 2),
    (Kind::Outage, 3),
    (Kind::Flapping, 1),
    (Kind::Blackout, 1),
    (Kind::DiskFull, 2),
    (Kind::Delay, 3),
    (Kind::OldDisk, 2),
    (Kind::Replacement, 2),
    (Kind::Leave, 1),
];
const LEAF_KINDS: [(Kind, usize); 3] = [(Kind::ClusterRestore, 5), (Kind::LostRight, 8), (Kind::Deselection, 2)];

pub(super) fn draw(seed: u64) -> Swarm {
    let draw = &mut Draw::new(seed, "incidents");
    let leaves = *draw.pick(&[0, 0, 0, 1, 1, 1, 2]);
    let servers = if leaves > 0 { *draw.pick(&[1, 2, 2]) } else { *draw.pick(&[2, 2, 3, 3, 4]) };
    let zones = if draw.chance(250) { &["gb", "gb", "us"][..] } else { &["gb"] };

    let has_short_retention = draw.chance(550);
    let slots = draw_slots(draw, has_short_retention);
    let quiet_at_ms = slots.last().map_or(SET_UP_MS, |last| last.end);
    let mut swarm = machines(seed, Topology { servers, leaves, zones }, quiet_at_ms);
    swarm.settings.applies = true;
    if has_short_retention {
        shorten_retention(&mut swarm, draw);
        swarm.scenario.bounds.force_leave_after_ms = draw.chance(750).then_some(1_000);
    }

    if servers > 2 && draw.chance(400) {
        swarm.settings.retires = true;
        swarm.scenario.bounds.force_leave_after_ms = None;
    }
    if leaves > 0 && draw.chance(250) {
        swarm.settings.grants = true;
        swarm.settings.other_users = draw.index(2);
    }

    let usual_node = swarm.leaves().next().unwrap_or_else(|| draw.index(servers));
    let ends = add_incidents(&mut swarm, draw, &slots, usual_node);
    let mut requests = Requests::new(&swarm);
    add_edits(&mut requests, &slots, usual_node);
    add_other_workloads(&mut requests, &slots);
    add_reads(&mut requests, &ends);
    let steps = requests.finish();
    swarm.steps.extend(steps);
    swarm
}

fn draw_slots(draw: &mut Draw, has_short_retention: bool) -> Vec<Range<u64>> {
    let long_per_mille = if has_short_retention { 400 } else { 200 };
    let mut slots = Vec::new();
    let mut at_ms = SET_UP_MS;
    for _ in 0..draw.between(5, 9) {
        let length_ms = if draw.chance(long_per_mille) { LONG_SLOT_MS } else { BRIEF_SLOT_MS };
        let ends_ms = at_ms + draw.between(length_ms.start, length_ms.end);
        slots.push(at_ms..ends_ms);
        at_ms = ends_ms;
    }
    slots
}

/// Returns the machine and the time at which each incident ends.
fn add_incidents(swarm: &mut Swarm, draw: &mut Draw, slots: &[Range<u64>], usual_node: usize) -> Vec<(usize, u64)> {
    let mut weighted = SERVER_KINDS.to_vec();
    if swarm.has_leaves() && !swarm.settings.grants {
        weighted.extend(LEAF_KINDS);
    }
    if swarm.settings.retires {
        weighted.push((Kind::Flapping, 8));
    }
    let all_kinds: Vec<Kind> = weighted.into_iter().flat_map(|(kind, weight)| [kind].repeat(weight)).collect();

    let mut ends = Vec::new();
    for number in 0..draw.between(2, 6) {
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
            Kind::MutualRemoval => self.add_mutual_removal(swarm, server),
            Kind::Outage => self.add_fault(swarm, outage(node, draw)),
            Kind::Flapping => self.add_flapping(swarm, draw),
            Kind::Blackout => {
                for server in swarm.servers().collect::<Vec<_>>() {
                    self.add_fault(swarm, outage(server, draw));
                }
            }
            Kind::DiskFull => self.add_fault(swarm, FaultKind::DiskFull { node }),
            Kind::Delay => self.add_fault(swarm, delay(node, draw)),
            Kind::LostRight => self.add_lost_right(swarm, server, draw),
            Kind::Deselection => {
                let leaf = swarm.machines().end - 1;
                self.add_actions(swarm, leaf, [Verb::Deselect, Verb::Reconnect]);
            }

            // The checkers cannot judge every combination of lost disks.
            Kind::OldDisk | Kind::Replacement | Kind::Leave | Kind::ClusterRestore if loses_data(swarm) => {}
            Kind::OldDisk => self.add_fault(swarm, FaultKind::Restore { node, down_ms: 200 }),
            Kind::Replacement if swarm.is_leaf(node) || draw.chance(500) => {
                self.add_fault(swarm, FaultKind::DiskLost { node })
            }
            Kind::Replacement | Kind::Leave if swarm.servers().count() == 1 => {}
            Kind::Replacement => self.add_actions(swarm, server, [Verb::BackUp, Verb::RestoreServer]),
            Kind::Leave => {
                let second = draw.chance(400).then(|| (server + 1) % swarm.servers().count());
                let leavers = [server].into_iter().chain(second);
                swarm.steps.extend(leavers.map(|node| Step::new(self.period_ms.end, node, Verb::Leave)));
            }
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

        // Otherwise the leaves notice the new cluster only after the faults.
        let at_ms = self.period_ms.end + draw.between(1_000, 3_000);
        if at_ms < swarm.scenario.quiet_at_ms && draw.chance(600) {
            let reconnects: Vec<Step> = swarm.leaves().map(|leaf| Step::new(at_ms, leaf, Verb::Reconnect)).collect();
            swarm.steps.extend(reconnects);
        }
    }

    /// The user of the leaves lacks one right at a time.
    fn add_lost_right(&self, swarm: &mut Swarm, server: usize, draw: &mut Draw) {
        if swarm.has_step(|verb| verb == Verb::Withdraw) {
            return;
        }
        let right = Some(*draw.pick(&[Right::Edit, Right::Read, Right::Read, Right::Account]));
        swarm.steps.push(Step { right, ..Step::new(self.period_ms.start, server, Verb::Withdraw) });
        swarm.steps.push(Step { right, ..Step::new(self.period_ms.end, server, Verb::Return) });
    }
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

/// Gives each document an edit in some of the slots.
fn add_edits(requests: &mut Requests<'_>, slots: &[Range<u64>], usual_node: usize) {
    for (target, verbs) in draw_documents(&mut requests.draw) {
        if target.collection != LEDGERS && requests.draw.chance(800) {
            let at_ms = SET_UP_MS + requests.draw.between(0, 100);
            requests.add_mix(&[Verb::Create], std::slice::from_ref(&target), vec![at_ms]);
        }

        // Some ledgers begin with a deadline, which later edits can remove.
        let has_deadline = target.collection == LEDGERS && requests.draw.chance(250);
        if has_deadline {
            let step = Step::new(SET_UP_MS, requests.server(), Verb::Set).on(&target);
            requests.add(Step { ttl_s: Some(LONG_TTL_S), ..step });
        }

        for slot in slots {
            let count = *requests.draw.pick(&[0, 0, 0, 1, 1, 2]);
            let mut times: Vec<u64> = (0..count).map(|_| time_in(slot, &mut requests.draw)).collect();
            times.sort_unstable();
            for at_ms in times {
                let node = if requests.draw.chance(300) { usual_node } else { requests.machine(&target) };
                let ttl_s = (has_deadline && requests.draw.chance(250)).then_some(NO_DEADLINE);
                add_edit(requests, Step { ttl_s, ..Step::new(at_ms, node, Verb::Read).on(&target) }, &verbs);
            }
        }
    }
}

/// A time just as the slot begins, soon afterwards, or anywhere in it.
fn time_in(slot: &Range<u64>, draw: &mut Draw) -> u64 {
    match draw.index(10) {
        0..3 => draw.between(slot.start - 100, slot.start + 2 * ACTIONS_APART_MS).max(SET_UP_MS),
        3..8 => draw.between(slot.start + 2 * ACTIONS_APART_MS, slot.end.min(slot.start + 1_000)),
        _ => draw.between(slot.start, slot.end),
    }
}

/// Adds an edit at the time and place of `step`. Its client may edit again, or read, while that is still on its way.
fn add_edit(requests: &mut Requests<'_>, mut step: Step, verbs: &[Verb]) {
    for _ in 0..*requests.draw.pick(&[1, 1, 1, 2, 3]) {
        let action = *requests.draw.pick(verbs);
        requests.add(Step { action, ..step.clone() });
        step.at_ms += requests.draw.between(20, 120);
    }

    if step.collection == LEDGERS && requests.draw.chance(400) {
        for _ in 0..3 {
            requests.add(Step { ttl_s: None, ..step.clone() });
            step.at_ms += requests.draw.between(20, 150);
        }
    }
}

fn add_other_workloads(requests: &mut Requests<'_>, slots: &[Range<u64>]) {
    if requests.swarm.settings.grants {
        rights::add_brief(requests, slots);
    }
    if requests.draw.chance(400) {
        leases::add_brief(requests, slots);
    }
    if requests.draw.chance(300) {
        let collection = *requests.draw.pick(&[LEDGERS, JOBS]);
        let node = requests.machine(&global(collection, 0));
        for slot in slots.iter().step_by(2) {
            requests.add_plain(Step { collection: collection.to_owned(), ..Step::new(slot.start, node, Verb::Follow) });
        }
    }
}

/// Each document with the verbs of its edits.
fn draw_documents(draw: &mut Draw) -> Vec<(Target, Vec<Verb>)> {
    let of_ledgers = vec![Verb::Set, Verb::Set, Verb::Increment, Verb::Append];
    let new_ledger = Target { key: NEW_LEDGER.to_owned(), ..global(LEDGERS, 0) };
    let mut documents = vec![(global(LEDGERS, 0), of_ledgers.clone()), (global(LEDGERS, 1), of_ledgers)];
    documents.push((new_ledger, vec![Verb::Set, Verb::Increment]));

    for key in 0..*draw.pick(&[1, 3, 6]) {
        documents.push((global(JOBS, key), vec![Verb::Create, Verb::Delete, Verb::Set]));
    }
    for key in 0..*draw.pick(&[0, 0, 3]) {
        documents.push((global(BOARDS, key), vec![Verb::Append, Verb::Put, Verb::Remove, Verb::Title]));
    }
    documents
}

/// Asks for the status just before each incident ends, and reads on its machine afterwards.
fn add_reads(requests: &mut Requests<'_>, ends: &[(usize, u64)]) {
    for &(node, ends_ms) in ends {
        for asked in [node, requests.server()] {
            let target = global(LEDGERS, requests.draw.index(2));
            requests.add(Step::new(ends_ms - STATUS_BEFORE_MS, asked, Verb::Status).on(&target));
        }
        for after_ms in READS_AFTER_MS {
            let at_ms = ends_ms + requests.draw.between(after_ms / 2, after_ms);
            let verb = *requests.draw.pick(&[Verb::Read, Verb::Read, Verb::Read, Verb::Status]);
            let target = global(LEDGERS, requests.draw.index(2));
            requests.add(Step::new(at_ms, node, verb).on(&target));
        }
    }
}
