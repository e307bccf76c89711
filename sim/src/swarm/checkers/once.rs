//! An edit counts at most once, however often it was retried or replayed. A refused edit does not count.

use super::{Promise, Verdicts, name};
use crate::swarm::history::History;
use crate::swarm::scenario::Swarm;

pub(super) fn check(_: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    let edits = history.edits();
    for (target, state) in &end.documents {
        for (&mark, &times) in &state.marks {
            let attempts = edits.get(&(target.clone(), mark)).map_or(&[][..], Vec::as_slice);
            let (node, what) = match attempts {
                [] => (0, format!("{} shows mark {mark}, which no client wrote", target.id())),
                [first, ..] if attempts.iter().all(|write| write.is_refused()) => {
                    (first.step.node, format!("{} was refused, and is visible", name(first)))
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
