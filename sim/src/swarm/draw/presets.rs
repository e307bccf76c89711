//! The *presets*: campaigns that dwell on one feature. Each turns a seed into a [`Swarm`], the whole input of one run.
//!
//! A preset creates the machines, adds faults that end by `quiet_at_ms`, and then adds the requests, or *steps*.
//! Servers have the lowest numbers, and leaves follow. An *absence* keeps machines away from the cluster, and its
//! [`Episode`] says when.
//!
//! | Call | Meaning |
//! |---|---|
//! | `requests.add`, `add_plain` | adds a step with random options, such as an idempotency key, or without any |
//! | `requests.add_mix` | adds a step at each of the times, with a random verb, document and machine |
//! | `requests.times(n)`, `times_in(period, n)` | draws times that are `n` ms apart on average |
//! | `draw.chance(n)` | is true `n` times in a thousand |
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//!
//! Each workload has its own documents: *ledgers* only grow; *jobs* are deleted and created again; *leases* expire
//! unless a client renews them; *notes* hold secrets that rights protect.

use std::ops::Range;

use super::absences::{self, Absence, Episode};
use super::faults::isolation;
use super::requests::{Requests, global};
use super::{SMALL_MESH, Topology, access, documents, leases, machines, rights, shorten_retention};
use crate::draw::Draw;
use crate::scenario::{Fault, FaultKind, LEAF_ZONE, LinkSpec, Target};
use crate::swarm::scenario::{
    JOBS, LEASE_TTL_MAX_S, LEASES, LEDGERS, LONG_TTL_S, NEW_LEDGER, SET_UP_MS, Step, Swarm, Verb,
};

const SERVERS: usize = 3;
/// The leaf that is offline throughout [`CALM_MS`].
const FIRST_LEAF: usize = SERVERS;
/// In this period the servers have no faults, so they trim while the first leaf is offline.
const CALM_MS: Range<u64> = 24_000..45_000;
/// The leaves of the preset `away`.
const AWAY_LEAVES: usize = 2;
const ABSENCES: usize = 3;
/// Stands for `quiet_at_ms` until the faults are drawn, from which it then follows.
const QUIET_AT_UNKNOWN: u64 = 0;
/// The time between two absences.
const RECOVERY_MS: u64 = 9_000;
/// How long the leaf of the preset `expiry` is offline: longer than a document with a deadline keeps its history.
const LEAF_OFFLINE_MS: u64 = 85_000;

/// The preset `leaves`: three users with one leaf each, whose permissions are withdrawn and restored.
pub(super) fn leaves(seed: u64) -> Swarm {
    let mut swarm = with_leaves(seed);
    let mut requests = Requests::new(&swarm);
    documents::add_ledgers(&mut requests);
    documents::add_jobs(&mut requests);

    rights::add_notes(&mut requests);
    let later_ms = requests.draw.between(CALM_MS.start + 8_000, swarm.scenario.quiet_at_ms);
    rights::add_changes_at(&mut requests, &[CALM_MS.start + 4_000, later_ms]);

    add_edit_of_purged_job(&mut requests);
    for server in swarm.servers() {
        requests.add_plain(Step::new(CALM_MS.end - 1_000, server, Verb::History).on(&global(LEDGERS, 0)));
    }

    swarm.steps = requests.finish();
    swarm
}

/// The offline leaf edits a job that the cluster deletes and purges meanwhile.
fn add_edit_of_purged_job(requests: &mut Requests<'_>) {
    let job = Target { key: "purged".to_owned(), ..global(JOBS, 0) };
    requests.add_plain(Step { mark: 1, ..Step::new(SET_UP_MS, 0, Verb::Create).on(&job) });
    requests.add_plain(Step { mark: 2, ..Step::new(CALM_MS.start + 1_000, 0, Verb::Delete).on(&job) });
    requests.add_plain(Step { mark: 3, ..Step::new(CALM_MS.start + 2_000, FIRST_LEAF, Verb::Set).on(&job) });
    requests.add_plain(Step::new(CALM_MS.end - 1_000, 0, Verb::Read).on(&job));
}

