//! The end of a run: waits for convergence, audits every server and measures idle traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knot_engine::documents::{Document, DocumentId};
use knot_engine::membership::{Member, Status};
use knot_engine::{DocumentView, Engine, Etag, HistoryEntry, InSync, Instant, Queue, ReadError, VersionView, Wall};
use serde_json::Value;

use super::World;
use super::unchanged::Asked;
use crate::checker::{
    Clocks, IDLE_AFTER, IDLE_AFTER_LARGE, IDLE_DATAGRAM_BYTES_MIN, IDLE_FOR, IDLE_FOR_LARGE, Invariant, Replica, Seen,
    Sent, TrafficUse, root_gap, settle_bound,
};
use crate::ledger::{Outcome, Write};
use crate::network::{Process, RETRANSMIT};
use crate::node::{ReadFor, Running};
use crate::scenario::{FaultKind, Target};
use crate::{application, workload};

/// Earlier versions are audited for one document in this many.
const VERSIONS_OF_EVERY: usize = 4;
const LOOK_AT_QUEUES_EVERY: Duration = Duration::from_millis(100);
const QUEUE_LOOKS: usize = 5;
/// Samples of the sync status.
const STEP_LOOKS: usize = 4;
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// The longest restart after the last fault.
const STARTS_WITHIN: Duration = Duration::from_secs(3);
/// The longest retransmission backoff plus a keepalive.
const STREAMS_RECOVER: Duration = Duration::from_secs(60);
/// An audit restarts if changes arrive during it.
const AUDITS_MAX: usize = 10;
/// The member table's save interval, per [`MEMBERS_SAVED_AT_ONCE`] members.
const MEMBERS_SAVED: Duration = Duration::from_secs(1);
const MEMBERS_SAVED_AT_ONCE: usize = 32;
const SAVE: Duration = Duration::from_millis(100);
const READ_WITHIN: Duration = Duration::from_secs(5);

/// Idle budgets apply up to this loss, per thousand.
const IDLE_LOSS_MAX: u64 = 1;
/// A key in the engine's traffic statistics.
const DATAGRAM: &str = "datagram";
/// How long poor local health may slow probing after a partition.
const HEALTH_RECOVERS: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Audit {
    pub(super) values: BTreeMap<usize, Result<DocumentView, ReadError>>,
    pub(super) histories: BTreeMap<usize, Vec<HistoryEntry>>,
    pub(super) versions: BTreeMap<usize, Option<Result<VersionView, ReadError>>>,
    pub(super) versions_asked: usize,
    pub(super) unchanged: Option<Asked>,
}

impl Audit {
    pub(super) fn on_value(&mut self, node: usize, answer: Result<DocumentView, ReadError>) {
        self.values.insert(node, answer);
    }

    pub(super) fn on_history(&mut self, node: usize, entries: Vec<HistoryEntry>) {
        self.histories.insert(node, entries);
    }
}

impl<D: Document> World<D> {
    /// Returns the time from the last fault to convergence.
    pub(super) fn settle(&mut self) -> Option<Duration> {
        let quiet = self.now;
        self.run_until(quiet + STARTS_WITHIN);
        self.write_off_dead_disks();
        let outside = &self.checkers.outside;
        let lines_are_clear = self.streams.clear_at(|node| !outside.contains(&node));
        let since = self.last_disturbance().max(quiet).max(lines_are_clear);
        let end = since + settle_bound(self.nodes.len());
        loop {
            if self.is_over() {
                return None;
            }
            let Some((invariant, node, detail)) = self.difference() else {
                return Some(self.now.since(since));
            };
            if self.now >= end {
                self.checkers.report(invariant, self.now, node, || detail);
                return None;
            }
            let next = self.now + CHECK_EVERY;
            self.run_until(next);
        }
    }

    /// Writes held only by permanently stopped servers count as on a lost disk.
    fn write_off_dead_disks(&mut self) {
        let live = |node: &usize| self.nodes[*node].held_down == 0 && !self.checkers.outside.contains(node);
        let (living, dead): (Vec<usize>, Vec<usize>) = (0..self.nodes.len()).partition(live);
        for node in dead {
            let held: Vec<_> = self.checkers.tap.nodes[node].durable.iter().copied().collect();
            self.checkers.lose_disk(held, &living);
        }
    }

