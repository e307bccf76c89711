//! A lease does not expire while live servers renew it in time. Without a fault, it is gone 2 s after its deadline.
//! No patch removes a deadline.
//!
//! For example, a lease of 3 s is renewed by requests that are sent at 10 s and 12 s, and answered 0.1 s later. It is
//! *covered* until 15 s, and no server may show it as deleted before then.

use std::time::Duration;

use knot_engine::Instant;

use super::{LISTED, LOST_DISK, Promise, Verdicts, name};
use crate::scenario::FaultKind;
use crate::swarm::history::{End, History, Read, View, Write};
use crate::swarm::scenario::{LEASES, LEDGERS, Swarm, Verb};

const DELETED_WITHIN: Duration = Duration::from_secs(2);
/// The members' views are sampled, so they count for this long before and after.
const VIEW_MARGIN: Duration = Duration::from_secs(1);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for read in history.reads.iter().filter(|read| read.step.collection == LEASES) {
        let writes = history.writes_to(&read.step).filter(|it| !it.is_refused() && it.sent <= read.look.answered);
        let (renewals, patches): (Vec<&Write>, Vec<_>) = writes.partition(|write| write.step.action.is_renewal());
        check_not_early(swarm, history, read, &renewals, verdicts);
        // A patch can revive the lease for a moment, or create it again after the purge.
        let is_early = |patch: &&Write| {
            let is_before = |at| renewals.iter().all(|it| at < it.sent + ttl(it)) && !swarm.is_leaf(patch.step.node);
            patch.acknowledged().is_some_and(|reply| is_before(reply.at)) && swarm.settings.earlier.is_empty()
        };
        if patches.iter().all(is_early) {
            check_not_late(swarm, history, read, &renewals, verdicts);
        }
    }
    // Earlier releases let a patch remove a deadline.
    if let Some(end) = history.settled().filter(|_| swarm.settings.earlier.is_empty()) {
        check_kept(swarm, history, end, verdicts);
    }
}

/// Only the setup puts a ledger or a lease without a deadline.
fn check_kept(swarm: &Swarm, history: &History, end: &End, verdicts: &mut Verdicts) {
    let timed =
        history.writes.iter().filter(|it| it.step.ttl_s.is_some() && [LEDGERS, LEASES].contains(&&*it.step.collection));
    for write in timed.filter(|write| write.acknowledged().is_some_and(|reply| reply.changed)) {
        let step = &write.step;
        let creates = |other: &Write| {
            other.step.ttl_s.is_none() && other.acknowledged().map_or(!other.is_refused(), |it| it.created)
        };
        // A bulk record with status 202 does not say whether an emptied server has created the document.
        let may_hide_creation = |it: &Write| it.step.action == Verb::Bulk && !history.losses.is_empty();
        let has_created = |it: &Write| {
            let reply = it.acknowledged().filter(|_| it.sent <= write.sent);
            reply.is_some_and(|reply| reply.created || reply.status == 202 && may_hide_creation(it))
        };
        // A leaf is also cut off by the faults of its server.
        let may_be_late =
            swarm.stage.faults.iter().any(|it| swarm.is_leaf(step.node) || it.kind.nodes().contains(&step.node));
        if end.documents.get(&step.target()).is_none_or(|state| state.expires_in_s.is_some()) {
            verdicts.hold(Promise::DeadlineKept);
        } else if end.lists_document(step) {
            verdicts.excuse(Promise::DeadlineKept, LISTED);
        } else if step.collection == LEDGERS && history.writes_to(step).any(has_created) {
            verdicts.excuse(Promise::DeadlineKept, "the setup's PUT without a deadline was concurrent");
        } else if history.has_author_lost(write) {
            verdicts.excuse(Promise::DeadlineKept, LOST_DISK);
        } else if swarm.trims() && step.collection == LEASES && history.writes_to(step).any(creates) {
            verdicts.excuse(Promise::DeadlineKept, "a patch can have followed the purge");
        } else if swarm.trims() && may_be_late {
            verdicts.excuse(Promise::DeadlineKept, "the edit can have been late");
        } else {
            verdicts.breach(
                Promise::DeadlineKept,
                end.at,
                step.node,
                &format!("the deadline of {} is gone", name(write)),
            );
        }
    }
}

