//! Executes engine outputs, as the server's driver does.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::Document;
use knot_engine::{
    DocumentView, EditError, EditId, Edited, Event, HistoryEntry, MemberChange, Output, ReadError, ReadId, SessionId,
    Table, VersionView,
};

use super::queue::SimEvent;
use super::{World, observe, retention, roaming, strangers};
use crate::checker;
use crate::checker::Invariant;
use crate::draw::Draw;
use crate::models::disk::Batch;
use crate::models::network::{Plan, Process};
use crate::models::node::{ReadFor, ValueUse};
use crate::observation::watch::Observed;

/// Outputs in a row before an engine counts as stuck.
const OUTPUTS_MAX: u32 = 200_000;
/// The delay between leaving and exiting.
const EXIT_AFTER: Duration = Duration::from_millis(1);
/// Possible delays between a storage failure and the exit.
const EXITS_AFTER_MS: [u64; 4] = [1, 1, 50, 1_000];
const TRIAL_MIN_US: u64 = 50;
const TRIAL_MAX_US: u64 = 5_000;
const TRIAL_BUSY_MAX_US: u64 = 300_000;
/// One run in this many has slow trials.
const BUSY_ONE_IN: usize = 4;

pub(super) fn trial_max_us(draw: &mut Draw) -> u64 {
    if draw.index(BUSY_ONE_IN) == 0 { TRIAL_BUSY_MAX_US } else { TRIAL_MAX_US }
}

impl<D: Document> World<D> {
    /// Executes all outputs, then schedules the next timer.
    pub(super) fn drain(&mut self, process: Process) {
        let mut outputs = 0;
        while let Some(running) = &mut self.cluster.nodes[process.node].running
            && running.start == process.start
            && let Some(output) = running.engine.poll_output()
        {
            outputs += 1;
            if outputs > OUTPUTS_MAX {
                let stuck = || "endless outputs".to_owned();
                self.referee.at(self.cluster.now).report(Invariant::Progress, process.node, stuck);
                return;
            }
            self.perform(process, output);
        }
        self.cluster.schedule_wake(process);
    }

    pub(super) fn drain_some(&mut self, asked: Option<Process>) {
        if let Some(process) = asked {
            self.drain(process);
        }
    }

    fn perform(&mut self, process: Process, output: Output<D>) {
        let (node, now) = (process.node, self.cluster.now);
        let mut plan = self.cluster.plan();
        match output {
            Output::SendDatagram { to, bytes } => {
                let cx = &mut self.referee.at(self.cluster.now);
                checker::content::check_datagram(cx, node, &bytes, self.cluster.scenario.sealed);
                if let Some(to) = self.cluster.resolve(&to) {
                    self.evictions.check_eviction(&self.cluster, cx, node, to, None);
                    let pair = (node, to);
                    self.cluster.links.send_datagram(pair, &bytes, now, &mut plan);
                    observe::observe_datagram(&mut self.cluster, pair, &bytes, &plan);
                    strangers::send_unknown(&mut self.cluster, &mut self.later, node, to);
                }
            }
            Output::OpenSession { session, address } => {
                let to = self.cluster.resolve(&address);
                let end = (process, session);
                self.cluster.trace.log(now, node, || format!("{session:?} connects to {address}"));
                self.cluster.streams.connect(&mut self.cluster.links, end, to, now, &mut plan);
            }
            Output::SendFrame { session, frame } => self.send_frame(process, session, frame, &mut plan),
            Output::OpenCircuit { session, carrier, opens } => {
                self.cluster
                    .trace
                    .log(now, node, || format!("{session:?} goes through {carrier}, opened here: {opens}"));
                self.circuits.open_circuit(&mut self.cluster, process, session, opens);
            }
            Output::Circuit { session, step } => self.circuits.on_circuit(&mut self.cluster, process, session, step),
            Output::CloseSession { session, why } => {
                self.checkers.pairs.on_close(&self.cluster, &mut self.referee.at(self.cluster.now), process, session);
                self.cluster.trace.log(now, node, || format!("{session:?} closed by it: {why}"));
                self.circuits.close_circuit(&mut self.cluster, process, session);
                self.cluster.streams.close(&mut self.cluster.links, (process, session), now, &mut plan);
            }
            Output::Persist { batch, epoch, rewrite_tail, mut writes } => {
                writes.retain(|write| !self.cluster.is_introduced || write.table != Table::Meta);
                self.persist(process, Batch { id: batch, epoch, rewrite_tail, writes })
            }
            Output::Load { load, query } => {
                let wait = self.cluster.nodes[node].disk.latency();
                self.cluster.insert(now + wait, SimEvent::Load(process, load, query));
            }
            Output::Verify(job) => {
                let wait = Duration::from_micros(self.verdicts.between(TRIAL_MIN_US, self.trial_max_us));
                let verdict = Box::new(job.run());
                self.cluster.insert(now + wait, SimEvent::Verdict(process, verdict));
            }
            Output::Event(event) => self.on_event(process, event),
        }
        self.cluster.insert_plan(plan);
    }

