//! Schedules the push and repair deadlines of acknowledged writes.

use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::{Edited, Instant};

use super::{SimEvent, World};
use crate::checker::{REST, spread_within};
use crate::tap::ChangeNo;

/// In a push tree, a change may overtake its dependency and need repair. The push deadline applies only if the document
/// had no other write for this time.
const ALONE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Spreading {
    number: ChangeNo,
    asked: Instant,
}

impl<D: Document> World<D> {
    pub(super) fn on_acknowledged(&mut self, node: usize, id: u32, edited: &Edited) {
        let Some(number) = self.checkers.tap.number_of_write(id).filter(|_| edited.changed) else { return };
        if self.datagrams_pass() && self.scenario.bounds.repairs_soon() {
            self.insert(self.now + REST, SimEvent::Overdue(number));
        }
        let Some((quiet, timing)) = self.quiet() else { return };
        if quiet < timing.stream() || !self.scenario.bounds.takes_all() || self.active_seeds() < 2 {
            return;
        }
        // A dropped orphan is not acknowledged when repair delivers it later.
        if self.scenario.bounds.keeps_orphans() {
            let recipients = self.recipients(id).into_iter().filter(|recipient| *recipient != node).count();
            self.checkers.check_replicated(node, id, edited, recipients, self.now);
        }
        let full_mesh = self.is_full_mesh();
        let Some(write) = self.checkers.ledger.get(id) else { return };
        let same = |other: &crate::ledger::Write| {
            other.operation.target == write.operation.target
                && other.operation.id != id
                && self.now.since(other.asked) < ALONE
        };
        if !full_mesh && self.checkers.ledger.writes().any(same) {
            return;
        }
        let commit = Duration::from_micros(self.scenario.disk.commit_max_us);
        let due = self.now + spread_within(&timing, commit, full_mesh);
        self.insert(due, SimEvent::Spread(Spreading { number, asked: self.now }));
    }

    pub(super) fn on_spread_due(&mut self, spreading: &Spreading) {
        let &Spreading { number, asked } = spreading;
        if self.propagation.changed_at() >= asked || self.quiet().is_none() {
            return;
        }
        let Some(id) = self.checkers.tap.change(number).write else { return };
        for recipient in self.recipients(id) {
            self.checkers.check_spread(recipient, number, self.now.since(asked), self.now);
        }
    }

    /// After [`REST`] without faults, repair must have delivered even a lost push, provided that a running server has
    /// it.
    pub(super) fn on_overdue(&mut self, number: ChangeNo) {
        if self.now >= self.scenario.quiet_at() {
            return;
        }
        let is_calm = !self.is_disturbed() && self.is_healthy();
        let healthy_for =
            if is_calm { self.now.since(self.last_disturbance().max(self.pairs.changed_at())) } else { Duration::ZERO };
        if healthy_for < REST {
            self.insert(self.now + (REST - healthy_for), SimEvent::Overdue(number));
            return;
        }
        let Some(write) = self.checkers.tap.change(number).write.and_then(|id| self.checkers.ledger.get(id)) else {
            return;
        };
        let (id, asked) = (write.operation.id, write.asked);
        let mut recipients = self.recipients(id);
        if !recipients.iter().any(|recipient| self.checkers.tap.nodes[*recipient].durable.contains(&number)) {
            return;
        }
        recipients.retain(|recipient| self.active(*recipient).is_some_and(|here| here.since <= asked));
        for recipient in recipients {
            self.checkers.check_spread(recipient, number, self.now.since(asked), self.now);
        }
    }

    /// The running replicas of a write's document.
    fn recipients(&self, id: u32) -> Vec<usize> {
        let Some(write) = self.checkers.ledger.get(id) else { return Vec::new() };
        let target = &write.operation.target;
        let takes = |node: &usize| target.is_held_in(&self.nodes[*node].spec.zone) && self.active(*node).is_some();
        (0..self.nodes.len()).filter(takes).collect()
    }
}
