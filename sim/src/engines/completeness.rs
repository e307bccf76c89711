//! Asks the engines whether they are complete. They can tell only with a retention, which a real server always has.

use knot_engine::documents::{Document, Scope};

use super::World;
use super::cluster::Cluster;
use crate::checker::complete::Absences;
use crate::checker::convergence::Gap;
use crate::checker::{Context, Facts, Invariant};
use crate::scenario::Fault;

/// Judges each server that calls one of its scopes complete.
pub(super) fn check_all_clears<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, absences: &Absences) {
    if !absences.has_missed_writes() {
        return;
    }

    for node in 0..cluster.nodes.len() {
        for (scope, is_complete) in answers(cluster, node) {
            if is_complete {
                absences.check_all_clear(cx, node, &scope);
            }
        }
    }
}

/// Gives up the missing writes as an operator would, once the servers agree. Only a lost disk entitles it to.
pub(super) fn give_up_lost_writes<D: Document>(world: &mut World<D>) {
    if !world.cluster.scenario.faults.iter().any(Fault::may_lose_data) {
        return;
    }
    for node in 0..world.cluster.nodes.len() {
        let lacks_writes = answers(&world.cluster, node).iter().any(|(_, is_complete)| !is_complete);
        if lacks_writes && let Some(process) = world.cluster.process_of(node) {
            world.call_engine(process, |engine, now| _ = engine.give_up_missing_writes(now));
        }
    }
}

/// The first server that does not call itself complete, although all servers run and hold the same.
pub(super) fn false_alarm<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<Gap> {
    let mut nodes = 0..cluster.nodes.len();
    let do_all_run = facts.unhealed.is_empty() && nodes.clone().all(|node| cluster.active(node).is_some());
    if facts.trimmed.is_none() || !do_all_run {
        return None;
    }

    nodes.find_map(|node| {
        let (scope, _) = answers(cluster, node).into_iter().find(|(_, is_complete)| !is_complete)?;
        let answer = cluster.active(node)?.engine.completeness(&scope, cluster.nodes[node].clock.read(cluster.now));
        let detail = format!("it holds all of {scope}, but does not call it complete: {answer:?}");
        Some(Gap { invariant: Invariant::ViewsAgree, node, detail })
    })
}

/// Whether the server calls each of its scopes complete. Empty if it is down.
fn answers<D: Document>(cluster: &Cluster<D>, node: usize) -> Vec<(Scope, bool)> {
    let Some(running) = cluster.active(node) else { return Vec::new() };
    let local = cluster.nodes[node].clock.read(cluster.now);

    let mut answers = Vec::new();
    for status in running.engine.scopes() {
        let is_complete = running.engine.completeness(&status.scope, local).is_complete();
        answers.push((status.scope, is_complete));
    }
    answers
}