/// The preset `grants`: the machines and faults of [`leaves`], with grants that change twice.
pub(super) fn grants(seed: u64) -> Swarm {
    let mut swarm = with_leaves(seed);
    swarm.settings.grants = true;
    let mut requests = Requests::new(&swarm);
    rights::add_notes(&mut requests);
    rights::add_changes_at(&mut requests, &[CALM_MS.start + 4_000, CALM_MS.start + 12_000]);
    swarm.steps = requests.finish();
    swarm
}

/// The preset `away`: three servers and two leaves, with one absence after another.
pub(super) fn away(seed: u64) -> Swarm {
    let mut swarm =
        machines(seed, Topology { servers: SERVERS, leaves: AWAY_LEAVES, zones: &["gb"] }, QUIET_AT_UNKNOWN);
    shorten_retention(&mut swarm, &mut Draw::new(seed, "retention"));

    let mut at_ms = SET_UP_MS + 4_000;
    let mut episodes = Vec::new();
    for absence in absences(seed) {
        let episode = absences::add(&mut swarm, &absence, at_ms);
        at_ms = episode.ends_ms + RECOVERY_MS;
        episodes.push(episode);
    }
    swarm.scenario.quiet_at_ms = at_ms - RECOVERY_MS / 2;

    let mut requests = Requests::new(&swarm);
    let ledgers = [global(LEDGERS, 0)];
    let jobs: Vec<Target> = (0..12).map(|key| global(JOBS, key)).collect();
    let ledger_times = requests.times(250);
    let job_times = requests.times(400);
    requests.add_mix(&[Verb::Increment, Verb::Increment, Verb::Set, Verb::Read, Verb::Read], &ledgers, ledger_times);
    requests.add_mix(&[Verb::Create, Verb::Create, Verb::Delete, Verb::Read], &jobs, job_times);

    for (number, episode) in episodes.into_iter().enumerate() {
        add_episode_requests(&mut requests, number, episode, &ledgers[0], &jobs);
    }
    for (number, backup) in swarm.steps.iter().filter(|step| step.action == Verb::BackUp).enumerate() {
        add_recreated_job(&mut requests, backup, &global(JOBS, jobs.len() + number));
    }

    let steps = requests.finish();
    swarm.steps.extend(steps);
    swarm
}

/// Adds the requests during and after the absence with this number.
fn add_episode_requests(
    requests: &mut Requests<'_>,
    number: usize,
    episode: Episode,
    ledger: &Target,
    jobs: &[Target],
) {
    let Episode { absent, away_ms, returned, .. } = episode;

    // Machines on both sides create the same ledger.
    let new_ledger = Target { key: format!("{NEW_LEDGER}{number}"), ..global(LEDGERS, 0) };
    let times = requests.times_in(away_ms.clone(), 400);
    requests.add_mix(&[Verb::Increment], &[new_ledger], times);

    // An absent machine writes more than all others, so that its history is the longest. It reads while it returns.
    for node in absent {
        for at_ms in requests.times_in(away_ms.start..away_ms.end + 3_000, 100) {
            let verb = if at_ms < away_ms.end { Verb::Increment } else { Verb::Read };
            requests.add(Step::new(at_ms, node, verb).on(ledger));
        }
        for at_ms in requests.times_in(away_ms.clone(), 600) {
            let job = requests.draw.pick(jobs);
            requests.add(Step::new(at_ms, node, Verb::Create).on(job));
        }
    }

    // After a return, clients delete those jobs. The machine then restores the same disk, and returns with them again.
    for period_ms in returned {
        let times = requests.times_in(period_ms.start + 2_000..period_ms.start + 4_000, 50);
        requests.add_mix(&[Verb::Delete], jobs, times);
    }
}

