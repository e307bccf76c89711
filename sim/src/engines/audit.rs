//! Reads and judges every server once the cluster has settled.
//!
//! Reads take simulated time, in which a server outside the healed core may still deliver a change. So the audit
//! compares the servers' feed positions before and after its reads, and starts again if they differ.
//!
//! The *core* is the set of servers whose faults end: all of them, unless the scenario names some. A *hostile* member
//! sends forged changes, both to its own documents and to those of the clients.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::membership::{ClockOffset, Member, Status};
use knot_engine::{ChangeHash, Etag, Instant, Queue, Wall};

use super::cluster::Cluster;
use super::pairs::Pairs;
use super::settle::Answers;
use super::{World, retention, settle, versions};
use crate::checker;
use crate::checker::amplification::TrafficUse;
use crate::checker::clocks::TrueOffset;
use crate::checker::convergence::{FinalReads, Seen, root_gap};
use crate::checker::saved_members::KnownMember;
use crate::checker::views::MemberTable;
use crate::checker::{Context, Facts, Invariant, allowance};
use crate::models::hostile::Hostile;
use crate::models::network::Process;
use crate::models::node::ReadFor;
use crate::models::workload;
use crate::results::panics::Blame;
use crate::scenario::{FaultKind, Target};

/// Earlier versions are audited for one document in this many.
const VERSIONS_OF_EVERY: usize = 4;
const SAMPLE_QUEUES_EVERY: Duration = Duration::from_millis(100);
const QUEUE_SAMPLES: usize = 5;
/// How often an audit is attempted while changes keep arriving.
const AUDITS_MAX: usize = 10;
/// The member table's save interval, per [`MEMBERS_SAVED_AT_ONCE`] members.
const MEMBERS_SAVED_EVERY: Duration = Duration::from_secs(1);
const MEMBERS_SAVED_AT_ONCE: usize = 32;
/// The allowance for writing the member table.
const SAVE_WITHIN: Duration = Duration::from_millis(100);
const READ_WITHIN: Duration = Duration::from_secs(5);

/// Reads every replica of every document. Retries while unhealed servers still deliver changes.
pub(super) fn audit<D: Document>(world: &mut World<D>) {
    for _ in 0..AUDITS_MAX {
        let before = world.cluster.sequences();
        let Some(reads) = read_all(world) else { return };
        if world.cluster.sequences() == before && audit_forged(world, &reads, &before) {
            judge(world, &reads);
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
fn judge<D: Document>(world: &mut World<D>, reads: &FinalReads) {
    let World { cluster, referee, clients, checkers, hostile, .. } = world;
    let cx = &mut referee.at(cluster.now);

    if cx.facts.trimmed.is_some() {
        retention::audit_trimmed(cluster, cx, &mut clients.edits, &mut clients.accounting, reads);
    } else {
        checker::acknowledged::audit(cx, &mut clients.edits, &mut clients.accounting, reads);
    }
    for line in clients.edits.laws.audit_laws(cx) {
        cluster.trace.log(cluster.now, 0, || line);
    }

    audit_feeds(cluster, cx);
    audit_lists(cluster, cx, reads);
    audit_members(cluster, cx);
    audit_clocks(cluster, cx);
    clients.check_application(cx, reads);
    replay_logs(cluster, cx);
    check_traffic(cluster, cx, &checkers.pairs, hostile);
}

/// Reads every written document on all its replicas; `None` if the run ends meanwhile.
fn read_all<D: Document>(world: &mut World<D>) -> Option<FinalReads> {
    let targets: Vec<Target> = world.referee.facts.ledger.targets().map(|(target, _)| target.clone()).collect();
    let mut reads = BTreeMap::new();
    for (at, target) in targets.into_iter().enumerate() {
        let before = world.cluster.sequences();
        let seen = read_replicas(world, &target);
        // Versions replay whole logs, so sample them. Skip if a change arrived between the reads.
        if at % VERSIONS_OF_EVERY == 0 && world.cluster.sequences() == before && world.referee.facts.trimmed.is_none() {
            versions::audit_versions(world, &target);
        }
        reads.insert(target, seen);
        if world.is_over() {
            return None;
        }
    }
    Some(reads)
}

/// Checks the documents with forged changes. Returns false if a change has arrived since the feed positions `before`,
/// so that the audit must restart.
fn audit_forged<D: Document>(world: &mut World<D>, reads: &FinalReads, before: &[Option<u64>]) -> bool {
    if !world.hostile.has_forged() {
        return true;
    }

    let own: Vec<Target> = world.hostile.own().cloned().collect();
    let tampered = world.hostile.tampered();
    let tampered: Vec<Target> = reads.keys().filter(|target| tampered.contains(&target.id())).cloned().collect();
    for target in tampered.iter().chain(&own) {
        // The first read makes the server verify the changes; the second sees the result.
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
    if let Some(gap) = root_gap(&settle::replicas(&world.cluster, &world.referee.facts), true) {
        gap.report(&mut world.referee.at(world.cluster.now));
    }
    true
}

/// Servers must reject other zones' documents from a hostile member.
fn check_confined<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, own: &[Target]) {
    for node in &cluster.nodes {
        let Some(running) = &node.running else { continue };
        let mut outside = own.iter().filter(|target| !target.is_held_in(&node.spec.zone));
        if let Some(target) = outside.find(|target| running.engine.summary(&target.id()).is_some()) {
            let detail = || format!("accepted {} from a hostile member", target.id());
            cx.report(Invariant::ScopeEntitlement, node.index, detail);
        }
    }
}

/// Checks each server's change feed, and its count of quarantined changes.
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

        let counted = running.engine.quarantined_changes();
        let listed = running.engine.quarantined();
        checker::forged::check_quarantine(cx, node.index, counted, &listed);
    }
}

/// Each server's listings must have exactly the documents that it returned to the reads.
fn audit_lists<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, reads: &FinalReads) {
    // The keys of the live documents, by server, zone and collection.
    let mut shown: BTreeMap<(usize, &Option<String>, &str), BTreeSet<&str>> = BTreeMap::new();
    for (target, replicas) in reads {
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
        checker::views::check_collection(cx, node, collection, keys.len(), counted);

        let list = |prefix: &str, after: Option<&str>, limit: usize| -> Vec<String> {
            let page = running.engine.list(&scope, collection, prefix, after, limit);
            page.into_iter().map(|summary| summary.id.key().to_owned()).collect()
        };
        checker::views::check_list(cx, node, collection, &keys, list);
    }
}