    fn send_frame(&mut self, process: Process, session: SessionId, frame: Bytes, plan: &mut Plan) {
        let cx = &mut self.referee.at(self.cluster.now);
        checker::durability::check_sent(cx, process.node, &frame);
        checker::queues::check_length(cx, process.node, &frame);
        if let Some(to) = self.circuits.peer_of(&self.cluster, cx.facts, process, session) {
            self.evictions.check_eviction(&self.cluster, cx, process.node, to, Some(&frame));
            checker::entitlement::check_entitled(cx, (process.node, to), &frame);
            if self.waits_for_peers {
                self.checkers.pushes.check_held(cx, (process.node, to), &frame);
            }
            observe::observe_frame(&mut self.cluster, (process, session), to, &frame);
        }
        let (end, sent) = ((process, session), frame.clone());
        self.circuits.put(&mut self.cluster, end, frame, plan);
        if strangers::is_later(&self.cluster, process.node)
            && let Some(unknown) = self.later.frame()
        {
            self.circuits.put(&mut self.cluster, end, unknown, plan);
        }
        strangers::send_forged(
            &mut self.cluster,
            &mut self.referee,
            &mut self.hostile,
            &mut self.circuits,
            end,
            &sent,
            plan,
        );
    }

    fn persist(&mut self, process: Process, batch: Batch) {
        let node = process.node;
        self.cluster.trace.log(self.cluster.now, node, || {
            let count = batch.writes.len();
            format!("{:?} of {count} writes, epoch {}, rewrites tail {}", batch.id, batch.epoch, batch.rewrite_tail)
        });
        for write in &batch.writes {
            self.cluster.trace.add(self.cluster.now, node, "write", &write.key);
        }
        let changes = self.referee.facts.tap.read(&batch.writes);
        checker::durability::check_stored(
            &mut self.referee.at(self.cluster.now),
            &mut self.checkers.identity,
            node,
            &changes,
        );
        self.referee.facts.tap.on_persist(node, &changes);
        for &number in &changes {
            checker::durability::check_dependencies(&mut self.referee.at(self.cluster.now), node, number);
        }
        if self.crashes_at_storage(node) {
            return;
        }
        if let Some(wait) = self.cluster.nodes[node].disk.persist(batch) {
            self.cluster.insert(self.cluster.now + wait, SimEvent::CommitDone(process));
        }
    }

