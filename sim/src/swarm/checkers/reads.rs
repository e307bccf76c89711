//! A read shows the earlier writes of its own machine, and the write of its causal token. Once the cluster is in sync,
//! no server waits for a token any more.
//!
//! Only ledgers keep every edit, so their reads are judged. So are those of a job that exists and was created once.

use knot_engine::Instant;

use super::{LISTED, LOST_DISK, Promise, Verdicts, name};
use crate::scenario::{Fault, FaultKind};
use crate::swarm::history::{History, Listed, Look, Write, marks};
use crate::swarm::scenario::{JOBS, LEDGERS, Step, Swarm, Verb};

/// A server takes this long to notice that its disk has room again.
const BACKOFF_MS: u64 = 500;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    for read in history.reads.iter().filter(|read| read.step.collection == LEDGERS) {
        let is_earlier = |write: &&Write| {
            write.step.node == read.look.node
                && write.acknowledged().is_some_and(|reply| reply.changed && reply.at < read.look.sent)
        };
        for write in history.writes_to(&read.step).filter(is_earlier) {
            check_shown(swarm, history, Promise::OwnWrites, write, &read.look, verdicts);
        }
        if let Some(index) = read.token_of {
            check_shown(swarm, history, Promise::TokenShows, &history.writes[index], &read.look, verdicts);
        }
    }
    for read in history.reads.iter().filter(|read| read.step.collection == JOBS) {
        let mut creations = history.writes_to(&read.step).filter(|write| write.step.action == Verb::Create);
        let is_first_life =
            read.look.state.as_ref().is_ok_and(|state| state.status == 200) && creations.nth(1).is_none();
        let shown = read.token_of.map(|index| &history.writes[index]);
        if let Some(write) = shown.filter(|write| is_first_life && write.step.action == Verb::Set) {
            check_shown(swarm, history, Promise::TokenShows, write, &read.look, verdicts);
        }
    }
    for write in history.writes.iter().filter(|write| matches!(write.step.action, Verb::Increment | Verb::Count)) {
        check_total(swarm, write, verdicts);
    }
    for (index, look) in history.settled().iter().flat_map(|end| &end.token_reads) {
        check_arrived(history, &history.writes[*index], look, verdicts);
    }
}

pub(super) fn check_shown(
    swarm: &Swarm,
    history: &History,
    promise: Promise,
    write: &Write,
    look: &Look,
    verdicts: &mut Verdicts,
) {
    let (Ok(state), step) = (&look.state, &write.step) else { return };
    // A peer that has adopted a base since the agreement keeps the write as a pending edit, until its author replays it.
    let counts = |entry: &&Listed| !entry.is_pending || promise == Promise::Status;
    let is_listed = look.listed.iter().flatten().filter(counts).any(|entry| entry.has(step));
    let end = history.settled();
    if state.shows(step.mark) {
        verdicts.hold(promise);
    } else if is_listed || end.is_none_or(|end| end.lists(step)) {
        verdicts.excuse(promise, LISTED);
    } else if promise == Promise::OwnWrites && is_replay_refused(swarm, step, look) {
        verdicts.excuse(promise, "a full disk has refused the edit's replay");
    } else if history.has_author_lost(write)
        || end.is_some_and(|end| history.has_lost_disk(step.node, look.answered, end.at))
    {
        // The list may have gone with a later loss.
        verdicts.excuse(promise, LOST_DISK);
    } else if [look.node, step.node]
        .into_iter()
        .filter_map(|node| swarm.owner(node))
        .any(|it| history.has_restricted(it))
    {
        verdicts.excuse(promise, "the leaf's user has lost a right");
    } else {
        verdicts.breach(promise, look.answered, look.node, &format!("a read lacks {}", name(write)));
    }
}

fn is_replay_refused(swarm: &Swarm, step: &Step, look: &Look) -> bool {
    let at = |ms: u64| Instant::from_micros(ms * 1_000);
    let is_full = |fault: &Fault| {
        fault.kind == FaultKind::DiskFull { node: look.node }
            && at(fault.at_ms) <= look.answered
            && fault.ends_at_ms().is_none_or(|end_ms| look.sent <= at(end_ms + BACKOFF_MS))
    };
    look.listed.iter().flatten().any(|entry| entry.has(step)) && swarm.stage.faults.iter().any(is_full)
}

/// An increment returns a total that has its digit, and a rate limit never fails because its last window has ended.
fn check_total(swarm: &Swarm, write: &Write, verdicts: &mut Verdicts) {
    let (Some(reply), step) = (write.reply.as_ref().filter(|_| swarm.settings.earlier.is_empty()), &write.step) else {
        return;
    };
    let (pointer, _) = marks::increment(step.mark);
    let is_counted =
        reply.total.is_some_and(|total| marks::in_field(&pointer[1..], &total.into()).contains(&step.mark));
    if reply.status == 410 && step.action == Verb::Count || reply.changed && !is_counted {
        let what = format!("{} gets {} with the total {:?}", name(write), reply.status, reply.total);
        verdicts.breach(Promise::Totals, reply.at, step.node, &what);
    } else if reply.changed {
        verdicts.hold(Promise::Totals);
    }
}

fn check_arrived(history: &History, write: &Write, look: &Look, verdicts: &mut Verdicts) {
    let Err(why) = &look.state else { return verdicts.hold(Promise::TokenArrives) };
    // A token covers the token that its request sent. Without a change, it covers the heads that its server held.
    let mut covered: Vec<&Write> =
        std::iter::successors(Some(write), |it| Some(&history.writes[it.token_of?])).collect();
    if write.acknowledged().is_some_and(|reply| !reply.changed) {
        covered.extend(history.writes_to(&write.step));
    }
    if covered.iter().any(|write| history.has_author_lost(write)) {
        verdicts.excuse(Promise::TokenArrives, LOST_DISK);
    } else if history.settled().is_some_and(|end| covered.iter().any(|write| end.may_list(write))) {
        verdicts.excuse(Promise::TokenArrives, LISTED);
    } else {
        verdicts.breach(
            Promise::TokenArrives,
            look.answered,
            look.node,
            &format!("the token of {} gets {why}", name(write)),
        );
    }
}
