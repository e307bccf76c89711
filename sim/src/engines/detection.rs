//! Checks a scenario's `noticed_within_ms`: how soon every server must detect a crash.

use knot_engine::documents::Document;
use knot_engine::membership::Status;

use super::cluster::Cluster;
use crate::checker;
use crate::checker::Context;

/// Checks for how long `observer` has been running without detecting the crash of `subject`.
fn check_noticed<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, observer: usize, subject: usize) {
    let Some(died) = cluster.timeline.died_at(subject) else { return };
    let Some(here) = &cluster.nodes[observer].running else { return };

    let within_ms = cluster.scenario.promises.noticed_within_ms;
    let took = cluster.now.since(died.max(here.since));
    let name = &cluster.nodes[subject].spec.name;
    checker::promised::check_promised(cx, observer, within_ms, took, || {
        format!("the crash of {name} was still undetected")
    });
}

/// Checks the delay when `observer` declares `subject` failed.
pub(super) fn on_noticed<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, observer: usize, subject: usize) {
    if cluster.scenario.promises.noticed_within_ms.is_some() && cluster.nodes[subject].running.is_none() {
        check_noticed(cluster, cx, observer, subject);
    }
}

/// Before a restart, checks the observers that never detected the crash.
pub(super) fn check_undetected_crash<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, subject: usize) {
    if cluster.scenario.promises.noticed_within_ms.is_none() {
        return;
    }

    let id = cluster.id_of(subject);
    for observer in 0..cluster.nodes.len() {
        let here = cluster.nodes[observer].running.as_ref();
        let status = here.and_then(|here| here.engine.member(&id)).map(|member| member.status);
        if matches!(status, Some(Status::Alive | Status::Suspect)) {
            check_noticed(cluster, cx, observer, subject);
        }
    }
}
