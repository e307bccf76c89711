//! An edit counts at most once, however often it was retried or replayed. A refused edit does not count.

use super::{LISTED, LOST_DISK, Promise, Verdicts, name};
use crate::swarm::history::{History, Write, marks};
use crate::swarm::scenario::{Swarm, Verb};

pub(super) fn check(_: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    let edits = history.edits();
    let retried_puts = |of: &Write| {
        let of_document =
            edits.range((of.step.target(), 0)..=(of.step.target(), u32::MAX)).map(|(_, attempts)| attempts);
        of_document
            .filter(|it| it.iter().any(|write| write.body.is_some() && history.is_retry(write)))
            .flatten()
            .copied()
    };
    for (target, state) in &end.documents {
        for (&mark, &times) in &state.marks {
            let attempts = edits.get(&(target.clone(), mark)).map_or(&[][..], Vec::as_slice);
            let (node, what) = match attempts {
                [] => (0, format!("{} shows mark {mark}, which no client wrote", target.id())),
                [first, ..] if attempts.iter().all(|write| write.is_refused()) => {
                    (first.step.node, format!("{} was refused, and is visible", name(first)))
                }
                // Only the first attempt tells which elements of a PUT's body are no new ones.
                [first, ..] if times > 1 && retried_puts(first).any(|put| history.has_author_lost(put)) => {
                    verdicts.excuse(Promise::Once, LOST_DISK);
                    continue;
                }
                [first, ..] if times > 1 && retried_puts(first).next().is_some() && end.lists_document(&first.step) => {
                    verdicts.excuse(Promise::Once, LISTED);
                    continue;
                }
                // A server that lacks the array takes the whole body as new, and then the retry of the element too.
                [_, _, ..] if times == 2 && state.has_conflicts() && is_put_again(history, attempts[0]) => {
                    verdicts.excuse(Promise::Once, "a retried PUT had the element");
                    continue;
                }
                // The PUT has read a counter on one server, and set that number on another.
                [first, ..] if times > 1 && first.step.action == Verb::Increment && is_put_again(history, first) => {
                    verdicts.excuse(Promise::Once, "a retried PUT has set the total");
                    continue;
                }
                [first, ..] if times > 1 => {
                    (first.step.node, format!("{} counts {times} times after {} attempts", name(first), attempts.len()))
                }
                _ => {
                    verdicts.hold(Promise::Once);
                    continue;
                }
            };
            verdicts.breach(Promise::Once, end.at, node, &what);
        }
    }
}

/// Whether the retry of another edit has had this edit's mark in its body.
fn is_put_again(history: &History, edit: &Write) -> bool {
    let has_mark = |put: &Write| put.body.iter().any(|body| marks::of(body).contains_key(&edit.step.mark));
    history.writes_to(&edit.step).any(|put| put.step.mark != edit.step.mark && history.is_retry(put) && has_mark(put))
}