    fn on_event(&mut self, process: Process, event: Event) {
        let node = process.node;
        match event {
            Event::Edited(edit, answer) => self.on_edited(process, edit, answer),
            Event::Read(read, answer) => self.on_read(process, read, answer),
            Event::History(read, answer) => self.on_history(process, read, answer),
            Event::Version(read, answer) => self.on_version(process, read, answer),
            Event::Reviewed(review, answer) => self.upgrades.on_reviewed(&mut self.cluster, node, review, &answer),
            Event::Member(change) => self.on_member(node, &change),
            Event::Changed(summary) => {
                self.cluster.trace.log(self.cluster.now, node, || {
                    format!("has {} at {} deleted {}", summary.id, summary.etag, summary.deleted)
                });
                self.evictions.on_eviction(node, &summary);
                retention::note_tombstone(&mut self.cluster, &self.referee.facts, node, &summary);
                observe::observe_scopes(&mut self.cluster, node);
            }
            Event::RepairStarted { peer, scope } => {
                self.cluster.counts.repairs += 1;
                if let Some(running) = &mut self.cluster.nodes[node].running {
                    running.tally.repairs += 1;
                }
                self.cluster.trace.log(self.cluster.now, node, || format!("repairs {scope} with {peer}"));
                self.cluster.trace.observe(self.cluster.now, || Observed::Repairs { node, scope: scope.clone() });
                self.checkers.pairs.on_repair(
                    &self.cluster,
                    &mut self.referee.at(self.cluster.now),
                    node,
                    peer,
                    &scope,
                );
            }
            Event::StorageFailed => {
                self.cluster.trace.log(self.cluster.now, node, || format!("{event:?}"));
                let wait = Duration::from_millis(*self.exits.pick(&EXITS_AFTER_MS));
                self.cluster.insert(self.cluster.now + wait, SimEvent::Exit(process));
            }
            Event::LeaveDone => {
                self.cluster.trace.log(self.cluster.now, node, || format!("{event:?}"));
                self.cluster.insert(self.cluster.now + EXIT_AFTER, SimEvent::Exit(process));
            }
            Event::Quarantined { document, change, why } if self.hostile.forged(&change).is_some() => {
                self.cluster
                    .trace
                    .log(self.cluster.now, node, || format!("{change} of {document} is in quarantine: {why}"));
            }
            Event::Quarantined { document, why, .. } => {
                let detail = || format!("a change of {document} is in quarantine: {why}");
                self.referee.at(self.cluster.now).report(Invariant::HonestAccepted, node, detail);
            }
            Event::Fenced => {
                self.cluster.trace.log(self.cluster.now, node, || format!("{event:?}"));
                self.on_fenced(node);
            }
            Event::AddressMoved { node: member, addresses } => {
                self.cluster.trace.log(self.cluster.now, node, || format!("sees {member} move to {addresses:?}"));
                if let Some(running) = &mut self.cluster.nodes[node].running {
                    running.moved.insert(member, addresses);
                }
            }
            Event::NameTaken { .. }
            | Event::ForeignCluster { .. }
            | Event::Evicted { .. }
            | Event::EvictedCame { .. }
            | Event::Adopted(_) => self.cluster.trace.log(self.cluster.now, node, || format!("{event:?}")),
        }
    }

    fn on_edited(&mut self, process: Process, edit: EditId, answer: Result<Edited, EditError>) {
        let Some(running) = &mut self.cluster.nodes[process.node].running else {
            return;
        };
        let Some(id) = running.edits.remove(&edit) else {
            self.answers.on_unchanged(process.node, edit, answer.ok());
            return;
        };
        self.clients.on_answer(&mut self.cluster, &mut self.referee, process, (edit, id), answer);
    }