    /// The first reason why the cluster has not settled. Stops early, because comparing all views is quadratic.
    fn difference(&self) -> Option<(Invariant, usize, String)> {
        let replicas = self.replicas();
        let gap = |(node, engine): (usize, &Engine<D>)| {
            let members: Vec<_> = engine.members().collect();
            self.checkers.view_gap(node, &members, &replicas)
        };
        self.promised()
            .find_map(gap)
            .or_else(|| root_gap(&replicas, !self.hostile.has_forged()))
            .or_else(|| self.unanswered())
            .or_else(|| self.release_gap())
            .or_else(|| self.stream_gap())
            .or_else(|| self.retention_gap())
    }

    /// The running engines in the healed core.
    pub(super) fn promised(&self) -> impl Iterator<Item = (usize, &Engine<D>)> {
        let promised = self.nodes.iter().filter(|node| !self.checkers.outside.contains(&node.index));
        promised.filter_map(|node| Some((node.index, &node.running.as_ref()?.engine)))
    }

    pub(super) fn replicas(&self) -> Vec<Replica> {
        let replica = |(node, engine): (usize, &Engine<D>)| {
            let (me, scopes) = (engine.me().clone(), engine.scopes());
            Replica { node, me, scopes }
        };
        self.promised().map(replica).collect()
    }

    fn unanswered(&self) -> Option<(Invariant, usize, String)> {
        let outside = |node: &usize| self.checkers.outside.contains(node);
        let asked = self.nodes.iter().filter(|node| !outside(&node.index));
        let mut reads = asked.filter_map(|node| Some((node.index, node.running.as_ref()?.reads.values().next()?)));
        if let Some((node, read)) = reads.next() {
            return Some((Invariant::Answered, node, format!("a read has no answer: {read:?}")));
        }
        let pending = |outcome: &Outcome| *outcome == Outcome::Pending;
        let mut writes = self.checkers.ledger.writes().filter(|write| !outside(&write.operation.node));
        let write = writes.find(|write| pending(&write.outcome))?;
        let node = write.operation.node;
        let detail = format!("w{} was asked at {}", write.operation.id, write.asked);
        Some((Invariant::Answered, node, detail))
    }

    /// Reads every replica of every document. Retries while unhealed servers still deliver changes.
    pub(super) fn audit(&mut self) {
        for _ in 0..AUDITS_MAX {
            let before = self.sequences();
            let Some(all) = self.read_all() else { return };
            if self.sequences() == before && self.audit_forged(&all, &before) {
                if self.checkers.trimmed.is_some() {
                    self.audit_trimmed(&all);
                } else {
                    self.checkers.audit(&all, self.now);
                }
                for line in self.checkers.audit_laws(self.now) {
                    self.trace.log(self.now, 0, || line);
                }
                self.audit_feeds();
                self.audit_lists(&all);
                self.audit_members();
                self.audit_clocks();
                self.check_application(&all);
                self.replay_logs();
                self.check_traffic();
                self.audit_saved_members();
                self.audit_queues();
                return;
            }
            if self.settle().is_none() {
                return;
            }
        }
    }

    fn read_all(&mut self) -> Option<BTreeMap<Target, Vec<(usize, Seen)>>> {
        let targets: Vec<Target> = self.checkers.ledger.targets().map(|(target, _)| target.clone()).collect();
        let mut all = BTreeMap::new();
        for (at, target) in targets.into_iter().enumerate() {
            let before = self.sequences();
            let seen = self.read_replicas(&target);
            // Versions replay whole logs, so sample them. Skip if a change arrived between the reads.
            if at % VERSIONS_OF_EVERY == 0 && self.sequences() == before && self.checkers.trimmed.is_none() {
                self.audit_versions(&target);
            }
            all.insert(target, seen);
            if self.is_over() {
                return None;
            }
        }
        Some(all)
    }

