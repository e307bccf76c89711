//! The laws of merging that the other checkers leave: one ETag has one value, what was removed or overwritten stays
//! so, a list finds exactly the conflicts that reads show, and a limit refuses no edit that does not grow its document.

use std::collections::BTreeMap;

use super::{LISTED, LOST_DISK, Promise, Verdicts, may_be_gone_from_leaf, name};
use crate::scenario::FaultKind;
use crate::swarm::history::marks;
use crate::swarm::history::{End, History, State, Write};
use crate::swarm::scenario::{BOARDS, Swarm, Verb};

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    check_etags(history, verdicts);
    let limited = history.writes.iter().filter(|_| swarm.settings.nodes_max.is_some());
    for write in limited.filter(|write| matches!(write.step.action, Verb::Remove | Verb::Move | Verb::Extend)) {
        match write.reply.as_ref().filter(|reply| reply.error.contains("fields and elements")) {
            Some(reply) => {
                verdicts.breach(
                    Promise::Limits,
                    reply.at,
                    write.step.node,
                    &format!("{}: {}", name(write), reply.error),
                );
            }
            None => verdicts.hold(Promise::Limits),
        }
    }
    let Some(end) = history.settled() else { return };
    let removals = history.writes.iter().filter(|write| matches!(write.step.action, Verb::Remove | Verb::Title));
    for removal in removals.filter(|write| write.step.collection == BOARDS && write.acknowledged().is_some()) {
        check_removed(swarm, history, end, removal, verdicts);
    }
    check_conflicted(end, verdicts);
}

fn check_etags(history: &History, verdicts: &mut Verdicts) {
    let mut known: BTreeMap<&str, &State> = BTreeMap::new();
    for look in history.reads.iter().map(|read| &read.look).chain(history.writes.iter().flat_map(|it| &it.witnesses)) {
        let Some(state) = look.state.as_ref().ok().filter(|state| state.exists()) else { continue };
        let has_other_conflicts = |other: &State| {
            other.conflicts != state.conflicts && !other.conflicts.is_null() && !state.conflicts.is_null()
        };
        match known.insert(&state.etag, state) {
            Some(other) if other.value != state.value || has_other_conflicts(other) => {
                let (one, other) = ((&state.value, &state.conflicts), (&other.value, &other.conflicts));
                let what = format!("the etag {} reads as {one:?} and as {other:?}", state.etag);
                verdicts.breach(Promise::OneValue, look.answered, look.node, &what);
            }
            Some(_) => verdicts.hold(Promise::OneValue),
            None => {}
        }
    }
}

fn check_removed(swarm: &Swarm, history: &History, end: &End, removal: &Write, verdicts: &mut Verdicts) {
    let (step, state) = (&removal.step, end.documents.get(&removal.step.target()));
    let Some(&mark) = removal.seen.iter().find(|mark| state.is_some_and(|state| state.marks.contains_key(mark))) else {
        return verdicts.hold(Promise::Removed);
    };
    let writes = || history.writes_to(step).filter(|write| !write.is_refused());
    // Only the original change of the first attempt tells which elements of a PUT's body are no new ones, and only the
    // clocks tell which attempt was the first. An element with a conflict is left to the user.
    let has_wrong_clock = swarm.stage.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Clock { .. }));
    let is_contested = state.is_some_and(|state| state.in_conflicts.contains(&mark));
    let puts_back = |write: &Write| {
        let is_unmatched = |attempt: &Write| attempt.step.mark == write.step.mark && history.has_author_lost(attempt);
        write.body.iter().any(|it| marks::of(it).contains_key(&mark))
            && history.is_retry(write)
            && (removal.step.action == Verb::Title
                || is_contested
                || has_wrong_clock
                || swarm.trims()
                || writes().any(is_unmatched))
    };
    if end.lists_document(step) || history.may_have_lost_list(removal) {
        verdicts.excuse(Promise::Removed, LISTED);
    } else if history.has_author_lost(removal) || may_be_gone_from_leaf(swarm, history, removal) {
        verdicts.excuse(Promise::Removed, LOST_DISK);
    } else if writes().any(puts_back) {
        verdicts.excuse(Promise::Removed, "a retried PUT has set the value");
    } else {
        verdicts.breach(Promise::Removed, end.at, step.node, &format!("{} is undone: {mark} is back", name(removal)));
    }
}

fn check_conflicted(end: &End, verdicts: &mut Verdicts) {
    let Some(listed) = &end.conflicted else { return };
    for (target, state) in end.documents.iter().filter(|(target, _)| target.collection == BOARDS) {
        let (found, read) = (listed.get(&target.key), Some(&state.conflicts).filter(|_| state.has_conflicts()));
        if found == read {
            verdicts.hold(Promise::Conflicts);
        } else {
            let what = format!("a list has the conflicts {found:?} for {}, and a read {read:?}", target.id());
            verdicts.breach(Promise::Conflicts, end.at, 0, &what);
        }
    }
}