fn check_not_early(swarm: &Swarm, history: &History, read: &Read, renewals: &[&Write], verdicts: &mut Verdicts) {
    let (Ok(state), Some(first), at) = (&read.look.state, renewals.first(), read.look.answered) else { return };
    if covered_until(renewals, |_| true) <= at {
        return;
    }
    let is_heard = |renewal: &Write| {
        let node = renewal.step.node;
        !swarm.is_leaf(node) && !history.has_lost_disk(node, first.sent, at) && is_live(swarm, history, renewal, at)
    };
    let until = covered_until(renewals, is_heard);
    if state.status != 410 {
        verdicts.hold(Promise::NeverEarly);
    } else if until <= at {
        verdicts.excuse(Promise::NeverEarly, "a renewal was not on a live server");
    } else {
        let what = format!("{} has expired, although it was renewed until {until}", read.step.target().id());
        verdicts.breach(Promise::NeverEarly, at, read.look.node, &what);
    }
}

/// The first moment at which a server may delete the lease.
fn covered_until(renewals: &[&Write], counts: impl Fn(&Write) -> bool) -> Instant {
    let mut until = renewals.iter().map(|write| write.sent + ttl(write)).min().unwrap_or_default();
    for renewal in renewals {
        if renewal.acknowledged().is_some_and(|reply| reply.at < until) && counts(renewal) {
            until = until.max(renewal.sent + ttl(renewal));
        }
    }
    until
}

/// Whether every server that could delete has counted the renewal's server as live since the renewal.
fn is_live(swarm: &Swarm, history: &History, renewal: &Write, until: Instant) -> bool {
    let node = renewal.step.node;
    let is_near = |from: Instant, to: Instant| renewal.sent <= to + VIEW_MARGIN && from <= until + VIEW_MARGIN;
    let may_overlook =
        |view: &View| !view.live.contains(&swarm.stage.nodes[node].name) && view.live.len() >= view.failed;
    // A server can fail and be back between two samples.
    let is_away = swarm.stage.faults.iter().any(|fault| {
        takes_away(swarm, &fault.kind, node)
            && is_near(at_ms(fault.at_ms), at_ms(fault.ends_at_ms().unwrap_or(swarm.stage.quiet_at_ms)))
    });
    !is_away && !history.views.iter().any(|view| is_near(view.at, view.at) && may_overlook(view))
}

/// Whether the fault ends the server's process, or parts it from at least half of the servers.
#[expect(clippy::wildcard_enum_match_arm, reason = "the views show the effect of all other faults")]
fn takes_away(swarm: &Swarm, kind: &FaultKind, server: usize) -> bool {
    match kind {
        FaultKind::Stop { node, .. } | FaultKind::Crash { node, .. } => *node == server,
        FaultKind::Partition { left, right, .. } => [(left, right), (right, left)].iter().any(|(own, other)| {
            own.contains(&server)
                && 2 * swarm.servers().filter(|it| other.contains(it)).count() >= swarm.servers().count()
        }),
        _ => false,
    }
}

fn check_not_late(swarm: &Swarm, history: &History, read: &Read, renewals: &[&Write], verdicts: &mut Verdicts) {
    let deadline = |write: &&Write| Some(write.reply.as_ref()?.at + ttl(write));
    let deadline = renewals.iter().map(deadline).collect::<Option<Vec<_>>>().and_then(|all| all.into_iter().max());
    let (Ok(state), Some(deadline), look) = (&read.look.state, deadline, &read.look) else { return };
    // A leaf's renewal counts from its arrival in the cluster.
    let has_leaf = swarm.is_leaf(look.node) || renewals.iter().any(|write| swarm.is_leaf(write.step.node));
    if has_leaf || look.sent <= deadline + DELETED_WITHIN {
        return;
    }
    if !state.exists() {
        verdicts.hold(Promise::ExpiresInTime);
    } else if swarm.stage.faults.iter().any(|fault| at_ms(fault.at_ms) <= look.answered)
        || history.losses.iter().any(|loss| loss.until <= look.answered)
    {
        verdicts.excuse(Promise::ExpiresInTime, "a fault had begun");
    } else {
        let what = format!("{} outlives its deadline of {deadline}", read.step.target().id());
        verdicts.breach(Promise::ExpiresInTime, look.answered, look.node, &what);
    }
}

fn ttl(renewal: &Write) -> Duration {
    Duration::from_secs(renewal.step.ttl_s.unwrap_or_default())
}

const fn at_ms(milliseconds: u64) -> Instant {
    Instant::from_micros(milliseconds * 1_000)
}
