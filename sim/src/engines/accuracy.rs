//! Judges each report that a member has failed or left.

use std::collections::BTreeMap;

use knot_engine::MemberChange;
use knot_engine::documents::Document;
use knot_engine::membership::{Accusation, Evidence, Status};

use super::cluster::Cluster;
use crate::checker;
use crate::checker::membership::Observation;
use crate::checker::{ACCURACY_GRACE, Context, Invariant};

#[derive(Debug, Default)]
pub(super) struct Accuracy {
    /// The last observer that reported each server as gone.
    seen_gone_by: BTreeMap<usize, usize>,
    false_failures: u64,
}

impl Accuracy {
    /// Failure declarations about healthy servers.
    pub(super) const fn false_failures(&self) -> u64 {
        self.false_failures
    }

    pub(super) fn check_member<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        cx: &mut Context<'_>,
        observer: usize,
        change: &MemberChange,
    ) {
        check_evidence(cluster, cx, observer, change);
        let Some(subject) = cx.facts.machines.present(change.node) else { return };
        let gone = matches!(change.to, Status::Failed | Status::Left);
        if !gone || subject == observer {
            return;
        }
        let now = cluster.now;
        // Try the previous observer first, which avoids most full scans.
        let last = self.seen_gone_by.insert(subject, observer);
        let is_echo = last.into_iter().chain(0..cluster.nodes.len()).filter(|other| *other != observer).any(|other| {
            let running = cluster.nodes[other].running.as_ref();
            let theirs = running.and_then(|running| running.engine.member(&change.node));
            theirs.is_some_and(|member| member.status == change.to)
        });
        let calm_since = cluster.calm.since();
        let reached_for = cluster.reached_for(observer, subject);
        let up = cluster.nodes[subject].running.as_ref().filter(|running| !running.engine.has_left());
        let seen = Observation {
            observer,
            subject,
            to: change.to,
            calm_for: calm_since.map(|since| now.since(since)).or(reached_for),
            up_for: up.map(|running| now.since(running.since)),
            is_echo,
        };
        check_refusal(cluster, cx, observer, change);
        let ran = seen.up_for.is_some_and(|up_for| up_for >= ACCURACY_GRACE);
        self.false_failures += u64::from(ran && calm_since.is_some() && change.to == Status::Failed);
        checker::membership::check_accuracy(cx, &seen);
    }
}

/// A refused connection must never be held against the running process.
fn check_refusal<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, observer: usize, change: &MemberChange) {
    let Some(subject) = cx.facts.machines.present(change.node) else { return };
    // A duplicate's host may have refused.
    let ended = cluster.nodes[subject].duplicate_ended;
    if cluster.nodes[subject].duplicate.is_some()
        || ended.is_some_and(|ended| cluster.now.since(ended) < ACCURACY_GRACE)
    {
        return;
    }
    let (Some(here), Some(there)) = (&cluster.nodes[observer].running, &cluster.nodes[subject].running) else { return };
    let (_, refused) = here.engine.accusation(&change.node);
    let known = here.engine.member(&change.node).map(|member| member.record.boot);
    if change.to == Status::Failed && refused && known == Some(there.engine.me().record.boot) {
        let runs_for = cluster.now.since(there.since);
        cx.report(Invariant::MembershipAccurate, observer, || {
            format!("n{subject} is declared failed on a refused connection, but its process has run for {runs_for:?}")
        });
    }
}

/// An accuser must not have heard from the member during the probe.
fn check_evidence<D: Document>(cluster: &Cluster<D>, cx: &mut Context<'_>, observer: usize, change: &MemberChange) {
    let Evidence::Accused(Accusation { by: Some(by), refused, unheard_for: Some(unheard_for), .. }) = &change.evidence
    else {
        return;
    };
    let node = &cluster.nodes[observer];
    let Some(here) = &node.running else { return };
    // An accusation with this server's id may come from a previous run or a duplicate.
    let is_alone = here.start == 1 && node.duplicate.is_none() && node.duplicate_ended.is_none();
    let is_its_own = *by == here.engine.me().record.node && change.to == Status::Suspect && refused.is_empty();
    let (unheard_for, at_least) = (*unheard_for, node.membership().probe_timeout_max);
    if is_alone && is_its_own && unheard_for < at_least {
        cx.report(Invariant::EvidenceHeld, observer, || {
            format!("it accuses {} but heard from it {unheard_for:?} ago", change.name)
        });
    }
}
