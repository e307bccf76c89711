//! Handles the events that an engine reports: answers to requests, and news about documents, members and itself.
//!
//! An answer to a read goes to the workload that asked, which [`ReadFor`] names.
//!
//! The *audit* is the simulator's own read of every replica at the end of a run.

use std::time::Duration;

use knot_engine::documents::{Document, Scope};
use knot_engine::membership::Status;
use knot_engine::{
    DocumentView, EditError, EditId, Edited, Event, HistoryEntry, MemberChange, NodeId, ReadError, ReadId, Summary,
    VersionView,
};

use super::queue::SimEvent;
use super::{World, observe, retention, roaming};
use crate::checker;
use crate::checker::Invariant;
use crate::models::network::Process;
use crate::models::node::{ReadFor, ValueUse};
use crate::observation::watch::Observed;

/// The delay between leaving and exiting.
const EXIT_AFTER: Duration = Duration::from_millis(1);
/// Possible delays between a storage failure and the exit.
const EXITS_AFTER_MS: [u64; 4] = [1, 1, 50, 1_000];

impl<D: Document> World<D> {
    pub(super) fn on_event(&mut self, process: Process, event: Event) {
        let node = process.node;
        let now = self.cluster.now;
        match event {
            Event::Edited(edit, answer) => self.on_edited(process, edit, answer),
            Event::Read(read, answer) => self.on_read(process, read, answer),
            Event::History(read, answer) => self.on_history(process, read, answer),
            Event::Version(read, answer) => self.on_version(process, read, answer),
            Event::Reviewed(review, answer) => self.upgrades.on_reviewed(&mut self.cluster, node, review, &answer),

            Event::Changed(summary) => self.on_changed(node, &summary),
            Event::RepairStarted { peer, scope } => self.on_repair_started(node, peer, &scope),
            Event::Quarantined { document, change, why } if self.hostile.forged(&change).is_some() => {
                self.cluster.trace.log(now, node, || format!("{change} of {document} is in quarantine: {why}"));
            }
            Event::Quarantined { document, why, .. } => {
                let detail = || format!("a change of {document} is in quarantine: {why}");
                self.referee.at(now).report(Invariant::HonestAccepted, node, detail);
            }

            Event::Member(change) => self.on_member(node, &change),
            Event::AddressMoved { node: member, addresses } => {
                self.cluster.trace.log(now, node, || format!("sees {member} move to {addresses:?}"));
                if let Some(running) = &mut self.cluster.nodes[node].running {
                    running.moved.insert(member, addresses);
                }
            }

            Event::StorageFailed => {
                self.cluster.trace.log(now, node, || format!("{event:?}"));
                let wait = Duration::from_millis(*self.exits.pick(&EXITS_AFTER_MS));
                self.cluster.schedule(now + wait, SimEvent::Exit(process));
            }
            Event::LeaveDone => {
                self.cluster.trace.log(now, node, || format!("{event:?}"));
                self.cluster.schedule(now + EXIT_AFTER, SimEvent::Exit(process));
            }
            Event::Fenced => {
                self.cluster.trace.log(now, node, || format!("{event:?}"));
                self.on_fenced(node);
            }

            Event::Adopted(_) => {
                self.cluster.trace.log(now, node, || format!("{event:?}"));
                checker::clusters::check_adoption(&mut self.referee.at(now), node);
            }

            Event::NameTaken { .. }
            | Event::ForeignCluster { .. }
            | Event::Evicted { .. }
            | Event::EvictedCame { .. } => self.cluster.trace.log(now, node, || format!("{event:?}")),
        }
    }

    fn on_edited(&mut self, process: Process, edit: EditId, answer: Result<Edited, EditError>) {
        let Some(running) = &mut self.cluster.nodes[process.node].running else { return };
        match running.edits.remove(&edit) {
            Some(id) => self.clients.on_answer(&mut self.cluster, &mut self.referee, process, edit, id, answer),
            // Only the audit's no-op edits have no write id.
            None => self.answers.on_unchanged(process.node, edit, answer.ok()),
        }
    }

    fn on_read(&mut self, process: Process, read: ReadId, answer: Result<DocumentView, ReadError>) {
        let node = &mut self.cluster.nodes[process.node];
        let Some(running) = &mut node.running else { return };
        if node.values == ValueUse::AfterReads
            && let Ok(view) = &answer
        {
            running.engine.store_value(&view.summary.id, node.clock.read(self.cluster.now));
        }

        let Some(purpose) = running.reads.remove(&read) else { return };
        let cx = &mut self.referee.at(self.cluster.now);
        match purpose {
            ReadFor::Client(target, start) => {
                self.clients.check_shown(&self.cluster, cx, process, &target, &answer, false);
                self.clients.on_client_read(&self.cluster, cx, process.node, &target, &answer, start);
            }
            ReadFor::Application(operation) => {
                self.clients.on_application_read(&mut self.cluster, &mut self.referee, process, operation, &answer);
            }
            ReadFor::Patch(operation) => {
                self.clients.on_patch_read(&mut self.cluster, &mut self.referee, process, operation, &answer);
            }
            ReadFor::Edited(target) => self.clients.check_shown(&self.cluster, cx, process, &target, &answer, true),
            ReadFor::AuditValue => self.answers.on_value(process.node, answer),
            ReadFor::History(..)
            | ReadFor::AuditHistory
            | ReadFor::AuditVersion
            | ReadFor::Carried(_)
            | ReadFor::CarriedHistory(_)
            | ReadFor::ForgedRead
            | ReadFor::Review
            | ReadFor::Release(_) => {}
        }
    }