/// The servers must agree on their view hashes and their cluster id.
fn audit_members<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    let mut tables = Vec::new();
    for (node, engine) in cluster.core_engines(cx.facts) {
        let mut members: Vec<_> = engine.members().collect();
        members.sort_unstable_by_key(|member| member.record.node);
        tables.push(MemberTable { node, members, hash: engine.view_hash() });
    }
    checker::views::check_view_hashes(cx, &tables);

    let clusters: Vec<_> = cluster.core_engines(cx.facts).map(|(node, engine)| (node, engine.cluster())).collect();
    checker::views::check_clusters(cx, &clusters);
}

/// Checks each server's estimates of its peers' clocks.
fn audit_clocks<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    // A duplicate uses another machine's clock.
    if cluster.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clone { .. })) {
        return;
    }

    let facts = cx.facts;
    for (node, engine) in cluster.core_engines(facts) {
        for member in engine.members() {
            if let Some(estimate) = member.clock
                && let Some(actual) = true_offset(cluster, node, &member, estimate)
            {
                checker::clocks::check_clocks(cx, node, &member, estimate, actual);
            }
        }
    }
}

/// How far a member's clock is ahead of that of `node`. `None` if the estimate is obsolete, because the member's
/// process has ended or either clock has been set.
fn true_offset<D: Document>(
    cluster: &Cluster<D>,
    node: usize,
    member: &Member,
    estimate: ClockOffset,
) -> Option<TrueOffset> {
    let clock = &cluster.nodes[node].clock;
    let peer = cluster.nodes.iter().find(|peer| {
        peer.running.as_ref().is_some_and(|running| running.engine.me().record.boot == member.record.boot)
    })?;

    // The sample may date from any point in the round trip.
    let round_trip_us = u64::try_from((estimate.within * 2).as_micros()).unwrap_or(u64::MAX);
    let probed_at = clock.shows_at(Instant::from_micros(estimate.at.as_micros().saturating_sub(round_trip_us)));
    if clock.set_at.max(peer.clock.set_at) >= probed_at {
        return None;
    }

    let ahead_ms = peer.clock.wall(cluster.now).0 - clock.wall(cluster.now).0;
    let drift = clock.drift_from(&peer.clock, cluster.now.since(probed_at));
    Some(TrueOffset { ahead_ms, drift })
}