    /// Returns false if a forged change arrived during the audit.
    fn audit_forged(&mut self, all: &BTreeMap<Target, Vec<(usize, Seen)>>, before: &[Option<u64>]) -> bool {
        if !self.hostile.has_forged() {
            return true;
        }
        let own: Vec<Target> = self.hostile.own().cloned().collect();
        let spoiled = self.hostile.spoiled();
        let spoiled: Vec<Target> = all.keys().filter(|target| spoiled.contains(&target.id())).cloned().collect();
        for target in spoiled.iter().chain(&own) {
            // The first read triggers the trial; the second sees its result.
            self.read_replicas(target);
            let seen = self.read_replicas(target);
            if self.sequences() != before {
                return false;
            }
            self.checkers.check_forged(&self.hostile, target, &seen, self.now);
            if self.is_over() {
                return true;
            }
        }
        self.check_confined(&own);
        if let Some((invariant, node, detail)) = root_gap(&self.replicas(), true) {
            self.checkers.report(invariant, self.now, node, || detail);
        }
        true
    }

    /// Servers must reject other zones' documents from a hostile member.
    fn check_confined(&mut self, own: &[Target]) {
        for node in &self.nodes {
            let Some(running) = &node.running else { continue };
            let outside = own.iter().filter(|target| !target.is_held_in(&node.spec.zone));
            if let Some(target) = outside.into_iter().find(|target| running.engine.summary(&target.id()).is_some()) {
                let detail = || format!("accepted {} from a hostile member", target.id());
                self.checkers.report(Invariant::ScopeEntitlement, self.now, node.index, detail);
            }
        }
    }

    fn sequences(&self) -> Vec<Option<u64>> {
        self.nodes.iter().map(|node| Some(node.running.as_ref()?.engine.sequence())).collect()
    }

    fn audit_feeds(&mut self) {
        for node in &self.nodes {
            let Some(running) = &node.running else { continue };
            let scopes = running.engine.scopes();
            let documents = scopes.iter().map(|scope| scope.documents + scope.deleted).sum();
            let mut feed = running.engine.changes_since(0, usize::MAX);
            if self.checkers.trimmed.is_some() {
                // The feed also reports a delete for a live document that the cluster had purged.
                feed.retain(|summary| !summary.deleted || running.engine.heads(&summary.id).is_some());
            }
            self.checkers.check_feed(node.index, documents, &feed, self.now);
            let (counted, listed) = (running.engine.quarantined_changes(), running.engine.quarantined());
            self.checkers.check_quarantine(node.index, counted, &listed, self.now);
        }
    }

