//! The laws of merging that the other checkers leave: one ETag has one value, what was removed or overwritten stays
//! so, a list finds exactly the conflicts that reads show, and a limit refuses no edit that does not grow its document.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//! An edit is *listed* if a server reports it as unplaced, or a leaf as refused.
//!
//! The documents called *boards* get concurrent edits of an array and a title.

use std::collections::{BTreeMap, BTreeSet};

use super::{LISTED, LOST_DISK, Promise, Verdicts, may_be_gone_from_leaf, may_have_lost_entry, name};
use crate::scenario::FaultKind;
use crate::swarm::history::{DocumentState, FinalState, History, Write};
use crate::swarm::scenario::{BOARDS, Swarm, Verb};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    check_etags(history, verdicts);
    check_full_histories(swarm, history, verdicts);
    if swarm.settings.nodes_max.is_some() {
        check_limits(history, verdicts);
    }

    let Some(end) = history.settled() else { return };
    let removals = history.writes.iter().filter(|write| matches!(write.step.action, Verb::Remove | Verb::Title));
    for removal in removals.filter(|write| write.step.collection == BOARDS && write.acknowledged().is_some()) {
        check_removed(swarm, history, end, removal, verdicts);
    }
    check_conflicted(end, verdicts);
}

/// Compares each read with the previous one that has returned the same etag.
fn check_etags(history: &History, verdicts: &mut Verdicts) {
    let reads = history.reads.iter().map(|read| &read.lookup);
    let witnesses = history.writes.iter().flat_map(|write| &write.witnesses);
    let mut by_etag: BTreeMap<&str, &DocumentState> = BTreeMap::new();
    for lookup in reads.chain(witnesses) {
        let Ok(state) = &lookup.state else { continue };
        if !state.exists() {
            continue;
        }

        let Some(previous) = by_etag.insert(&state.etag, state) else { continue };
        if has_same_content(state, previous) {
            verdicts.hold(Promise::OneValue);
        } else {
            let one = (&state.value, &state.conflicts);
            let other = (&previous.value, &previous.conflicts);
            let what = format!("the etag {} reads as {one:?} and as {other:?}", state.etag);
            verdicts.breach(Promise::OneValue, lookup.answered, lookup.node, &what);
        }
    }
}

/// If the cluster trims: checks that each value that a server has returned is the result of all its changes.
fn check_full_histories(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(archive) = &history.archive else { return };

    // The archive lacks the states that only a leaf has had.
    let mut served = Vec::new();
    for read in history.reads.iter().filter(|read| !read.lookup.is_on_leaf) {
        if let Ok(state) = &read.lookup.state {
            served.push((read.step.target(), state, read.lookup.answered, read.lookup.node));
        }
    }
    if let Some(end) = history.settled() {
        for (target, state) in &end.documents {
            served.push((target.clone(), state, end.at, swarm.holders(target)[0]));
        }
    }

    let mut checked = BTreeSet::new();
    for (target, state, at, node) in served {
        if !state.exists() || !checked.insert((&state.etag, state.value.to_string())) {
            continue;
        }

        let id = target.id();
        let etag = state.etag.parse().map_err(|_| format!("{id} has the invalid ETag {}", state.etag));
        let full = match etag.and_then(|etag| archive.rebuild(&id, etag)) {
            Ok(full) => full,
            Err(what) => {
                verdicts.breach(Promise::OneValue, at, node, &what);
                continue;
            }
        };

        let what = format!("{id} is {} at {}, but its full history gives {:?}", state.value, state.etag, full.value);
        verdicts.judge(Promise::OneValue, full.value.as_ref() == Some(&state.value), None, at, node, &what);
    }
}

/// Compares the values, and the conflicts if both reads have asked for them.
fn has_same_content(one: &DocumentState, other: &DocumentState) -> bool {
    let lacks_conflicts = one.conflicts.is_null() || other.conflicts.is_null();
    one.value == other.value && (lacks_conflicts || one.conflicts == other.conflicts)
}

/// Checks that the limit on fields and elements has refused no edit that adds none.
fn check_limits(history: &History, verdicts: &mut Verdicts) {
    for write in &history.writes {
        if !matches!(write.step.action, Verb::Remove | Verb::Move | Verb::Extend) {
            continue;
        }

        if let Some(reply) = &write.reply
            && reply.error.contains("fields and elements")
        {
            let what = format!("{}: {}", name(write), reply.error);
            verdicts.breach(Promise::Limits, reply.at, write.step.node, &what);
        } else {
            verdicts.hold(Promise::Limits);
        }
    }
}