    fn on_read(&mut self, process: Process, read: ReadId, answer: Result<DocumentView, ReadError>) {
        let node = &mut self.cluster.nodes[process.node];
        let Some(running) = &mut node.running else {
            return;
        };
        if let (Ok(view), ValueUse::AfterReads) = (&answer, node.values) {
            running.engine.store_value(&view.summary.id, node.clock.read(self.cluster.now));
        }
        let cx = &mut self.referee.at(self.cluster.now);
        match running.reads.remove(&read) {
            Some(ReadFor::Client(target, asked)) => {
                self.clients.check_shown(&self.cluster, cx, process, &target, &answer, false);
                self.clients.on_client_read(&self.cluster, cx, process.node, &target, &answer, asked);
            }
            Some(ReadFor::Application(operation)) => {
                self.clients.on_application_read(&mut self.cluster, &mut self.referee, process, operation, &answer)
            }
            Some(ReadFor::Patch(operation)) => {
                self.clients.on_patch_read(&mut self.cluster, &mut self.referee, process, operation, &answer)
            }
            Some(ReadFor::Edited(target)) => {
                self.clients.check_shown(&self.cluster, cx, process, &target, &answer, true)
            }
            Some(ReadFor::AuditValue) => self.answers.on_value(process.node, answer),
            Some(
                ReadFor::History(..)
                | ReadFor::AuditHistory
                | ReadFor::AuditVersion
                | ReadFor::Carried(_)
                | ReadFor::CarriedHistory(_)
                | ReadFor::ForgedRead
                | ReadFor::Review
                | ReadFor::Release(_),
            )
            | None => {}
        }
    }

    fn on_history(&mut self, process: Process, read: ReadId, answer: Result<Vec<HistoryEntry>, ReadError>) {
        let Some(running) = &mut self.cluster.nodes[process.node].running else {
            return;
        };
        let is_answered = matches!(answer, Ok(_) | Err(ReadError::NotFound));
        let entries = answer.unwrap_or_default();
        match (running.reads.remove(&read), is_answered) {
            (Some(ReadFor::History(target, asked)), true) if self.referee.facts.trimmed.is_none() => {
                let since = self.cluster.nodes[process.node].restored;
                checker::reads::check_read_history(
                    &mut self.referee.at(self.cluster.now),
                    (process.node, since),
                    &target,
                    &entries,
                    asked,
                );
                self.roaming.travel(&mut self.cluster, process.node, target, &entries);
            }
            (Some(ReadFor::CarriedHistory(carried)), true) => {
                roaming::check_carried(&mut self.referee.at(self.cluster.now), process.node, &carried, &entries)
            }
            (Some(ReadFor::AuditHistory), _) => self.answers.on_history(process.node, entries),
            _ => {}
        }
    }

    fn on_member(&mut self, observer: usize, change: &MemberChange) {
        self.cluster
            .trace
            .log(self.cluster.now, observer, || format!("sees {} {:?} -> {:?}", change.name, change.from, change.to));
        self.cluster.trace.add(self.cluster.now, observer, "member", &change.node.0);
        self.busy_at = self.cluster.now;
        if let Some(running) = &mut self.cluster.nodes[observer].running {
            running.reported.insert(change.node, change.to);
            // A new member's address is not a move.
            if change.from.is_none()
                && let Some(member) = running.engine.member(&change.node)
            {
                running.moved.insert(change.node, member.record.addresses.clone());
            }
        }
        let cx = &mut self.referee.at(self.cluster.now);
        observe::observe_member(&mut self.cluster, cx, observer, change);
        self.checkers.accuracy.check_member(&self.cluster, cx, observer, change);
    }

    fn on_version(&mut self, process: Process, read: ReadId, answer: Result<VersionView, ReadError>) {
        let Some(running) = &mut self.cluster.nodes[process.node].running else { return };
        let asked = running.reads.remove(&read);
        if let Some(ReadFor::Carried(carried)) = asked {
            roaming::on_carried_version(&mut self.cluster, process, carried, &answer);
        } else if let Some(ReadFor::AuditVersion) = asked {
            let is_excused = match &answer {
                Err(ReadError::Unreadable) => self.cluster.nodes[process.node].disk.reads_fail,
                // This read may be the first trial of a forged change.
                Err(ReadError::NotApplied(_)) => self.hostile.has_forged(),
                Ok(_) | Err(_) => false,
            };
            self.answers.versions.insert(process.node, (!is_excused).then_some(answer));
        }
    }
}
