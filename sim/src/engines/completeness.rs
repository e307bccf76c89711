//! Asks the engines whether they are complete. They can tell only with a retention, which a real server always has.

use knot_engine::documents::{Document, Scope};

use super::cluster::Cluster;
use crate::checker::complete::Absences;
use crate::checker::convergence::Gap;
use crate::checker::{Context, Facts, Invariant};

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

/// The first server that does not call itself complete, although all servers run and hold the same.
pub(super) fn false_alarm<D: Document>(cluster: &Cluster<D>, facts: &Facts) -> Option<Gap> {
    let mut nodes = 0..cluster.nodes.len();
    let do_all_run = facts.unhealed.is_empty() && nodes.clone().all(|node| cluster.active(node).is_some());
    if facts.trimmed.is_none() || !do_all_run {
        return None;
    }

    nodes.find_map(|node| {
        let (scope, _) = answers(cluster, node).into_iter().find(|(_, is_complete)| !is_complete)?;
        let detail = format!("it holds all of {scope}, but does not call it complete");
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
