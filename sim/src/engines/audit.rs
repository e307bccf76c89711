//! Reads and judges every server once the cluster has settled.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::membership::{Member, Status};
use knot_engine::{Engine, Etag, Instant, Queue, Wall};

use super::cluster::Cluster;
use super::pairs::Pairs;
use super::settle::Answers;
use super::{World, retention, settle, versions};
use crate::checker;
use crate::checker::amplification::TrafficUse;
use crate::checker::clocks::Clocks;
use crate::checker::convergence::{Seen, root_gap};
use crate::checker::{Context, Facts, Invariant};
use crate::models::hostile::Hostile;
use crate::models::network::Process;
use crate::models::node::{ReadFor, Running};
use crate::models::workload;
use crate::scenario::{FaultKind, Target};

/// Earlier versions are audited for one document in this many.
const VERSIONS_OF_EVERY: usize = 4;
const LOOK_AT_QUEUES_EVERY: Duration = Duration::from_millis(100);
const QUEUE_LOOKS: usize = 5;
/// An audit restarts if changes arrive during it.
const AUDITS_MAX: usize = 10;
/// The member table's save interval, per [`MEMBERS_SAVED_AT_ONCE`] members.
const MEMBERS_SAVED: Duration = Duration::from_secs(1);
const MEMBERS_SAVED_AT_ONCE: usize = 32;
const SAVE: Duration = Duration::from_millis(100);
const READ_WITHIN: Duration = Duration::from_secs(5);

/// Reads every replica of every document. Retries while unhealed servers still deliver changes.
pub(super) fn audit<D: Document>(world: &mut World<D>) {
    for _ in 0..AUDITS_MAX {
        let before = world.cluster.sequences();
        let Some(all) = read_all(world) else { return };
        if world.cluster.sequences() == before && audit_forged(world, &all, &before) {
            judge(world, &all);
            audit_saved_members(world);
            audit_queues(world);
            return;
        }
        if settle::settle(world).is_none() {
            return;
        }
    }
}

/// The checks that take no simulated time.
fn judge<D: Document>(world: &mut World<D>, all: &BTreeMap<Target, Vec<(usize, Seen)>>) {
    let World { cluster, referee, clients, checkers, hostile, .. } = world;
    let cx = &mut referee.at(cluster.now);
    if cx.facts.trimmed.is_some() {
        retention::audit_trimmed(cluster, cx, &mut clients.edits, &mut clients.accounting, all);
    } else {
        checker::acknowledged::audit(cx, &mut clients.edits, &mut clients.accounting, all);
    }
    for line in clients.edits.laws.audit_laws(cx) {
        cluster.trace.log(cluster.now, 0, || line);
    }
    audit_feeds(cluster, cx);
    audit_lists(cluster, cx, all);
    audit_members(cluster, cx);
    audit_clocks(cluster, cx);
    clients.check_application(cx, all);
    replay_logs(cluster, cx);
    check_traffic(cluster, cx, &checkers.pairs, hostile);
}

fn read_all<D: Document>(world: &mut World<D>) -> Option<BTreeMap<Target, Vec<(usize, Seen)>>> {
    let targets: Vec<Target> = world.referee.facts.ledger.targets().map(|(target, _)| target.clone()).collect();
    let mut all = BTreeMap::new();
    for (at, target) in targets.into_iter().enumerate() {
        let before = world.cluster.sequences();
        let seen = read_replicas(world, &target);
        // Versions replay whole logs, so sample them. Skip if a change arrived between the reads.
        if at % VERSIONS_OF_EVERY == 0 && world.cluster.sequences() == before && world.referee.facts.trimmed.is_none() {
            versions::audit_versions(world, &target);
        }
        all.insert(target, seen);
        if world.is_over() {
            return None;
        }
    }
    Some(all)
}

