//! A read shows the earlier writes of its own machine, and the write of its causal token. Once the cluster is in sync,
//! no server waits for a token any more.
//!
//! Only ledgers and jobs keep every edit that no client has deleted, so their reads are judged.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//!
//! Each workload has its own documents: *ledgers* only grow; *jobs* are deleted and created again. An edit is *listed*
//! if a server reports it as unplaced, or a leaf as refused.
//!
//! A *lookup* is a read of a document together with the machine's listed edits. Each check ends in one of three
//! verdicts: the promise *holds*, it is *breached*, or a named cause *excuses* the failure. `token_of` is the index of
//! the write whose causal token a request has sent.

use super::clocks::is_near;
use super::{
    Excuse, LISTED, LOST_DISK, LOST_RIGHT, Promise, Verdicts, at_ms, has_dropped_jobs, is_restricted_leaf,
    may_have_lost_entry, name,
};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::{History, Lookup, Read, Write, marks};
use crate::swarm::scenario::{JOBS, LEDGERS, Step, Swarm, Verb};

/// A server takes this long to notice that its disk has room again.
const BACKOFF_MS: u64 = 500;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for read in history.reads.iter().filter(|read| [LEDGERS, JOBS].contains(&read.step.collection.as_str())) {
        check_read(swarm, history, read, verdicts);
    }

    if !swarm.has_earlier_release() {
        for write in history.writes.iter().filter(|write| matches!(write.step.action, Verb::Increment | Verb::Count)) {
            check_total(write, verdicts);
        }
    }

    let Some(end) = history.settled() else { return };
    for (index, lookup) in &end.token_reads {
        check_arrived(swarm, history, &history.writes[*index], lookup, verdicts);
    }
}

fn check_read(swarm: &Swarm, history: &History, read: &Read, verdicts: &mut Verdicts) {
    if read.step.collection == JOBS && has_dropped_jobs(history, read.lookup.node) {
        return;
    }

    let must_stay = |write: &&Write| write.step.action.leaves_mark() && !history.is_deleted(&write.step);
    for write in history.writes_to(&read.step).filter(must_stay) {
        if write.step.node == read.lookup.node && write.has_changed_before(read.lookup.sent) {
            check_shown(swarm, history, Promise::OwnWrites, write, &read.lookup, verdicts);
        }
    }

    let tokens = read.token_of.into_iter().chain(read.other_token_of);
    for write in tokens.map(|index| &history.writes[index]).filter(must_stay) {
        check_shown(swarm, history, Promise::TokenShows, write, &read.lookup, verdicts);
        for covered in history.writes_to(&write.step).filter(must_stay) {
            if is_covered_by(swarm, history, covered, write) {
                check_shown(swarm, history, Promise::TokenShows, covered, &read.lookup, verdicts);
            }
        }
    }
}

/// Whether the token of `write` also covers the `earlier` one, because its server held that at the time. This holds for
/// a write that changes nothing, too. A trim or a lost disk can take an edit from a server again.
fn is_covered_by(swarm: &Swarm, history: &History, earlier: &Write, write: &Write) -> bool {
    let node = write.step.node;
    if swarm.trims()
        || !history.losses.is_empty()
        || swarm.is_leaf(node)
        || write.step.based
        || swarm.has_earlier_release()
    {
        return false;
    }

    let is_own = earlier.step.node == node && earlier.has_changed_before(write.sent);
    is_own || history.showing(&earlier.step).any(|lookup| lookup.node == node && lookup.answered < write.sent)
}

/// Checks that a lookup shows the write, as `promise` demands. A failed lookup is not judged.
pub(super) fn check_shown(
    swarm: &Swarm,
    history: &History,
    promise: Promise,
    write: &Write,
    lookup: &Lookup,
    verdicts: &mut Verdicts,
) {
    let Ok(state) = &lookup.state else { return };
    if state.shows(write.step.mark) {
        verdicts.hold(promise);
    } else if let Some(why) = excuse_for_missing(swarm, history, promise, write, lookup) {
        verdicts.excuse(promise, why);
    } else {
        verdicts.breach(promise, lookup.answered, lookup.node, &format!("a read lacks {}", name(write)));
    }
}

