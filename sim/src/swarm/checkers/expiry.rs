//! A lease does not expire while live servers renew it in time. Without a fault, it is gone 2 s after its deadline.
//! Only `ttl=never` removes a deadline, and it wins over concurrent ones. A machine that holds a write never shows an
//! earlier deadline than that write has set.
//!
//! For example, a lease of 3 s is renewed by requests that are sent at 10 s and 12 s, and answered 0.1 s later. It is
//! *covered* until 15 s, and no server may show it as deleted before then.
//!
//! Each workload has its own documents: *ledgers* only grow; *leases* expire unless a client renews them.

use std::collections::BTreeSet;
use std::time::Duration;

use knot_engine::Instant;

use super::{Excuse, LISTED, LOST_DISK, Promise, Verdicts, at_ms, may_be_gone_from_leaf, may_drop_data, name};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::{DocumentState, FinalState, History, Lookup, MemberView, Read, Write};
use crate::swarm::scenario::{BUSY_LEASE, LEASES, LEDGERS, NO_DEADLINE, Swarm, Verb};

const DELETED_WITHIN: Duration = Duration::from_secs(2);
/// The members' views are sampled, so they count for this long before and after.
const VIEW_MARGIN: Duration = Duration::from_secs(1);

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for read in history.reads.iter().filter(|read| read.step.collection == LEASES) {
        let writes =
            history.writes_to(&read.step).filter(|write| !write.is_refused() && write.sent <= read.lookup.answered);
        let (renewals, patches): (Vec<&Write>, Vec<&Write>) = writes.partition(|write| write.step.action.is_renewal());

        check_not_early(swarm, history, read, &renewals, verdicts);
        check_own_renewals(swarm, history, read, &renewals, verdicts);
        if !patches.iter().any(|patch| may_prolong(swarm, patch, &renewals)) {
            check_not_late(swarm, history, read, &renewals, verdicts);
        }
    }

    if !swarm.has_earlier_release() {
        for read in history.reads.iter().filter(|read| read.step.collection == LEDGERS) {
            check_shown_deadline(swarm, history, read, verdicts);
        }
    }

    // Earlier releases let a patch remove a deadline.
    if let Some(end) = history.settled()
        && !swarm.has_earlier_release()
    {
        for write in history.writes.iter().filter(|write| sets_lasting_deadline(write)) {
            if removes_deadline(write) {
                check_deadline_removed(history, end, write, verdicts);
            } else if !history.writes_to(&write.step).any(removes_deadline) {
                check_deadline_kept(swarm, history, end, write, verdicts);
            }
        }
    }
}

/// Whether a patch can keep the lease alive beyond its deadline. If the patch reaches a server after that, it can
/// revive the lease for a moment, or create it again after the purge.
fn may_prolong(swarm: &Swarm, patch: &Write, renewals: &[&Write]) -> bool {
    let Some(reply) = patch.acknowledged() else { return true };

    // The leaf knows this lease's only deadline, so its edits wait for the delete.
    if patch.step.key == BUSY_LEASE && swarm.is_leaf(patch.step.node) && !swarm.has_earlier_release() {
        return patch.may_have_created();
    }

    renewals.iter().any(|renewal| reply.at >= renewal.sent + ttl(renewal))
        || swarm.is_leaf(patch.step.node)
        || swarm.has_earlier_release()
}

/// Whether the write has set a deadline that no later step may remove. Only the setup puts a ledger or a lease without
/// a deadline.
fn sets_lasting_deadline(write: &Write) -> bool {
    write.step.ttl_s.is_some()
        && [LEDGERS, LEASES].contains(&write.step.collection.as_str())
        && write.acknowledged().is_some_and(|reply| reply.changed)
}

fn removes_deadline(write: &Write) -> bool {
    write.step.ttl_s == Some(NO_DEADLINE)
}