/// Checks that the final value has none of the marks that `removal` has removed or overwritten.
fn check_removed(swarm: &Swarm, history: &History, end: &FinalState, removal: &Write, verdicts: &mut Verdicts) {
    let step = &removal.step;
    let Some(state) = end.documents.get(&step.target()) else { return verdicts.hold(Promise::Removed) };
    let Some(&mark) = removal.seen.iter().find(|mark| state.marks.contains_key(mark)) else {
        return verdicts.hold(Promise::Removed);
    };

    if end.lists_document(step) {
        verdicts.excuse(Promise::Removed, LISTED);
    } else if history.has_author_lost(removal)
        || may_have_lost_entry(swarm, history, removal, removal.sent)
        || may_be_gone_from_leaf(swarm, history, removal)
    {
        verdicts.excuse(Promise::Removed, LOST_DISK);
    } else if may_be_put_back(swarm, history, removal, state, mark) {
        verdicts.excuse(Promise::Removed, "a retried PUT has set the value");
    } else if is_rival_of_retry(history, removal, state, mark) || is_revived_retry(history, removal, state, mark) {
        verdicts.excuse(Promise::Removed, "a retry is a concurrent write");
    } else {
        verdicts.breach(Promise::Removed, end.at, step.node, &format!("{} is undone: {mark} is back", name(removal)));
    }
}

/// Whether a retried PUT has had the removed mark in its body, and the merge may take it for a new value.
fn may_be_put_back(swarm: &Swarm, history: &History, removal: &Write, state: &DocumentState, mark: u32) -> bool {
    // Only the clocks tell which attempt was the first. An element with a conflict is left to the user.
    let has_wrong_clock = swarm.scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clock { .. }));
    let has_conflict = state.in_conflicts.contains(&mark);
    let any_retry_counts = removal.step.action == Verb::Title || has_conflict || has_wrong_clock;

    // Only the original change of the first attempt tells which elements of the body are not new. A trim or a lost disk
    // can remove that change.
    let writes = || history.writes_to(&removal.step).filter(|write| !write.is_refused());
    let mut retries = writes().filter(|write| write.puts_mark(mark) && history.is_retry(write));
    retries.any(|retry| {
        any_retry_counts
            || swarm.trims()
            || writes().any(|attempt| attempt.step.mark == retry.step.mark && history.has_author_lost(attempt))
    })
}

/// Whether the overwritten title was retried on a server that lacked its first attempt, and is in conflict with a
/// later title.
fn is_rival_of_retry(history: &History, removal: &Write, state: &DocumentState, mark: u32) -> bool {
    let is_retry = |write: &Write| write.step.action == Verb::Title && !write.is_refused() && history.is_retry(write);
    let is_rival = |write: &Write| removal.sent <= write.sent && write.step.mark != mark;
    let has_rival =
        history.writes_to(&removal.step).any(|write| is_rival(write) && state.in_conflicts.contains(&write.step.mark));
    state.in_conflicts.contains(&mark)
        && has_rival
        && history.writes_to(&removal.step).any(|write| write.step.mark == mark && is_retry(write))
}

/// Whether the removed element was inserted by a retried append, and a PUT may have set it concurrently. That brings the
/// element back, and its conflict lists the attempt that neither write had seen.
fn is_revived_retry(history: &History, removal: &Write, state: &DocumentState, mark: u32) -> bool {
    let is_retry = |write: &Write| write.step.action == Verb::Append && !write.is_refused() && history.is_retry(write);
    let attempts = || history.writes_to(&removal.step).filter(|write| write.step.mark == mark);
    if !state.in_conflicts.contains(&mark) || !attempts().any(is_retry) {
        return false;
    }

    // A PUT that was answered before the first attempt has not met the element.
    let may_follow =
        |put: &Write| attempts().any(|attempt| put.reply.as_ref().is_none_or(|reply| reply.at >= attempt.sent));
    let mut puts = history.writes_to(&removal.step).filter(|write| write.step.action == Verb::Put);
    puts.any(|put| !put.is_refused() && may_follow(put))
}

/// Compares the list with `conflicts=true` with the final read of each board.
fn check_conflicted(end: &FinalState, verdicts: &mut Verdicts) {
    let Some(listed) = &end.conflicted else { return };
    for (target, state) in end.documents.iter().filter(|(target, _)| target.collection == BOARDS) {
        let found = listed.get(&target.key);
        let read = state.has_conflicts().then_some(&state.conflicts);
        if found == read {
            verdicts.hold(Promise::Conflicts);
        } else {
            let what = format!("a list has the conflicts {found:?} for {}, and a read {read:?}", target.id());
            verdicts.breach(Promise::Conflicts, end.at, 0, &what);
        }
    }
}
