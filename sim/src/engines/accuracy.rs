//! Judges each report that a member has failed or left.
//!
//! The *observer* is the server whose view changes, and the *subject* is the member that it judges.
//!
//! A report is an *echo* if another server already has that status, so that gossip explains it. The cluster is *calm*
//! while no fault excuses a false report. A *duplicate* is a second process with the same identity.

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

    /// Checks one change in the view of `observer`.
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
        let is_echo = self.record_report(cluster, observer, subject, change);
        let calm_since = cluster.calm.since();
        let reachable_for = cluster.reachable_for(observer, subject);
        let up = cluster.nodes[subject].running.as_ref().filter(|running| !running.engine.has_left());
        let seen = Observation {
            observer,
            subject,
            to: change.to,
            calm_for: calm_since.map(|since| now.since(since)).or(reachable_for),
            up_for: up.map(|running| now.since(running.since)),
            is_echo,
        };

        check_refusal(cluster, cx, observer, subject, change);
        let is_past_grace = seen.up_for.is_some_and(|up_for| up_for >= ACCURACY_GRACE);
        if change.to == Status::Failed && is_past_grace && calm_since.is_some() {
            self.false_failures += 1;
        }
        checker::membership::check_accuracy(cx, &seen);
    }

    /// Remembers the observer, and returns whether another server already sees the subject in the same status.
    fn record_report<D: Document>(
        &mut self,
        cluster: &Cluster<D>,
        observer: usize,
        subject: usize,
        change: &MemberChange,
    ) -> bool {
        // Try the previous observer first, which avoids most full scans.
        let previous = self.seen_gone_by.insert(subject, observer);
        let mut others = previous.into_iter().chain(0..cluster.nodes.len()).filter(|other| *other != observer);
        others.any(|other| {
            let Some(running) = &cluster.nodes[other].running else { return false };
            running.engine.member(&change.node).is_some_and(|member| member.status == change.to)
        })
    }
}

/// A refused connection must never be held against the running process.
fn check_refusal<D: Document>(
    cluster: &Cluster<D>,
    cx: &mut Context<'_>,
    observer: usize,
    subject: usize,
    change: &MemberChange,
) {
    // A duplicate's host may have refused.
    let machine = &cluster.nodes[subject];
    let just_had_duplicate = machine.duplicate_ended.is_some_and(|ended| cluster.now.since(ended) < ACCURACY_GRACE);
    if machine.duplicate.is_some() || just_had_duplicate {
        return;
    }

    let Some(here) = &cluster.nodes[observer].running else { return };
    let Some(there) = &machine.running else { return };
    let (_, refused) = here.engine.accusation(&change.node);
    let accused_boot = here.engine.member(&change.node).map(|member| member.record.boot);
    if change.to == Status::Failed && refused && accused_boot == Some(there.engine.me().record.boot) {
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
    let is_only_process = here.start == 1 && node.duplicate.is_none() && node.duplicate_ended.is_none();
    // Gossip can return this server's own accusation after it has dropped the member from its table.
    let is_own = *by == here.engine.me().record.node && change.from.is_some();
    let is_from_own_probe = is_own && change.to == Status::Suspect && refused.is_empty();
    let probe_timeout = node.membership().probe_timeout_max;
    if is_only_process && is_from_own_probe && *unheard_for < probe_timeout {
        cx.report(Invariant::EvidenceHeld, observer, || {
            format!("it accuses {} but heard from it {unheard_for:?} ago", change.name)
        });
    }
}