/// Compares each engine with one recovered from its idle disk.
fn replay_logs<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>) {
    for node in &cluster.nodes {
        if let Some(running) = &node.running
            && node.disk.is_idle()
        {
            let shown = running.engine.scopes();
            let replayed = node.recover_engine(cluster.planted, cluster.now).scopes();
            checker::replay::check_replay(cx, node.index, &shown, &replayed);
        }
    }
}

/// Member tables must be persisted within the save interval.
fn audit_saved_members<D: Document>(world: &mut World<D>) {
    let before: Vec<_> =
        (0..world.cluster.nodes.len()).map(|node| members_of(&world.cluster, &world.referee.facts, node)).collect();
    let intervals = world.cluster.nodes.len() / MEMBERS_SAVED_AT_ONCE + 1;
    let next = world.cluster.now + MEMBERS_SAVED_EVERY * u32::try_from(intervals).unwrap_or(u32::MAX) + SAVE_WITHIN;
    world.run_until(next);
    if world.is_over() {
        return;
    }

    for (node, before) in before.into_iter().enumerate() {
        // A table that has changed during the wait need not be saved yet.
        let members = members_of(&world.cluster, &world.referee.facts, node);
        if members.is_empty() || !is_same_table(&before, &members) {
            continue;
        }

        let restarted = world.cluster.nodes[node].recover_engine(world.cluster.planted, world.cluster.now);
        let cx = &mut world.referee.at(world.cluster.now);
        checker::saved_members::check_saved_members(cx, node, &members, |member| restarted.member(&member.record.node));
    }
}

/// Whether two member tables agree in all that is saved.
fn is_same_table(before: &[KnownMember], after: &[KnownMember]) -> bool {
    let is_same = |one: &Member, other: &Member| {
        one.record == other.record && one.status == other.status && one.durable == other.durable
    };
    before.len() == after.len() && before.iter().zip(after).all(|(one, other)| is_same(&one.member, &other.member))
}

/// The queues of a settled cluster must drain.
fn audit_queues<D: Document>(world: &mut World<D>) {
    for (node, least) in min_queue_depths(world).iter().enumerate() {
        checker::queues::check_emptied(&mut world.referee.at(world.cluster.now), node, least);
    }
}

/// Each queue's minimum depth over several samples.
pub(super) fn min_queue_depths<D: Document>(world: &mut World<D>) -> Vec<Vec<Queue>> {
    let mut least: Vec<_> = (0..world.cluster.nodes.len()).map(|node| queues_of(&world.cluster, node)).collect();
    for _ in 0..QUEUE_SAMPLES {
        world.run_until(world.cluster.now + SAMPLE_QUEUES_EVERY);
        for (node, least) in least.iter_mut().enumerate() {
            let queues = queues_of(&world.cluster, node);
            least.truncate(queues.len());
            for (least, queue) in least.iter_mut().zip(&queues) {
                least.depth = least.depth.min(queue.depth);
            }
        }
    }
    least
}

/// A server's queues. Empty if they need not drain: its storage is unavailable, or only a core was healed.
fn queues_of<D: Document>(cluster: &Cluster<D>, node: usize) -> Vec<Queue> {
    let Some(here) = cluster.active(node) else { return Vec::new() };
    if !cluster.scenario.core.is_empty() || here.engine.is_disk_full() || here.engine.is_storage_failed() {
        return Vec::new();
    }
    here.engine.queues()
}

/// A server's peers, sorted by id. Empty if its disk may be out of date.
fn members_of<D: Document>(cluster: &Cluster<D>, facts: &Facts, node: usize) -> Vec<KnownMember> {
    let Some(here) = cluster.active(node) else { return Vec::new() };
    if facts.unhealed.contains(&node) || here.engine.is_disk_full() || here.engine.is_storage_failed() {
        return Vec::new();
    }

    let me = here.engine.me().record.node;
    let mut members = Vec::new();
    for member in here.engine.members().filter(|member| member.record.node != me) {
        let (accuser, refused) = here.engine.accusation(&member.record.node);
        let never_answered = member.status == Status::Failed && accuser.is_none() && !refused;
        members.push(KnownMember { member, never_answered });
    }
    members.sort_unstable_by_key(|known| known.member.record.node);
    members
}