/// Checks that the ledger ends without a deadline, unless a write that can have seen `removal` has set one.
fn check_deadline_removed(history: &History, end: &FinalState, removal: &Write, verdicts: &mut Verdicts) {
    let step = &removal.step;
    let Some(state) = end.documents.get(&step.target()).filter(|state| state.shows(step.mark)) else { return };
    let mut attempts = history.writes_to(step).filter(|write| write.step.mark == step.mark);
    let Some(first) = attempts.next() else { return };

    let may_follow = |write: &Write| write.reply.as_ref().is_none_or(|reply| first.sent <= reply.at);
    let mut deadlines = history.writes_to(step).filter(|write| write.step.ttl_s.is_some() && !removes_deadline(write));
    if deadlines.any(may_follow) {
        return;
    }

    let is_lost = history.losses_of(step).any(|loss| first.sent <= loss.until);
    let excuse = if end.lists_document(step) { Some(LISTED) } else { is_lost.then_some(LOST_DISK) };
    let what = format!("{} has removed the deadline, but it expires in {:?} s", name(removal), state.expires_in_s);
    verdicts.judge(Promise::NeverEarly, state.expires_in_s.is_none(), excuse, end.at, step.node, &what);
}

fn check_deadline_kept(swarm: &Swarm, history: &History, end: &FinalState, write: &Write, verdicts: &mut Verdicts) {
    if end.documents.get(&write.step.target()).is_none_or(|state| state.expires_in_s.is_some()) {
        verdicts.hold(Promise::DeadlineKept);
    } else if let Some(why) = excuse_for_lost_deadline(swarm, history, end, write) {
        verdicts.excuse(Promise::DeadlineKept, why);
    } else {
        let what = format!("the deadline of {} is gone", name(write));
        verdicts.breach(Promise::DeadlineKept, end.at, write.step.node, &what);
    }
}

fn excuse_for_lost_deadline(swarm: &Swarm, history: &History, end: &FinalState, write: &Write) -> Excuse {
    let step = &write.step;
    if end.lists_document(step) {
        return Some(LISTED);
    }
    if step.collection == LEDGERS && was_created_by_client(history, write) {
        return Some("the setup's PUT without a deadline was concurrent");
    }
    if history.has_author_lost(write) || may_be_gone_from_leaf(swarm, history, write) {
        return Some(LOST_DISK);
    }

    // The other excuses need a purge or a trim.
    if !swarm.trims() {
        return None;
    }
    let creates_without_deadline = |other: &Write| other.step.ttl_s.is_none() && other.may_have_created();
    if step.collection == LEASES && history.writes_to(step).any(creates_without_deadline) {
        return Some("a patch can have followed the purge");
    }

    // The faults of its server also partition a leaf.
    let may_be_late =
        swarm.scenario.faults.iter().any(|fault| swarm.is_leaf(step.node) || fault.kind.nodes().contains(&step.node));
    may_be_late.then_some("the edit can have been late")
}

/// Whether this write or an earlier one may have created the ledger, on a machine that lacked the setup's PUT.
fn was_created_by_client(history: &History, write: &Write) -> bool {
    history.writes_to(&write.step).filter(|earlier| earlier.sent <= write.sent).any(|earlier| {
        let Some(reply) = earlier.acknowledged() else { return false };
        // A bulk record with status 202 does not say whether an emptied server has created the document.
        let may_be_empty = history.has_lost_disk(earlier.step.node, Instant::ZERO, reply.at);
        let may_hide_creation = reply.status == 202 && earlier.step.action == Verb::Bulk && may_be_empty;
        reply.created || may_hide_creation
    })
}

