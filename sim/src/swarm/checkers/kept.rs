//! An acknowledged edit is visible, shown as a conflict, deleted by a client that saw it, or listed.

use super::{LOST_DISK, Promise, Verdicts, name};
use crate::swarm::history::History;
use crate::swarm::scenario::Swarm;

pub(super) fn check(swarm: &Swarm, history: &History, verdicts: &mut Verdicts) {
    let Some(end) = history.settled() else { return };
    // Otherwise every edit can be merged.
    let may_list = swarm.stage.bounds.history_ms.is_some() || !history.losses.is_empty();
    for mut attempts in history.edits().into_values() {
        attempts.retain(|write| write.step.action.leaves_mark() && write.acknowledged().is_some());
        let Some(first) = attempts.first() else { continue };
        let step = &first.step;
        if end.shows(step) || history.is_deleted(step) || may_list && end.lists(step) {
            verdicts.hold(Promise::Kept);
        } else if let Some(safe) = attempts.iter().find(|write| !history.may_be_lost(write)) {
            let fate = if end.lists(step) { "is listed without a cause" } else { "is neither visible nor listed" };
            verdicts.breach(Promise::Kept, end.at, safe.step.node, &format!("{} {fate}", name(safe)));
        } else {
            verdicts.excuse(Promise::Kept, LOST_DISK);
        }
    }
}