/// Returns false if a forged change arrived during the audit.
fn audit_forged<D: Document>(
    world: &mut World<D>,
    all: &BTreeMap<Target, Vec<(usize, Seen)>>,
    before: &[Option<u64>],
) -> bool {
    if !world.hostile.has_forged() {
        return true;
    }
    let own: Vec<Target> = world.hostile.own().cloned().collect();
    let spoiled = world.hostile.spoiled();
    let spoiled: Vec<Target> = all.keys().filter(|target| spoiled.contains(&target.id())).cloned().collect();
    for target in spoiled.iter().chain(&own) {
        // The first read triggers the trial; the second sees its result.
        read_replicas(world, target);
        let seen = read_replicas(world, target);
        if world.cluster.sequences() != before {
            return false;
        }
        checker::forged::check_forged(&mut world.referee.at(world.cluster.now), &world.hostile, target, &seen);
        if world.is_over() {
            return true;
        }
    }
    check_confined(&world.cluster, &mut world.referee.at(world.cluster.now), &own);
    if let Some((invariant, node, detail)) = root_gap(&settle::replicas(&world.cluster, &world.referee.facts), true) {
        world.referee.at(world.cluster.now).report(invariant, node, || detail);
    }
    true
}

/// Servers must reject other zones' documents from a hostile member.
fn check_confined<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, own: &[Target]) {
    for node in &cluster.nodes {
        let Some(running) = &node.running else { continue };
        let outside = own.iter().filter(|target| !target.is_held_in(&node.spec.zone));
        if let Some(target) = outside.into_iter().find(|target| running.engine.summary(&target.id()).is_some()) {
            let detail = || format!("accepted {} from a hostile member", target.id());
            cx.report(Invariant::ScopeEntitlement, node.index, detail);
        }
    }
}

fn audit_feeds<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    for node in &cluster.nodes {
        let Some(running) = &node.running else { continue };
        let scopes = running.engine.scopes();
        let documents = scopes.iter().map(|scope| scope.documents + scope.deleted).sum();
        let mut feed = running.engine.changes_since(0, usize::MAX);
        if cx.facts.trimmed.is_some() {
            // The feed also reports a delete for a live document that the cluster had purged.
            feed.retain(|summary| !summary.deleted || running.engine.heads(&summary.id).is_some());
        }
        checker::feed::check_feed(cx, node.index, documents, &feed);
        let (counted, listed) = (running.engine.quarantined_changes(), running.engine.quarantined());
        checker::forged::check_quarantine(cx, node.index, counted, &listed);
    }
}

fn audit_lists<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, all: &BTreeMap<Target, Vec<(usize, Seen)>>) {
    let mut shown: BTreeMap<(usize, &Option<String>, &str), BTreeSet<&str>> = BTreeMap::new();
    for (target, replicas) in all {
        for (node, seen) in replicas {
            let keys = shown.entry((*node, &target.zone, &target.collection)).or_default();
            if seen.value.is_some() {
                keys.insert(&target.key);
            }
        }
    }
    for ((node, zone, collection), keys) in shown {
        let Some(running) = &cluster.nodes[node].running else { continue };
        let scope = Target { zone: zone.clone(), collection: collection.to_owned(), key: String::new() }.scope();
        let collections = running.engine.collections(&scope);
        let counted = collections.iter().find(|(name, _)| **name == *collection).map(|(_, count)| *count);
        checker::views::check_collection(cx, (node, collection), keys.len(), counted);
        let list = |prefix: &str, after: Option<&str>, limit: usize| -> Vec<String> {
            let page = running.engine.list(&scope, collection, prefix, after, limit);
            page.into_iter().map(|summary| summary.id.key().to_owned()).collect()
        };
        checker::views::check_list(cx, (node, collection), &keys, list);
    }
}

fn audit_members<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    let believes = |(node, engine): (usize, &Engine<D>)| {
        let mut members: Vec<_> = engine.members().collect();
        members.sort_unstable_by_key(|member| member.record.node);
        (node, members, engine.view_hash())
    };
    let beliefs: Vec<_> = cluster.promised(cx.facts).map(believes).collect();
    checker::views::check_beliefs(cx, &beliefs);
    let clusters: Vec<_> = cluster.promised(cx.facts).map(|(node, engine)| (node, engine.cluster())).collect();
    checker::views::check_clusters(cx, &clusters);
}