/// Checks that a server has not deleted a lease that it has renewed itself, or shortened its deadline. That needs no
/// other server: a delete that has not seen the renewal loses, and one that has comes after its deadline.
fn check_own_renewals(swarm: &Swarm, history: &History, read: &Read, renewals: &[&Write], verdicts: &mut Verdicts) {
    let lookup = &read.lookup;
    let Ok(state) = &lookup.state else { return };
    let is_own = |renewal: &&&Write| renewal.step.node == lookup.node && renewal.has_changed_before(lookup.sent);
    let Some(renewal) = renewals.iter().rfind(is_own) else { return };

    // A later write can shorten the deadline.
    let deadline = renewal.sent + ttl(renewal);
    let has_shorter_ttl = renewals.iter().any(|other| ttl(other) < ttl(renewal));
    if deadline <= lookup.answered || has_shorter_ttl || swarm.has_earlier_release() {
        return;
    }

    let holds = state.exists() && !ends_before(state, lookup, deadline);
    let what = format!("{} has the status {}, and expires in {:?} s", name(renewal), state.status, state.expires_in_s);
    let excuse = excuse_for_early_deadline(swarm, history, renewal, lookup);
    verdicts.judge(Promise::NeverEarly, holds, excuse, lookup.answered, lookup.node, &what);
}

/// Checks the deadline of a ledger against each write with a time to live that the read shows.
fn check_shown_deadline(swarm: &Swarm, history: &History, read: &Read, verdicts: &mut Verdicts) {
    let lookup = &read.lookup;
    let Ok(state) = &lookup.state else { return };

    // The read does not tell which attempt of an edit it shows.
    let shown =
        history.writes_to(&read.step).filter(|write| write.step.ttl_s.is_some() && state.shows(write.step.mark));
    let is_first_attempt = |write: &&Write| {
        history.writes_to(&write.step).all(|other| other.step.mark != write.step.mark || other.sent >= write.sent)
    };
    let Some(last) = shown.filter(is_first_attempt).last() else { return };

    let what = format!("a read shows {}, but expires in {:?} s", name(last), state.expires_in_s);
    let holds = !ends_before(state, lookup, last.sent + ttl(last));
    let excuse = excuse_for_early_deadline(swarm, history, last, lookup);
    verdicts.judge(Promise::NeverEarly, holds, excuse, lookup.answered, lookup.node, &what);
}

/// The header has whole seconds.
fn ends_before(state: &DocumentState, lookup: &Lookup, deadline: Instant) -> bool {
    state.expires_in_s.is_some_and(|left_s| lookup.answered + Duration::from_secs(left_s + 1) < deadline)
}

fn excuse_for_early_deadline(swarm: &Swarm, history: &History, write: &Write, lookup: &Lookup) -> Excuse {
    if history.has_lost_document(&write.step, lookup.node, write.sent..=lookup.answered) {
        return Some(LOST_DISK);
    }
    let is_listed = lookup.listed.as_ref().is_none_or(|listed| !listed.is_empty());
    let may_be_refused = lookup.is_on_leaf && may_drop_data(swarm, history, lookup.node, lookup.answered);
    (is_listed || may_be_refused).then_some(LISTED)
}

/// Checks that a read of a covered lease does not find it deleted.
fn check_not_early(swarm: &Swarm, history: &History, read: &Read, renewals: &[&Write], verdicts: &mut Verdicts) {
    let Ok(state) = &read.lookup.state else { return };
    let Some(first) = renewals.first() else { return };
    let at = read.lookup.answered;
    if covered_until(renewals, |_| true) <= at {
        return;
    }

    // A server asks only the live servers for renewals before it deletes.
    let is_on_live_server = |renewal: &Write| {
        let node = renewal.step.node;
        !swarm.is_leaf(node) && !history.has_lost_disk(node, first.sent, at) && is_live(swarm, history, renewal, at)
    };
    let until = covered_until(renewals, is_on_live_server);

    if state.status != 410 {
        verdicts.hold(Promise::NeverEarly);
    } else if until <= at {
        verdicts.excuse(Promise::NeverEarly, "a renewal was not on a live server");
    } else {
        let what = format!("{} has expired, although it was renewed until {until}", read.step.target().id());
        verdicts.breach(Promise::NeverEarly, at, read.lookup.node, &what);
    }
}