    fn audit_lists(&mut self, all: &BTreeMap<Target, Vec<(usize, Seen)>>) {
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
            let Some(running) = &self.nodes[node].running else { continue };
            let scope = Target { zone: zone.clone(), collection: collection.to_owned(), key: String::new() }.scope();
            let collections = running.engine.collections(&scope);
            let counted = collections.iter().find(|(name, _)| **name == *collection).map(|(_, count)| *count);
            self.checkers.check_collection((node, collection), keys.len(), counted, self.now);
            let list = |prefix: &str, after: Option<&str>, limit: usize| -> Vec<String> {
                let page = running.engine.list(&scope, collection, prefix, after, limit);
                page.into_iter().map(|summary| summary.id.key().to_owned()).collect()
            };
            self.checkers.check_list((node, collection), &keys, list, self.now);
        }
    }

    fn audit_members(&mut self) {
        let believes = |(node, engine): (usize, &Engine<D>)| {
            let mut members: Vec<_> = engine.members().collect();
            members.sort_unstable_by_key(|member| member.record.node);
            (node, members, engine.view_hash())
        };
        let beliefs: Vec<_> = self.promised().map(believes).collect();
        self.checkers.check_beliefs(&beliefs, self.now);
        let clusters: Vec<_> = self.promised().map(|(node, engine)| (node, engine.cluster())).collect();
        self.checkers.check_clusters(&clusters, self.now);
    }

    fn audit_clocks(&mut self) {
        // A duplicate uses another machine's clock.
        if self.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clone { .. })) {
            return;
        }
        let mut found = Vec::new();
        for (node, engine) in self.promised() {
            let clock = &self.nodes[node].clock;
            for member in engine.members() {
                let Some(seen) = member.clock else { continue };
                let is_it = |process: &Running<D>| process.engine.me().record.boot == member.record.boot;
                let mut nodes = self.nodes.iter().filter(|node| node.running.as_ref().is_some_and(is_it));
                let Some(other) = nodes.next().map(|node| &node.clock) else { continue };
                // The sample may date from any point in the round trip.
                let round_trip = (seen.within * 2).as_micros();
                let asked = seen.at.as_micros().saturating_sub(u64::try_from(round_trip).unwrap_or(u64::MAX));
                let since = clock.shows_at(Instant::from_micros(asked));
                if clock.set_at.max(other.set_at) < since {
                    let ahead_ms = other.wall(self.now).0 - clock.wall(self.now).0;
                    let drift = clock.drift_from(other, self.now.since(since));
                    found.push((node, member, seen, Clocks { ahead_ms, drift }));
                }
            }
        }
        for (node, member, seen, shown) in found {
            self.checkers.check_clocks(node, &member, seen, shown, self.now);
        }
    }

    fn check_application(&mut self, all: &BTreeMap<Target, Vec<(usize, Seen)>>) {
        let Some(application) = &self.application else {
            return;
        };
        let mut documents: BTreeMap<usize, BTreeMap<DocumentId, Value>> = BTreeMap::new();
        for (target, replicas) in all {
            for (node, seen) in replicas {
                let shown = documents.entry(*node).or_default();
                shown.extend(seen.value.clone().map(|value| (target.id(), value)));
            }
        }
        let ledger = &self.checkers.ledger;
        let checked =
            application.check(&|id| ledger.get(id).map_or(application::Outcome::NotAsked, outcome), documents);
        if let Err(why) = checked {
            self.checkers.report(Invariant::Application, self.now, 0, || why);
        }
    }

    /// Compares each engine with one recovered from its idle disk.
    fn replay_logs(&mut self) {
        for node in 0..self.nodes.len() {
            let Some(running) = self.nodes[node].running.as_ref().filter(|_| self.nodes[node].disk.is_idle()) else {
                continue;
            };
            let shown = running.engine.scopes();
            let replayed = self.nodes[node].recover_engine(self.planted, self.now).scopes();
            self.checkers.check_replay(node, &shown, &replayed, self.now);
        }
    }

    /// Member tables must be persisted within the save interval.
    fn audit_saved_members(&mut self) {
        let before: Vec<_> = (0..self.nodes.len()).map(|node| self.members_of(node)).collect();
        let pause = self.nodes.len() / MEMBERS_SAVED_AT_ONCE + 1;
        let next = self.now + MEMBERS_SAVED * u32::try_from(pause).unwrap_or(u32::MAX) + SAVE;
        self.run_until(next);
        if self.is_over() {
            return;
        }
        for (node, before) in before.into_iter().enumerate() {
            let same = |(one, other): (&(Member, bool), &(Member, bool))| {
                one.0.record == other.0.record && one.0.status == other.0.status && one.0.durable == other.0.durable
            };
            let members = self.members_of(node);
            let lasts = before.len() == members.len() && before.iter().zip(&members).all(same);
            if lasts && !members.is_empty() {
                let recalled = self.nodes[node].recover_engine(self.planted, self.now);
                self.checkers.check_saved_members(
                    node,
                    &members,
                    |member| recalled.member(&member.record.node),
                    self.now,
                );
            }
        }
    }

    fn audit_queues(&mut self) {
        for (node, least) in self.min_queue_depths().iter().enumerate() {
            self.checkers.check_emptied(node, least, self.now);
        }
    }

    /// Each queue's minimum depth over several samples.
    fn min_queue_depths(&mut self) -> Vec<Vec<Queue>> {
        let mut least: Vec<_> = (0..self.nodes.len()).map(|node| self.queues_of(node)).collect();
        for _ in 0..QUEUE_LOOKS {
            self.run_until(self.now + LOOK_AT_QUEUES_EVERY);
            for (node, least) in least.iter_mut().enumerate() {
                let queues = self.queues_of(node);
                least.truncate(queues.len());
                least.iter_mut().zip(&queues).for_each(|(least, queue)| least.depth = least.depth.min(queue.depth));
            }
        }
        least
    }

    /// Empty if storage is unavailable or only a core was healed.
    fn queues_of(&self, node: usize) -> Vec<Queue> {
        let here = self.active(node).filter(|_| self.scenario.core.is_empty());
        let here = here.filter(|here| !here.engine.is_disk_full() && !here.engine.is_storage_failed());
        here.map(|here| here.engine.queues()).unwrap_or_default()
    }

    /// A server's peers, flagged if failed without an accusation. Empty if its disk may be out of date.
    fn members_of(&self, node: usize) -> Vec<(Member, bool)> {
        let Some(here) = self.active(node).filter(|_| !self.checkers.outside.contains(&node)) else {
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
    fn check_traffic(&mut self) {
        let usual = &self.scenario.network;
        let lossy = usual.loss_per_mille_most() > 0 || usual.links.iter().any(|link| link.bytes_per_s.is_some());
        if self.hostile.has_forged()
            || self.counts.faults > 0
            || lossy
            // Each small window adds an envelope.
            || self.scenario.bounds.has_small_windows()
            || !self.scenario.bounds.takes_all()
        {
            return;
        }
        // One of two simultaneous streams closes, and its frames are resent.
        let sent = self.sent();
        let frame_bytes: u64 = sent.values().map(|sent| sent.frame_bytes).sum();
        let frame_bytes = frame_bytes.saturating_sub(self.links.counts.unread_bytes);
        let repairs = sent.values().map(|sent| sent.repairs).sum();
        let spent = TrafficUse { frame_bytes, repairs, rests: self.pairs.rests(), ..self.checkers.needed() };
        self.checkers.check_amplification(spent, self.now);
    }

    fn read_replicas(&mut self, target: &Target) -> Vec<(usize, Seen)> {
        let id = target.id();
        let now = self.now;
        let holders: Vec<usize> = (0..self.nodes.len())
            .filter(|&node| target.is_held_in(&self.nodes[node].spec.zone))
            .filter(|&node| self.nodes[node].running.is_some() && !self.checkers.outside.contains(&node))
            .collect();
        self.audit = Audit::default();
        let mut etags: BTreeMap<usize, Option<Etag>> = BTreeMap::new();
        for &node in &holders {
            let local = self.nodes[node].clock.read(now);
            let Some(running) = &mut self.nodes[node].running else {
                continue;
            };
            etags.insert(node, running.engine.summary(&id).map(|summary| summary.etag));
            let value = running.engine.read(&id, true, local);
            running.expect(value, ReadFor::AuditValue);
            let history = running.engine.history(&id, local);
            running.expect(history, ReadFor::AuditHistory);
            let process = Process { node, start: running.start };
            self.drain(process);
        }
        let count = holders.len();
        self.await_answers(|audit| audit.values.len() >= count && audit.histories.len() >= count);
        let audit = &self.audit;
        holders
            .into_iter()
            .map(|node| {
                let entries = audit.histories.get(&node).map(Vec::as_slice).unwrap_or_default();
                let entries = entries.iter().filter_map(|entry| Some((entry.hash.parse().ok()?, entry)));
                let honest = entries.clone().filter(|(hash, _)| !self.checkers.tap.is_forged(hash));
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

    pub(super) fn await_answers(&mut self, are_all: impl Fn(&Audit) -> bool) {
        let end = self.now + READ_WITHIN;
        while !are_all(&self.audit) {
            if self.is_over() {
                return;
            }
            if self.now >= end {
                self.checkers
                    .report(Invariant::Answered, self.now, 0, || "a read of the audit has no answer".to_owned());
                return;
            }
            let next = self.now + Duration::from_millis(1);
            self.run_until(next);
        }
    }

    /// Measures idle traffic.
    pub(super) fn idle(&mut self) {
        // Loss and partly reachable servers cause extra probes.
        let loses = self.scenario.network.loss_per_mille_most() > IDLE_LOSS_MAX;
        if loses || self.scenario.hasty || self.checkers.trimmed.is_some() || !self.checkers.outside.is_empty() {
            return;
        }
        // Let delayed stream data drain first.
        let deadline = self.now + STREAMS_RECOVER;
        while self.streams.are_disturbed(RETRANSMIT, self.now) && self.now < deadline && !self.is_over() {
            self.run_until(self.now + CHECK_EVERY);
        }
        let is_large = self.nodes.len() > self.scenario.bounds.full_mesh;
        let (after, lasting) = if is_large { (IDLE_AFTER_LARGE, IDLE_FOR_LARGE) } else { (IDLE_AFTER, IDLE_FOR) };
        let begins = self.now + after;
        self.run_until(begins);
        let mut before = self.sent();
        self.run_until(begins + lasting);
        let all_probe = |sent: Sent| sent.datagram_bytes >= IDLE_DATAGRAM_BYTES_MIN * lasting.as_secs();
        let active = self.nodes.iter().filter(|node| node.running.is_some()).count();
        if active > 1 && !self.sent_since(&before).values().copied().all(all_probe) {
            self.run_until(self.now + HEALTH_RECOVERS);
            before = self.sent();
            self.run_until(self.now + lasting);
        }
        if self.is_over() {
            return;
        }
        let some_failed = self.checkers.has_replaced() || self.nodes.iter().any(|node| node.running.is_none());
        let sent = self.sent_since(&before);
        self.audit_idle();
        for (node, sent) in sent {
            self.checkers.check_idle(node, sent, lasting, (some_failed, active), self.now);
        }
        self.audit_noop_edits();
    }

    fn sent_since(&self, before: &BTreeMap<usize, Sent>) -> BTreeMap<usize, Sent> {
        let earlier = |node: &usize| before.get(node).copied().unwrap_or_default();
        self.sent().into_iter().map(|(node, sent)| (node, sent.since(earlier(&node)))).collect()
    }

    fn audit_idle(&mut self) {
        let circuits = self.has_relayed_streams();
        // A single sample could catch a stream that is just opening.
        for (node, mut queues) in self.min_queue_depths().into_iter().enumerate() {
            let Some(running) = &self.nodes[node].running else { continue };
            // The only server in a zone has no replica for its zone's documents.
            let zone = &self.nodes[node].spec.zone;
            let alone = !self
                .nodes
                .iter()
                .any(|other| other.index != node && other.spec.zone == *zone && other.running.is_some());
            let held = alone || running.engine.is_held_elsewhere();
            queues.retain(|queue| !(circuits && queue.name.starts_with("circuits")));
            self.checkers.check_at_rest(node, &queues, held, self.now);
            self.checkers.check_caches(node, &running.engine.caches(), running.engine.cached_documents(), self.now);
        }
        let all_run = self.nodes.iter().all(|node| node.running.is_some());
        if all_run && self.is_full_mesh() && !self.hostile.has_forged() {
            self.audit_sync_status();
        }
    }

    /// In a full mesh, all peers must be in sync. Retries, because switching to a better route resets that status.
    fn audit_sync_status(&mut self) {
        for _ in 0..STEP_LOOKS {
            if self.out_of_step().is_none() {
                return;
            }
            self.run_until(self.now + CHECK_EVERY);
        }
        if let Some((node, behind)) = self.out_of_step() {
            self.checkers.report_out_of_step(node, behind, self.now);
        }
    }

    /// A server that is not in sync, and the peer concerned, if any.
    fn out_of_step(&self) -> Option<(usize, Option<usize>)> {
        (0..self.nodes.len()).find_map(|node| {
            let here = self.active(node)?;
            let mut others = (0..self.nodes.len()).filter(|other| *other != node);
            let behind = others.find(|other| here.engine.in_sync_with(self.id_of(*other)) != Some(InSync::Yes));
            let held_by_all = self.checkers.has_replaced() || here.engine.is_held_by_all();
            (behind.is_some() || !held_by_all).then_some((node, behind))
        })
    }

    pub(crate) fn sent(&self) -> BTreeMap<usize, Sent> {
        let running = self.nodes.iter().filter_map(|node| Some((node.index, node.running.as_ref()?.engine.stats())));
        running
            .map(|(node, stats)| {
                let bytes = |datagrams: bool| {
                    let kinds = stats.sent.iter().filter(|(kind, _)| (**kind == DATAGRAM) == datagrams);
                    kinds.map(|(_, traffic)| traffic.bytes).sum()
                };
                let sent = Sent { datagram_bytes: bytes(true), frame_bytes: bytes(false), repairs: stats.repairs };
                (node, sent)
            })
            .collect()
    }
}

fn outcome(write: &Write) -> application::Outcome {
    match &write.outcome {
        _ if write.excused => application::Outcome::Unknown,
        Outcome::Acknowledged { changed: true, .. } => application::Outcome::Acknowledged,
        Outcome::Acknowledged { changed: false, .. } => application::Outcome::Nothing,
        Outcome::Refused(_) => application::Outcome::Refused,
        Outcome::Pending | Outcome::Unknown => application::Outcome::Unknown,
    }
}