/// Lets the backup hold the tombstone of a job that exists again afterwards.
fn add_recreated_job(requests: &mut Requests<'_>, backup: &Step, job: &Target) {
    let Step { at_ms, node, .. } = *backup;
    requests.add_plain(Step { mark: 1, ..Step::new(at_ms - 600, node, Verb::Create).on(job) });
    requests.add_plain(Step { mark: 2, ..Step::new(at_ms - 300, node, Verb::Delete).on(job) });
    requests.add_plain(Step { mark: 3, ..Step::new(at_ms + 200, node, Verb::Create).on(job) });

    let swarm = requests.swarm;
    for server in swarm.servers() {
        requests.add_plain(Step::new(at_ms + 800, server, Verb::Read).on(job));
    }
}

/// The absences of a seed, in order.
#[must_use]
pub fn absences(seed: u64) -> Vec<Absence> {
    let draw = &mut Draw::new(seed, "absences");
    (0..ABSENCES).map(|_| absences::absence(draw, SERVERS, SERVERS + AWAY_LEAVES)).collect()
}

/// The preset `expiry`: leases, while one server after another has a fault. Some seeds have more servers than a mesh,
/// and some an offline leaf.
pub(super) fn expiry(seed: u64) -> Swarm {
    let draw = &mut Draw::new(seed, "expiry");
    let (servers, leaves) = *draw.pick(&[(SERVERS, 0), (SERVERS, 0), (SERVERS, 1), (2 * SMALL_MESH, 0)]);
    let quiet_at_ms = if leaves > 0 { LEAF_OFFLINE_MS + 15_000 } else { 65_000 };
    let mut swarm = machines(seed, Topology { servers, leaves, zones: &["gb", "gb", "us"] }, quiet_at_ms);
    swarm.scenario.bounds.full_mesh = SMALL_MESH;

    for at_ms in [15_000, 42_000] {
        let kind = expiry_fault(draw, &swarm);
        swarm.scenario.faults.push(Fault::new(at_ms, Some(draw.between(5_000, 15_000)), kind));
    }
    let offline = swarm.leaves().map(|leaf| Fault::new(15_000, Some(LEAF_OFFLINE_MS), isolation(&swarm, leaf)));
    swarm.scenario.faults.extend(offline.collect::<Vec<_>>());

    let mut requests = Requests::new(&swarm);
    leases::add_leases(&mut requests);
    // Servers 0 and 1 each keep one lease alive throughout the run.
    leases::add_lasting(&mut requests, 0);
    leases::add_lasting(&mut requests, 1);
    for leaf in swarm.leaves() {
        add_shared_lease(&mut requests, leaf);
    }
    swarm.steps = requests.finish();
    swarm
}

/// Draws a fault that could mislead a server into deleting a lease early.
fn expiry_fault(draw: &mut Draw, swarm: &Swarm) -> FaultKind {
    let servers = swarm.servers().count();
    let node = draw.index(servers);
    match draw.index(6) {
        _ if servers > SMALL_MESH => FaultKind::StreamsStall { node },
        0 | 1 => isolation(swarm, node),
        2 => FaultKind::Clock { node, offset_s: *draw.pick(&[40, 3_600, -3_600, 31_536_000]) },
        3 => FaultKind::Restore { node, down_ms: 1_000 },
        4 => FaultKind::Crash { node, power: true, moves: false },
        _ => FaultKind::StreamsStall { node },
    }
}

