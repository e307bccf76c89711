//! Schedules the push and repair deadlines of acknowledged writes.

use std::time::Duration;

use knot_engine::documents::Document;
use knot_engine::{Edited, Instant};

use super::cluster::Cluster;
use super::queue::SimEvent;
use crate::checker;
use crate::checker::convergence::REST;
use crate::checker::spread::spread_within;
use crate::checker::{Context, Facts};
use crate::models::tap::ChangeNo;

/// In a push tree, a change may overtake its dependency and need repair. The push deadline applies only if the document
/// had no other write for this time.
const ALONE: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Spreading {
    number: ChangeNo,
    asked: Instant,
}

pub(super) fn on_acknowledged<D: Document>(
    cluster: &mut Cluster<D>,
    cx: &mut Context<'_>,
    node: usize,
    id: u32,
    edited: &Edited,
) {
    let Some(number) = cx.facts.tap.number_of_write(id).filter(|_| edited.changed) else { return };
    if cluster.datagrams_pass() && cluster.scenario.bounds.repairs_soon() {
        cluster.insert(cluster.now + REST, SimEvent::Overdue(number));
    }
    let Some((quiet, timing)) = cluster.quiet() else { return };
    if quiet < timing.stream() || !cluster.scenario.bounds.takes_all() || cluster.active_seeds() < 2 {
        return;
    }
    // A dropped orphan is not acknowledged when repair delivers it later.
    if cluster.scenario.bounds.keeps_orphans() {
        let recipients = recipients(cluster, cx.facts, id).into_iter().filter(|recipient| *recipient != node).count();
        checker::spread::check_replicated(cx, node, id, edited, recipients);
    }
    let full_mesh = cluster.is_full_mesh();
    let Some(write) = cx.facts.ledger.get(id) else { return };
    let same = |other: &crate::models::ledger::Write| {
        other.operation.target == write.operation.target
            && other.operation.id != id
            && cluster.now.since(other.asked) < ALONE
    };
    if !full_mesh && cx.facts.ledger.writes().any(same) {
        return;
    }
    let commit = Duration::from_micros(cluster.scenario.disk.commit_max_us);
    let due = cluster.now + spread_within(&timing, commit, full_mesh);
    cluster.insert(due, SimEvent::Spread(Spreading { number, asked: cluster.now }));
}

pub(super) fn on_spread_due<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, spreading: &Spreading) {
    let &Spreading { number, asked } = spreading;
    if cluster.timeline.changed_at() >= asked || cluster.quiet().is_none() {
        return;
    }
    let Some(id) = cx.facts.tap.change(number).write else { return };
    for recipient in recipients(cluster, cx.facts, id) {
        checker::spread::check_spread(cx, recipient, number, cluster.now.since(asked));
    }
}

/// After [`REST`] without faults, repair must have delivered even a lost push, provided that a running server has
/// it.
pub(super) fn on_overdue<D: Document>(cluster: &mut Cluster<D>, cx: &mut Context<'_>, number: ChangeNo) {
    if cluster.now >= cluster.scenario.quiet_at() {
        return;
    }
    let is_calm = !cluster.calm.is_disturbed() && cluster.is_healthy();
    let healthy_for = if is_calm {
        cluster.now.since(cluster.calm.last_disturbance().max(cluster.calm.changed_at()))
    } else {
        Duration::ZERO
    };
    if healthy_for < REST {
        cluster.insert(cluster.now + (REST - healthy_for), SimEvent::Overdue(number));
        return;
    }
    let Some(write) = cx.facts.tap.change(number).write.and_then(|id| cx.facts.ledger.get(id)) else {
        return;
    };
    let (id, asked) = (write.operation.id, write.asked);
    let mut recipients = recipients(cluster, cx.facts, id);
    if !recipients.iter().any(|recipient| cx.facts.tap.nodes[*recipient].durable.contains(&number)) {
        return;
    }
    recipients.retain(|recipient| cluster.active(*recipient).is_some_and(|here| here.since <= asked));
    for recipient in recipients {
        checker::spread::check_spread(cx, recipient, number, cluster.now.since(asked));
    }
}

/// The running replicas of a write's document.
fn recipients<D: Document>(cluster: &Cluster<D>, facts: &Facts, id: u32) -> Vec<usize> {
    let Some(write) = facts.ledger.get(id) else { return Vec::new() };
    let target = &write.operation.target;
    let takes = |node: &usize| target.is_held_in(&cluster.nodes[*node].spec.zone) && cluster.active(*node).is_some();
    (0..cluster.nodes.len()).filter(takes).collect()
}