fn excuse_for_missing(swarm: &Swarm, history: &History, promise: Promise, write: &Write, lookup: &Lookup) -> Excuse {
    let step = &write.step;
    // Without a final state, nothing proves that the edit is not listed.
    let Some(end) = history.settled() else { return Some(LISTED) };

    // `Promise::Status` applies once a machine has reported that it agreed with its peers. If it has adopted a base
    // since then, it keeps the write as a pending edit, until the author replays it.
    let may_be_pending = matches!(promise, Promise::Status | Promise::Complete);
    let is_listed =
        lookup.listed.iter().flatten().any(|entry| (!entry.is_pending || may_be_pending) && entry.has(step));
    if is_listed || end.lists(step) {
        return Some(LISTED);
    }
    if promise == Promise::OwnWrites && is_replay_refused(swarm, step, lookup) {
        return Some("a full disk has refused the edit's replay");
    }

    if promise == Promise::OwnWrites && runs_copy(swarm, lookup) {
        return Some("the machine ran a copy of another server");
    }

    // A loss after the lookup can only have taken the entry that listed the edit.
    let is_lost =
        history.has_author_lost(write) && history.has_lost_document(step, step.node, write.sent..=lookup.answered);
    if is_lost || may_have_lost_entry(swarm, history, write, lookup.answered) {
        return Some(LOST_DISK);
    }
    if [lookup.node, step.node].iter().any(|node| is_restricted_leaf(swarm, history, *node, lookup.answered)) {
        return Some(LOST_RIGHT);
    }
    None
}

fn runs_copy(swarm: &Swarm, lookup: &Lookup) -> bool {
    let mut faults = swarm.scenario.faults.iter().filter(|fault| is_near(fault, lookup.sent, lookup.answered));
    faults.any(|fault| matches!(fault.kind, FaultKind::Clone { to, .. } if to == lookup.node))
}

/// Whether the machine has listed the edit while its disk was too full to replay it.
fn is_replay_refused(swarm: &Swarm, step: &Step, lookup: &Lookup) -> bool {
    let fills_disk = |fault: &Fault| {
        fault.kind == FaultKind::DiskFull { node: lookup.node }
            && at_ms(fault.at_ms) <= lookup.answered
            && fault.ends_at_ms().is_none_or(|end_ms| lookup.sent <= at_ms(end_ms + BACKOFF_MS))
    };
    // A leaf does not list the edits that await their replay.
    let may_be_pending = lookup.lists(step) || (lookup.is_on_leaf && swarm.trims());
    may_be_pending && swarm.scenario.faults.iter().any(fills_disk)
}

/// Checks that the total in the answer to an increment includes that increment. Each mark adds to its own digit of the
/// counter, so the total shows this.
///
/// `Verb::Count` is an increment that must start an expired document again, so it may never get 410 Gone.
fn check_total(write: &Write, verdicts: &mut Verdicts) {
    let step = &write.step;
    let Some(reply) = &write.reply else { return };

    // An increment of an outdated version has no total.
    if step.based && reply.total.is_none() {
        return;
    }

    let (pointer, _) = marks::increment(step.mark);
    let counter = &pointer[1..];
    let is_counted = reply.total.is_some_and(|total| marks::in_field(counter, &total.into()).contains(&step.mark));
    let stays_expired = step.action == Verb::Count && reply.status == 410;

    if stays_expired || (reply.changed && !is_counted) {
        let what = format!("{} gets {} with the total {:?}", name(write), reply.status, reply.total);
        verdicts.breach(Promise::Totals, reply.at, step.node, &what);
    } else if reply.changed {
        verdicts.hold(Promise::Totals);
    }
}

/// Checks that a read with the write's causal token has succeeded in the final audit.
fn check_arrived(swarm: &Swarm, history: &History, write: &Write, lookup: &Lookup, verdicts: &mut Verdicts) {
    let Err(why) = &lookup.state else { return verdicts.hold(Promise::TokenArrives) };

    let may_be_lost = |write: &&Write| {
        history.has_author_lost(write)
            || history.has_restored_cluster_since(write.sent)
            || is_left_to_retry(swarm, history, write)
    };

    let covered = covered_by_token(history, write);
    if covered.iter().any(may_be_lost) {
        verdicts.excuse(Promise::TokenArrives, LOST_DISK);
    } else if history.settled().is_some_and(|end| covered.iter().any(|write| end.may_list(write))) {
        verdicts.excuse(Promise::TokenArrives, LISTED);
    } else {
        let what = format!("the token of {} gets {why}", name(write));
        verdicts.breach(Promise::TokenArrives, lookup.answered, lookup.node, &what);
    }
}

/// A restored server has a new id. If another server's attempt of the edit has made its replay needless, it records
/// nothing for its former id.
fn is_left_to_retry(swarm: &Swarm, history: &History, write: &Write) -> bool {
    let step = &write.step;
    let is_sent_elsewhere = history.attempts_of(step).any(|attempt| attempt.step.node != step.node);
    swarm.trims() && is_sent_elsewhere && history.has_lost_disk_since(step.node, write.sent)
}

/// The writes that a server may wait for when it receives this write's causal token.
fn covered_by_token<'a>(history: &'a History, write: &'a Write) -> Vec<&'a Write> {
    // A token covers the token that its request has sent.
    let mut covered = vec![write];
    let mut earliest = write;
    while let Some(index) = earliest.token_of {
        earliest = &history.writes[index];
        covered.push(earliest);
    }

    // The token of a write without a change covers the heads that its server held.
    if write.acknowledged().is_some_and(|reply| !reply.changed) {
        covered.extend(history.writes_to(&write.step));
    }
    covered
}