/// Adds a lease that the servers renew throughout the run. Two of them and the offline leaf set its title at once.
fn add_shared_lease(requests: &mut Requests<'_>, leaf: usize) {
    let lease = Target { key: "shared".to_owned(), ..global(LEASES, 0) };
    let quiet_at_ms = requests.swarm.scenario.quiet_at_ms;
    for at_ms in (SET_UP_MS..quiet_at_ms).step_by(500) {
        let server = requests.server();
        requests.add(Step { ttl_s: Some(LEASE_TTL_MAX_S), ..Step::new(at_ms, server, Verb::Extend).on(&lease) });
    }
    requests.add(Step { ttl_s: Some(LONG_TTL_S), ..Step::new(quiet_at_ms, 0, Verb::Extend).on(&lease) });

    for node in [0, 1, leaf] {
        requests.add(Step::new(20_000, node, Verb::Title).on(&lease));
    }
}

/// The preset `retries`: many documents with a few edits each, most of them keyed, across one or two partitions. In odd
/// seeds the first partition outlasts the retention.
pub(super) fn retries(seed: u64) -> Swarm {
    let draw = &mut Draw::new(seed, "retries");
    let servers = *draw.pick(&[2, 3, 3]);
    let leaves = *draw.pick(&[0, 0, 1]);
    let mut swarm = machines(seed, Topology { servers, leaves, zones: &["gb"] }, QUIET_AT_UNKNOWN);

    let at_ms = SET_UP_MS + 2_000;
    let outlasts_retention = seed % 2 == 1;
    let machine = draw.index(swarm.machines().end);
    let for_ms = if outlasts_retention { draw.between(7_000, 10_000) } else { 3_000 };
    let mut ends_ms = at_ms + for_ms;
    if outlasts_retention {
        shorten_retention(&mut swarm, draw);
        swarm.scenario.bounds.force_leave_after_ms = Some(1_000);
        let absence = Absence::Partitioned { machine, for_ms, restores: draw.index(2) };
        ends_ms = absences::add(&mut swarm, &absence, at_ms).ends_ms;
    } else {
        swarm.scenario.faults.push(Fault::new(at_ms, Some(for_ms), isolation(&swarm, machine)));
    }

    // A second partition begins during the first.
    if draw.chance(600) {
        let at_ms = at_ms + draw.between(200, for_ms);
        let other = draw.index(swarm.machines().end);
        swarm.scenario.faults.push(Fault::new(at_ms, Some(for_ms), isolation(&swarm, other)));
        ends_ms = ends_ms.max(at_ms + for_ms);
    }
    swarm.scenario.quiet_at_ms = ends_ms + 2_500;

    let mut requests = Requests::new(&swarm).with_many_keys();
    documents::add_brief_histories(&mut requests);
    let steps = requests.finish();
    swarm.steps.extend(steps);
    swarm
}

/// The preset `access`: two or three servers, and only the workload of access with its partitions.
pub(super) fn access(seed: u64) -> Swarm {
    let draw = &mut Draw::new(seed, "access");
    let topology = Topology { servers: *draw.pick(&[2, 3]), leaves: 0, zones: &["gb"] };
    let mut swarm = machines(seed, topology, access::duration_ms(draw.between(2, 4)));
    if draw.chance(250) {
        shorten_retention(&mut swarm, draw);
        swarm.scenario.bounds.force_leave_after_ms = draw.chance(500).then_some(1_000);
    }
    access::add(&mut swarm);
    swarm
}

/// The machines and faults that the presets `leaves` and `grants` share.
fn with_leaves(seed: u64) -> Swarm {
    let draw = &mut Draw::new(seed, "leaves");
    let mut swarm = machines(seed, Topology { servers: SERVERS, leaves: 3, zones: &["gb", "gb", "us"] }, 55_000);
    swarm.settings.other_users = 2;
    let has_short_retention = seed % 4 != 3;
    if has_short_retention {
        shorten_retention(&mut swarm, draw);
    }
    if draw.chance(300) {
        // The leaves get a lossy link with a latency of 150 ms.
        let link = |zone| LinkSpec { loss_per_mille: 20, ..LinkSpec::new(LEAF_ZONE, zone, 150_000) };
        swarm.scenario.network.links = ["gb", "us"].map(link).into();
    }

    let before_calm = server_fault(draw, &swarm, SET_UP_MS..CALM_MS.start);
    let after_calm = server_fault(draw, &swarm, CALM_MS.end..swarm.scenario.quiet_at_ms);
    let offline_at_ms = draw.between(SET_UP_MS, CALM_MS.start);
    let offline = Fault::new(offline_at_ms, Some(CALM_MS.end - offline_at_ms), isolation(&swarm, FIRST_LEAF));

    let mut faults = vec![before_calm, after_calm, offline];
    for leaf in swarm.leaves() {
        add_leaf_faults(&mut faults, draw, &swarm, leaf);
    }
    swarm.scenario.faults = faults;
    swarm
}