    fn on_history(&mut self, process: Process, read: ReadId, answer: Result<Vec<HistoryEntry>, ReadError>) {
        let node = process.node;
        let Some(running) = &mut self.cluster.nodes[node].running else { return };
        let is_answered = matches!(answer, Ok(_) | Err(ReadError::NotFound));
        let entries = answer.unwrap_or_default();

        let cx = &mut self.referee.at(self.cluster.now);
        match running.reads.remove(&read) {
            // A trimmed history lacks old writes, so these checks do not apply to it.
            Some(ReadFor::History(target, start)) if is_answered && cx.facts.trimmed.is_none() => {
                let since = self.cluster.nodes[node].restored;
                checker::reads::check_read_history(cx, node, since, &target, &entries, start);
                self.roaming.travel(&mut self.cluster, node, target, &entries);
            }
            Some(ReadFor::CarriedHistory(carried)) if is_answered => {
                roaming::check_carried(cx, node, &carried, &entries)
            }
            Some(ReadFor::AuditHistory) => self.answers.on_history(node, entries),
            Some(_) | None => {}
        }
    }

    fn on_version(&mut self, process: Process, read: ReadId, answer: Result<VersionView, ReadError>) {
        let Some(running) = &mut self.cluster.nodes[process.node].running else { return };
        match running.reads.remove(&read) {
            Some(ReadFor::Carried(carried)) => {
                roaming::on_carried_version(&mut self.cluster, process, carried, &answer)
            }
            Some(ReadFor::AuditVersion) => {
                let is_excused = match &answer {
                    Err(ReadError::Unreadable) => self.cluster.nodes[process.node].disk.reads_fail,
                    // This read may be the first verification of a forged change.
                    Err(ReadError::NotApplied(_)) => self.hostile.has_forged(),
                    Ok(_) | Err(_) => false,
                };
                self.answers.versions.insert(process.node, if is_excused { None } else { Some(answer) });
            }
            Some(_) | None => {}
        }
    }

    fn on_changed(&mut self, node: usize, summary: &Summary) {
        self.cluster.trace.log(self.cluster.now, node, || {
            format!("has {} at {} deleted {}", summary.id, summary.etag, summary.deleted)
        });
        self.evictions.on_eviction(node, summary);
        self.checkers.comparisons.on_changed(&self.cluster, node, &summary.id);
        retention::record_tombstone(&mut self.cluster, &self.referee.facts, node, summary);
        observe::observe_scopes(&mut self.cluster, node);
    }

    fn on_repair_started(&mut self, node: usize, peer: NodeId, scope: &Scope) {
        self.cluster.counts.repairs += 1;
        if let Some(running) = &mut self.cluster.nodes[node].running {
            running.tally.repairs += 1;
        }

        let now = self.cluster.now;
        self.cluster.trace.log(now, node, || format!("repairs {scope} with {peer}"));
        self.cluster.trace.observe(now, || Observed::Repairs { node, scope: scope.clone() });
        self.checkers.pairs.on_repair(&self.cluster, &mut self.referee.at(now), node, peer, scope);
    }

    fn on_member(&mut self, observer: usize, change: &MemberChange) {
        let now = self.cluster.now;
        self.cluster.trace.log(now, observer, || format!("sees {} {:?} -> {:?}", change.name, change.from, change.to));
        self.cluster.trace.add(now, observer, "member", &change.node.0);
        self.busy_at = now;

        if let Some(running) = &mut self.cluster.nodes[observer].running {
            running.reported.insert(change.node, change.to);
            // A new member's address is not a move.
            if change.from.is_none()
                && let Some(member) = running.engine.member(&change.node)
            {
                running.moved.insert(change.node, member.record.addresses.clone());
            }
        }

        if let Some(trimmed) = &mut self.referee.facts.trimmed {
            trimmed.awaited.on_listed(observer, change.node, now);
            self.checkers.absences.on_member(observer, change.node, change.to <= Status::Suspect, now);
        }

        let cx = &mut self.referee.at(now);
        observe::observe_member(&mut self.cluster, cx, observer, change);
        self.checkers.accuracy.check_member(&self.cluster, cx, observer, change);
    }
}