/// The first moment at which a server may delete the lease, if it knows the renewals that `counts` accepts.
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
    if is_live_by_logs(swarm, history, renewal, until) {
        return true;
    }

    // A server can fail and be back between two samples.
    let is_close =
        |fault: &&Fault| is_near(at_ms(fault.at_ms), at_ms(fault.ends_at_ms().unwrap_or(swarm.scenario.quiet_at_ms)));
    if make_unreachable(swarm, swarm.scenario.faults.iter().filter(is_close), node) {
        return false;
    }

    let server = &swarm.scenario.nodes[node].name;
    !history.views.iter().any(|view| is_near(view.at, view.at) && may_delete_without(view, server))
}

/// Whether the logs show that no server has counted the renewal's server as down since the renewal.
fn is_live_by_logs(swarm: &Swarm, history: &History, renewal: &Write, until: Instant) -> bool {
    let member = renewal.step.node;
    let counts_as_live = |observer: usize| {
        let own = || history.views_of(observer, member);
        own().rfind(|change| change.at < renewal.sent).is_some_and(|change| change.is_live)
            && own().all(|change| change.is_live || !(renewal.sent..=until).contains(&change.at))
    };

    // A log does not show what a server has forgotten with its disk.
    history.losses.is_empty()
        && !swarm.has_clone()
        && swarm.servers().filter(|server| *server != member).all(counts_as_live)
}

/// Whether the server with this view has enough live members to delete a lease, and would not ask `server` first.
fn may_delete_without(view: &MemberView, server: &str) -> bool {
    view.live.iter().all(|live| live != server) && view.live.len() >= view.failed
}

/// Whether the faults end or pause the server's process, or together partition it from at least half of the servers.
#[expect(clippy::wildcard_enum_match_arm, reason = "the views show the effect of all other faults")]
fn make_unreachable<'a>(swarm: &Swarm, faults: impl Iterator<Item = &'a Fault>, server: usize) -> bool {
    let mut partitioned: BTreeSet<usize> = BTreeSet::new();
    for fault in faults {
        match &fault.kind {
            FaultKind::Stop { node, .. } | FaultKind::Crash { node, .. } | FaultKind::Pause { node }
                if *node == server =>
            {
                return true;
            }
            FaultKind::Partition { left, right, .. } if left.contains(&server) => partitioned.extend(right),
            FaultKind::Partition { left, right, .. } if right.contains(&server) => partitioned.extend(left),
            _ => {}
        }
    }
    2 * swarm.servers().filter(|peer| partitioned.contains(peer)).count() >= swarm.servers().count()
}

/// Checks that a read does not find a lease long after its deadline.
fn check_not_late(swarm: &Swarm, history: &History, read: &Read, renewals: &[&Write], verdicts: &mut Verdicts) {
    let lookup = &read.lookup;
    let Ok(state) = &lookup.state else { return };
    let Some(deadline) = latest_deadline(renewals) else { return };

    // A leaf's renewal counts from its arrival in the cluster.
    let has_leaf = swarm.is_leaf(lookup.node) || renewals.iter().any(|write| swarm.is_leaf(write.step.node));
    if has_leaf || lookup.sent <= deadline + DELETED_WITHIN {
        return;
    }

    if !state.exists() {
        verdicts.hold(Promise::ExpiresInTime);
    } else if swarm.scenario.faults.iter().any(|fault| at_ms(fault.at_ms) <= lookup.answered)
        || history.losses.iter().any(|loss| loss.until <= lookup.answered)
    {
        verdicts.excuse(Promise::ExpiresInTime, "a fault had begun");
    } else {
        let what = format!("{} outlives its deadline of {deadline}", read.step.target().id());
        verdicts.breach(Promise::ExpiresInTime, lookup.answered, lookup.node, &what);
    }
}

/// The latest deadline that the renewals can have set. Returns `None` if there is no renewal, or one has no reply.
fn latest_deadline(renewals: &[&Write]) -> Option<Instant> {
    let mut latest: Option<Instant> = None;
    for renewal in renewals {
        let deadline = renewal.reply.as_ref()?.at + ttl(renewal);
        latest = latest.max(Some(deadline));
    }
    latest
}

fn ttl(renewal: &Write) -> Duration {
    Duration::from_secs(renewal.step.ttl_s.unwrap_or_default())
}