fn audit_clocks<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    // A duplicate uses another machine's clock.
    if cluster.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clone { .. })) {
        return;
    }
    let mut found = Vec::new();
    for (node, engine) in cluster.promised(cx.facts) {
        let clock = &cluster.nodes[node].clock;
        for member in engine.members() {
            let Some(seen) = member.clock else { continue };
            let is_it = |process: &Running<D>| process.engine.me().record.boot == member.record.boot;
            let mut nodes = cluster.nodes.iter().filter(|node| node.running.as_ref().is_some_and(is_it));
            let Some(other) = nodes.next().map(|node| &node.clock) else { continue };
            // The sample may date from any point in the round trip.
            let round_trip = (seen.within * 2).as_micros();
            let asked = seen.at.as_micros().saturating_sub(u64::try_from(round_trip).unwrap_or(u64::MAX));
            let since = clock.shows_at(Instant::from_micros(asked));
            if clock.set_at.max(other.set_at) < since {
                let ahead_ms = other.wall(cluster.now).0 - clock.wall(cluster.now).0;
                let drift = clock.drift_from(other, cluster.now.since(since));
                found.push((node, member, seen, Clocks { ahead_ms, drift }));
            }
        }
    }
    for (node, member, seen, shown) in found {
        checker::clocks::check_clocks(cx, node, &member, seen, shown);
    }
}

/// Compares each engine with one recovered from its idle disk.
fn replay_logs<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    for node in 0..cluster.nodes.len() {
        let Some(running) = cluster.nodes[node].running.as_ref().filter(|_| cluster.nodes[node].disk.is_idle()) else {
            continue;
        };
        let shown = running.engine.scopes();
        let replayed = cluster.nodes[node].recover_engine(cluster.planted, cluster.now).scopes();
        checker::replay::check_replay(cx, node, &shown, &replayed);
    }
}

/// Member tables must be persisted within the save interval.
fn audit_saved_members<D: Document>(world: &mut World<D>) {
    let before: Vec<_> =
        (0..world.cluster.nodes.len()).map(|node| members_of(&world.cluster, &world.referee.facts, node)).collect();
    let pause = world.cluster.nodes.len() / MEMBERS_SAVED_AT_ONCE + 1;
    let next = world.cluster.now + MEMBERS_SAVED * u32::try_from(pause).unwrap_or(u32::MAX) + SAVE;
    world.run_until(next);
    if world.is_over() {
        return;
    }
    for (node, before) in before.into_iter().enumerate() {
        let same = |(one, other): (&(Member, bool), &(Member, bool))| {
            one.0.record == other.0.record && one.0.status == other.0.status && one.0.durable == other.0.durable
        };
        let members = members_of(&world.cluster, &world.referee.facts, node);
        let lasts = before.len() == members.len() && before.iter().zip(&members).all(same);
        if lasts && !members.is_empty() {
            let recalled = world.cluster.nodes[node].recover_engine(world.cluster.planted, world.cluster.now);
            checker::saved_members::check_saved_members(
                &mut world.referee.at(world.cluster.now),
                node,
                &members,
                |member| recalled.member(&member.record.node),
            );
        }
    }
}

fn audit_queues<D: Document>(world: &mut World<D>) {
    for (node, least) in min_queue_depths(world).iter().enumerate() {
        checker::queues::check_emptied(&mut world.referee.at(world.cluster.now), node, least);
    }
}

/// Each queue's minimum depth over several samples.
pub(super) fn min_queue_depths<D: Document>(world: &mut World<D>) -> Vec<Vec<Queue>> {
    let mut least: Vec<_> = (0..world.cluster.nodes.len()).map(|node| queues_of(&world.cluster, node)).collect();
    for _ in 0..QUEUE_LOOKS {
        world.run_until(world.cluster.now + LOOK_AT_QUEUES_EVERY);
        for (node, least) in least.iter_mut().enumerate() {
            let queues = queues_of(&world.cluster, node);
            least.truncate(queues.len());
            least.iter_mut().zip(&queues).for_each(|(least, queue)| least.depth = least.depth.min(queue.depth));
        }
    }
    least
}

/// Empty if storage is unavailable or only a core was healed.
fn queues_of<D: Document>(cluster: &Cluster<D>, node: usize) -> Vec<Queue> {
    let here = cluster.active(node).filter(|_| cluster.scenario.core.is_empty());
    let here = here.filter(|here| !here.engine.is_disk_full() && !here.engine.is_storage_failed());
    here.map(|here| here.engine.queues()).unwrap_or_default()
}

