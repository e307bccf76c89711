//! The preset `incidents`: a small cluster in which a few faults and restores overlap in any order.
//!
//! Many bugs need three events in the right order, such as a withdrawn right, a backup and a restore. So a run is a row
//! of *slots*, and each *incident* begins and ends between two random ones. Most incidents and many edits
//! concern one machine. Some slots are brief, and some outlast the retention.
//!
//! Each document gets only a few edits, so that later ones rarely cover up a mistake. That also makes a run cheap.
//! Chances are per mille.

mod kinds;

use std::ops::Range;

use self::kinds::ACTIONS_APART_MS;
use super::requests::{Requests, global};
use super::{Topology, leases, machines, rights, shelves, shorten_retention};
use crate::draw::Draw;
use crate::scenario::Target;
use crate::swarm::scenario::{
    BOARDS, JOBS, LEDGERS, LONG_TTL_S, NEW_LEDGER, NO_DEADLINE, SET_UP_MS, SHELVES, Step, Swarm, Verb,
};

const BRIEF_SLOT_MS: Range<u64> = 300..1_500;
/// A long slot suffices for a force-leave, a trim and a purge.
const LONG_SLOT_MS: Range<u64> = 5_000..9_000;
const STATUS_BEFORE_MS: u64 = 300;
/// After an incident, its machine gets reads at these times, while it catches up.
const READS_AFTER_MS: [u64; 9] = [30, 60, 100, 150, 250, 400, 700, 1_200, 2_500];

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

    if servers > 1 && draw.chance(if servers > 2 { 400 } else { 50 }) {
        swarm.settings.retires = true;
        swarm.scenario.bounds.force_leave_after_ms = None;
    }
    if leaves > 0 && draw.chance(250) {
        swarm.settings.grants = true;
        swarm.settings.other_users = draw.index(2);
    }
    // Only a single server keeps every write within a quota, and only grants give the user of a leaf one.
    if draw.chance(if servers == 1 && swarm.settings.grants { 700 } else { 60 }) {
        swarm.settings.collections.push(SHELVES.to_owned());
    }

    let usual_node = swarm.leaves().next().unwrap_or_else(|| draw.index(servers));
    let ends = kinds::add(&mut swarm, draw, &slots, usual_node);
    match draw.index(10) {
        0..3 => kinds::add_last_restart(&mut swarm, draw),
        3 => kinds::add_last_restore(&mut swarm, usual_node),
        _ => {}
    }

    let mut requests = Requests::new(&swarm);
    add_edits(&mut requests, &slots, usual_node);
    add_other_workloads(&mut requests, &slots);
    add_feeds(&mut requests, &slots, usual_node);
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
    for _ in 0..*requests.draw.pick(&[1, 1, 1, 1, 1, 2, 2, 3, 6]) {
        let action = *requests.draw.pick(verbs);
        requests.add(Step { action, ..step.clone() });
        if requests.draw.chance(750) {
            step.at_ms += requests.draw.between(20, 120);
        }
    }
    if step.collection == BOARDS {
        return;
    }

    // The first request for a status lets the machine ask its peers, and the second has their answers.
    let (action, node, count) = match requests.draw.index(10) {
        0..3 if step.collection == LEDGERS => (Verb::Read, step.node, 3),
        0 => (Verb::Read, step.node, 1),
        3 => (Verb::Read, requests.machine(&step.target()), 2),
        4 if step.collection == LEDGERS => (Verb::Status, requests.machine(&step.target()), 2),
        _ => return,
    };
    for _ in 0..count {
        step.at_ms += requests.draw.between(20, 150);
        requests.add(Step { action, node, ttl_s: None, ..step.clone() });
    }
}

fn add_other_workloads(requests: &mut Requests<'_>, slots: &[Range<u64>]) {
    let swarm = requests.swarm;
    if swarm.settings.grants {
        rights::add_brief(requests, slots);
    } else if swarm.has_step(|verb| verb == Verb::Withdraw) {
        rights::add_notes_and_logins(requests, slots);
    }
    if !swarm.settings.collections.is_empty() {
        shelves::add_brief(requests, slots);
    }
    if requests.draw.chance(400) {
        leases::add_brief(requests, slots);
    }
}

/// One reader resumes its feed in every second slot. Another one stays connected, or misses all but the start.
fn add_feeds(requests: &mut Requests<'_>, slots: &[Range<u64>], usual_node: usize) {
    let mut collections = [LEDGERS, JOBS];
    requests.draw.shuffle(&mut collections);
    let follow = |collection: &str, at_ms: u64, node: usize| Step {
        collection: collection.to_owned(),
        ..Step::new(at_ms, node, Verb::Follow)
    };

    if requests.draw.chance(300) {
        let node = requests.machine(&global(LEDGERS, 0));
        for slot in slots.iter().step_by(2) {
            requests.add_plain(follow(collections[0], slot.start, node));
        }
    }
    if requests.draw.chance(600) {
        let longer_ms = if requests.draw.chance(500) { requests.swarm.scenario.quiet_at_ms - SET_UP_MS } else { 0 };
        let mark = u32::try_from(longer_ms).expect("a run is short");
        requests.add_plain(Step { mark, ..follow(collections[1], slots[0].start, usual_node) });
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
        let server = requests.server();
        for asked in [node, server].into_iter().chain(requests.swarm.leaves().filter(|leaf| *leaf != node)) {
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
