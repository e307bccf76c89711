//! Executes engine outputs, as the server's driver does.

use std::time::Duration;

use bytes::Bytes;
use knot_engine::documents::Document;
use knot_engine::membership::{Accusation, Evidence, Status};
use knot_engine::{
    Address, DocumentView, EditError, EditId, EditRequest, Edited, Event, HistoryEntry, Instant, MemberChange, NodeId,
    Output, ReadError, ReadId, SessionId,
};
use serde_json::Value;

use super::{SimEvent, World};
use crate::checker::{ACCURACY_GRACE, Invariant, Observation};
use crate::disk::Batch;
use crate::draw::Draw;
use crate::hostile::Between;
use crate::ledger::Outcome;
use crate::network::{Plan, Process, named_by};
use crate::node::{ReadFor, ValueUse};
use crate::scenario::Target;
use crate::watch::Observed;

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
        while let Some(running) = &mut self.nodes[process.node].running
            && running.start == process.start
            && let Some(output) = running.engine.poll_output()
        {
            outputs += 1;
            if outputs > OUTPUTS_MAX {
                let stuck = || "endless outputs".to_owned();
                self.checkers.report(Invariant::Progress, self.now, process.node, stuck);
                return;
            }
            self.perform(process, output);
        }
        self.schedule_wake(process);
    }

    fn perform(&mut self, process: Process, output: Output<D>) {
        let (node, now) = (process.node, self.now);
        let mut plan = self.plan();
        match output {
            Output::SendDatagram { to, bytes } => {
                self.checkers.check_datagram(node, &bytes, self.scenario.sealed, now);
                if let Some(to) = self.resolve(&to) {
                    self.check_eviction(node, to, None);
                    let pair = (node, to);
                    self.links.send_datagram(pair, &bytes, now, &mut plan);
                    self.observe_datagram(pair, &bytes, &plan);
                    self.send_unknown(node, to);
                }
            }
            Output::OpenSession { session, address } => {
                let to = self.resolve(&address);
                let end = (process, session);
                self.trace.log(now, node, || format!("{session:?} connects to {address}"));
                self.streams.connect(&mut self.links, end, to, now, &mut plan);
            }
            Output::SendFrame { session, frame } => self.send_frame(process, session, frame, &mut plan),
            Output::OpenCircuit { session, carrier, opens } => {
                self.trace.log(now, node, || format!("{session:?} goes through {carrier}, opened here: {opens}"));
                self.open_circuit(process, session, opens);
            }
            Output::Circuit { session, step } => self.on_circuit(process, session, step),
            Output::CloseSession { session, why } => {
                self.on_close(process, session);
                self.trace.log(now, node, || format!("{session:?} closed by it: {why}"));
                self.close_circuit(process, session);
                self.streams.close(&mut self.links, (process, session), now, &mut plan);
            }
            Output::Persist { batch, epoch, rewrite_tail, writes } => {
                self.persist(process, Batch { id: batch, epoch, rewrite_tail, writes })
            }
            Output::Load { load, query } => {
                let wait = self.nodes[node].disk.latency();
                self.insert(now + wait, SimEvent::Load(process, load, query));
            }
            Output::Verify(job) => {
                let wait = Duration::from_micros(self.verdicts.between(TRIAL_MIN_US, self.trial_max_us));
                let verdict = Box::new(job.run());
                self.insert(now + wait, SimEvent::Verdict(process, verdict));
            }
            Output::Event(event) => self.on_event(process, event),
        }
        self.insert_plan(plan);
    }

    fn resolve(&self, address: &Address) -> Option<usize> {
        let (node, moves) = named_by(address)?;
        let known = self.nodes.get(node)?;
        moves.is_none_or(|moves| moves == known.moves).then_some(node)
    }

    fn send_frame(&mut self, process: Process, session: SessionId, frame: Bytes, plan: &mut Plan) {
        let now = self.now;
        self.checkers.check_sent(process.node, &frame, now);
        self.checkers.check_length(process.node, &frame, now);
        if let Some(to) = self.peer_of(process, session) {
            self.check_eviction(process.node, to, Some(&frame));
            self.checkers.check_entitled((process.node, to), &frame, now);
            if self.waits_for_peers {
                self.checkers.check_held((process.node, to), &frame, now);
            }
            self.observe_frame((process, session), to, &frame);
        }
        let (end, sent) = ((process, session), frame.clone());
        self.put(end, frame, plan);
        if self.is_later(process.node)
            && let Some(unknown) = self.later.frame()
        {
            self.put(end, unknown, plan);
        }
        self.send_forged(end, &sent, plan);
    }

    /// Sends a frame without checking it.
    fn put(&mut self, (process, session): (Process, SessionId), frame: Bytes, plan: &mut Plan) {
        if self.circuits.has(process, session) {
            self.send_by_circuit(process, session, &frame);
        } else {
            self.streams.send(&mut self.links, (process, session), frame, self.now, plan);
        }
    }

    /// Covers direct and relayed streams.
    fn peer_of(&self, process: Process, session: SessionId) -> Option<usize> {
        let far = || self.checkers.present(self.circuits.far(process, session)?);
        self.streams.peer_of(process, session).or_else(far)
    }

    /// A hostile member follows real frames with forged ones.
    fn send_forged(&mut self, end: (Process, SessionId), sent: &Bytes, plan: &mut Plan) {
        let (process, session) = end;
        let node = &self.nodes[process.node];
        if !node.spec.hostile || self.now >= self.scenario.quiet_at() {
            return;
        }
        let Some(to) = self.peer_of(process, session) else { return };
        let everybody: Vec<NodeId> = self.nodes.iter().map(|node| node.key.node_id()).collect();
        let between = Between {
            me: node.key.node_id(),
            my_zone: &node.spec.zone,
            their_zone: &self.nodes[to].spec.zone,
            everybody: &everybody,
        };
        let frames = self.hostile.frames(between, sent);
        if !frames.is_empty() {
            self.checkers.on_forged(&self.hostile);
        }
        for frame in frames {
            self.trace.log(self.now, process.node, || format!("sends n{to} a forged frame of {} bytes", frame.len()));
            self.put(end, frame, plan);
        }
        if let Some(target) = self.hostile.read_by_others() {
            self.insert(self.now, SimEvent::ForgedRead(to, target));
        }
    }

    /// Reads a forged document to trigger its trial, and sometimes reviews the quarantine.
    pub(super) fn on_forged_read(&mut self, node: usize, target: &Target) {
        let Some(process) = self.process_of(node) else { return };
        let local = self.nodes[node].clock.read(self.now);
        if let Some(running) = &mut self.nodes[node].running {
            let read = running.engine.read(&target.id(), false, local);
            running.expect(read, ReadFor::ForgedRead);
            if let Some((document, review)) = self.hostile.reviewed_by_others(target) {
                self.trace.log(self.now, node, || format!("reviews {document}: {review:?}"));
                let asked = running.engine.review(&document, review, local);
                running.expect(asked, ReadFor::Review);
            }
        }
        self.drain(process);
    }

    fn send_unknown(&mut self, node: usize, to: usize) {
        let to = self.nodes[to].key.node_id();
        if self.is_later(node)
            && let Some(unknown) = self.later.datagram()
            && let Some(running) = &mut self.nodes[node].running
        {
            running.engine.send_sealed(to, &unknown);
        }
    }

    /// Unknown messages stop with the faults, so that idle budgets apply.
    fn is_later(&self, node: usize) -> bool {
        self.nodes[node].spec.later_version && self.now < self.scenario.quiet_at()
    }

    fn persist(&mut self, process: Process, batch: Batch) {
        let node = process.node;
        self.trace.log(self.now, node, || {
            let count = batch.writes.len();
            format!("{:?} of {count} writes, epoch {}, rewrites tail {}", batch.id, batch.epoch, batch.rewrite_tail)
        });
        for write in &batch.writes {
            self.trace.add(self.now, node, "write", &write.key);
        }
        self.checkers.on_persist(node, &batch, self.now);
        if self.crashes_at_storage(node) {
            return;
        }
        if let Some(wait) = self.nodes[node].disk.persist(batch) {
            self.insert(self.now + wait, SimEvent::CommitDone(process));
        }
    }

    fn on_event(&mut self, process: Process, event: Event) {
        let node = process.node;
        match event {
            Event::Edited(edit, answer) => self.on_edited(process, edit, answer),
            Event::Read(read, answer) => self.on_read(process, read, answer),
            Event::History(read, answer) => self.on_history(process, read, answer),
            Event::Version(read, answer) => self.on_version(process, read, answer),
            Event::Reviewed(review, answer) => self.on_reviewed(node, review, &answer),
            Event::Member(change) => self.on_member(node, &change),
            Event::Changed(summary) => {
                self.trace.log(self.now, node, || {
                    format!("has {} at {} deleted {}", summary.id, summary.etag, summary.deleted)
                });
                self.on_eviction(node, &summary);
                self.note_tombstone(node, &summary);
                self.observe_scopes(node);
            }
            Event::RepairStarted { peer, scope } => {
                self.counts.repairs += 1;
                if let Some(running) = &mut self.nodes[node].running {
                    running.tally.repairs += 1;
                }
                self.trace.log(self.now, node, || format!("repairs {scope} with {peer}"));
                self.trace.observe(self.now, || Observed::Repairs { node, scope: scope.clone() });
                self.on_repair(node, peer, &scope);
            }
            Event::StorageFailed => {
                self.trace.log(self.now, node, || format!("{event:?}"));
                let wait = Duration::from_millis(*self.exits.pick(&EXITS_AFTER_MS));
                self.insert(self.now + wait, SimEvent::Exit(process));
            }
            Event::LeaveDone => {
                self.trace.log(self.now, node, || format!("{event:?}"));
                self.insert(self.now + EXIT_AFTER, SimEvent::Exit(process));
            }
            Event::Quarantined { document, change, why } if self.hostile.forged(&change).is_some() => {
                self.trace.log(self.now, node, || format!("{change} of {document} is in quarantine: {why}"));
            }
            Event::Quarantined { document, why, .. } => {
                let detail = || format!("a change of {document} is in quarantine: {why}");
                self.checkers.report(Invariant::HonestAccepted, self.now, node, detail);
            }
            Event::Fenced => {
                self.trace.log(self.now, node, || format!("{event:?}"));
                self.on_fenced(node);
            }
            Event::AddressMoved { node: member, addresses } => {
                self.trace.log(self.now, node, || format!("sees {member} move to {addresses:?}"));
                if let Some(running) = &mut self.nodes[node].running {
                    running.moved.insert(member, addresses);
                }
            }
            Event::NameTaken { .. }
            | Event::ForeignCluster { .. }
            | Event::Evicted { .. }
            | Event::EvictedCame { .. }
            | Event::Adopted(_) => self.trace.log(self.now, node, || format!("{event:?}")),
        }
    }

    fn on_edited(&mut self, process: Process, edit: EditId, answer: Result<Edited, EditError>) {
        let Some(running) = &mut self.nodes[process.node].running else {
            return;
        };
        let Some(id) = running.edits.remove(&edit) else {
            self.on_unchanged(process.node, edit, answer.ok());
            return;
        };
        let (now, fenced) = (self.now, running.fenced);
        if running.crowded.remove(&edit) && answer.as_ref().is_ok_and(|edited| edited.changed) {
            self.checkers.report_over_admission(process.node, id, now);
        }
        self.trace.log(now, process.node, || format!("answers w{id}: {answer:?}"));
        self.trace.add(now, process.node, "answer", &[u8::from(answer.is_ok())]);
        if let Some(target) = self.checkers.edits(id) {
            self.checkers.check_edit(process.node, id, &answer, now);
            self.read_edited(process, target);
        }
        let outcome = match answer {
            Ok(edited) => {
                self.checkers.check_acknowledged(process.node, id, &edited, now);
                self.check_held_here(process.node, id);
                self.checkers.check_not_fenced(process.node, id, fenced, now);
                self.on_acknowledged(process.node, id, &edited);
                let changed = edited.changed;
                Outcome::Acknowledged { at: now, changed }
            }
            Err(EditError::StorageFailed) => Outcome::Unknown,
            Err(error) => Outcome::Refused(error.to_string()),
        };
        self.trace.observe(now, || Observed::Answered { write: id, answer: (&outcome).into() });
        self.checkers.ledger.settle(id, outcome);
    }

    /// A server outside a document's zone must not have taken the edit.
    fn check_held_here(&mut self, node: usize, id: u32) {
        let zone = &self.nodes[node].spec.zone;
        let write = self.checkers.ledger.get(id);
        let held = write.is_none_or(|write| write.operation.target.is_held_in(zone));
        if !held {
            self.checkers.report(Invariant::ScopeEntitlement, self.now, node, || {
                format!("w{id} was accepted outside its document's zone")
            });
        }
    }

    fn on_read(&mut self, process: Process, read: ReadId, answer: Result<DocumentView, ReadError>) {
        let node = &mut self.nodes[process.node];
        let Some(running) = &mut node.running else {
            return;
        };
        if let (Ok(view), ValueUse::AfterReads) = (&answer, node.values) {
            running.engine.store_value(&view.summary.id, node.clock.read(self.now));
        }
        match running.reads.remove(&read) {
            Some(ReadFor::Client(target, asked)) => {
                self.check_shown(process, &target, &answer, false);
                self.on_client_read(process.node, &target, &answer, asked);
            }
            Some(ReadFor::Application(operation)) => self.on_application_read(process, operation, &answer),
            Some(ReadFor::Patch(operation)) => self.on_patch_read(process, operation, &answer),
            Some(ReadFor::Edited(target)) => self.check_shown(process, &target, &answer, true),
            Some(ReadFor::AuditValue) => self.audit.on_value(process.node, answer),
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

    /// A refused connection must never be held against the running process.
    fn check_refusal(&mut self, observer: usize, change: &MemberChange) {
        let Some(subject) = self.checkers.present(change.node) else { return };
        // A duplicate's host may have refused.
        let ended = self.nodes[subject].duplicate_ended;
        if self.nodes[subject].duplicate.is_some() || ended.is_some_and(|ended| self.now.since(ended) < ACCURACY_GRACE)
        {
            return;
        }
        let (Some(here), Some(there)) = (&self.nodes[observer].running, &self.nodes[subject].running) else { return };
        let (_, refused) = here.engine.accusation(&change.node);
        let known = here.engine.member(&change.node).map(|member| member.record.boot);
        if change.to == Status::Failed && refused && known == Some(there.engine.me().record.boot) {
            let runs_for = self.now.since(there.since);
            self.checkers.report(Invariant::MembershipAccurate, self.now, observer, || {
                format!(
                    "n{subject} is declared failed on a refused connection, but its process has run for {runs_for:?}"
                )
            });
        }
    }

    /// An accuser must not have heard from the member during the probe.
    fn check_evidence(&mut self, observer: usize, change: &MemberChange) {
        let Evidence::Accused(Accusation { by: Some(by), refused, unheard_for: Some(unheard_for), .. }) =
            &change.evidence
        else {
            return;
        };
        let node = &self.nodes[observer];
        let Some(here) = &node.running else { return };
        // An accusation with this server's id may come from a previous run or a duplicate.
        let is_alone = here.start == 1 && node.duplicate.is_none() && node.duplicate_ended.is_none();
        let is_its_own = *by == here.engine.me().record.node && change.to == Status::Suspect && refused.is_empty();
        let (unheard_for, at_least) = (*unheard_for, node.membership().probe_timeout_max);
        if is_alone && is_its_own && unheard_for < at_least {
            self.checkers.report(Invariant::EvidenceHeld, self.now, observer, || {
                format!("it accuses {} but heard from it {unheard_for:?} ago", change.name)
            });
        }
    }

    fn on_application_read(&mut self, process: Process, operation: usize, answer: &Result<DocumentView, ReadError>) {
        let Some(value) = shown(answer) else { return };
        let operation = self.scenario.operations[operation].clone();
        let edit = self.application.as_ref().and_then(|application| application.edit(operation.id, value));
        self.checkers.ledger.ask(&operation, self.now);
        let Some(edit) = edit else {
            self.checkers.ledger.settle(operation.id, Outcome::Acknowledged { at: self.now, changed: false });
            return;
        };
        let request = EditRequest::new(operation.target.id(), edit);
        let clock = &self.nodes[process.node].clock;
        let (local, wall) = (clock.read(self.now), clock.wall_of(operation.id));
        if let Some(running) = &mut self.nodes[process.node].running {
            running.ask(request, operation.id, wall, local);
        }
    }

    fn on_client_read(
        &mut self,
        node: usize,
        target: &Target,
        answer: &Result<DocumentView, ReadError>,
        asked: Instant,
    ) {
        let Some(value) = shown(answer) else { return };
        let since = self.nodes[node].restored;
        self.checkers.check_read((node, since), target, value, asked, self.now);
    }

    fn on_history(&mut self, process: Process, read: ReadId, answer: Result<Vec<HistoryEntry>, ReadError>) {
        let Some(running) = &mut self.nodes[process.node].running else {
            return;
        };
        let is_answered = matches!(answer, Ok(_) | Err(ReadError::NotFound));
        let entries = answer.unwrap_or_default();
        match (running.reads.remove(&read), is_answered) {
            (Some(ReadFor::History(target, asked)), true) if self.checkers.trimmed.is_none() => {
                let since = self.nodes[process.node].restored;
                self.checkers.check_read_history((process.node, since), &target, &entries, asked, self.now);
                self.travel(process.node, target, &entries);
            }
            (Some(ReadFor::CarriedHistory(carried)), true) => self.check_carried(process.node, &carried, &entries),
            (Some(ReadFor::AuditHistory), _) => self.audit.on_history(process.node, entries),
            _ => {}
        }
    }

    fn on_member(&mut self, observer: usize, change: &MemberChange) {
        self.trace.log(self.now, observer, || format!("sees {} {:?} -> {:?}", change.name, change.from, change.to));
        self.trace.add(self.now, observer, "member", &change.node.0);
        self.busy_at = self.now;
        if let Some(running) = &mut self.nodes[observer].running {
            running.reported.insert(change.node, change.to);
            // A new member's address is not a move.
            if change.from.is_none()
                && let Some(member) = running.engine.member(&change.node)
            {
                running.moved.insert(change.node, member.record.addresses.clone());
            }
        }
        self.check_evidence(observer, change);
        self.observe_member(observer, change);
        let Some(subject) = self.checkers.present(change.node) else { return };
        let gone = matches!(change.to, Status::Failed | Status::Left);
        if !gone || subject == observer {
            return;
        }
        let now = self.now;
        // Try the previous observer first, which avoids most full scans.
        let last = self.nodes[subject].seen_gone_by.replace(observer);
        let is_echo = last.into_iter().chain(0..self.nodes.len()).filter(|other| *other != observer).any(|other| {
            let running = self.nodes[other].running.as_ref();
            let theirs = running.and_then(|running| running.engine.member(&change.node));
            theirs.is_some_and(|member| member.status == change.to)
        });
        let calm = self.disturbances == 0;
        let reached_for = self.reached_for(observer, subject);
        let up = self.nodes[subject].running.as_ref().filter(|running| !running.engine.has_left());
        let seen = Observation {
            observer,
            subject,
            to: change.to,
            calm_for: calm.then(|| now.since(self.calm_since)).or(reached_for),
            up_for: up.map(|running| now.since(running.since)),
            is_echo,
        };
        self.check_refusal(observer, change);
        let ran = seen.up_for.is_some_and(|up_for| up_for >= ACCURACY_GRACE);
        self.false_failures += u64::from(ran && calm && change.to == Status::Failed);
        self.checkers.check_accuracy(&seen, now);
    }
}

/// `Some(None)` if the document is absent; `None` for other errors.
fn shown(answer: &Result<DocumentView, ReadError>) -> Option<Option<&Value>> {
    match answer {
        Ok(view) => Some(Some(&view.value)),
        Err(ReadError::NotFound | ReadError::Gone { .. }) => Some(None),
        Err(_) => None,
    }
}