/// A server's peers, flagged if failed without an accusation. Empty if its disk may be out of date.
fn members_of<D: Document>(cluster: &Cluster<D>, facts: &Facts, node: usize) -> Vec<(Member, bool)> {
    let Some(here) = cluster.active(node).filter(|_| !facts.outside.contains(&node)) else {
        return Vec::new();
    };
    if here.engine.is_disk_full() || here.engine.is_storage_failed() {
        return Vec::new();
    }
    let me = here.engine.me().record.node;
    let others = here.engine.members().filter(|member| member.record.node != me);
    let given_up = |member: &Member| {
        member.status == Status::Failed && here.engine.accusation(&member.record.node) == (None, false)
    };
    let mut members: Vec<_> = others.map(|member| (member.clone(), given_up(&member))).collect();
    members.sort_unstable_by_key(|(member, _)| member.record.node);
    members
}

/// Checks the traffic budget of a fault-free run.
fn check_traffic<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, pairs: &Pairs, hostile: &Hostile) {
    let usual = &cluster.scenario.network;
    let lossy = usual.loss_per_mille_most() > 0 || usual.links.iter().any(|link| link.bytes_per_s.is_some());
    if hostile.has_forged()
            || cluster.counts.faults > 0
            || lossy
            // Each small window adds an envelope.
            || cluster.scenario.bounds.has_small_windows()
            || !cluster.scenario.bounds.takes_all()
    {
        return;
    }
    // One of two simultaneous streams closes, and its frames are resent.
    let sent = cluster.sent();
    let frame_bytes: u64 = sent.values().map(|sent| sent.frame_bytes).sum();
    let frame_bytes = frame_bytes.saturating_sub(cluster.links.counts.unread_bytes);
    let repairs = sent.values().map(|sent| sent.repairs).sum();
    let spent = TrafficUse { frame_bytes, repairs, rests: pairs.rests(), ..checker::amplification::needed(cx.facts) };
    checker::amplification::check_amplification(cx, spent);
}

fn read_replicas<D: Document>(world: &mut World<D>, target: &Target) -> Vec<(usize, Seen)> {
    let id = target.id();
    let now = world.cluster.now;
    let holders: Vec<usize> = (0..world.cluster.nodes.len())
        .filter(|&node| target.is_held_in(&world.cluster.nodes[node].spec.zone))
        .filter(|&node| world.cluster.nodes[node].running.is_some() && !world.referee.facts.outside.contains(&node))
        .collect();
    world.answers = Answers::default();
    let mut etags: BTreeMap<usize, Option<Etag>> = BTreeMap::new();
    for &node in &holders {
        let local = world.cluster.nodes[node].clock.read(now);
        let Some(running) = &mut world.cluster.nodes[node].running else {
            continue;
        };
        etags.insert(node, running.engine.summary(&id).map(|summary| summary.etag));
        let value = running.engine.read(&id, true, local);
        running.expect(value, ReadFor::AuditValue);
        let history = running.engine.history(&id, local);
        running.expect(history, ReadFor::AuditHistory);
        let process = Process { node, start: running.start };
        world.drain(process);
    }
    let count = holders.len();
    await_answers(world, |audit| audit.values.len() >= count && audit.histories.len() >= count);
    let audit = &world.answers;
    holders
        .into_iter()
        .map(|node| {
            let entries = audit.histories.get(&node).map(Vec::as_slice).unwrap_or_default();
            let entries = entries.iter().filter_map(|entry| Some((entry.hash.parse().ok()?, entry)));
            let honest = entries.clone().filter(|(hash, _)| !world.referee.facts.tap.is_forged(hash));
            let view = audit.values.get(&node).and_then(|answer| answer.clone().ok());
            let seen = Seen {
                etag: etags.get(&node).copied().flatten(),
                history: honest.filter_map(|(_, entry)| workload::write_of(Wall(entry.time))).collect(),
                changes: entries.map(|(hash, entry)| (hash, entry.quarantine.clone())).collect(),
                revived: view.as_ref().is_some_and(|view| view.summary.revived),
                conflicts: view.as_ref().map(|view| view.conflicts.clone()).unwrap_or_default(),
                value: view.map(|view| view.value),
            };
            (node, seen)
        })
        .collect()
}

pub(super) fn await_answers<D: Document>(world: &mut World<D>, are_all: impl Fn(&Answers) -> bool) {
    let end = world.cluster.now + READ_WITHIN;
    while !are_all(&world.answers) {
        if world.is_over() {
            return;
        }
        if world.cluster.now >= end {
            world
                .referee
                .at(world.cluster.now)
                .report(Invariant::Answered, 0, || "a read of the audit has no answer".to_owned());
            return;
        }
        let next = world.cluster.now + Duration::from_millis(1);
        world.run_until(next);
    }
}