/// Checks the traffic budget of a fault-free run.
fn check_traffic<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, pairs: &Pairs, hostile: &Hostile) {
    if hostile.has_forged() || !has_ideal_conditions(cluster) {
        return;
    }

    // One of two simultaneous streams closes, and its frames are resent.
    let sent = cluster.sent();
    let frame_bytes: u64 = sent.values().map(|sent| sent.frame_bytes).sum();
    let frame_bytes = frame_bytes.saturating_sub(cluster.links.counts.unread_bytes);
    let repairs = sent.values().map(|sent| sent.repairs).sum();
    let spent = TrafficUse {
        frame_bytes,
        repairs,
        write_pauses: pairs.write_pauses(),
        ..checker::amplification::needed(cx.facts)
    };
    checker::amplification::check_amplification(cx, spent);
}

/// Whether nothing in the run has forced servers to send more than the budget assumes.
fn has_ideal_conditions<D: Document>(cluster: &Cluster<D>) -> bool {
    let network = &cluster.scenario.network;
    let is_lossy = network.loss_per_mille_most() > 0 || network.links.iter().any(|link| link.bytes_per_s.is_some());
    // A repair in small pieces (*windows*) pays the overhead of a frame more often.
    let has_tight_limits = cluster.scenario.bounds.has_small_windows() || !cluster.scenario.bounds.has_default_queues();
    cluster.counts.faults == 0 && !is_lossy && !has_tight_limits
}

/// Reads a document's value and history on each of its running replicas in the healed core.
fn read_replicas<D: Document>(world: &mut World<D>, target: &Target) -> Vec<(usize, Seen)> {
    let id = target.id();
    let holders: Vec<usize> = (0..world.cluster.nodes.len())
        .filter(|&node| target.is_held_in(&world.cluster.nodes[node].spec.zone))
        .filter(|&node| world.cluster.nodes[node].running.is_some() && !world.referee.facts.unhealed.contains(&node))
        .collect();

    world.answers = Answers::default();
    let mut etags = BTreeMap::new();
    for &node in &holders {
        let _blame = Blame::new(Some(node), world.cluster.now);
        let local = world.cluster.nodes[node].clock.read(world.cluster.now);
        let Some(running) = &mut world.cluster.nodes[node].running else { continue };
        if let Some(summary) = running.engine.summary(&id) {
            etags.insert(node, summary.etag);
        }

        let value = running.engine.read(&id, true, local);
        running.expect(value, ReadFor::AuditValue);
        let history = running.engine.history(&id, local);
        running.expect(history, ReadFor::AuditHistory);
        let process = Process { node, start: running.start };
        world.drain(process);
    }

    let count = holders.len();
    await_answers(world, |answers| answers.values.len() >= count && answers.histories.len() >= count);
    let facts = &world.referee.facts;
    holders.into_iter().map(|node| (node, seen_by(node, etags.get(&node).copied(), &world.answers, facts))).collect()
}

/// Combines one server's answers about a document.
fn seen_by(node: usize, etag: Option<Etag>, answers: &Answers, facts: &Facts) -> Seen {
    let mut seen = Seen { etag, ..Seen::default() };
    for entry in answers.histories.get(&node).into_iter().flatten() {
        let Ok(hash) = entry.hash.parse::<ChangeHash>() else { continue };
        seen.changes.insert(hash, entry.quarantine.clone());
        if !facts.tap.is_forged(&hash) {
            seen.history.extend(workload::write_of(Wall(entry.time)));
        }
    }

    if let Some(Ok(view)) = answers.values.get(&node) {
        seen.value = Some(view.value.clone());
        seen.conflicts = view.conflicts.clone();
        seen.revived = view.summary.revived;
    }
    seen
}

/// Runs the world until the answers are complete. Reports a violation after [`READ_WITHIN`], and the time
/// that small pages need.
pub(super) fn await_answers<D: Document>(world: &mut World<D>, are_complete: impl Fn(&Answers) -> bool) {
    let paging = allowance::to_read_pages(&world.referee.facts, Duration::from_micros(world.verification_max_us));
    let end = world.cluster.now + READ_WITHIN + paging;
    while !are_complete(&world.answers) {
        if world.is_over() {
            return;
        }
        if world.cluster.now >= end {
            let cx = &mut world.referee.at(world.cluster.now);
            cx.report(Invariant::Answered, 0, || "a read of the audit has no answer".to_owned());
            return;
        }
        let next = world.cluster.now + Duration::from_millis(1);
        world.run_until(next);
    }
}