/// Draws a fault of one server within the period. Only a fault before [`CALM_MS`] can restore an old disk.
fn server_fault(draw: &mut Draw, swarm: &Swarm, period_ms: Range<u64>) -> Fault {
    let node = draw.index(SERVERS);
    let may_restore = period_ms.start < CALM_MS.start;
    let kinds = if may_restore { 4 } else { 3 };
    let kind = match draw.index(kinds) {
        0 => FaultKind::Crash { node, power: draw.chance(500), moves: false },
        1 => FaultKind::Stop { node, moves: false },
        2 => isolation(swarm, node),
        _ => FaultKind::Restore { node, down_ms: 200 },
    };
    within(draw, period_ms, kind)
}

/// Gives a leaf one short fault after another, and in some seeds an old disk or a server that stays unreachable.
fn add_leaf_faults(faults: &mut Vec<Fault>, draw: &mut Draw, swarm: &Swarm, node: usize) {
    let end_ms = swarm.scenario.quiet_at_ms;
    let mut at_ms = SET_UP_MS + draw.between(0, 8_000);
    while at_ms < end_ms {
        let for_ms = draw.between(200, 6_000).min(end_ms - at_ms);
        faults.extend(leaf_fault(draw, swarm, node).into_iter().map(|kind| Fault::new(at_ms, Some(for_ms), kind)));
        at_ms += for_ms + draw.between(1_000, 14_000);
    }

    if draw.chance(300) {
        faults.push(within(draw, SET_UP_MS..end_ms, FaultKind::Restore { node, down_ms: 200 }));
    }
    if draw.chance(300) {
        // Only a failover lets this leaf converge.
        let kind = FaultKind::Partition { left: vec![node], right: vec![node % SERVERS], one_way: false };
        faults.push(Fault::new(draw.between(SET_UP_MS, end_ms), None, kind));
    }
}

/// Draws one mishap of a leaf, which can consist of several simultaneous faults.
fn leaf_fault(draw: &mut Draw, swarm: &Swarm, node: usize) -> Vec<FaultKind> {
    match draw.index(8) {
        0 | 1 => vec![isolation(swarm, node)],
        // Sleep: connections die silently, and the wall clock jumps ahead at the end. The simulator cannot stop timers.
        2 => vec![isolation(swarm, node), FaultKind::HalfOpen { node }, FaultKind::Clock { node, offset_s: -3_600 }],
        3 => vec![FaultKind::Reset { node }],
        4 => vec![FaultKind::Crash { node, power: true, moves: true }],
        5 => vec![FaultKind::CrashAtStorage { node, operation: draw.between(1, 20), power: draw.chance(500) }],
        6 => vec![FaultKind::DiskFull { node }],
        _ => vec![FaultKind::Stop { node, moves: false }],
    }
}

/// A fault that begins in the first half of the period, and ends in the second.
fn within(draw: &mut Draw, period_ms: Range<u64>, kind: FaultKind) -> Fault {
    let middle_ms = period_ms.start.midpoint(period_ms.end);
    let at_ms = draw.between(period_ms.start, middle_ms);
    Fault::new(at_ms, Some(draw.between(middle_ms, period_ms.end) - at_ms), kind)
}
