//! An edit counts at most once, however often it was retried or replayed. A refused edit does not count.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//!
//! Each mark in a final value gets one verdict: the promise *holds*, is *breached*, or has an *excuse*, which is a
//! known case that it does not cover.
//!
//! All excuses concern PUTs. Such a client reads the document, and puts it back with one more element, so its body also
//! has the marks of other edits. A retry sends the same body, perhaps to a server that lacks those edits and takes them
//! as new.

use super::{Excuse, LISTED, LOST_DISK, Promise, Verdicts, may_drop_data, name};
use crate::swarm::history::{DocumentState, FinalState, History, Write};
use crate::swarm::scenario::{Step, Swarm, Verb};

/// The statuses with which a machine refuses an edit because of its document.
const EDIT_REFUSALS: [u16; 5] = [404, 409, 410, 412, 422];

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let edits = history.edits();
    for attempts in edits.values() {
        for retry in attempts {
            check_retry(swarm, history, attempts, retry, verdicts);
        }
    }

    let Some(end) = history.settled() else { return };
    for (target, state) in &end.documents {
        for (&mark, &times) in &state.marks {
            if let Some(attempts) = edits.get(&(target.clone(), mark)) {
                VisibleEdit { history, end, state, attempts, times }.check(verdicts);
            } else {
                let what = format!("{} shows mark {mark}, which no client wrote", target.id());
                verdicts.breach(Promise::Once, end.at, 0, &what);
            }
        }
    }
}

/// A machine that has acknowledged an attempt answers its retry with success, and without a change.
fn check_retry(swarm: &Swarm, history: &History, attempts: &[&Write], retry: &Write, verdicts: &mut Verdicts) {
    let node = retry.step.node;
    let is_held = attempts.iter().any(|first| first.step.node == node && first.has_changed_before(retry.sent));
    let Some(reply) = retry.reply.as_ref().filter(|_| is_held) else { return };

    let holds = !reply.changed && !EDIT_REFUSALS.contains(&reply.status);
    let excuse = may_drop_data(swarm, history, node, reply.at).then_some("the machine may have dropped the key");
    let what = format!("the retry {} gets {}, with changed: {}", name(retry), reply.status, reply.changed);
    verdicts.judge(Promise::Once, holds, excuse, reply.at, node, &what);
}

/// An edit whose mark is in the final value of its document.
struct VisibleEdit<'a> {
    history: &'a History,
    end: &'a FinalState,
    state: &'a DocumentState,
    /// The edit's attempts in the order of sending. There is at least one.
    attempts: &'a [&'a Write],
    /// How often the value shows the mark.
    times: u64,
}

impl VisibleEdit<'_> {
    fn check(&self, verdicts: &mut Verdicts) {
        let Self { end, attempts, times, .. } = *self;
        let first = attempts[0];

        if attempts.iter().all(|write| write.is_refused()) {
            let what = format!("{} was refused, and is visible", name(first));
            verdicts.breach(Promise::Once, end.at, first.step.node, &what);
        } else if times <= 1 {
            verdicts.hold(Promise::Once);
        } else if let Some(why) = self.excuse_for_repeat(&first.step) {
            verdicts.excuse(Promise::Once, why);
        } else {
            let what = format!("{} counts {times} times after {} attempts", name(first), attempts.len());
            verdicts.breach(Promise::Once, end.at, first.step.node, &what);
        }
    }

    /// Why the edit may count several times. Every excuse needs a retried PUT of the same document.
    fn excuse_for_repeat(&self, step: &Step) -> Excuse {
        let history = self.history;
        // Only a PUT has a `body`.
        let retried_puts: Vec<&Write> =
            history.writes_to(step).filter(|write| write.body.is_some() && history.is_retry(write)).collect();
        if retried_puts.is_empty() {
            return None;
        }

        // Only the first attempt of a PUT tells which elements of its body are not new. A fault may have destroyed
        // that attempt, or it may be listed for an operator instead of merged.
        let is_attempt_of_put = |write: &Write| retried_puts.iter().any(|put| put.step.mark == write.step.mark);
        if history.writes_to(step).any(|write| is_attempt_of_put(write) && history.has_author_lost(write)) {
            return Some(LOST_DISK);
        }
        if self.end.lists_document(step) {
            return Some(LISTED);
        }

        let is_in_other_put = retried_puts.iter().any(|put| put.step.mark != step.mark && put.puts_mark(step.mark));
        if !is_in_other_put {
            return None;
        }

        // A server that lacks the array takes the PUT's whole body as new, with this edit's element. The edit's own
        // retry then adds that element a second time.
        if self.attempts.len() > 1 && self.times == 2 && self.state.has_conflicts() {
            return Some("a retried PUT had the element");
        }

        // The PUT has read a counter on one server, and set that number on another.
        (step.action == Verb::Increment).then_some("a retried PUT has set the total")
    }
}
