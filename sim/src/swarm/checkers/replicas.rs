//! As many other servers hold an edit as `held_by` says, and `w` succeeds only with that many.
//!
//! Right after such a write, the client reads the document on all other servers. These reads are its *witnesses*.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//!
//! The documents called *leases* expire unless a client renews them. An edit is *listed* if a server reports it as
//! unplaced, or a leaf as refused.

use std::collections::BTreeSet;

use super::{LISTED, LOST_DISK, Promise, Verdicts, at_ms, name};
use crate::scenario::FaultKind;
use crate::swarm::history::{History, Lookup, Reply, Write};
use crate::swarm::scenario::{LEASES, Step, Swarm};

/// A server that is asked to stop has exited after this time.
const STOPS_WITHIN_MS: u64 = 5_000;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for write in &history.writes {
        let step = &write.step;
        let Some(reply) = write.acknowledged() else { continue };

        // The status 202 admits that too few servers have confirmed the write.
        if reply.status != 202 && reply.held_by < step.w {
            let what = format!("{} meets w={} with held_by {}", name(write), step.w, reply.held_by);
            verdicts.breach(Promise::HeldBy, reply.at, step.node, &what);
        }

        if !write.witnesses.is_empty() && !may_lose_mark(history, step) {
            check_witnesses(swarm, history, write, reply, verdicts);
        }
    }
}

/// Whether a server that holds the edit may not show it. A lease can expire, and a renewal or the retry of a PUT can
/// replace all fields.
fn may_lose_mark(history: &History, step: &Step) -> bool {
    step.collection == LEASES || history.writes_to(step).any(|other| other.body.is_some() && history.is_retry(other))
}

fn check_witnesses(swarm: &Swarm, history: &History, write: &Write, reply: &Reply, verdicts: &mut Verdicts) {
    let step = &write.step;
    let holding = count_servers(write, |lookup| holds(lookup, step));
    let may_hide_it = |lookup: &Lookup| is_silent(lookup) && !was_down(swarm, history, lookup.node, write, reply);
    let holding_or_silent = count_servers(write, |lookup| holds(lookup, step) || may_hide_it(lookup));

    if holding >= reply.held_by || history.is_deleted(step) {
        verdicts.hold(Promise::HeldBy);
    } else if !reply.changed && history.settled().is_some_and(|end| end.lists(step)) {
        verdicts.excuse(Promise::HeldBy, LISTED);
    } else if holding_or_silent >= reply.held_by {
        verdicts.excuse(Promise::HeldBy, "a server did not answer");
    } else if holding_or_silent + count_lost_disks(swarm, history, write, reply) >= reply.held_by {
        verdicts.excuse(Promise::HeldBy, LOST_DISK);
    } else {
        let what = format!("{} has held_by {}, but {} other servers hold it", name(write), reply.held_by, holding);
        verdicts.breach(Promise::HeldBy, reply.at, step.node, &what);
    }
}

/// Counts the servers with a matching witness. A server can have two witnesses.
fn count_servers(write: &Write, predicate: impl Fn(&Lookup) -> bool) -> usize {
    let matching = write.witnesses.iter().filter(|lookup| predicate(lookup));
    matching.map(|lookup| lookup.node).collect::<BTreeSet<_>>().len()
}

fn holds(lookup: &Lookup, step: &Step) -> bool {
    lookup.shows(step.mark) || lookup.lists(step)
}

fn is_silent(lookup: &Lookup) -> bool {
    lookup.state.is_err() || lookup.listed.is_none()
}

/// Whether the server has been down from the edit's first attempt until the reply, so that it cannot have confirmed it.
fn was_down(swarm: &Swarm, history: &History, server: usize, write: &Write, reply: &Reply) -> bool {
    let first = history.writes_to(&write.step).find(|attempt| attempt.step.mark == write.step.mark).unwrap_or(write);
    // A write without a change is held by the servers that had its document before.
    reply.changed
        && swarm.scenario.faults.iter().any(|fault| {
            let stops =
                matches!(fault.kind, FaultKind::Crash { node, .. } | FaultKind::Stop { node, .. } if node == server);
            let Some(for_ms) = fault.for_ms else { return false };
            stops && at_ms(fault.at_ms + STOPS_WITHIN_MS) <= first.sent && reply.at < at_ms(fault.at_ms + for_ms)
        })
}

/// Counts the losses of other machines between the edit and its last witness. Each loss counts, because a server and
/// its replacement can both have held the edit.
fn count_lost_disks(swarm: &Swarm, history: &History, write: &Write, reply: &Reply) -> usize {
    let step = &write.step;

    // The reply to a retry counts the servers that have confirmed the first attempt.
    let may_be_retry = swarm.is_leaf(step.node) || !reply.changed;
    let first_attempt = history.writes_to(step).find(|attempt| attempt.step.mark == step.mark).unwrap_or(write);
    let since = if may_be_retry { first_attempt.sent } else { write.sent };

    let until = write.witnesses.iter().map(|lookup| lookup.answered).max().unwrap_or(reply.at);
    history.losses_of(step).filter(|loss| loss.node != step.node && (since..=until).contains(&loss.until)).count()
}
